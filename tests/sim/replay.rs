//! Compares two runs of a seed, and tests that the real machine cannot make them differ.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail, ensure};
use kvd_mvcc::DiskSpace;
use rand::rngs::StdRng;
use rustix::time::{ClockId, clock_gettime};

use crate::cluster::FOLDER;

pub const DIFFERENT: &str = "two runs differ";
/// Number of common steps that are shown before a difference.
const CONTEXT: usize = 10;

/// Compares the steps that `clock.c` has listed for two runs.
///
/// Errors: the first steps that differ, and those before them.
pub fn compare(first: &str, second: &str) -> Result<()> {
    if first == second {
        return Ok(());
    }
    let common = first.lines().zip(second.lines()).take_while(|(a, b)| a == b).count();
    let before = Vec::from_iter(first.lines().take(common).skip(common.saturating_sub(CONTEXT)));
    let [first, second] = [first, second].map(|it| it.lines().nth(common).unwrap_or("the end"));
    bail!("{DIFFERENT} at step {common}: {first:?} and {second:?}, after\n{}", before.join("\n"))
}

/// Returns a summary of the inputs that differ between real processes. Checks those that may be equal by
/// chance.
///
/// Errors: an input is the real one.
pub async fn play_host_inputs(_: StdRng) -> Result<String> {
    let folder = Path::new(FOLDER).join("files");
    fs::create_dir(&folder)?;
    let names = ["c", "a", "e", "b", "f", "d"];
    for name in names {
        File::create(folder.join(name))?.set_len(1 << 20)?;
    }
    let listed = fs::read_dir(&folder)?.map(|entry| Ok(entry?.file_name()));
    let listed: Vec<_> = listed.collect::<Result<_>>()?;
    ensure!(listed.len() == names.len() && listed.is_sorted(), "{listed:?}");
    let file = folder.join("a").metadata()?;
    ensure!(file.blocks() * 512 == file.len(), "{file:?}");
    ensure!(SystemTime::now().duration_since(file.modified()?)?.as_secs() == 0, "{file:?}");
    let space = DiskSpace::of(&folder)?;
    ensure!(space.size == Some(2 * space.free), "{space:?}");
    ensure!(kvd_telemetry::metrics::cached_anonymous_memory().is_none(), "it sees its real memory");
    let inputs = (
        folder.canonicalize()?,
        [ClockId::ThreadCPUTime, ClockId::ProcessCPUTime].map(clock_gettime),
        fs::read_to_string(fs::canonicalize("/proc/thread-self")?.join("stat"))?,
        std::process::id(),
        rand::random::<u64>(),
        kvd_state::datadir::identity::random()?,
    );
    Ok(format!("{inputs:?}"))
}

/// Sleeps for a time that the seed does not decide. The summary does not show it.
pub async fn play_leak(_: StdRng) -> Result<String> {
    let mut bytes = [0; 4];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    std::thread::sleep(Duration::from_nanos(u32::from_le_bytes(bytes).into()));
    Ok("slept".into())
}
