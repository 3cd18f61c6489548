//! Clocks that jump, and processes that are paused. Autopilot must not take any member for dead,
//! and must heal the cluster as usual.
//!
//! A preloaded library (`clock.c`) shifts the wall clock while the process runs. A time namespace
//! shifts the monotonic clock between two starts of a process. This needs root.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_tests::shim;
use kvd_tests::wait::DEADLINE;
use rustix::process::Signal;

use super::set::{Set, has, id_of, put};

/// Removes members that do not answer for six seconds. A busy machine can keep one waiting for two.
const POLICY: [&str; 3] = [
    "--autopilot-cleanup-dead-members",
    "--autopilot-dead-member-threshold=6s",
    "--autopilot-min-quorum=1",
];
const ALL: [&str; 3] = ["db-0", "db-1", "db-2"];
const DAY: i64 = 24 * 3600;
const YEAR: i64 = 365 * DAY;

#[tokio::test]
async fn wall_clocks_that_jump_change_nothing() -> Result<()> {
    let mut set = Set::new(3, &POLICY)?;
    let library = shim::compile(set.folder.path(), "clock", include_str!("clock.c"))?;
    let mut clocks = Vec::new();
    for (index, member) in set.members.iter_mut().enumerate() {
        let path = set.folder.path().join(format!("clock-{index}"));
        std::fs::write(&path, 0_i64.to_ne_bytes())?;
        member.set_variable("LD_PRELOAD", library.display());
        member.set_variable("WALL_CLOCK_SHIFT", path.display());
        clocks.push(std::fs::File::options().write(true).open(path)?);
    }
    set.start_all(3).await?;
    let before = set.wait_members(0, &ALL).await?;
    // Each clock jumps by its own amount, several times, forwards and backwards.
    let mut written = Vec::new();
    for shifts in [[DAY, -DAY, 0], [-10 * YEAR, 40 * YEAR, 1], [40 * YEAR, -10 * YEAR, -DAY]] {
        for (clock, shift) in clocks.iter().zip(shifts) {
            clock.write_all_at(&shift.to_ne_bytes(), 0)?;
        }
        let key = format!("{shifts:?}");
        put(&set.members[1], &key).await?;
        written.push(key);
    }
    // A disk is lost while the clocks differ.
    set.members[2].kill()?;
    std::fs::remove_dir_all(set.members[2].data_dir())?;
    set.start(2)?;
    set.members[2].wait_ready(DEADLINE).await?;
    let after = set.wait_members(0, &ALL).await?;
    for name in ["db-0", "db-1"] {
        ensure!(id_of(&after, name)? == id_of(&before, name)?, "{after:?}");
    }
    for key in &written {
        ensure!(has(&set.members[2], key).await?, "{key}");
    }
    // Each member logs its end with the time of its own clock.
    for (index, year) in ["206", "201"].into_iter().enumerate() {
        set.members[index].terminate(DEADLINE).await?;
        let log = set.members[index].log();
        let jumped = log.contains(&format!("\"ts\":\"{year}"));
        ensure!(jumped, "the clock has not jumped: {log}");
        ensure!(!log.contains("\"action\":\"cleanup\""), "{log}");
    }
    Ok(())
}

#[tokio::test]
async fn members_that_stood_still_take_nobody_for_dead() -> Result<()> {
    let mut set = Set::new(3, &POLICY)?;
    set.start_all(3).await?;
    let before = set.wait_members(0, &ALL).await?;
    for member in &set.members {
        member.signal(Signal::STOP)?;
    }
    // All members stand still for longer than the threshold for dead members.
    tokio::time::sleep(Duration::from_secs(8)).await;
    for member in &set.members {
        member.signal(Signal::CONT)?;
    }
    put(&set.members[0], "after").await?;
    let after = set.wait_members(0, &ALL).await?;
    ensure!(after == before, "{after:?}, not {before:?}");
    for member in &set.members {
        ensure!(!member.log().contains("\"action\":\"cleanup\""));
    }
    Ok(())
}

/// A time namespace whose monotonic clock is ahead. It ends when this is dropped.
struct Ahead {
    holder: Child,
}

impl Ahead {
    /// Makes a namespace that is `seconds` ahead.
    fn new(seconds: u32) -> Result<Ahead> {
        let seconds = seconds.to_string();
        let holder = Command::new("unshare")
            .args(["--time", "--monotonic", &seconds, "--boottime", &seconds])
            .args(["--fork", "--kill-child", "sh", "-c"])
            .arg("cat /proc/uptime; exec sleep infinity")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut ahead = Ahead { holder };
        // Entering the namespace before this line would freeze its offsets, and end the holder.
        let mut line = String::new();
        BufReader::new(ahead.holder.stdout.take().context("a pipe")?).read_line(&mut line)?;
        let (uptime, _) = line.split_once('.').context("this machine gives no time namespaces")?;
        ensure!(uptime.parse::<u64>()? >= seconds.parse::<u64>()?, "{line}");
        Ok(ahead)
    }

    /// Returns the `nsenter` command that enters the namespace.
    fn words(&self) -> Vec<String> {
        let id = self.holder.id();
        vec![format!("--time=/proc/{id}/ns/time_for_children")]
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        // This fails if the process has ended already.
        drop(self.holder.kill());
        drop(self.holder.wait());
    }
}

#[tokio::test]
#[ignore = "needs time namespaces"]
async fn monotonic_clocks_that_differ_after_each_start_change_nothing() -> Result<()> {
    let mut set = Set::new(3, &POLICY)?;
    let mut clocks = Vec::new();
    for days in [100, 0, 3_000] {
        let clock = Ahead::new(days * 24 * 3600)?;
        clocks.push(clock);
    }
    let under = |set: &mut Set, member: usize, clock: &Ahead| {
        let mut words = vec!["nsenter".to_owned()];
        words.extend(clock.words());
        set.members[member].run_under(words);
    };
    for (member, clock) in clocks.iter().enumerate() {
        under(&mut set, member, clock);
    }
    set.start_all(3).await?;
    let before = set.wait_members(0, &ALL).await?;
    // Each member starts again with the clock of another one, ahead of its own or behind it.
    for member in 0..3 {
        set.members[member].terminate(DEADLINE).await?;
        under(&mut set, member, &clocks[(member + 1) % 3]);
        set.start(member)?;
        set.members[member].wait_ready(DEADLINE).await?;
        put(&set.members[member], &format!("after {member}")).await?;
    }
    let after = set.wait_members(0, &ALL).await?;
    ensure!(after == before, "{after:?}, not {before:?}");
    Ok(())
}
