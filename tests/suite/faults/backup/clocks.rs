//! Clocks that jump, and objects that become old.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::shim;
use kvd_tests::wait::{self, DEADLINE};

use super::bucket::{Behavior, Bucket};
use super::restores::quiet_moment;
use super::{URL, read, refused, restore, status, wait_fresh, wait_verification};

const DAY: i64 = 24 * 3600;

/// A clock for members and tools.
pub struct Clock {
    file: File,
    variables: [(&'static str, String); 2],
}

impl Clock {
    /// Gives the members of a cluster, which must not run, a clock of their own.
    pub fn give_to(cluster: &mut Cluster) -> Result<Clock> {
        let library = shim::compile(cluster.folder(), "clock", include_str!("clock.c"))?;
        let path = cluster.folder().join("ahead");
        let variables = [
            ("LD_PRELOAD", library.display().to_string()),
            ("KVD_TEST_CLOCK", path.display().to_string()),
        ];
        let clock = Clock { file: File::create(&path)?, variables };
        clock.set_ahead(0)?;
        for member in &mut cluster.members {
            for (name, value) in clock.variables() {
                member.set_variable(name, value);
            }
        }
        Ok(clock)
    }

    /// Returns the variables with which a program uses this clock.
    pub fn variables(&self) -> [(&'static str, String); 2] {
        self.variables.clone()
    }

    pub fn set_ahead(&self, seconds: i64) -> Result<()> {
        Ok(self.file.write_all_at(&seconds.to_ne_bytes(), 0)?)
    }
}

/// Lets time pass for the member and for the bucket.
fn set_both_ahead(bucket: &Bucket, clock: &Clock, hours: u32) -> Result<()> {
    bucket.set_ahead(Duration::from_secs(3600) * hours);
    clock.set_ahead(3600 * i64::from(hours))
}

/// Runs `jump`, and then writes `value`. The full backup that the jump causes includes the write, because a
/// member lists the bucket before it reads its store.
async fn put_after(
    jump: impl FnOnce() -> Result<()>,
    bucket: &Bucket,
    member: &Member,
    value: &str,
) -> Result<i64> {
    let _pause = bucket.pause().await;
    jump()?;
    member.put("a", value).await
}

/// Waits for a full backup that has a revision.
async fn wait_full(member: &Member, revision: i64) -> Result<()> {
    wait::until("a full backup", DEADLINE, || async {
        let status = status(member)?;
        let copied = status["full_copy"]["revision"].as_i64();
        ensure!(copied.is_some_and(|copied| copied >= revision), "{status}");
        Ok(())
    })
    .await
}

async fn wait_until(is_reached: impl Fn() -> bool) -> Result<()> {
    wait::closely_until("a cleanup", DEADLINE, || async {
        ensure!(is_reached());
        Ok(())
    })
    .await
}

async fn start(bucket: &Bucket) -> Result<(Cluster, Clock)> {
    start_keeping(bucket, "1h").await
}

async fn start_keeping(bucket: &Bucket, keep: &str) -> Result<(Cluster, Clock)> {
    let arguments = ["--backup-to", URL, "--backup-interval", "200ms", "--backup-keep", keep];
    let mut cluster = Cluster::prepare(1, &arguments)?;
    bucket.give_to(&mut cluster.members[0]);
    let clock = Clock::give_to(&mut cluster)?;
    cluster.start_all().await?;
    Ok((cluster, clock))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_jumps_removes_nothing_and_holds_nothing_up() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (mut cluster, clock) = start(&bucket).await?;
    let member = &cluster.members[0];
    let mut revisions = Vec::new();
    // Each jump is longer than the time between two full backups, so one follows, and old objects would go.
    revisions.push(member.put("a", "0").await?);
    wait_fresh(member).await?;
    for days in [400, 0, -400, 0] {
        let jump = || clock.set_ahead(days * DAY);
        revisions.push(put_after(jump, &bucket, member, &days.to_string()).await?);
        wait_full(member, revisions[revisions.len() - 1]).await?;
    }
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    member.put("a", "later").await?;
    wait_fresh(member).await?;
    cluster.members[0].kill()?;
    let variables = bucket.variables();
    for revision in &revisions {
        let dir = cluster.folder().join(revision.to_string());
        restore(URL, &["--revision", &revision.to_string()], &dir, &variables)?;
        let (restored, value) = read(&dir, "a")?;
        ensure!(restored == *revision && value.is_some(), "{restored}: {value:?}");
    }
    // The wrong times are before this one, by the clock of the bucket.
    let time = format!("@{}", now.as_secs());
    let dir = cluster.folder().join("time");
    let said = restore(URL, &["--at", &time], &dir, &variables)?;
    let last = format!("Restored revision {} ", revisions[revisions.len() - 1]);
    ensure!(said.contains(&last), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_objects_go_as_soon_as_the_bucket_lets_them() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (mut cluster, clock) = start(&bucket).await?;
    let member = &cluster.members[0];
    let mut revisions = Vec::new();
    let mut first = Vec::new();
    for (day, behavior) in [Behavior::Works, Behavior::Works, Behavior::Retains, Behavior::Works]
        .into_iter()
        .enumerate()
    {
        bucket.set(behavior);
        let jump = || set_both_ahead(&bucket, &clock, 25 * u32::try_from(day)?);
        revisions.push(put_after(jump, &bucket, member, &day.to_string()).await?);
        if day == 0 {
            wait_fresh(member).await?;
            first = bucket.names();
            continue;
        }
        wait_full(member, revisions[day]).await?;
        if behavior == Behavior::Retains {
            member.wait_log("cannot be removed", DEADLINE).await?;
            ensure!(first.iter().all(|name| bucket.names().contains(name)));
        }
    }
    wait_until(|| !first.iter().any(|name| bucket.names().contains(name))).await?;
    wait_fresh(member).await?;
    cluster.members[0].kill()?;
    let variables = bucket.variables();
    // The oldest full backup that is left has all revisions, because none was compacted.
    for revision in &revisions {
        let dir = cluster.folder().join(revision.to_string());
        restore(URL, &["--revision", &revision.to_string()], &dir, &variables)?;
        let (restored, value) = read(&dir, "a")?;
        ensure!(restored == *revision && value.is_some(), "{restored}: {value:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_objects_go_soon_if_they_are_kept_for_less_than_a_day() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (cluster, clock) = start(&bucket).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    let first = bucket.names();
    for hours in [2, 4] {
        let jump = || set_both_ahead(&bucket, &clock, hours);
        wait_full(member, put_after(jump, &bucket, member, "1").await?).await?;
    }
    wait_until(|| !first.iter().any(|name| bucket.names().contains(name))).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_finds_damage_from_before_the_newest_full_backup() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (cluster, clock) = start(&bucket).await?;
    let member = &cluster.members[0];
    wait_verification(member, true).await?;
    member.put("a", "1").await?;
    wait_fresh(member).await?;
    bucket.change(|objects| {
        let deltas = objects.iter_mut().filter(|(name, _)| name.contains("/part/"));
        deltas.for_each(|(_, delta)| delta.truncate(delta.len() - 1));
    });
    set_both_ahead(&bucket, &clock, 25)?;
    let finding = super::wait_damage_found(member).await?;
    ensure!(finding.contains("part/"), "{finding}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_write_with_a_wrong_clock_spoils_no_later_time_and_is_reported() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (cluster, clock) = start(&bucket).await?;
    let member = &cluster.members[0];
    member.put("a", "first").await?;
    wait_fresh(member).await?;
    for error in [1800, -1800] {
        let before = quiet_moment().await?;
        clock.set_ahead(error)?;
        member.put("a", "wrong").await?;
        wait_fresh(member).await?;
        clock.set_ahead(0)?;
        quiet_moment().await?;
        let revision = member.put("a", "right").await?;
        let after = quiet_moment().await?;
        member.put("a", "later").await?;
        wait_fresh(member).await?;
        let dir = cluster.folder().join(error.to_string());
        let said = refused(URL, &[&before], &dir, &bucket.variables())?;
        ensure!(said.contains("clocks disagree"), "{said}");
        restore(URL, &[&after], &dir, &bucket.variables())?;
        ensure!(read(&dir, "a")? == (revision, Some("right".to_owned())));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_moment_in_the_window_is_found_after_a_cleanup() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (cluster, clock) = start(&bucket).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    let first = bucket.names();
    let revision = member.put("a", "quiet").await?;
    wait_fresh(member).await?;
    Kvctl::of(member).succeed(&["backup", "now"])?;
    let at = format!("--at=@{}", SystemTime::UNIX_EPOCH.elapsed()?.as_secs() + 5400);
    // A member stamps one write a second.
    quiet_moment().await?;
    set_both_ahead(&bucket, &clock, 2)?;
    member.put("a", "later").await?;
    wait_until(|| !first.iter().any(|name| bucket.names().contains(name))).await?;
    let dir = cluster.folder().join("restored");
    restore(URL, &[&at], &dir, &bucket.variables())?;
    ensure!(read(&dir, "a")? == (revision, Some("quiet".to_owned())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_is_refused_while_a_later_revision_is_dated_in_the_future() -> Result<()> {
    let bucket = Bucket::start().await?;
    let (cluster, clock) = start_keeping(&bucket, "14d").await?;
    let member = &cluster.members[0];
    let kvctl = Kvctl::of(member);
    let first = member.put("a", "first").await?;
    let before = quiet_moment().await?;
    member.put("a", "second").await?;
    wait_fresh(member).await?;
    // The bucket's clock is wrong too, as that of a local folder would be.
    let wrong = put_after(|| set_both_ahead(&bucket, &clock, 8), &bucket, member, "wrong").await?;
    wait_fresh(member).await?;
    set_both_ahead(&bucket, &clock, 0)?;
    quiet_moment().await?;
    let good = member.put("a", "good").await?;
    let after = quiet_moment().await?;
    let last = member.put("a", "mistake").await?;
    wait_fresh(member).await?;

    let time = after.trim_start_matches("--at=");
    for command in [
        &["revert", "a", "--yes", "--to", time][..],
        &["diff", "a", "--from", time],
        &["get", "a", &after],
        &["compaction", time],
    ] {
        let said = kvctl.fail(command)?;
        let advice = format!("Specify a revision instead: {}", wrong - 1);
        ensure!(said.contains("clock was ahead") && said.contains(&advice), "{said}");
    }
    ensure!(member.status().await?.header.is_some_and(|header| header.revision == last));

    // The backup has the true times of the later revisions.
    let dir = cluster.folder().join("restored");
    let said = restore(URL, &[&after], &dir, &bucket.variables())?;
    ensure!(said.contains(&format!("Revision {good} was written at 2")), "{said}");
    ensure!(read(&dir, "a")? == (good, Some("good".to_owned())));

    // Once the wrong time has passed, only the order of the uploads shows it.
    clock.set_ahead(9 * 3600)?;
    let variables = [&bucket.variables()[..], &clock.variables()].concat();
    let said = refused(URL, &[&after], &cluster.folder().join("refused"), &variables)?;
    ensure!(said.contains("clocks disagree"), "{said}");
    clock.set_ahead(0)?;

    let time = before.trim_start_matches("--at=");
    ensure!(kvctl.succeed(&["get", "a", &before])? == "a\nfirst\n");
    for command in [
        &["get", "a", &before][..],
        &["diff", "a", "--from", time],
        &["diff", "a", "--from=1", "--to", time],
        &["revert", "a", "--yes", "--to", time],
    ] {
        let (code, said) = kvctl.code_and_text(command)?;
        ensure!(said.contains(&format!("Revision {first} was written at 2")), "{code:?}: {said}");
    }
    ensure!(kvctl.succeed(&["get", "a", "--print-value-only"])? == "first\n");
    Ok(())
}
