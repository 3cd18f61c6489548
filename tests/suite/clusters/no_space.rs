//! Members raise and disarm the alarm NOSPACE.

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use kvd_api::pb::kvdpb::Quota;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, programs, requests};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const QUOTA: &str = "--quota-backend-bytes=8000000";

async fn put(member: &Member, key: impl Into<String>, bytes: usize) -> Result<()> {
    let mut value = vec![0; bytes];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    member.put(&key.into(), value).await?;
    Ok(())
}

/// Puts pairs of this size until one is refused.
async fn fill(member: &Member, key_bytes: usize, value_bytes: usize) -> Result<()> {
    for number in 0..1_000 {
        let key = format!("{number}{}", "k".repeat(key_bytes));
        if let Err(error) = put(member, key, value_bytes).await {
            let refusal = error.downcast_ref().and_then(WireError::of);
            ensure!(refusal == Some(WireError::NoSpace), "{error}");
            return Ok(());
        }
    }
    anyhow::bail!("no put was refused")
}

/// Deletes all keys, and compacts.
async fn empty(member: &Member) -> Result<()> {
    let mut kv = member.kv().await?;
    let all = DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..DeleteRangeRequest::default()
    };
    let header = kv.delete_range(all).await?.into_inner().header;
    let compaction =
        CompactionRequest { revision: header.context("a header")?.revision, physical: true };
    kv.compact(compaction).await?;
    Ok(())
}

/// Returns the IDs in the alarms that the request lists or changes.
async fn alarm(member: &Member, action: AlarmAction, member_id: u64) -> Result<Vec<u64>> {
    let request =
        AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
    let reply = member.maintenance().await?.alarm(request).await?;
    Ok(reply.get_ref().alarms.iter().map(|it| it.member_id).collect())
}

async fn until_writable(member: &Member) -> Result<()> {
    wait::until("the alarm is disarmed", DEADLINE, || put(member, "a", 1)).await
}

/// The first cluster, which is emptied last, shows that the others have had the time to disarm theirs.
#[tokio::test(flavor = "multi_thread")]
async fn only_an_alarm_that_a_member_has_raised_clears_itself() -> Result<()> {
    let (mut own, mut operators, forbidden) = tokio::try_join!(
        Cluster::start(1, &[QUOTA]),
        Cluster::start(1, &[QUOTA]),
        Cluster::start(1, &[QUOTA, "--auto-disarm-nospace=false"]),
    )?;
    for cluster in [&own, &operators, &forbidden] {
        fill(&cluster.members[0], 1, 500_000).await?;
    }
    let raised = alarm(&operators.members[0], AlarmAction::Get, 0).await?;
    alarm(&operators.members[0], AlarmAction::Activate, raised[0]).await?;
    for cluster in [&mut operators, &mut own] {
        cluster.members[0].kill()?;
        cluster.restart(0).await?;
    }
    for cluster in [&forbidden, &operators, &own] {
        empty(&cluster.members[0]).await?;
    }
    until_writable(&own.members[0]).await?;
    for cluster in [&operators, &forbidden] {
        let alarms = alarm(&cluster.members[0], AlarmAction::Get, 0).await?;
        assert_eq!(alarms.len(), 1);
    }
    Ok(())
}

/// The compaction leaves the tombstones of the deletion, which are as large as the keys were.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_is_full_of_keys_recovers_too() -> Result<()> {
    let cluster = Cluster::start(1, &[QUOTA]).await?;
    fill(&cluster.members[0], 100_000, 0).await?;
    empty(&cluster.members[0]).await?;
    until_writable(&cluster.members[0]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_that_fills_the_memory_raises_the_alarm_until_it_shrinks() -> Result<()> {
    let flags = ["--memory-limit=2000000", "--quota-backend-bytes=-1"];
    let cluster = Cluster::start(1, &flags).await?;
    let member = &cluster.members[0];
    // The index is measured at intervals.
    wait::closely_until("a refusal", DEADLINE, || fill(member, 20_000, 0)).await?;
    member.wait_log("the index has reached its memory limit", DEADLINE).await?;
    expect_advice(member, "the memory of m0 is nearly full", "Give the member more memory").await?;
    empty(member).await?;
    until_writable(member).await
}

/// The index may take 1 MB. These keys take 0.75 MB in the index, and 0.6 MB in their lease.
#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_lease_count_towards_the_memory_until_it_is_revoked() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=2000000"]).await?;
    let member = &cluster.members[0];
    let mut leases = LeaseClient::new(member.channel().await?);
    leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 3600 }).await?;
    let puts = (0..30).map(|number| {
        let key = format!("{number}{}", "k".repeat(20_000));
        let put = PutRequest { lease: 7, ..requests::put(&key, "") };
        RequestOp { request: Some(Op::RequestPut(put)) }
    });
    member.kv().await?.txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() }).await?;
    wait::until("the alarm", DEADLINE, || async {
        ensure!(!alarm(member, AlarmAction::Get, 0).await?.is_empty());
        Ok(())
    })
    .await?;
    leases.lease_revoke(LeaseRevokeRequest { id: 7 }).await?;
    until_writable(member).await
}

/// Waits until a health condition contains `text`.
async fn expect_memory_warning(member: &Member, text: &str) -> Result<()> {
    wait::until("the warning", DEADLINE, || async {
        let conditions = http::get(&member.client_address(), "/v1/conditions")?.body;
        ensure!(conditions.contains(text), "{conditions}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_process_is_a_warning_but_neither_raises_nor_explains_the_alarm() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=2000000", QUOTA]).await?;
    let member = &cluster.members[0];
    expect_memory_warning(member, "is for caches and clients").await?;
    put(member, "a", 1).await?;
    fill(member, 1, 50_000).await?;
    let text = String::from_utf8(member.kvctl(&["doctor"])?.stdout)?;
    let (alarm, _) = split_alarm(&text);
    ensure!(!alarm.is_empty() && !alarm.contains("memory"), "{text}");
    Ok(())
}

/// The index may take 1,000,000 bytes, and the last release counts 136 for each of these keys, which makes
/// 99.3%. So few leases and revision times do not count towards the alarm.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_store_just_below_the_memory_limit_upgrades_without_the_alarm() -> Result<()> {
    let released = programs::released()?.join("kvd");
    let flags = ["--memory-limit=2000000", "--unsafe-no-fsync"];
    let mut cluster = Cluster::start_program(Some(&released), 1, &flags).await?;
    let member = &mut cluster.members[0];
    let client = kvd_client::Client::builder([member.client_url()]).build()?;
    let quota = Quota { prefix: "0".into(), keys: Some(10_000), ..Quota::default() };
    client.quota_set(quota).await?;
    try_join_all((0..500).map(|_| client.lease_grant(3600, 0))).await?;
    for first in (0..7300).step_by(100) {
        try_join_all((first..first + 100).map(|it| client.set(format!("{it:040}"), "v"))).await?;
    }
    member.terminate(DEADLINE).await?;
    member.set_program(None);
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    expect_memory_warning(member, "is for the key index").await?;
    put(member, "a", 1).await?;
    // One more percent is too much.
    put(member, "k".repeat(8000), 1).await?;
    expect_advice(member, "the memory of m0 is nearly full", "Give the member more memory").await
}

/// Returns the alarm in the `findings` with its symptoms, and the text from its remedy on. Both are empty if
/// there is no alarm.
fn split_alarm(findings: &str) -> (&str, &str) {
    let alarm = findings.find("out of space").map(|start| &findings[start..]);
    alarm.and_then(|text| text.split_once("\n  ")).unwrap_or_default()
}

/// Waits until `doctor` explains the alarm with `limit`, and begins its advice with `remedy`.
async fn expect_advice(member: &Member, limit: &str, remedy: &str) -> Result<()> {
    wait::until(limit, DEADLINE, || async {
        let text = String::from_utf8(member.kvctl(&["doctor"])?.stdout)?;
        let (alarm, advice) = split_alarm(&text);
        ensure!(alarm.contains(limit) && advice.starts_with(remedy), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn doctor_blames_the_disk_for_as_long_as_it_keeps_the_alarm_active() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), 1024)?;
    cluster.start_all().await?;
    let member = &cluster.members[0];
    disk.leave_free(20)?;
    wait::closely_until("a refusal", DEADLINE, || fill(member, 1, 1)).await?;
    let line = member.wait_log_line("raising NOSPACE", DEADLINE).await?;
    let raised: serde_json::Value = serde_json::from_str(&line)?;
    // This is more than the reserve, but too little to disarm the alarm.
    let reserve = raised["reserve"].as_u64().context("the reserve")?;
    disk.leave_free((reserve * 9 / 8) >> 20)?;
    expect_advice(member, "a disk of m0 is nearly full", "Free some space").await
}

/// The follower's quota is lower than the history that it replays, but not than the data that is left.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_replays_a_compacted_history_raises_no_alarm() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    cluster.members[2].kill()?;
    wait::until("a leader", DEADLINE, || put(&cluster.members[0], "a", 1)).await?;
    for _ in 0..12 {
        put(&cluster.members[0], "a", 1_000_000).await?;
    }
    empty(&cluster.members[0]).await?;
    cluster.members[2].add_arguments(&[QUOTA]);
    cluster.restart(2).await?;
    let follower = &cluster.members[2];
    until_writable(follower).await?;
    ensure!(!follower.log().contains("raising NOSPACE"), "{}", follower.log());
    // Its quota holds for data that stays.
    fill(follower, 1, 1_000_000).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn the_automatic_quota_follows_the_disk_and_the_memory() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &["--quota-backend-bytes=auto"])?;
    let _disk = Tmpfs::mount(&cluster.members[0].data_dir(), 1024)?;
    for (memory_limit, mebibytes) in
        [(1 << 30, 255..=256), (1 << 30, 255..=256), (32 << 20, 128..=128)]
    {
        cluster.members[0].add_arguments(&[&format!("--memory-limit={memory_limit}")]);
        cluster.start_all().await?;
        let quota = cluster.members[0].status().await?.db_size_quota >> 20;
        ensure!(mebibytes.contains(&quota), "{quota} MiB");
        put(&cluster.members[0], "a", 1_000_000).await?;
        cluster.members[0].kill()?;
        let foreign = cluster.members[0].data_dir().join("foreign");
        std::fs::write(foreign, vec![1; 16 << 20])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_file_system_without_a_size_is_not_full() -> Result<()> {
    let flags =
        ["--quota-backend-bytes=auto", "--snapshot-count=10", "--snapshot-catchup-entries=5"];
    let mut cluster = Cluster::prepare(3, &flags)?;
    let _disk = Tmpfs::mount(&cluster.members[2].data_dir(), 0)?;
    cluster.start_all().await?;
    ensure!(cluster.members[2].status().await?.db_size_quota == 2 << 30);
    cluster.members[2].terminate(DEADLINE).await?;
    let leader = &cluster.members[cluster.leader().await?];
    for _ in 0..30 {
        put(leader, "a", 10_000).await?;
    }
    leader.cut_log(DEADLINE).await?;
    cluster.restart(2).await?;
    cluster.equal_hashes(DEADLINE).await?;
    for command in [&["compaction", "--physical", "30"][..], &["defrag"]] {
        Kvctl::of(&cluster.members[2]).succeed(command)?;
    }
    Ok(())
}
