//! Faulty disks: one fails to sync, one is an older copy, and one is emptied.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, copy_dir};
use kvd_tests::pauses::repeat_if_paused;
use kvd_tests::wait::SHORT_DEADLINE;
use kvd_tests::{printed, requests, shim, wait};
use rand::RngCore;

async fn get(cluster: &Cluster, member: usize, key: &str) -> Result<Option<Bytes>> {
    let request = requests::get(key.to_owned());
    let response = cluster.members[member].kv().await?.range(request).await?;
    let kvs = response.into_inner().decode_kvs()?;
    Ok(kvs.first().map(|pair| pair.value.clone()))
}

/// Returns the file of the log that has `bytes`, with its content and their place.
fn find(wal: &Path, bytes: &[u8]) -> Result<Option<(PathBuf, Vec<u8>, usize)>> {
    let start = &bytes[..64];
    for entry in fs::read_dir(wal)? {
        let path = entry?.path();
        let log = fs::read(&path)?;
        let place = log.windows(start.len()).position(|window| window == start);
        if let Some(place) = place {
            return Ok(Some((path, log, place)));
        }
    }
    Ok(None)
}

/// Removes the whole pages of `bytes` from the log, as if they had never reached the disk.
fn lose_pages(wal: &Path, bytes: &[u8]) -> Result<()> {
    const PAGE: usize = 4096;
    let (path, mut log, place) = find(wal, bytes)?.context("the log has it")?;
    log[place.next_multiple_of(PAGE)..(place + bytes.len()) / PAGE * PAGE].fill(0);
    Ok(fs::write(path, log)?)
}

/// Linux marks pages as clean after a failed sync, so a later sync does not write them.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_acknowledged_after_a_failed_sync_survives_a_power_cut() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let library = shim::compile(cluster.folder(), "failed-sync", include_str!("failed_sync.c"))?;
    let flag = cluster.folder().join("fail");
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("KVD_TEST_FAIL_SYNC", flag.display());
    cluster.start_all().await?;
    cluster.members[0].put("first", "1").await?;
    let mut large = vec![0; 100_000];
    rand::rng().fill_bytes(&mut large);
    let wal = cluster.members[0].data_dir().join("member/wal");
    // The sync of an entry of the member's own may fail before.
    while find(&wal, &large)?.is_none() {
        fs::write(&flag, "")?;
        let refused = cluster.members[0].put("large", &large).await;
        refused.err().context("acknowledged without a sync")?;
        let status = cluster.members[0].wait_exit(SHORT_DEADLINE).await?;
        ensure!(!status.success() && !flag.exists(), "{status}");
        cluster.start_all().await?;
    }

    cluster.members[0].put("second", "2").await?;
    cluster.members[0].kill()?;
    lose_pages(&wal, &large)?;
    cluster.start_all().await?;
    assert_eq!(get(&cluster, 0, "first").await?.context("first")?, "1");
    assert_eq!(get(&cluster, 0, "second").await?.context("second")?, "2");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_with_an_older_copy_of_its_disk_stops_and_is_replaced() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let leader = cluster.leader().await?;
    let away = (leader + 1) % 3;
    cluster.members[leader].put("before", "1").await?;
    cluster.members[away].kill()?;
    let data = cluster.members[away].data_dir();
    let copy = cluster.folder().join("copy");
    copy_dir(&data, &copy)?;
    cluster.restart(away).await?;
    cluster.members[away].put("since", "1").await?;
    let header = cluster.members[away].status().await?.header;
    let id = format!("{:x}", header.context("a header")?.member_id);
    cluster.members[away].kill()?;
    fs::remove_dir_all(&data)?;
    copy_dir(&copy, &data)?;

    let name = cluster.members[away].name().to_owned();
    let remedy = format!("`kvctl member replace {name}`");
    cluster.spawn(away)?;
    exits_for_good(&mut cluster, away, &["an older copy", &remedy]).await?;
    cluster.members[leader].wait_log("older copy", SHORT_DEADLINE).await?;
    cluster.members[leader].wait_log(&id, SHORT_DEADLINE).await?;

    // The leader's remedy has the ID instead of the name.
    let log = cluster.members[leader].log();
    let line = printed::command(&log, "kvctl member replace")?;
    let flags = printed::at(&cluster.members[leader], line)?;
    fs::remove_dir_all(&data)?;
    printed::add_settings(&mut cluster.members[away], &flags);
    cluster.restart(away).await?;
    assert_eq!(get(&cluster, away, "since").await?.context("since")?, "1");
    Ok(())
}

/// Lets members 0 and 1 acknowledge the key `since` without member 2, and stops them. Member 1 then gets
/// back its data directory from before that write. No running member knows what it has lost.
async fn lose_the_second_copy_of_a_write() -> Result<Cluster> {
    let mut cluster = Cluster::start(3, &[]).await?;
    cluster.move_leader(0).await?;
    cluster.members[1].kill()?;
    let data = cluster.members[1].data_dir();
    let copy = cluster.folder().join("copy");
    copy_dir(&data, &copy)?;
    cluster.restart(1).await?;
    // After a regular exit, the store lists all members as started.
    cluster.members[2].put("before", "1").await?;
    cluster.members[2].terminate(SHORT_DEADLINE).await?;
    cluster.members[0].put("since", "1").await?;
    cluster.members[1].kill()?;
    cluster.members[0].terminate(SHORT_DEADLINE).await?;
    fs::remove_dir_all(&data)?;
    fs::rename(&copy, &data)?;
    Ok(cluster)
}

/// Waits until the member exits and logs `texts`. Its next start must do the same. Returns that log.
async fn exits_for_good(cluster: &mut Cluster, member: usize, texts: &[&str]) -> Result<String> {
    for is_restart in [false, true] {
        if is_restart {
            cluster.spawn(member)?;
        }
        let status = cluster.members[member].wait_exit(SHORT_DEADLINE).await?;
        let log = cluster.members[member].log();
        ensure!(status.code() == Some(1), "{status}: {log}");
        for text in texts {
            ensure!(log.contains(text), "no {text:?} in {log}");
        }
    }
    Ok(cluster.members[member].log())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_starts_first_with_an_emptied_disk_elects_no_leader() -> Result<()> {
    repeat_if_paused(async || {
        let mut cluster = lose_the_second_copy_of_a_write().await?;
        fs::remove_dir_all(cluster.members[1].data_dir())?;
        cluster.spawn(1)?;
        cluster.members[1].wait_log("starting a member", SHORT_DEADLINE).await?;
        // A client that stays connected delays the exit beyond the first election.
        let mut client = TcpStream::connect(cluster.members[1].client_address())?;
        client.write_all(b"PUT /v1/kv/key HTTP/1.1\r\nHost: kvd\r\nContent-Length: 1\r\n\r\n")?;
        cluster.spawn(2)?;
        exits_for_good(&mut cluster, 1, &["its data directory was empty"]).await?;
        cluster.restart(0).await?;
        cluster.members[2].wait_ready(SHORT_DEADLINE).await?;
        assert_eq!(get(&cluster, 2, "since").await?.context("since")?, "1");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_keeps_the_last_copy_of_a_write_that_the_cluster_has_lost() -> Result<()> {
    repeat_if_paused(lose_a_write).await
}

async fn lose_a_write() -> Result<()> {
    let mut cluster = lose_the_second_copy_of_a_write().await?;
    cluster.spawn(1)?;
    cluster.restart(2).await?;
    cluster.spawn(0)?;
    let log =
        exits_for_good(&mut cluster, 0, &["the cluster has lost acknowledged writes"]).await?;
    printed::command(&log, "kvctl member replace")?;
    let mut save = printed::shell(printed::command(&log, "kvutl snapshot save")?)?;
    let saved = save.current_dir(cluster.folder()).output()?;
    ensure!(saved.status.success(), "{saved:?}");
    let snapshot = fs::read(cluster.folder().join("removed.db"))?;
    ensure!(snapshot.windows(5).any(|bytes| bytes == b"since"), "the snapshot lacks the write");
    Ok(())
}

/// Makes `fsync` refuse directories, as some shared folders do.
const NO_DIRECTORY_SYNC: &str = "#define _GNU_SOURCE
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int fd) {
    struct stat file;
    if (fstat(fd, &file) != 0 || !S_ISDIR(file.st_mode)) return syscall(SYS_fsync, fd);
    errno = EINVAL;
    return -1;
}";

#[tokio::test]
async fn a_failed_sync_of_a_directory_names_the_sync_and_the_file_system() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let library = shim::compile(cluster.folder(), "shared", NO_DIRECTORY_SYNC)?;
    let initial_cluster = cluster.initial_cluster().to_owned();
    let member = &mut cluster.members[0];
    member.set_variable("LD_PRELOAD", library.display());
    member.start(&initial_cluster)?;
    let status = member.wait_exit(SHORT_DEADLINE).await?;
    let log = member.log();
    ensure!(status.code() == Some(1), "{status}: {log}");
    ensure!(log.contains("cannot sync the directory"), "{log}");
    ensure!(log.contains("file system ") && log.contains(" at /"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_clone_is_named_by_its_address_and_the_original_is_left_alone() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let original = (cluster.leader().await? + 1) % 3;
    let name = cluster.members[original].name();
    let mut clone = Member::new(name, &cluster.folder().join("clone"))?;
    cluster.members[original].kill()?;
    copy_dir(&cluster.members[original].data_dir(), &clone.data_dir())?;
    cluster.restart(original).await?;
    cluster.members[original].put("since", "1").await?;

    clone.start(cluster.initial_cluster())?;
    ensure!(!clone.wait_exit(SHORT_DEADLINE).await?.success());
    ensure!(clone.log().contains("only delete the clone"), "{}", clone.log());
    wait::until("a member names the sender", SHORT_DEADLINE, || async {
        let logs: String = cluster.members.iter().map(Member::log).collect();
        let line = logs.lines().find(|line| line.contains("a clone"));
        ensure!(line.is_some_and(|line| line.contains("\"sender\":\"127.0.0.1:")), "{logs}");
        Ok(())
    })
    .await?;
    let logs: String = cluster.members.iter().map(Member::log).collect();
    ensure!(!logs.contains("member replace"), "{logs}");
    Ok(())
}
