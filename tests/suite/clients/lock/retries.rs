//! Repeated calls that share a key, with what the simulation lacks: values, quotas, alarms and older members.

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::{AlarmRequest, AlarmType, PutRequest};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::pb::v3electionpb::CampaignRequest;
use kvd_api::pb::v3electionpb::election_client::ElectionClient;
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{programs, requests};
use rustix::process::Signal;
use tokio::task::JoinHandle;
use tonic::Request;

use super::{campaign, campaign_request, grant, keys, lock, lock_request, unlock, wait_keys};

const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
const TRANSACTIONS: &str = "etcd_server_apply_duration_seconds_count{op=\"Txn\",success=\"true\"";

async fn acquire(member: &Member, lease: i64) -> Result<i64> {
    Ok(lock(member, Request::new(lock_request("l", lease))).await?.fencing_token)
}

async fn read(member: &Member, key: &'static str) -> Result<KeyValue> {
    let range = member.kv().await?.range(requests::get(key)).await?.into_inner();
    range.decode_kvs()?.pop().with_context(|| format!("{key} is gone"))
}

async fn wait_for_metric(member: &Member, name: &str, least: f64) -> Result<()> {
    wait::until(name, DEADLINE, || async {
        ensure!(member.metric(name)? >= least);
        Ok(())
    })
    .await
}

/// Starts a call that must wait. Its task returns true if it wins.
async fn start_waiting(member: &Member, lease: i64) -> Result<JoinHandle<bool>> {
    let watchers = member.metric(WATCHERS)?;
    let mut locks = LockClient::new(member.channel().await?);
    let call = tokio::spawn(async move { locks.lock(lock_request("l", lease)).await.is_ok() });
    wait_for_metric(member, WATCHERS, watchers + 2.0).await?;
    Ok(call)
}

/// Cancels a call, and waits until its cleanup is applied.
async fn cancel(member: &Member, call: JoinHandle<bool>) -> Result<()> {
    let transactions = member.metric(TRANSACTIONS)?;
    call.abort();
    wait_for_metric(member, TRANSACTIONS, transactions + 1.0).await
}

/// Grants the leases 1 and 2, and lets the first one hold the lock.
async fn hold(member: &Member) -> Result<i64> {
    grant(member, 600, 1).await?;
    grant(member, 600, 2).await?;
    acquire(member, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_call_leaves_the_key_to_its_repetition() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    hold(member).await?;
    let first = start_waiting(member, 2).await?;
    let second = start_waiting(member, 2).await?;
    cancel(member, first).await?;
    assert_eq!(keys(member, "l/").await?, ["l/1", "l/2"]);
    cancel(member, second).await?;
    assert_eq!(keys(member, "l/").await?, ["l/1"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_lock_keeps_the_value_and_a_repeated_campaign_sets_it() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let token = hold(member).await?;
    member.kv().await?.put(PutRequest { lease: 1, ..requests::put("l/1", "owner") }).await?;
    assert_eq!(acquire(member, 1).await?, token);
    let pair = read(member, "l/1").await?;
    assert_eq!((&pair.value[..], pair.lease, pair.version), (&b"owner"[..], 1, 3));

    for (version, value) in (1..).zip(["one", "one", "two", ""]) {
        campaign(member, 1, value).await?;
        let pair = read(member, "e/1").await?;
        assert_eq!((&pair.value[..], pair.version), (value.as_bytes(), version));
    }
    let large = CampaignRequest { value: vec![1; 1 << 20].into(), ..campaign_request(1, "") };
    for version in [5, 6] {
        ElectionClient::new(member.channel().await?).campaign(large.clone()).await?;
        let pair = read(member, "e/1").await?;
        ensure!(pair.value == large.value && pair.version == version);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_space_a_holder_keeps_its_key_and_a_waiter_can_leave() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let token = hold(member).await?;
    let first = start_waiting(member, 2).await?;
    Kvctl::patient(member).succeed("quota set l/ --keys=2")?;
    assert_eq!(acquire(member, 1).await?, token, "a rewrite adds no key");
    let second = start_waiting(member, 2).await?;
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: member.status().await?.leader,
        alarm: AlarmType::Nospace.into(),
    };
    member.maintenance().await?.alarm(alarm).await?;
    let refusal = acquire(member, 1).await.err().context("it was granted without a rewrite")?;
    ensure!(refusal.to_string().contains("database space exceeded"), "{refusal}");
    cancel(member, first).await?;
    cancel(member, second).await?;
    assert_eq!(keys(member, "l/").await?, ["l/1"]);
    Ok(())
}

/// A member that has never responded may run 0.7.0, which grants a repeated call without rewriting the key.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_cleanup_spares_the_first_key_while_a_member_may_be_older() -> Result<()> {
    // Five members keep their quorum with one absent and one paused.
    let mut cluster = Cluster::prepare(5, &[LONG_ELECTION_TIMEOUT])?;
    (0..4).try_for_each(|index| cluster.spawn(index))?;
    for member in &mut cluster.members[..4] {
        member.wait_ready(DEADLINE).await?;
    }
    let leader = &cluster.members[0];
    clean_up_late(&cluster, async { Ok(read(leader, "l/2").await?.create_revision) }).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_late_cleanup_spares_a_lock_that_the_last_release_has_granted() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[LONG_ELECTION_TIMEOUT])?;
    cluster.members[0].set_program(Some(&programs::released()?.join("kvd")));
    cluster.start_all().await?;
    clean_up_late(&cluster, acquire(&cluster.members[0], 2)).await
}

/// Cancels a call at the paused second member, frees the lock, and then awaits the next holder's
/// `fencing_token`. That holder's key must survive the call's cleanup.
async fn clean_up_late(
    cluster: &Cluster,
    fencing_token: impl Future<Output = Result<i64>>,
) -> Result<()> {
    cluster.move_leader(0).await?;
    let leader = &cluster.members[0];
    let follower = &cluster.members[1];
    hold(follower).await?;
    cancel(follower, start_waiting(follower, 2).await?).await?;
    wait_keys(leader, "l/", 1).await?;

    let first = start_waiting(follower, 2).await?;
    follower.pause()?;
    first.abort();
    unlock(leader, "l/1".into()).await?;
    let token = fencing_token.await?;
    let transactions = leader.metric(TRANSACTIONS)?;
    follower.signal(Signal::CONT)?;
    wait_for_metric(leader, TRANSACTIONS, transactions + 1.0).await?;
    assert_eq!(read(leader, "l/2").await?.create_revision, token);
    Ok(())
}
