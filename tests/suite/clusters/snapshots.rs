//! A member gets the whole store when the log lacks the entries that it needs. This must work for
//! learners, when the sender dies in between, and after the member's own disk was full.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, MemberAddRequest, MemberPromoteRequest, PutRequest, RangeRequest,
};
use kvd_base::seed::env_number;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT, READY_DEADLINE};
use kvd_tests::member::Member;
use kvd_tests::relay::Network;
use kvd_tests::requests;
use kvd_tests::require;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::process::Signal;

use crate::stalls::{stalling_disks, until_a_write_waits};

/// Flags for a log that is cut often, so that a member soon needs a snapshot, and for a leader that stays.
pub(super) const SHORT_LOG: [&str; 3] =
    ["--snapshot-count=10", "--snapshot-catchup-entries=5", LONG_ELECTION_TIMEOUT];
const VALUE_BYTES: usize = 1_000_000;

/// Returns a value that no engine can compress.
fn value(number: u64) -> Bytes {
    let mut bytes = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(number).fill_bytes(&mut bytes);
    Bytes::from(bytes)
}

async fn put(member: &Member, number: u64) -> Result<()> {
    member.put(&format!("k{number}"), value(number)).await?;
    Ok(())
}

async fn has(member: &Member, number: u64) -> Result<()> {
    let request = RangeRequest { serializable: true, ..requests::get(format!("k{number}")) };
    let reply = member.kv().await?.range(request).await?.into_inner();
    let pairs = reply.decode_kvs()?;
    let pair = pairs.first().with_context(|| format!("k{number} is gone"))?;
    require!(pair.value == value(number), "k{number} is another");
    Ok(())
}

/// Returns the segments of the store that `member` is receiving.
fn parts(member: &Member) -> Vec<PathBuf> {
    let store = member.data_dir().join("member/store");
    let current = std::fs::read_to_string(store.join("CURRENT")).unwrap_or_default();
    let next = current.trim().parse().unwrap_or(0) + 1;
    kvd_tests::damage::files(&store.join(format!("db/{next}/segments"))).unwrap_or_default()
}

/// Writes `count` values through the leader `at`, and makes it cut its log after them.
async fn fall_behind(cluster: &Cluster, at: usize, count: u64) -> Result<()> {
    for number in 0..count {
        put(&cluster.members[at], number).await?;
    }
    cluster.members[at].cut_log(DEADLINE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_that_dies_in_the_middle_is_replaced_and_leaves_nothing_behind() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &SHORT_LOG)?;
    let switches = stalling_disks(&mut cluster)?;
    cluster.start_all().await?;
    let leader = cluster.leader().await?;
    let away = (leader + 1) % 3;
    cluster.members[away].kill()?;
    fall_behind(&cluster, leader, 60).await?;

    // The receiver's disk holds up the transfer at its first segment.
    cluster.members[away].set_variable("KVD_TEST_STALL_FILES", "member/store/db/2/segments/");
    std::fs::write(&switches[away], "")?;
    cluster.spawn(away)?;
    until_a_write_waits(&switches[away]).await?;
    let sender = cluster.leader().await?;
    cluster.members[sender].kill()?;
    std::fs::remove_file(&switches[away])?;
    // Without the sender, there is no quorum unless the member that waits for the snapshot votes.
    cluster.members[away].wait_ready(DEADLINE).await?;
    cluster.restart(sender).await?;
    cluster.equal_hashes(DEADLINE).await?;
    for number in [0, 59] {
        has(&cluster.members[away], number).await?;
    }
    wait::until("what was received is removed", DEADLINE, || async {
        let left = parts(&cluster.members[away]);
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
    .await?;
    let log = cluster.members[away].log();
    // Only the first line of a transfer has its estimated size.
    let is_start =
        |line: &&str| line.contains("receiving a snapshot") && line.contains("about_bytes");
    ensure!(log.lines().filter(is_start).count() >= 2, "{log}");
    ensure!(log.contains("installed a snapshot"), "{log}");
    Ok(())
}

/// No connection lasts for the whole snapshot, so a transfer that starts again never ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_resumes_when_its_connection_breaks() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &SHORT_LOG)?;
    let network = Network::between(&mut cluster, Duration::ZERO).await?;
    let initial = cluster.initial_cluster().to_owned();
    for member in &mut cluster.members[..2] {
        member.start(&initial)?;
    }
    network.meet(&cluster);
    for member in &mut cluster.members[..2] {
        member.wait_ready(READY_DEADLINE).await?;
    }
    for number in 0..16 {
        put(&cluster.members[0], number).await?;
    }
    tokio::try_join!(cluster.members[0].cut_log(DEADLINE), cluster.members[1].cut_log(DEADLINE))?;

    network.break_after(6 * VALUE_BYTES);
    cluster.members[2].start(&initial)?;
    network.meet(&cluster);
    cluster.members[2].wait_ready(DEADLINE).await?;
    cluster.equal_hashes(DEADLINE).await?;
    has(&cluster.members[2], 15).await?;
    let logs = cluster.members[0].log() + &cluster.members[1].log();
    ensure!(logs.matches("resuming the transfer").count() >= 2, "{logs}");
    Ok(())
}

/// The receiver is paused, so its transfer would hold back the sender's compactions for 90 s.
#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_transfer_gives_way_before_the_store_is_full() -> Result<()> {
    const QUOTA: i64 = 25_000_000;
    let quota = format!("--quota-backend-bytes={QUOTA}");
    let cluster = Cluster::start(3, &[&SHORT_LOG[..], &[&quota]].concat()).await?;
    for number in 0..20 {
        put(&cluster.members[0], number).await?;
    }
    cluster.equal_hashes(DEADLINE).await?;
    let leader = cluster.leader().await?;
    let sender = &cluster.members[leader];
    let receiver = &cluster.members[(leader + 1) % 3];
    let transfers = || sender.log().matches("sending a snapshot\"").count();
    let earlier = transfers();
    receiver.pause()?;
    wait::until("a transfer", DEADLINE, || async {
        sender.cut_log(DEADLINE).await?;
        ensure!(transfers() > earlier, "{}", sender.log());
        Ok(())
    })
    .await?;

    // The store reaches 44 MB of the 50 that it may take.
    for _ in 0..24 {
        put(sender, 0).await?;
        let header = sender.status().await?.header.context("a header")?;
        let request = CompactionRequest { revision: header.revision, physical: false };
        sender.kv().await?.compact(request).await?;
    }
    wait::until("the space returns", DEADLINE, || async {
        let log = sender.log();
        let size = sender.status().await?.db_size_in_use;
        ensure!(
            log.contains("cancelled a snapshot transfer") && size < QUOTA,
            "{size} bytes: {log}"
        );
        Ok(())
    })
    .await?;
    receiver.signal(Signal::CONT)?;
    // At the compacted revision, a member that has compacted answers with that compaction's hash.
    put(sender, 0).await?;
    cluster.equal_hashes(DEADLINE).await?;
    has(receiver, 19).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_receiver_whose_disk_is_full_says_so_and_gets_it_when_there_is_room() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &SHORT_LOG)?;
    // The log is on another disk, because one of its segments would fill the small one.
    let wal = cluster.folder().join("m0").join("wal");
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), 24)?;
    let wal = wal.display().to_string();
    cluster.members[0].add_arguments(&["--wal-dir", &wal]);
    cluster.start_all().await?;
    cluster.members[0].kill()?;
    let leader = cluster.leader().await?;
    fall_behind(&cluster, leader, 40).await?;
    cluster.spawn(0)?;
    cluster.members[0].wait_log("cannot receive a snapshot", DEADLINE).await?;
    cluster.members[0].wait_log("free some space", DEADLINE).await?;
    for (asked, cause) in [(leader, "m0 cannot catch up"), (0, "its disk is too full")] {
        wait::until("doctor finds the disk", DEADLINE, || async {
            let doctor = cluster.members[asked].kvctl(&["doctor"])?;
            let findings = String::from_utf8(doctor.stdout)?;
            ensure!(!doctor.status.success() && findings.contains(cause), "{findings}");
            Ok(())
        })
        .await?;
    }
    // The other members continue.
    put(&cluster.members[leader], 100).await?;
    ensure!(cluster.members[0].pid().is_some(), "{}", cluster.members[0].log());
    disk.resize(400)?;
    cluster.members[0].wait_ready(DEADLINE).await?;
    cluster.equal_hashes(DEADLINE).await?;
    has(&cluster.members[0], 0).await?;
    has(&cluster.members[0], 100).await?;
    let failures = cluster.members[0].metric("etcd_network_snapshot_receive_failures")?;
    ensure!(failures >= 1.0, "{failures}");
    cluster.members[0].kill()?;
    drop(disk);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_begins_with_a_snapshot_and_its_progress_is_told() -> Result<()> {
    let mut arguments = SHORT_LOG.to_vec();
    arguments.push("--strict-reconfig-check=false");
    let mut cluster = Cluster::prepare(2, &arguments)?;
    let first = format!("m0={}", cluster.members[0].peer_url());
    cluster.members[0].start(&first)?;
    cluster.members[0].wait_ready(READY_DEADLINE).await?;
    fall_behind(&cluster, 0, 20).await?;
    let request =
        MemberAddRequest { peer_ur_ls: vec![cluster.members[1].peer_url()], is_learner: true };
    cluster.members[0].cluster().await?.member_add(request).await?;
    cluster.members[1].add_arguments(&["--initial-cluster-state", "existing"]);
    cluster.spawn(1)?;
    cluster.members[1].wait_ready(DEADLINE).await?;
    wait::until("it has everything", DEADLINE, || has(&cluster.members[1], 19)).await?;
    has(&cluster.members[1], 0).await?;
    let whole = (20 * VALUE_BYTES) as f64;
    for (place, kind) in [(0, "send"), (1, "receive")] {
        let member = &cluster.members[place];
        let name = |rest| format!("kvd_network_snapshot_{kind}_{rest}");
        let bytes = member.metric(&name("bytes"))?;
        let size = member.metric(&name("size_bytes"))?;
        ensure!(bytes >= whole && size >= whole, "{kind}: {bytes} of {size}");
    }
    let sent = cluster.members[0].log();
    ensure!(sent.contains("sending a snapshot"), "{sent}");
    ensure!(cluster.members[0].metric("etcd_network_snapshot_send_success")? >= 1.0);
    Ok(())
}

fn forget_peak(member: &Member) -> Result<()> {
    let pid = member.pid().context("it runs")?;
    Ok(std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

/// Writes `keys` pairs in transactions of 64. The values cannot be compressed.
async fn load(member: &Member, keys: u64, value_bytes: usize) -> Result<()> {
    use kvd_api::pb::etcdserverpb::request_op::Request;
    use kvd_api::pb::etcdserverpb::{RequestOp, TxnRequest};
    let channel = member.channel().await?;
    let tasks = 8;
    let loading = (0..tasks).map(|task| {
        let mut kv = kvd_api::pb::etcdserverpb::kv_client::KvClient::new(channel.clone());
        tokio::spawn(async move {
            let mut random = StdRng::seed_from_u64(task);
            let task_keys: Vec<u64> = (0..keys).filter(|key| key % tasks == task).collect();
            for some in task_keys.chunks(64) {
                let put = |key: &u64| {
                    let mut value = vec![0; value_bytes];
                    random.fill_bytes(&mut value);
                    RequestOp {
                        request: Some(Request::RequestPut(PutRequest {
                            key: Bytes::from(format!("key/{key:010}")),
                            value: value.into(),
                            ..PutRequest::default()
                        })),
                    }
                };
                let success = some.iter().map(put).collect();
                let request = TxnRequest { success, ..TxnRequest::default() };
                kv.txn(request).await?;
            }
            Ok::<_, anyhow::Error>(())
        })
    });
    for task in futures_util::future::join_all(loading).await {
        task??;
    }
    Ok(())
}

/// Reports the memory and time that a large store costs on both sides. `KVD_KEYS` and
/// `KVD_VALUE_BYTES` set its size. `KVD_BIN` and `KVCTL_BIN` name the binaries of a release build.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes and gigabytes: make slow-clusters"]
async fn memory_and_time_of_a_large_snapshot() -> Result<()> {
    let keys = env_number("KVD_KEYS").unwrap_or(1_000_000);
    let value_bytes = env_number("KVD_VALUE_BYTES").unwrap_or(256);
    // The log is cut after the loaded data, but is long enough for the writes during the transfer.
    let arguments = [
        "--snapshot-count=1000",
        "--snapshot-catchup-entries=100",
        "--quota-backend-bytes=17179869184",
        "--strict-reconfig-check=false",
    ];
    let mut cluster = Cluster::prepare(2, &arguments)?;
    let first = format!("m0={}", cluster.members[0].peer_url());
    cluster.members[0].start(&first)?;
    cluster.members[0].wait_ready(READY_DEADLINE).await?;
    let started = Instant::now();
    load(&cluster.members[0], keys, usize::try_from(value_bytes)?).await?;
    println!("{keys} keys with values of {value_bytes} bytes: loaded in {:?}", started.elapsed());
    fall_behind(&cluster, 0, 0).await?;
    println!(
        "peak of the member that has it, loading: {} MiB",
        cluster.members[0].peak_memory()? >> 20
    );
    forget_peak(&cluster.members[0])?;
    println!("before sending: {} MiB", cluster.members[0].peak_memory()? >> 20);

    let request =
        MemberAddRequest { peer_ur_ls: vec![cluster.members[1].peer_url()], is_learner: true };
    let reply = cluster.members[0].cluster().await?.member_add(request).await?;
    let id = reply.into_inner().member.context("a member")?.id;
    cluster.members[1].add_arguments(&["--initial-cluster-state", "existing"]);
    let started = Instant::now();
    cluster.spawn(1)?;
    let mut longest = Duration::ZERO;
    let mut writes = 0_u64;
    let mut kv = cluster.members[0].kv().await?;
    while !cluster.members[1].log().contains("installed a snapshot") {
        ensure!(started.elapsed() < Duration::from_secs(1_800), "{}", cluster.members[1].log());
        let sent_at = Instant::now();
        let request = PutRequest {
            key: Bytes::from_static(b"meanwhile"),
            value: Bytes::from(writes.to_string()),
            ..PutRequest::default()
        };
        kv.put(request).await?;
        longest = longest.max(sent_at.elapsed());
        writes += 1;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("installed after {:?}", started.elapsed());
    cluster.members[1].wait_ready(Duration::from_secs(600)).await?;
    println!("ready after {:?}", started.elapsed());
    println!("{writes} writes meanwhile, the slowest took {longest:?}");
    // Old releases lack this metric, but they can be measured, too.
    if let Ok(bytes) = cluster.members[0].metric("kvd_network_snapshot_send_bytes") {
        println!("{} MiB were sent", bytes as u64 >> 20);
    }
    for (member, what) in cluster.members.iter().zip(["sender", "receiver"]) {
        println!("peak of the {what}: {} MiB", member.peak_memory()? >> 20);
    }
    for line in cluster.members.iter().flat_map(|member| {
        let log = member.log();
        let lines = log.lines().filter(|line| line.contains("snapshot")).map(str::to_owned);
        lines.collect::<Vec<_>>()
    }) {
        println!("{line}");
    }
    // A learner does not return a hash.
    wait::until("it is promoted", DEADLINE, || async {
        let request = MemberPromoteRequest { id };
        Ok(cluster.members[0].cluster().await?.member_promote(request).await?)
    })
    .await?;
    cluster.equal_hashes(Duration::from_secs(600)).await?;
    Ok(())
}
