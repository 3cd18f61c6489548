//! Runs many seeds, each in a process of its own under the simulated clock.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_base::seed::env_number;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::net::lock;
use crate::{paths, swarm};

const CLOCK: &str = include_str!("clock.c");
/// Longest real time for a run. It takes seconds on an idle machine, so a longer one hangs.
const DEADLINE: Duration = Duration::from_secs(600);

/// Plays the seed of this process, and ends the process.
///
/// Errors: there is no seed.
pub fn play(run: impl AsyncFnOnce(StdRng) -> Result<String>) -> Result<()> {
    let seed = env_number("KVD_SEED").context("KVD_SEED names the run")?;
    paths::listen();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let result = runtime.block_on(run(StdRng::seed_from_u64(seed)));
    match &result {
        Ok(summary) => println!("summary: {summary}"),
        Err(error) => eprintln!("failed: {error:#}"),
    }
    // The threads of the members still exist, and the process does not wait for them.
    std::process::exit(i32::from(result.is_err()))
}

/// Runs the ignored `test` with `usual_count` seeds, or those of the environment.
///
/// Errors: a seed has failed.
pub fn all(test: &str, usual_count: u64) -> Result<()> {
    let seeds: Vec<u64> = match (env_number("KVD_SEED"), env_number("KVD_SIM_SEEDS")) {
        (Some(seed), None) => vec![seed],
        (first, Some(count)) => (0..count).map(|each| first.unwrap_or(1) + each).collect(),
        (None, None) => (1..=usual_count).collect(),
    };
    run_seeds(test, &seeds, |_| Ok(()))
}

/// Runs the ignored `test` with the `fixed` seeds, or those of the environment, and reports what they have
/// reached.
///
/// Errors: a seed has failed, or the `fixed` seeds have missed a kind of event.
pub fn fixed_or_fresh(test: &str, fixed: &[u64]) -> Result<()> {
    let seeds = match (env_number("KVD_SEED"), env_number("KVD_SIM_FRESH")) {
        (Some(seed), None) => vec![seed],
        (first, Some(count)) => {
            let first = first.unwrap_or_else(|| rand::random::<u32>().into());
            Vec::from_iter(first..first + count)
        }
        (None, None) => fixed.to_vec(),
    };
    run_seeds(test, &seeds, |summaries| {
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
    report: impl FnOnce(&[String]) -> Result<()>,
) -> Result<()> {
    ensure!(!seeds.is_empty(), "0 seeds test nothing: ask for 1 or more");
    let folder = tempfile::tempdir()?;
    let clock = compile(folder.path())?;
    let summaries = Mutex::new(Vec::new());
    let left = Mutex::new(seeds.iter());
    let failed = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some(seed) = { lock(&left).next() } {
                    let begun = Instant::now();
                    let result = one(test, &clock, *seed, &folder.path().join(seed.to_string()));
                    let took = begun.elapsed().as_secs_f64();
                    match result {
                        Ok(summary) => {
                            println!("{test}, seed {seed}: {took:.1} s, {summary}");
                            lock(&summaries).push(summary);
                        }
                        Err(error) => {
                            println!("{test}, seed {seed}: {took:.1} s, FAILED\n{error:#}");
                            lock(&failed).push(*seed);
                        }
                    }
                }
            });
        }
    });
    let reported = report(&lock(&summaries));
    let failed = lock(&failed);
    ensure!(
        failed.is_empty(),
        "{} of {} seeds failed; replay one: make sim TEST={} SEED={}",
        failed.len(),
        seeds.len(),
        std::thread::current().name().unwrap_or_default(),
        failed[0]
    );
    reported
}

/// Runs one seed in a process of its own and returns the summary of the run.
///
/// Errors: the output of the run, if it failed.
fn one(test: &str, clock: &Path, seed: u64, folder: &Path) -> Result<String> {
    std::fs::create_dir(folder)?;
    let mut child = Command::new(std::env::current_exe()?)
        .args([test, "--exact", "--ignored", "--nocapture", "--test-threads=1"])
        // Without a path, sled cannot run the system's `sync`.
        .env("PATH", folder)
        .env("RUST_LIB_BACKTRACE", "0")
        .env("LD_PRELOAD", clock)
        .env("KVD_SEED", seed.to_string())
        .env("KVD_SIM_FOLDER", folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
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
        let begun = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break Some(status);
            }
            if begun.elapsed() > DEADLINE {
                child.kill()?;
                child.wait()?;
                break None;
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        let output_of = |thread: std::thread::ScopedJoinHandle<'_, String>| {
            thread.join().unwrap_or_else(|_| "its output is lost".to_owned())
        };
        anyhow::Ok((output_of(output), output_of(errors), status))
    })?;
    std::fs::remove_dir_all(folder)?;
    let status = status.with_context(|| format!("it hangs\n{errors}"))?;
    ensure!(status.success(), "{status}\n{output}{errors}");
    // The name of the test may stand before the summary.
    let summary = output.lines().find_map(|line| Some(line.split_once("summary: ")?.1));
    Ok(summary.context("it ended without a summary")?.to_owned())
}

fn compile(folder: &Path) -> Result<PathBuf> {
    kvd_tests::shim::compile_for_reads(folder, "clock", CLOCK)
}
