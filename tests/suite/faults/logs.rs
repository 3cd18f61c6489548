//! Damaged write-ahead logs: the member says so, does no harm, and comes back by itself.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{Member, binary, copy_dir};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, programs};

const VALUE: &str = "acknowledged";

async fn put(member: &Member, key: &str, value: &str) -> Result<()> {
    wait::until("a put succeeds", DEADLINE, || async {
        Kvctl::of(member).succeed(&["put", key, value])?;
        Ok(())
    })
    .await
}

async fn assert_has_value(member: &Member) -> Result<()> {
    let value = wait::until("a get succeeds", DEADLINE, || async {
        let get = member.kvctl(&["get", "k", "--print-value-only"])?;
        ensure!(get.status.success(), "{get:?}");
        Ok(String::from_utf8(get.stdout)?)
    });
    assert_eq!(value.await?.trim(), VALUE, "{}", member.name());
    Ok(())
}

fn store(member: &Member) -> PathBuf {
    member.data_dir().join("member/store")
}

/// Lets the member at `index` log [`VALUE`] and kills it. Its store is left without the value, as if it had
/// not been flushed.
async fn log_value_and_kill(cluster: &mut Cluster, index: usize) -> Result<()> {
    let copy = cluster.folder().join("store");
    cluster.members[index].terminate(DEADLINE).await?;
    copy_dir(&store(&cluster.members[index]), &copy)?;
    cluster.restart(index).await?;
    put(&cluster.members[index], "k", VALUE).await?;
    let member = &mut cluster.members[index];
    member.kill()?;
    fs::remove_dir_all(store(member))?;
    Ok(fs::rename(copy, store(member))?)
}

/// Changes the segment at the place of [`VALUE`].
fn damage(member: &Member, edit: fn(&mut Vec<u8>, usize)) -> Result<()> {
    let path = member.data_dir().join("member/wal/0000000000000001.wal");
    let mut bytes = fs::read(&path)?;
    let at = bytes.windows(VALUE.len()).position(|it| it == VALUE.as_bytes());
    edit(&mut bytes, at.context("the log has the value")?);
    Ok(fs::write(path, bytes)?)
}

/// Checks that `kvutl check` reports `problem`, or none if that is `None`.
fn assert_check(member: &Member, problem: Option<&str>) -> Result<()> {
    let output =
        Command::new(binary("kvutl")?).arg("check").arg(member.data_dir()).checked_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.code() == Some(i32::from(problem.is_some())), "{output:?}");
    ensure!(text.contains(problem.unwrap_or("log: ok")), "{text}");
    Ok(())
}

async fn wait_for_page(member: &Member, path: &str, text: &str) -> Result<()> {
    wait::until(text, DEADLINE, || async {
        let page = http::get(&member.client_address(), path)?.body;
        ensure!(page.contains(text), "{page}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_in_doubt_says_so_and_waits_for_the_one_that_has_the_write() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    cluster.members[2].terminate(DEADLINE).await?;
    log_value_and_kill(&mut cluster, 1).await?;
    cluster.members[0].kill()?;
    damage(&cluster.members[1], |bytes, at| bytes.truncate(at))?;
    assert_check(&cluster.members[1], Some("the log had been synced up to frame"))?;
    cluster.spawn(1)?;
    cluster.spawn(2)?;
    let damaged = &cluster.members[1];
    wait_for_page(damaged, "/readyz", "the log may have lost").await?;
    wait_for_page(damaged, "/v1/conditions", "or for a response from").await?;
    wait_for_page(damaged, "/metrics", "kvd_disk_wal_in_doubt 1").await?;
    ensure!(damaged.log().contains("0000000000000001.wal"), "{}", damaged.log());
    let get = cluster.members[2].kvctl(&["get", "k", "--command-timeout=3s"])?;
    ensure!(!get.status.success(), "{get:?}");
    cluster.start_all().await?;
    for member in &cluster.members {
        assert_has_value(member).await?;
    }
    wait_for_page(&cluster.members[1], "/metrics", "kvd_disk_wal_in_doubt 0").await?;

    // The same member loses its whole log while the others go on.
    cluster.members[1].kill()?;
    assert_check(&cluster.members[1], None)?;
    fs::remove_dir_all(cluster.members[1].data_dir().join("member/wal"))?;
    assert_check(&cluster.members[1], Some("the write-ahead log is missing"))?;
    cluster.restart(1).await?;
    put(&cluster.members[1], "after", "1").await?;
    cluster.equal_hashes(DEADLINE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_that_has_lost_a_write_starts_only_by_force() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    put(&cluster.members[0], "k", "old").await?;
    log_value_and_kill(&mut cluster, 0).await?;
    damage(&cluster.members[0], |bytes, at| bytes[at] ^= 1)?;
    cluster.spawn(0)?;
    let status = cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(!status.success() && log.contains("--force-new-cluster"), "{log}");
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.restart(0).await?;
    let get = cluster.members[0].kvctl(&["get", "k", "--print-value-only"])?;
    assert_eq!(String::from_utf8(get.stdout)?, "old\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn released_members_catch_up_a_damaged_one() -> Result<()> {
    let released = programs::released()?.join("kvd");
    let mut cluster = Cluster::start_program(Some(&released), 3, &[]).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    cluster.members[follower].terminate(DEADLINE).await?;
    cluster.members[follower].set_program(None);
    cluster.restart(follower).await?;
    log_value_and_kill(&mut cluster, follower).await?;
    damage(&cluster.members[follower], |bytes, at| bytes[at] ^= 1)?;
    cluster.restart(follower).await?;
    assert_has_value(&cluster.members[follower]).await?;
    cluster.members[follower].kill()?;
    assert_check(&cluster.members[follower], None)?;
    cluster.restart(follower).await?;
    put(&cluster.members[follower], "after", "1").await?;
    assert_eq!(cluster.members[follower].metric("kvd_disk_wal_findings")?, 0.0);
    cluster.equal_hashes(DEADLINE).await.map(drop)
}
