//! A member whose disk hangs while its process runs. It must say so, and must cost the others nothing.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::LONG_DEADLINE;
use kvd_tests::{http, wait};

use crate::snapshots::SHORT_LOG;
use crate::stalls::{stalling_disks, until_a_write_waits};

/// Mebibytes that fill the first file of the log.
const FIRST_FILE: usize = 66;

/// Starts three members, of which the first leads. Returns the switches that make the `files` of each hang.
async fn start(cluster: &mut Cluster, files: &str) -> Result<Vec<PathBuf>> {
    let switches = stalling_disks(cluster)?;
    for member in &mut cluster.members {
        member.set_variable("KVD_TEST_STALL_FILES", files);
    }
    cluster.start_all().await?;
    cluster.move_leader(0).await?;
    Ok(switches)
}

/// Overwrites one key, and compacts its history. A leader change on a busy machine may fail a write, but
/// NOSPACE must not.
async fn write(member: &Member, mebibytes: usize) -> Result<()> {
    for _ in 0..mebibytes {
        let put = || member.put("key", vec![7; 1 << 20]);
        let revision = wait::until("a write", LONG_DEADLINE, put).await?;
        let request = CompactionRequest { revision, physical: false };
        member.kv().await?.compact(request).await?;
    }
    ensure!(!member.log().contains("NOSPACE"), "{}", member.log());
    Ok(())
}

async fn until_first_file_is_purged(member: &Member) -> Result<()> {
    let first = member.data_dir().join("member/wal/0000000000000001.wal");
    wait::closely_until("a purge", LONG_DEADLINE, || async {
        member.put("tick", "").await?;
        ensure!(!first.exists(), "{}", member.log());
        Ok(())
    })
    .await
}

async fn id_of(member: &Member) -> Result<String> {
    Ok(format!("{:x}", member.status().await?.header.unwrap_or_default().member_id))
}

async fn until_readiness_is(member: &Member, status: u16, text: &str) -> Result<()> {
    wait::until("the readiness", LONG_DEADLINE, || async {
        let reply = http::get(&member.client_address(), "/readyz")?;
        ensure!(reply.status == status && reply.body.contains(text), "{reply:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_log_hangs_is_not_ready_and_holds_back_no_purge() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &SHORT_LOG)?;
    let switches = start(&mut cluster, ".wal").await?;
    let leader = &cluster.members[0];
    let hung = &cluster.members[1];
    std::fs::write(&switches[1], "")?;
    write(leader, FIRST_FILE).await?;
    until_first_file_is_purged(leader).await?;

    until_readiness_is(hung, 503, "hangs").await?;
    ensure!(http::get(&hung.client_address(), "/livez")?.status == 200);
    ensure!(hung.metric("kvd_disk_pending_sync_seconds")? >= 20.0);
    wait::until("a finding", LONG_DEADLINE, || async {
        let findings = String::from_utf8(leader.kvctl(&["doctor"])?.stdout)?;
        ensure!(findings.contains("the disk of m1 hangs"), "{findings}");
        Ok(())
    })
    .await?;

    // The hung member is connected, but the other two are the only quorum.
    wait::until("an unhealthy cluster", LONG_DEADLINE, || async {
        let status =
            String::from_utf8(leader.kvctl(&["autopilot", "status", "-w", "json"])?.stdout)?;
        ensure!(serde_json::from_str::<serde_json::Value>(&status)?["failure_tolerance"] == 0);
        Ok(())
    })
    .await?;
    let removal = leader.kvctl(&["member", "remove", &id_of(&cluster.members[2]).await?])?;
    ensure!(String::from_utf8_lossy(&removal.stderr).contains("unhealthy cluster"), "{removal:?}");
    let transfer = leader.kvctl(&["move-leader", &id_of(hung).await?])?;
    ensure!(String::from_utf8_lossy(&transfer.stderr).contains("its disk hangs"), "{transfer:?}");

    std::fs::remove_file(&switches[1])?;
    until_readiness_is(hung, 200, "ok").await?;
    leader.put("after", "1").await?;
    cluster.equal_hashes(LONG_DEADLINE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_log_hangs_exits_on_sigterm_and_loses_nothing() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[])?;
    let switches = start(&mut cluster, ".wal").await?;
    std::fs::write(&switches[1], "")?;
    cluster.members[0].put("key", "1").await?;
    until_a_write_waits(&switches[1]).await?;
    let hung = &mut cluster.members[1];
    ensure!(!hung.terminate(LONG_DEADLINE).await?.success());
    ensure!(hung.log().contains("the write-ahead log cannot be closed"), "{}", hung.log());
    std::fs::remove_file(&switches[1])?;
    cluster.restart(1).await?;
    cluster.equal_hashes(LONG_DEADLINE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_store_hangs_is_not_ready_and_hands_over() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[])?;
    let switches = start(&mut cluster, "member/store/").await?;
    let hung = &cluster.members[0];
    let old_leader = hung.status().await?.leader;
    std::fs::write(&switches[0], "")?;
    hung.put("key", "1").await?;
    until_readiness_is(hung, 503, "member/store/").await?;
    ensure!(http::get(&hung.client_address(), "/livez")?.status == 200);
    wait::closely_until("another leader", LONG_DEADLINE, || async {
        let leader = cluster.members[1].status().await?.leader;
        ensure!(leader != 0 && leader != old_leader);
        Ok(())
    })
    .await?;
    std::fs::remove_file(&switches[0])?;
    until_readiness_is(hung, 200, "ok").await
}

/// Makes the second member need a snapshot, and hang while it writes it.
async fn hang_receiver(cluster: &mut Cluster) -> Result<PathBuf> {
    let switches = start(cluster, "member/store/db/2/").await?;
    cluster.members[1].kill()?;
    for number in 0..30 {
        let key = format!("k{number}");
        cluster.members[0].put(&key, vec![7; 1 << 20]).await?;
    }
    cluster.members[0].cut_log(LONG_DEADLINE).await?;
    std::fs::write(&switches[1], "")?;
    cluster.spawn(1)?;
    until_a_write_waits(&switches[1]).await?;
    Ok(switches[1].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_of_a_snapshot_that_hangs_holds_back_no_purge() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &SHORT_LOG)?;
    let switch = hang_receiver(&mut cluster).await?;
    wait::until("the finding", LONG_DEADLINE, || async {
        let findings = kvd_tests::printed::at(&cluster.members[0], "! kvctl doctor")?;
        ensure!(findings.contains("member m1 is not ready"), "{findings}");
        Ok(())
    })
    .await?;
    write(&cluster.members[0], FIRST_FILE - 30).await?;
    until_first_file_is_purged(&cluster.members[0]).await?;
    std::fs::remove_file(switch)?;
    cluster.members[1].wait_ready(LONG_DEADLINE).await
}

/// The writes are more than the leader's disk holds, in the log and in the store.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_receiver_of_a_snapshot_that_hangs_raises_no_alarm_on_a_small_disk() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &SHORT_LOG)?;
    let _disk = Tmpfs::mount(&cluster.members[0].data_dir(), 400)?;
    hang_receiver(&mut cluster).await?;
    write(&cluster.members[0], 200).await
}
