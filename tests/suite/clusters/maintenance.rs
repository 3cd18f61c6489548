//! Backups, defragmentation, and the checks that members have the same data.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, LeaseGrantRequest,
    PutRequest, SnapshotRequest,
};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::process::{Process, kvd};
use kvd_tests::wait::{self, SHORT_DEADLINE};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tonic::Code;

use crate::stalls::{stalling_disks, until_a_write_waits};

async fn compact(member: &Member, revision: i64) -> Result<()> {
    let request = CompactionRequest { revision, physical: true };
    member.kv().await?.compact(request).await?;
    Ok(())
}

/// Takes a snapshot as `etcdctl snapshot save` does.
async fn save(member: &Member, path: &Path) -> Result<u64> {
    let mut maintenance = member.maintenance().await?;
    let mut messages = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
    let mut file = File::create(path)?;
    let mut bytes = 0;
    let mut total = None;
    while let Some(message) = messages.message().await? {
        ensure!(message.header.is_none(), "etcd sends no header");
        ensure!(message.version == "3.7.0", "{}", message.version);
        file.write_all(&message.blob)?;
        bytes += message.blob.len() as u64;
        let all = *total.get_or_insert(bytes + message.remaining_bytes);
        let is_hash = bytes == all + 32 && message.blob.len() == 32;
        ensure!(is_hash || bytes + message.remaining_bytes == all, "remaining_bytes is wrong");
    }
    ensure!(Some(bytes) == total.map(|total| total + 32), "no hash at the end");
    Ok(bytes)
}

fn kvutl(arguments: &[&str]) -> Result<Output> {
    Ok(Command::new(binary("kvutl")?).args(arguments).checked_output()?)
}

fn restore(file: &Path, member: &Member, cluster: &Cluster) -> Result<()> {
    let file = file.display().to_string();
    let data = member.data_dir();
    let data = data.display().to_string();
    let url = member.peer_url();
    let output = kvutl(&[
        "snapshot",
        "restore",
        &file,
        "--data-dir",
        &data,
        "--name",
        member.name(),
        "--initial-advertise-peer-urls",
        &url,
        "--initial-cluster",
        cluster.initial_cluster(),
        "--initial-cluster-token",
        "test",
    ])?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_starts_a_new_cluster_of_three() -> Result<()> {
    let old = Cluster::start(1, &[]).await?;
    let member = &old.members[0];
    let mut leases = LeaseClient::new(member.channel().await?);
    let grant = LeaseGrantRequest { ttl: 600, id: 77 };
    leases.lease_grant(grant).await?;
    let mut revision = 0;
    for number in 0..200 {
        let lease = if number % 10 == 0 { 77 } else { 0 };
        revision =
            member.put_with_lease(&format!("k{}", number % 60), vec![b'v'; number], lease).await?;
    }
    compact(member, revision - 50).await?;
    let file = old.folder().join("snapshot.db");
    save(member, &file).await?;

    let mut new = Cluster::prepare(3, &[])?;
    for member in &new.members {
        restore(&file, member, &new)?;
    }
    new.start_all().await?;
    // For the compacted revision, the old member returns the hash that it calculated during the
    // compaction.
    for at in revision - 49..=revision {
        let expected = member.hash_kv(at).await?;
        for restored in &new.members {
            let hash = restored.hash_kv(at).await?;
            ensure!(hash.hash == expected.hash, "{} at {at}", restored.name());
            ensure!(hash.compact_revision == revision - 50);
        }
    }
    ensure!(new.members[1].put_with_lease("after", "x", 77).await? == revision + 1);
    new.equal_hashes(SHORT_DEADLINE).await?;
    // A restored member can restart as usual.
    let leader = new.leader().await?;
    new.members[leader].terminate(SHORT_DEADLINE).await?;
    new.restart(leader).await?;
    new.members[leader].put("again", "x").await?;
    for member in &mut new.members {
        member.terminate(SHORT_DEADLINE).await?;
        let data = member.data_dir().display().to_string();
        let output = kvutl(&["check", &data])?;
        ensure!(output.status.success(), "{output:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn space_comes_back_while_clients_write() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut random = StdRng::seed_from_u64(1);
    let mut revision = 0;
    for number in 0..200 {
        let mut value = vec![0; 100_000];
        random.fill_bytes(&mut value);
        revision = member.put(&format!("k{}", number % 4), value).await?;
    }
    compact(member, revision).await?;
    let before = member.status().await?.db_size;
    let hash = member.hash_kv(revision).await?.hash;
    let writing = async {
        for number in 0..50 {
            member.put(&format!("new{number}"), "x").await?;
        }
        anyhow::Ok(())
    };
    let defragmenting = async {
        let mut maintenance = member.maintenance().await?;
        let answer = maintenance.defragment(DefragmentRequest {}).await?;
        ensure!(answer.into_inner().header.is_none(), "etcd sends no header");
        anyhow::Ok(())
    };
    let (written, defragmented) = tokio::join!(writing, defragmenting);
    written?;
    defragmented?;
    let after = member.status().await?.db_size;
    ensure!(after * 4 < before, "{before} bytes became {after}");
    ensure!(member.hash_kv(revision).await?.hash == hash);
    Ok(())
}

/// A defragmentation continues when its caller gives up. It counts as running until its end.
#[tokio::test(flavor = "multi_thread")]
async fn a_defragmentation_that_nobody_waits_for_is_counted_to_its_end() -> Result<()> {
    const CANCELED: &str =
        r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Defragment""#;
    let mut cluster = Cluster::prepare(1, &[])?;
    let switches = stalling_disks(&mut cluster)?;
    cluster.members[0].set_variable("KVD_TEST_STALL_FILES", "/store/");
    cluster.start_all().await?;
    let member = &cluster.members[0];
    // A defragmentation has to flush this put, so it cannot end while the disk stalls.
    std::fs::write(&switches[0], "")?;
    member.put("key", "value").await?;
    let has = |line: &str| {
        let metrics = http::get(&member.client_address(), "/metrics")?.body;
        anyhow::Ok(metrics.lines().any(|metric| metric == line))
    };
    let ended = || has("etcd_disk_backend_defrag_duration_seconds_count 1");
    let mut maintenance = member.maintenance().await?;
    let defragmenting =
        tokio::spawn(async move { maintenance.defragment(DefragmentRequest {}).await });
    member.wait_log("starting defragment", SHORT_DEADLINE).await?;
    until_a_write_waits(&switches[0]).await?;
    defragmenting.abort();
    wait::until("the cancellation", SHORT_DEADLINE, || async {
        ensure!(member.metric(CANCELED)? == 1.0 && has("etcd_disk_defrag_inflight 1")?);
        Ok(())
    })
    .await?;
    ensure!(!ended()?);
    std::fs::remove_file(&switches[0])?;
    wait::until("its end", SHORT_DEADLINE, || async {
        ensure!(ended()? && has("etcd_disk_defrag_inflight 0")?);
        Ok(())
    })
    .await
}

async fn corrupt_alarms(member: &Member) -> Result<Vec<AlarmMember>> {
    let request = AlarmRequest { alarm: AlarmType::Corrupt as i32, ..AlarmRequest::default() };
    let answer = member.maintenance().await?.alarm(request).await?;
    Ok(answer.into_inner().alarms)
}

/// Starts a cluster of three. One member, which is not the leader, is stopped and its data changed.
/// Returns the cluster, and the index and ID of that member.
async fn with_a_corrupt_member(arguments: &[&str]) -> Result<(Cluster, usize, u64)> {
    // Otherwise the member would repair itself.
    let mut cluster = Cluster::start(3, &[arguments, &["--scrub-interval=0"]].concat()).await?;
    for number in 0..20 {
        cluster.members[0].put(&format!("k{number}"), "value").await?;
    }
    cluster.equal_hashes(SHORT_DEADLINE).await?;
    let victim = (cluster.leader().await? + 1) % 3;
    let status = cluster.members[victim].status().await?;
    let id = status.header.context("a header")?.member_id;
    cluster.members[victim].terminate(SHORT_DEADLINE).await?;
    kvd_tests::damage::falsify(&cluster.members[victim].data_dir())?;
    Ok((cluster, victim, id))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_other_data_does_not_start_and_is_alarmed_if_it_does() -> Result<()> {
    let (mut cluster, victim, id) = with_a_corrupt_member(&["--corrupt-check-time=1s"]).await?;
    let mut line = cluster.members[victim].command_line(cluster.initial_cluster());
    line.push("--feature-gates=InitialCorruptCheck=true".to_owned());
    let line: Vec<&str> = line.iter().map(String::as_str).collect();
    let mut process = Process::start(kvd(&line)?, cluster.folder(), "refused.log")?;
    let status = process.wait_exit(SHORT_DEADLINE).await?;
    ensure!(status.code() == Some(1), "{status}");
    let text = format!("{id:x} found data inconsistency with peers");
    ensure!(process.log().contains(&text), "{}", process.log());

    cluster.restart(victim).await?;
    let member = &cluster.members[(victim + 1) % 3];
    let alarms = wait::until("the CORRUPT alarm", SHORT_DEADLINE, || async {
        let alarms = corrupt_alarms(member).await?;
        ensure!(!alarms.is_empty(), "no alarm");
        Ok(alarms)
    })
    .await?;
    ensure!(alarms.len() == 1 && alarms[0].member_id == id, "{alarms:?}");
    let mut kv = member.kv().await?;
    let refused = kv
        .put(PutRequest { key: "k".into(), ..PutRequest::default() })
        .await
        .err()
        .context("a corrupt cluster takes no writes")?;
    ensure!(refused.code() == Code::DataLoss, "{refused}");
    ensure!(refused.message() == "etcdserver: corrupt cluster", "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_finds_the_member_that_differs() -> Result<()> {
    let arguments = ["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"];
    let (mut cluster, victim, id) = with_a_corrupt_member(&arguments).await?;
    // Both healthy members finish the compaction first. With only one of their hashes, there would be no
    // majority, and the alarm would name no member. A repeated request waits for the compaction, then fails.
    let revision = cluster.members[(victim + 1) % 3].put("more", "x").await?;
    compact(&cluster.members[(victim + 1) % 3], revision).await?;
    let refusal = compact(&cluster.members[(victim + 2) % 3], revision).await.err();
    ensure!(format!("{refusal:?}").contains("has been compacted"), "{refusal:?}");
    cluster.restart(victim).await?;
    let member = &cluster.members[(victim + 1) % 3];
    let alarms = wait::until("the CORRUPT alarm", SHORT_DEADLINE, || async {
        let alarms = corrupt_alarms(member).await?;
        ensure!(!alarms.is_empty(), "no alarm");
        Ok(alarms)
    })
    .await?;
    ensure!(alarms.len() == 1 && alarms[0].member_id == id, "{alarms:?}");
    Ok(())
}

/// The size must not be 0, because etcdctl's table of `endpoint status` divides by it.
#[tokio::test]
async fn an_empty_store_has_a_size() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let status = cluster.members[0].status().await?;
    ensure!(status.db_size > 0, "{status:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_gives_space_back_when_enough_would_be_free() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    let mut random = StdRng::seed_from_u64(9);
    let mut revision = 0;
    // One value in six is replaced, too few for the space to return by itself.
    for number in 0..120 {
        let mut value = vec![0; 100_000];
        random.fill_bytes(&mut value);
        let key = if number % 6 == 0 { 0 } else { number };
        revision = cluster.members[0].put(&format!("k{key}"), value).await?;
    }
    compact(&cluster.members[0], revision).await?;
    cluster.members[0].terminate(SHORT_DEADLINE).await?;
    // This uses the old name of the flag, with a threshold above the space that can be freed.
    let old = "--experimental-bootstrap-defrag-threshold-megabytes";
    cluster.members[0].add_arguments(&[old, "500"]);
    cluster.restart(0).await?;
    let log = cluster.members[0].log();
    ensure!(log.contains("Skipping defragmentation"), "{log}");
    let before = cluster.members[0].status().await?.db_size;
    cluster.members[0].terminate(SHORT_DEADLINE).await?;
    cluster.members[0].add_arguments(&["--bootstrap-defrag-threshold-megabytes", "1"]);
    cluster.restart(0).await?;
    let log = cluster.members[0].log();
    ensure!(log.contains("defragmented the store"), "{log}");
    let after = cluster.members[0].status().await?.db_size;
    ensure!(after < before - 1_800_000, "{after} bytes of {before}");
    Ok(())
}
