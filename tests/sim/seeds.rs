//! Runs many seeds, each in a process of its own under the simulated clock.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use kvd_base::seed::env_number;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::net::lock;
use crate::{paths, replay, swarm};

const CLOCK: &str = concat!(include_str!("clock.c"), include_str!("host.c"));
/// A run hangs if its list of steps does not grow for this long. A busy machine only slows it down.
const DEADLINE: Duration = Duration::from_secs(600);

/// The library that each run preloads. All tests share one compilation.
static CLOCK_LIBRARY: LazyLock<Result<Vec<u8>>> = LazyLock::new(|| {
    let folder = tempfile::tempdir()?;
    Ok(std::fs::read(kvd_tests::shim::compile_for_reads(folder.path(), "clock", CLOCK)?)?)
});

/// The number of runs per seed.
#[derive(Clone, Copy, PartialEq)]
enum Runs {
    Once,
    /// The seed also fails if its two runs differ.
    Twice,
}

impl Runs {
    fn of(seed: u64, replayed: &[u64]) -> Runs {
        let replays_all = env_number("KVD_SIM_TWICE").is_some_and(|it| it > 0);
        if replays_all || replayed.contains(&seed) { Runs::Twice } else { Runs::Once }
    }
}

/// The result of one process.
struct Outcome {
    /// The summary, or the output of a run that has failed.
    summary: Result<String>,
    /// The file `steps` of `clock.c`.
    steps: String,
}

/// The panics of this process, which plays one seed.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Makes each panic fail the run, even one that a member would survive. The engines are exempt: they panic at
/// damage, and the store catches that.
fn fail_at_panics() {
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        let file = panic.location().map_or("", |it| it.file());
        if !file.contains("/redb-") && !file.contains("/sled-") {
            lock(&PANICS).push(panic.to_string());
        }
    }));
}

/// Plays the seed of this process, and ends the process.
pub fn play(run: impl AsyncFnOnce(StdRng) -> Result<String>) -> Result<()> {
    let seed = env_number("KVD_SEED").context("KVD_SEED names the run")?;
    paths::listen();
    fail_at_panics();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let mut result = runtime.block_on(run(StdRng::seed_from_u64(seed)));
    if let Some(panic) = lock(&PANICS).first() {
        result = Err(anyhow!("{panic}"));
    }
    match &result {
        Ok(summary) => println!("summary: {summary}"),
        Err(error) => eprintln!("failed: {error:#}"),
    }
    // The threads of the members still exist, and the process does not wait for them.
    std::process::exit(i32::from(result.is_err()))
}

/// Runs the ignored `test` with `usual_count` seeds, or those of the environment.
pub fn all(test: &str, usual_count: u64) -> Result<()> {
    let seeds: Vec<u64> = match (env_number("KVD_SEED"), env_number("KVD_SIM_SEEDS")) {
        (Some(seed), None) => vec![seed],
        (first, Some(count)) => (0..count).map(|each| first.unwrap_or(1) + each).collect(),
        (None, None) => (1..=usual_count).collect(),
    };
    run_seeds(test, &seeds, &[], |_| Ok(()))
}

/// Runs the ignored `test` twice with each of the `seeds`.
///
/// Errors: a seed has failed, or its runs differ.
pub fn twice(test: &str, seeds: &[u64]) -> Result<()> {
    run_seeds(test, seeds, seeds, |_| Ok(()))
}

/// Runs the ignored `test` with the `fixed` seeds, or those of the environment, and reports what they have
/// reached. Those that are also in `replayed` run twice.
///
/// Errors: a seed has failed or its runs differ, or the `fixed` seeds have missed a kind of event.
pub fn fixed_or_fresh(test: &str, fixed: &[u64], replayed: &[u64]) -> Result<()> {
    let seeds = match (env_number("KVD_SEED"), env_number("KVD_SIM_FRESH")) {
        (Some(seed), None) => vec![seed],
        (first, Some(count)) => {
            let first = first.unwrap_or_else(|| rand::random::<u32>().into());
            Vec::from_iter(first..first + count)
        }
        (None, None) => fixed.to_vec(),
    };
    run_seeds(test, &seeds, replayed, |summaries| {
        let mut events = swarm::event_names();
        paths::report(&events, summaries);
        events.retain(|name| paths::count(name, summaries) == 0);
        ensure!(seeds != fixed || events.is_empty(), "no seed has {events:?}");
        Ok(())
    })
}

/// Runs two seeds at a time, and prints the timeline of each that fails. `report` gets the summaries of the
/// others.
fn run_seeds(
    test: &str,
    seeds: &[u64],
    replayed: &[u64],
    report: impl FnOnce(&[String]) -> Result<()>,
) -> Result<()> {
    ensure!(!seeds.is_empty(), "0 seeds test nothing: ask for 1 or more");
    let clock = CLOCK_LIBRARY.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let summaries = Mutex::new(Vec::new());
    let left = Mutex::new(seeds.iter());
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some(seed) = { lock(&left).next() } {
                    let begun = Instant::now();
                    let result = run_seed(test, clock, *seed, Runs::of(*seed, replayed));
                    let took = begun.elapsed().as_secs_f64();
                    match result {
                        Ok(summary) => {
                            println!("{test}, seed {seed}: {took:.1} s, {summary}");
                            lock(&summaries).push(summary);
                        }
                        Err(error) => {
                            println!("{test}, seed {seed}: {took:.1} s, FAILED\n{error:#}");
                            lock(&failed).push((*seed, error));
                        }
                    }
                }
            });
        }
    });
    let reported = report(&lock(&summaries));
    let mut failed = lock(&failed);
    let count = failed.len();
    let Some((seed, error)) = failed.pop() else {
        return reported;
    };
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    bail!(
        "{count} of {} seeds failed; replay one: make sim TEST={name} SEED={seed}\n{}",
        seeds.len(),
        error.to_string().lines().next().unwrap_or_default()
    )
}

/// Runs one seed, and returns its summary with the hash of its steps.
///
/// Errors: the output of the run if it has failed, or the difference between its runs.
fn run_seed(test: &str, clock: &[u8], seed: u64, runs: Runs) -> Result<String> {
    let first = run_process(test, clock, seed)?;
    if runs == Runs::Twice {
        let second = run_process(test, clock, seed)?;
        if let Err(difference) = replay::compare(&first.steps, &second.steps) {
            let failure = first.summary.and(second.summary).err();
            bail!("{difference}{}", failure.map_or(String::new(), |it| format!("\n{it:#}")));
        }
        let [first, second] = [&first, &second].map(|it| it.summary.as_ref().ok());
        ensure!(first == second, "{}: {first:?} and {second:?}", replay::DIFFERENT);
    }
    let mut hasher = DefaultHasher::new();
    first.steps.hash(&mut hasher);
    let hash = format!("hash {:016x}", hasher.finish());
    Ok(format!("{hash}, {}", first.summary.context(hash.clone())?))
}

/// Runs one seed in a process and a folder of its own.
fn run_process(test: &str, clock: &[u8], seed: u64) -> Result<Outcome> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("clock.so"), clock)?;
    // The arguments and the environment decide the addresses in the stack and the heap, so they are fixed.
    let child = Command::new(std::env::current_exe()?)
        .arg0("sim")
        .args([test, "--exact", "--ignored", "--nocapture", "--test-threads=1"])
        .current_dir(&folder)
        .env_clear()
        // Without a path, sled cannot run the system's `sync`.
        .env("PATH", ".")
        .env("LD_PRELOAD", "./clock.so")
        // AWS-LC would mix the processor's RDRAND into its random bytes.
        .env("OPENSSL_ia32cap", "~0x4000000000000000")
        .env("KVD_SEED", seed.to_string())
        .envs(std::env::var_os("KVD_SIM_LOG").map(|filter| ("KVD_SIM_LOG", filter)))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let steps_file = folder.path().join("steps");
    let summary = await_summary(child, &steps_file);
    let steps = std::fs::read_to_string(steps_file);
    let steps = steps.with_context(|| format!("it has no steps: {summary:?}"))?;
    folder.close()?;
    Ok(Outcome { summary, steps })
}

/// Errors: the output of the run, if it failed.
fn await_summary(mut child: Child, steps_file: &Path) -> Result<String> {
    let mut stdout = child.stdout.take();
    let mut stderr = child.stderr.take();
    let text = |pipe: &mut dyn Read| {
        let mut bytes = Vec::new();
        // On an error, the output so far is the most useful part.
        drop(pipe.read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let (output, errors, status) = std::thread::scope(|scope| {
        let output = scope.spawn(|| stdout.as_mut().map_or(String::new(), |pipe| text(pipe)));
        let errors = scope.spawn(|| stderr.as_mut().map_or(String::new(), |pipe| text(pipe)));
        let mut steps_length = 0;
        let mut grown_at = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break Some(status);
            }
            // The process creates the file, so it is missing at first.
            let length = steps_file.metadata().map_or(0, |it| it.len());
            if length > steps_length {
                steps_length = length;
                grown_at = Instant::now();
            }
            if grown_at.elapsed() > DEADLINE {
                child.kill()?;
                child.wait()?;
                break None;
            }
            std::thread::sleep(Duration::from_millis(50));
        };
        let output_of = |thread: std::thread::ScopedJoinHandle<'_, String>| {
            thread.join().unwrap_or_else(|_| "its output is lost".to_owned())
        };
        anyhow::Ok((output_of(output), output_of(errors), status))
    })?;
    let status = status.with_context(|| format!("it hangs\n{errors}"))?;
    ensure!(status.success(), "{status}\n{output}{errors}");
    // The name of the test may stand before the summary.
    let summary = output.lines().find_map(|line| Some(line.split_once("summary: ")?.1));
    Ok(summary.context("it ended without a summary")?.to_owned())
}
