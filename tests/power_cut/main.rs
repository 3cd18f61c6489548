//! Power cuts under a whole member: log and store together, as a real `kvd` writes them.
//!
//! A library that is preloaded into `kvd` (`shim.c`) records every write, truncate, rename and sync
//! while clients write, over several processes. Then the power is cut many times at random places
//! of that trace. For each cut, the test builds an image of the disk from the data that was durable
//! by then and a random choice of the rest (`disk.rs`, `image.rs`). It starts `kvd` on the image.
//! The member must serve all acknowledged writes, a whole prefix of the history, with the right
//! hash.
//!
//! - `KVD_POWER_CUT_SEEDS=500` makes 500 cuts on each engine, in runs of [`CUTS_OF_A_RUN`]. It also
//!   adds a run that fills several segments of the log, and one of many small records. Without it,
//!   the test makes as many cuts as fit into its time, but at least [`LEAST_CUTS`].
//! - `KVD_SEED=n` is the seed of the first run; cut `i` has the seed `n + i`.
//! - A failure keeps the run's folder and prints the command that replays this one cut on it, with
//!   `KVD_POWER_CUT_TRACE`.
#![allow(missing_docs)]
#![cfg(target_os = "linux")]

mod check;
mod disk;
mod drive;
mod history;
mod image;
mod member;
mod trace;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_base::seed::env_number;

use check::{Cut, check};
use disk::Lies;
use drive::Volume;
use history::History;
use image::Survives;
use member::Ports;
use trace::Trace;

/// Least number of cuts on each engine, however long they take.
const LEAST_CUTS: u64 = 40;
/// Number of cuts after which a new run begins, if the number of seeds is given.
const CUTS_OF_A_RUN: u64 = 100;
/// Time for a run and its cuts. Cuts beyond [`LEAST_CUTS`] are made only within it.
const TIME: Duration = Duration::from_secs(10);
/// Each of the two longer runs gets this fraction of the given number of seeds.
const LARGE_PART: u64 = 10;

const HONEST: Lies = |_| false;

/// A run and its files.
struct Recorded {
    engine: String,
    seed: u64,
    trace: Trace,
    history: History,
    folder: tempfile::TempDir,
}

impl Recorded {
    async fn make(engine: &str, volume: Volume, seed: u64) -> Result<Recorded> {
        println!("{engine}: KVD_SEED={seed}");
        let folder = tempfile::Builder::new().prefix("kvd-power-cut-").tempdir()?;
        let folder_path = folder.path().canonicalize()?;
        if let Err(error) = drive::run(engine, seed, volume, &folder_path).await {
            return Err(error.context(format!(
                "the run itself failed (KVD_SEED={seed}); it is kept in {}",
                folder.keep().display()
            )));
        }
        let (trace, history) = drive::load(&folder_path)?;
        println!(
            "{engine}: {} events, {} MB, {} revisions, {} compactions",
            trace.events.len(),
            trace.bytes.len() >> 20,
            history.writes.len(),
            history.compactions.len()
        );
        Ok(Recorded { engine: engine.to_owned(), seed, trace, history, folder })
    }

    /// Cuts the power again and again until `enough` returns true.
    async fn cut(self, enough: impl Fn(u64) -> bool) -> Result<()> {
        let ports = Ports::reserve()?;
        let mut cuts = 0;
        let mut more = 0;
        while !enough(cuts) {
            let seed = self.seed.wrapping_add(cuts);
            let (cut, random) = Cut::draw(seed, &self.trace);
            let work = self.folder.path().join(format!("cut-{seed}"));
            let recorded = (&self.trace, &self.history);
            let recovered =
                check(&self.engine, recorded, (&cut, random), HONEST, &ports, &work).await;
            match recovered {
                Ok(recovered) => more += u64::from(recovered.more > 0),
                Err(error) => {
                    let folder = self.folder.keep();
                    bail!(
                        "{cut:?} of {} events: {error:#}\nreplay it: KVD_POWER_CUT_TRACE={} \
                         KVD_SEED={seed} make suite SUITE=power_cut TEST={}",
                        self.trace.events.len(),
                        folder.display(),
                        self.engine
                    );
                }
            }
            cuts += 1;
        }
        println!("{}: {cuts} cuts, {more} with more than was acknowledged", self.engine);
        Ok(())
    }
}

/// Repeats one cut on a trace that a failure has kept.
async fn replay(engine: &str, folder: &Path) -> Result<()> {
    let seed = env_number("KVD_SEED").context("KVD_SEED names the cut")?;
    let (trace, history) = drive::load(folder)?;
    let (cut, random) = Cut::draw(seed, &trace);
    println!("{cut:?} of {} events", trace.events.len());
    let work = folder.join(format!("replay-{seed}"));
    if work.exists() {
        std::fs::remove_dir_all(&work)?;
    }
    let recorded = (&trace, &history);
    check(engine, recorded, (&cut, random), HONEST, &Ports::reserve()?, &work).await?;
    Ok(())
}

async fn cut_the_power(engine: &str) -> Result<()> {
    if let Some(folder) = std::env::var_os("KVD_POWER_CUT_TRACE") {
        return replay(engine, &PathBuf::from(folder)).await;
    }
    let begin = Instant::now();
    let seed = kvd_base::seed::seed();
    let Some(seeds) = env_number("KVD_POWER_CUT_SEEDS") else {
        let recorded = Recorded::make(engine, Volume::Small, seed).await?;
        return recorded.cut(|cuts| cuts >= LEAST_CUTS && begin.elapsed() >= TIME).await;
    };
    for first in (0..seeds).step_by(CUTS_OF_A_RUN as usize) {
        let count = CUTS_OF_A_RUN.min(seeds - first);
        let recorded = Recorded::make(engine, Volume::Small, seed.wrapping_add(first)).await?;
        recorded.cut(|cuts| cuts >= count).await?;
    }
    for (volume, after) in [(Volume::Large, 0), (Volume::Many, 1)] {
        let count = seeds.div_ceil(LARGE_PART);
        let seed = seed.wrapping_add(seeds + after * count);
        let recorded = Recorded::make(engine, volume, seed).await?;
        recorded.cut(|cuts| cuts >= count).await?;
    }
    Ok(())
}

#[tokio::test]
async fn sled_loses_nothing_that_was_acknowledged() -> Result<()> {
    cut_the_power("sled").await
}

#[tokio::test]
async fn redb_loses_nothing_that_was_acknowledged() -> Result<()> {
    cut_the_power("redb").await
}

/// Shows that the check can fail. Acknowledged writes are lost on a disk that syncs nothing and on one
/// that does not sync the log. A disk that does not sync the names in the log's directory loses the log,
/// and the member refuses to start without it.
#[tokio::test]
async fn a_disk_that_lies_is_caught() -> Result<()> {
    let recorded = Recorded::make("redb", Volume::Small, kvd_base::seed::seed()).await?;
    let ports = Ports::reserve()?;
    let work = recorded.folder.path().join("lies");
    let trace = (&recorded.trace, &recorded.history);
    let lost = "acknowledged revisions are lost";
    let lies: [(&str, Lies, &str); 3] = [
        ("everything", |_| true, lost),
        // The vote files may show the loss. The member then refuses to start.
        ("the log", |path| path.ends_with(".wal"), "are lost"),
        (
            "the log's directory",
            |path| path.ends_with("/wal"),
            "this directory lacks the write-ahead log",
        ),
    ];
    // This is early enough that the store has not been flushed since, either.
    let answered_at = recorded.history.writes[8].answered_at;
    let before = recorded.trace.events.iter().take_while(|event| event.end <= answered_at);
    let cut = Cut { events: before.count(), survives: Survives::Nothing };
    let random = || Cut::draw(recorded.seed, &recorded.trace).1;
    for (what, lies, expected) in lies {
        let result = check("redb", trace, (&cut, random()), lies, &ports, &work).await;
        let Err(error) = result else { bail!("a disk that lies about {what} was not caught") };
        let reason = error.to_string();
        println!("a disk that lies about {what}: {reason}");
        ensure!(reason.contains(expected), "for another reason: {reason}");
        std::fs::remove_dir_all(&work)?;
    }
    check("redb", trace, (&cut, random()), HONEST, &ports, &work).await?;
    Ok(())
}
