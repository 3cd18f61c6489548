//! Leases on three members. They never expire early or late, on any member, even if a leader dies.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_create_request::FilterType;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest, RangeRequest, WatchCreateRequest,
    WatchRequest,
};
use kvd_api::pb::kvdcommandpb::LeaseRecord;
use kvd_mvcc::{Options, Table};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::Member;
use kvd_tests::requests;
use kvd_tests::wait::{self, DEADLINE, SHORT_DEADLINE};
use prost::Message;
use rustix::process::Signal;
use tonic::transport::{Channel, Endpoint};

const SECOND: Duration = Duration::from_secs(1);
/// The default `--election-timeout` in seconds. A new leader adds it to every lease.
const ELECTION: i64 = 1;
/// The same for [`LONG_ELECTION_TIMEOUT`].
const LONG_ELECTION: i64 = 3;
/// A TTL that a test can wait for, and that outlasts a pause between two requests.
const SHORT_TTL: i64 = 5;
const SHORT_LIFE: Duration = Duration::from_secs(SHORT_TTL.unsigned_abs());
/// Seconds that a leader may take to revoke an expired lease.
const OVERDUE_MAX: i64 = 4;
/// Seconds that a lease may gain from an election and from pauses of the leader. The tests let a lease age
/// for longer, so that a reset to its whole TTL exceeds this.
const GAIN_MAX: u64 = 6;

async fn leases(member: &Member) -> Result<LeaseClient<Channel>> {
    Ok(LeaseClient::new(member.channel().await?))
}

async fn grant(member: &Member, ttl: i64, id: i64) -> Result<()> {
    let request = LeaseGrantRequest { ttl, id };
    leases(member).await?.lease_grant(request).await?;
    Ok(())
}

/// Returns the number of keys and the current revision.
async fn keys(member: &Member) -> Result<(i64, i64)> {
    let request = RangeRequest { count_only: true, ..requests::all_keys() };
    let answer = member.kv().await?.range(request).await?.into_inner();
    Ok((answer.count, answer.header.context("a header")?.revision))
}

async fn keep_alive(member: &Member, id: i64) -> Result<i64> {
    let requests = tokio_stream_of(LeaseKeepAliveRequest { id });
    let mut replies = leases(member).await?.lease_keep_alive(requests).await?.into_inner();
    Ok(replies.message().await?.context("a reply")?.ttl)
}

/// Returns a stream with one message.
fn tokio_stream_of<T: Send + 'static>(message: T) -> impl tonic::IntoStreamingRequest<Message = T> {
    tonic::Request::new(futures_util::stream::iter([message]))
}

async fn time_to_live(member: &Member, id: i64) -> Result<LeaseTimeToLiveResponse> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    let answer = leases(member).await?.lease_time_to_live(request).await?;
    Ok(answer.into_inner())
}

/// Waits until a lease is revoked. Fails if the lease ever has more than `left_max` seconds left, or is long
/// overdue. It asks the leader for those times, because a lease does not age while the leader is paused.
async fn wait_expiry(member: &Member, id: i64, left_max: i64) -> Result<()> {
    let lease = wait::closely_until("the expiry", DEADLINE, || async {
        let lease = time_to_live(member, id).await?;
        let is_on_time = (-OVERDUE_MAX..=left_max).contains(&lease.ttl);
        ensure!(lease.granted_ttl == 0 || !is_on_time, "{lease:?}");
        Ok(lease)
    })
    .await?;
    ensure!(lease.granted_ttl == 0, "the lease does not expire on time: {lease:?}");
    Ok(())
}

#[tokio::test]
async fn every_member_grants_renews_tells_and_revokes() -> Result<()> {
    let cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    for (id, member) in (1_i64..).zip(&cluster.members) {
        grant(member, 60, id).await?;
        for key in ["b", "a", "c"] {
            member.put_with_lease(key, "", id).await?;
        }
        for other in &cluster.members {
            let renewed = Instant::now();
            assert_eq!(keep_alive(other, id).await?, 60);
            assert_eq!(keep_alive(other, 99).await?, 0, "an unknown lease");
            let lease = time_to_live(other, id).await?;
            let least = 59 - i64::try_from(renewed.elapsed().as_secs())?;
            ensure!((least..=60).contains(&lease.ttl), "{lease:?}");
            assert_eq!((lease.granted_ttl, lease.keys.len()), (60, 3));
            assert_eq!(time_to_live(other, 99).await?.ttl, -1);
        }
        let (_, before) = keys(member).await?;
        let revoke = LeaseRevokeRequest { id };
        leases(member).await?.lease_revoke(revoke).await?;
        let after = keys(member).await?;
        assert_eq!(after, (0, before + 1), "all keys at one revision");
        assert_eq!(keep_alive(member, id).await?, 0);
    }
    cluster.equal_hashes(10 * SECOND).await?;
    Ok(())
}

#[tokio::test]
async fn a_revoke_tells_the_revision_at_which_its_keys_went() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..8 {
        let mut kv = member.kv().await?;
        writers.spawn(async move {
            loop {
                let request = PutRequest {
                    key: Bytes::from(format!("noise/{writer}")),
                    ..PutRequest::default()
                };
                kv.put(request).await.expect("the member serves");
            }
        });
    }
    let mut client = leases(member).await?;
    let mut kv = member.kv().await?;
    for id in 1..=50 {
        client.lease_grant(LeaseGrantRequest { ttl: 60, id }).await?;
        member.put_with_lease("k", "", id).await?;
        let revoked = client
            .lease_revoke(LeaseRevokeRequest { id })
            .await?
            .into_inner()
            .header
            .context("a header")?
            .revision;
        for (revision, there) in [(revoked - 1, 1), (revoked, 0)] {
            let request = RangeRequest { revision, ..requests::get("k") };
            let count = kv.range(request).await?.into_inner().count;
            assert_eq!(count, there, "at {revision}, revoked at {revoked}");
        }
    }
    Ok(())
}

/// A stream handles no further renewals until its client reads. That must not delay other clients.
#[tokio::test]
async fn a_client_that_does_not_read_its_renewals_holds_up_nobody() -> Result<()> {
    let cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    cluster.leader().await?;
    grant(&cluster.members[0], 60, 1).await?;
    let mut unread = Vec::new();
    for member in &cluster.members {
        // This window has room for two replies.
        let endpoint = Endpoint::from_shared(member.client_url())?.initial_stream_window_size(100);
        let mut client = LeaseClient::new(endpoint.connect().await?);
        let renewal = LeaseKeepAliveRequest { id: 1 };
        let renewals = futures_util::stream::iter(std::iter::repeat_n(renewal, 20));
        unread.push(client.lease_keep_alive(renewals).await?);
    }
    for _ in 0..20 {
        for member in &cluster.members {
            let read = tokio::time::timeout(SHORT_DEADLINE, keys(member)).await;
            read.context("a read waits")??;
            let renewed = tokio::time::timeout(SHORT_DEADLINE, keep_alive(member, 1)).await;
            assert_eq!(renewed.context("a renewal waits")??, 60);
        }
    }
    drop(unread);
    Ok(())
}

#[tokio::test]
async fn who_hears_of_the_end_of_a_leases_key_finds_no_lease() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let create = WatchCreateRequest {
        key: Bytes::from_static(b"k"),
        filters: vec![FilterType::Noput as i32],
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = tokio_stream_of(WatchRequest { request_union });
    let mut watches = WatchClient::new(member.channel().await?);
    let mut events = watches.watch(requests).await?.into_inner();
    events.message().await?.context("the watcher is made")?;
    let mut asking = leases(member).await?;
    for id in 1..=100 {
        grant(member, 60, id).await?;
        member.put_with_lease("k", "", id).await?;
        let mut revoking = leases(member).await?;
        let revoke = LeaseRevokeRequest { id };
        let revoked = tokio::spawn(async move { revoking.lease_revoke(revoke).await });
        events.message().await?.context("the deletion")?;
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let left = asking.lease_time_to_live(request).await?.into_inner();
        assert_eq!(left.ttl, -1, "lease {id}");
        revoked.await??;
    }
    Ok(())
}

#[tokio::test]
async fn a_lease_expires_on_time_and_lives_while_a_follower_renews_it() -> Result<()> {
    let cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    let follower = &cluster.members[(leader + 1) % 3];
    grant(follower, SHORT_TTL, 1).await?;
    follower.put_with_lease("kept", "", 1).await?;
    let before_grant = Instant::now();
    grant(follower, SHORT_TTL, 2).await?;
    follower.put_with_lease("lost", "", 2).await?;
    let renewing = async {
        while keep_alive(follower, 1).await? == SHORT_TTL {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        bail!("the renewed lease has expired")
    };
    let expiring = async {
        wait_expiry(follower, 2, SHORT_TTL).await?;
        let lived = before_grant.elapsed();
        ensure!(lived >= SHORT_LIFE, "expired after {lived:?}");
        // The other lease outlives a second TTL.
        tokio::time::sleep(SHORT_LIFE).await;
        assert_eq!(keys(follower).await?.0, 1, "one has expired, one is kept");
        Ok(())
    };
    tokio::select! {
        failed = renewing => return failed,
        expired = expiring => expired?,
    }
    wait_expiry(follower, 1, SHORT_TTL).await?;
    assert_eq!(keys(follower).await?.0, 0);
    Ok(())
}

#[tokio::test]
async fn a_leaders_death_neither_shortens_a_lease_nor_makes_it_last() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let leader = cluster.leader().await?;
    let other = (leader + 1) % 3;
    let before_grant = Instant::now();
    grant(&cluster.members[other], 4, 1).await?;
    cluster.members[other].put_with_lease("a", "", 1).await?;
    tokio::time::sleep(2 * SECOND).await;
    cluster.members[leader].kill()?;
    let new_leader = &cluster.members[cluster.leader().await?];
    wait_expiry(new_leader, 1, 4 + ELECTION).await?;
    let lived = before_grant.elapsed();
    ensure!(lived >= 4 * SECOND, "expired after {lived:?}");
    assert_eq!(keys(new_leader).await?.0, 0);
    cluster.restart(leader).await?;
    cluster.equal_hashes(20 * SECOND).await?;
    Ok(())
}

/// A client that holds a lock and dies together with the leader must not keep the lock for longer.
#[tokio::test]
async fn what_is_left_of_a_lease_survives_the_leaders_death() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let before_grant = Instant::now();
    for id in [1, 2] {
        grant(&cluster.members[0], 60, id).await?;
    }
    let granted = before_grant..Instant::now();
    tokio::time::sleep(12 * SECOND).await;
    let leader = cluster.leader().await?;
    let other = (leader + 1) % 3;
    let before_renewal = Instant::now();
    assert_eq!(keep_alive(&cluster.members[other], 2).await?, 60);
    let renewed = before_renewal..Instant::now();
    cluster.members[leader].kill()?;
    let new_leader = cluster.leader().await?;
    let left_since = |start: Instant| (60 * SECOND).saturating_sub(start.elapsed()).as_secs();
    for (id, start) in [(1, granted), (2, renewed)] {
        let most = left_since(start.end) + GAIN_MAX;
        let left = u64::try_from(time_to_live(&cluster.members[new_leader], id).await?.ttl)?;
        let expected = left_since(start.start)..=most;
        ensure!(expected.contains(&left), "{left} s are left of lease {id}, not {expected:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_short_loss_of_the_quorum_does_not_prolong_a_lease() -> Result<()> {
    let cluster = Cluster::start(3, &[]).await?;
    grant(&cluster.members[0], 60, 1).await?;
    let granted = Instant::now();
    tokio::time::sleep(10 * SECOND).await;
    let leader = cluster.leader().await?;
    let at = &cluster.members[leader];
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for other in others {
        cluster.members[other].signal(Signal::STOP)?;
    }
    wait::closely_until("the loss of the quorum", DEADLINE, || async {
        let leader = at.status().await?.leader;
        ensure!(leader == 0, "{leader:x} leads");
        Ok(())
    })
    .await?;
    for other in others {
        cluster.members[other].signal(Signal::CONT)?;
    }
    let age = granted.elapsed();
    let left = wait::closely_until("a quorum", DEADLINE, || time_to_live(at, 1)).await?.ttl;
    let most = (60 * SECOND).saturating_sub(age).as_secs() + GAIN_MAX;
    ensure!(u64::try_from(left)? <= most, "{left} s after {age:?}");
    Ok(())
}

#[tokio::test]
async fn leases_and_their_keys_survive_a_restart_of_all() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    let before_grant = Instant::now();
    grant(&cluster.members[0], 100, 7).await?;
    cluster.members[0].put_with_lease("a", "", 7).await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_all().await?;
    for member in &cluster.members {
        let lease = time_to_live(member, 7).await?;
        // After an election a lease may have its whole TTL again, plus one election timeout.
        let least = 99 - i64::try_from(before_grant.elapsed().as_secs())?;
        ensure!((least..=100 + ELECTION).contains(&lease.ttl), "{lease:?}");
        assert_eq!((lease.granted_ttl, lease.keys), (100, vec![Bytes::from_static(b"a")]));
        let listed = leases(member).await?.lease_leases(LeaseLeasesRequest {}).await?;
        assert_eq!(listed.into_inner().leases.len(), 1);
    }
    Ok(())
}

/// Adds checkpointed leases to the store of a stopped member. A leader would need five minutes for that.
fn store_leases(member: &Member, count: i64, ttl: i64, remaining_ttl: i64) -> Result<()> {
    let directory = member.data_dir().join("member/store");
    let (store, mut writer) = kvd_mvcc::open(&directory, Options::default())?;
    for id in 1..=count {
        let record = LeaseRecord { id, ttl, remaining_ttl }.encode_to_vec();
        writer.table_put(Table::Lease, id.to_be_bytes().to_vec().into(), record.into());
    }
    writer.commit(store.applied().context("a log position")?);
    store.flush()?;
    store.close();
    Ok(())
}

#[tokio::test]
async fn renewals_clear_their_checkpoints_together_and_survive_a_crash_of_all() -> Result<()> {
    const LEASES: i64 = 1200;
    const TTL: i64 = 3600;
    const CHECKPOINT: i64 = 1000;
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    for member in &mut cluster.members {
        member.terminate(DEADLINE).await?;
        store_leases(member, LEASES, TTL, CHECKPOINT)?;
    }
    cluster.start_all().await?;
    let leader = &cluster.members[cluster.leader().await?];
    let lease = wait::until("a lease", DEADLINE, || time_to_live(leader, LEASES)).await?;
    ensure!((1..2 * CHECKPOINT).contains(&lease.ttl), "{lease:?}");

    let first_index = leader.status().await?.raft_index;
    let requests = futures_util::stream::iter((1..=LEASES).map(|id| LeaseKeepAliveRequest { id }));
    let mut replies = leases(leader).await?.lease_keep_alive(requests).await?.into_inner();
    for _ in 0..LEASES {
        assert_eq!(replies.message().await?.context("a reply")?.ttl, TTL);
    }
    let entries = leader.status().await?.raft_index - first_index;
    ensure!(entries < LEASES.unsigned_abs() / 2, "the renewals took {entries} log entries");

    cluster.members.iter_mut().try_for_each(Member::kill)?;
    cluster.start_all().await?;
    for id in [1, LEASES / 2, LEASES] {
        let member = &cluster.members[0];
        let lease = wait::until("a lease", DEADLINE, || time_to_live(member, id)).await?;
        ensure!(lease.ttl > 2 * CHECKPOINT, "the renewal was lost: {lease:?}");
    }
    Ok(())
}

/// It uses one member, because the handovers of a stopping cluster can leave a record of renewals in the log.
#[tokio::test]
async fn a_leader_without_a_record_of_renewals_says_so() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    let member = &mut cluster.members[0];
    grant(member, 3600, 1).await?;
    keep_alive(member, 1).await?;
    member.put_with_lease("a", "", 1).await?;
    member.terminate(DEADLINE).await?;
    cluster.restart(0).await?;
    cluster.members[0].wait_log("each lease gets its full TTL, or the time left", DEADLINE).await
}

/// Renews a lease through one member. Returns `None` if there is no answer within a second.
async fn try_keep_alive(member: &Member, id: i64) -> Option<i64> {
    let answer = tokio::time::timeout(SECOND, keep_alive(member, id)).await;
    answer.ok()?.ok()
}

#[tokio::test]
async fn a_leader_that_slept_ends_no_lease_that_was_renewed_meanwhile() -> Result<()> {
    let cluster = Cluster::start(3, &[]).await?;
    let leader = cluster.leader().await?;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    grant(&cluster.members[others[0]], SHORT_TTL, 1).await?;
    cluster.members[others[0]].put_with_lease("a", "", 1).await?;
    cluster.members[leader].signal(Signal::STOP)?;
    let stopped = Instant::now();
    let mut renewed = Instant::now();
    // Both members relay renewals, first to a leader that does not answer, then to the next one.
    while stopped.elapsed() < SHORT_LIFE + 4 * SECOND || renewed < stopped + 2 * SECOND {
        ensure!(stopped.elapsed() < DEADLINE, "no renewal without the old leader");
        for other in others {
            let before = Instant::now();
            match try_keep_alive(&cluster.members[other], 1).await {
                Some(ttl) => {
                    ensure!(ttl == SHORT_TTL, "TTL {ttl} after {:?}", renewed.elapsed());
                    renewed = before;
                }
                None => println!("no answer {:?} after the stop", stopped.elapsed()),
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.members[leader].signal(Signal::CONT)?;
    let woken = Instant::now();
    while woken.elapsed() < 3 * SECOND {
        for member in &cluster.members {
            let before = Instant::now();
            if let Some(ttl) = try_keep_alive(member, 1).await {
                ensure!(ttl == SHORT_TTL, "TTL {ttl} after {:?}", renewed.elapsed());
                renewed = before;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let at = &cluster.members[others[0]];
    wait_expiry(at, 1, SHORT_TTL + ELECTION).await?;
    let lived = renewed.elapsed();
    ensure!(lived >= SHORT_LIFE, "expired {lived:?} after a renewal");
    assert_eq!(keys(at).await?.0, 0);
    cluster.equal_hashes(20 * SECOND).await?;
    Ok(())
}

#[tokio::test]
async fn a_leader_killed_while_leases_run_out_leaves_none_and_ends_none_twice() -> Result<()> {
    const LEASES: i64 = 300;
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    let other = &cluster.members[(leader + 1) % 3];
    let mut client = leases(other).await?;
    let mut kv = other.kv().await?;
    for id in 1..=LEASES {
        client.lease_grant(LeaseGrantRequest { ttl: SHORT_TTL, id }).await?;
        let request =
            PutRequest { key: Bytes::from(format!("k/{id}")), lease: id, ..PutRequest::default() };
        kv.put(request).await?;
    }
    let (_, after_puts) = keys(other).await?;
    // On a slow machine, the first leases may expire before the last put.
    let first_expiry = wait::closely_until("the first to run out", DEADLINE, || async {
        // This keeps the last lease for the next leader.
        keep_alive(other, LEASES).await?;
        let (count, revision) = keys(other).await?;
        ensure!(count < LEASES, "{count} keys");
        Ok(revision)
    })
    .await?;
    ensure!(first_expiry >= after_puts, "the revision went back");
    ensure!(keep_alive(other, LEASES).await? > 0, "no lease is left for the next leader");
    cluster.members[leader].kill()?;
    let survivor = cluster.leader().await?;
    let at = &cluster.members[survivor];
    wait_expiry(at, LEASES, SHORT_TTL + LONG_ELECTION).await?;
    wait::until("the end of all leases", 30 * SECOND, || async {
        let (count, _) = keys(at).await?;
        ensure!(count == 0, "{count} keys");
        Ok(())
    })
    .await?;
    let (_, revision) = keys(at).await?;
    // An empty store has revision 1. Each lease adds one for its put and one for its end.
    assert_eq!(revision, 1 + 2 * LEASES);
    cluster.restart(leader).await?;
    cluster.equal_hashes(20 * SECOND).await?;
    Ok(())
}
