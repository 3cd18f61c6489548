//! Locks and elections by users who may access only one prefix.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::{AuthUserChangePasswordRequest, LeaseGrantRequest, PutRequest};
use kvd_api::pb::v3electionpb::election_client::ElectionClient;
use kvd_api::pb::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_api::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use kvd_tests::cluster::Cluster;
use kvd_tests::requests;
use kvd_tests::wait::DEADLINE;
use tonic::Status;
use tonic::transport::Channel;

use super::session::{CHEAP, PASSWORD, Session, one_member, refusal};

const DENIED: &str = "etcdserver: permission denied";

async fn grant(session: &Session, id: i64) -> Result<()> {
    let grant = LeaseGrantRequest { ttl: 600, id };
    session.lease().lease_grant(session.with(grant)).await?;
    Ok(())
}

async fn lock(session: &Session, name: &'static str, lease: i64) -> Result<LockResponse, Status> {
    let mut request =
        session.with(LockRequest { name: Bytes::from_static(name.as_bytes()), lease });
    request.set_timeout(DEADLINE);
    let mut locks = LockClient::new(session.channel.clone());
    Ok(locks.lock(request).await?.into_inner())
}

async fn unlock(session: &Session, key: Bytes) -> Result<(), Status> {
    let mut locks = LockClient::new(session.channel.clone());
    locks.unlock(session.with(UnlockRequest { key })).await?;
    Ok(())
}

/// Makes root and two users. `locker` may read and write below `l/` and `e/`; `reader` may only
/// read there. Returns the sessions of the two.
async fn users(cluster: &Cluster) -> Result<(Session, Session)> {
    let root = Session::enable(&cluster.members[0]).await?;
    for (user, kind) in [("locker", Type::Readwrite), ("reader", Type::Read)] {
        root.add_role(user).await?;
        root.permit(user, kind, "l/", "l0").await?;
        root.permit(user, kind, "e/", "e0").await?;
        root.add_user(user, user).await?;
    }
    // Each user is connected to another member.
    let locker = Session::of(&cluster.members[1], "locker").await?;
    let reader = Session::of(&cluster.members[2], "reader").await?;
    Ok((locker, reader))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_needs_its_prefix_and_no_more() -> Result<()> {
    let cluster = Cluster::start(3, &CHEAP).await?;
    let (locker, reader) = users(&cluster).await?;
    for id in [1, 2, 3] {
        grant(&locker, id).await?;
    }
    let first = lock(&locker, "l", 1).await?;
    assert_eq!(first.key, "l/1");
    // Another name needs another prefix, even if it begins with the same letters.
    for name in ["m", "l2", ""] {
        let refused = refusal(lock(&locker, name, 2).await);
        ensure!(refused == DENIED, "{name:?}: {refused}");
    }
    // A user who may only read can neither lock nor unlock.
    ensure!(refusal(lock(&reader, "l", 3).await) == DENIED, "a reader locks");
    ensure!(refusal(unlock(&reader, first.key.clone()).await) == DENIED, "a reader unlocks");
    let nobody = Session::anonymous(&cluster.members[0]).await?;
    let refused = refusal(lock(&nobody, "l", 3).await);
    ensure!(refused == "etcdserver: user name is empty", "{refused}");

    // A waiting request keeps the permissions of its user.
    let second = locker.at(&cluster.members[0]).await?;
    let waiting = tokio::spawn(async move { lock(&second, "l", 3).await });
    let queued = kvd_tests::wait::until("the queue", DEADLINE, || async {
        ensure!(locker.get("l/3").await? == 1, "it does not wait yet");
        Ok(())
    });
    queued.await?;
    unlock(&locker, first.key.clone()).await?;
    let second = tokio::time::timeout(DEADLINE, waiting).await???;
    assert_eq!(second.key, "l/3");
    ensure!(second.fencing_token > first.fencing_token, "{second:?}");
    unlock(&locker, second.key).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_loses_its_login_leaves_the_queue() -> Result<()> {
    let (_cluster, root, alice) = one_member().await?;
    root.permit("staff", Type::Readwrite, "l/", "l0").await?;
    for id in [1, 2, 3] {
        grant(&root, id).await?;
    }
    let holder = lock(&root, "l", 1).await?;
    let campaign = CampaignRequest { name: "l".into(), lease: 3, value: Bytes::new() };
    let mut elections = election(&alice);
    let revocation = async {
        kvd_tests::wait::until("the queue", DEADLINE, || async {
            ensure!(root.get("l/2").await? + root.get("l/3").await? == 2);
            Ok(())
        })
        .await?;
        log_alice_out(&root).await?;
        anyhow::Ok(unlock(&root, holder.key).await?)
    };
    let (locked, elected, revoked) =
        tokio::join!(lock(&alice, "l", 2), elections.campaign(alice.with(campaign)), revocation);
    revoked?;
    assert_eq!([refusal(locked), refusal(elected)], ["etcdserver: invalid auth token"; 2]);
    assert_eq!(root.get("l/2").await? + root.get("l/3").await?, 0);
    Ok(())
}

/// Sets alice's password anew, which ends her tokens.
async fn log_alice_out(root: &Session) -> Result<()> {
    let change = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: PASSWORD.into(),
        ..AuthUserChangePasswordRequest::default()
    };
    root.auth().user_change_password(root.with(change)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_waiter_does_not_release_the_lock_of_its_repeated_call() -> Result<()> {
    let (cluster, root, alice) = one_member().await?;
    root.permit("staff", Type::Readwrite, "l/", "l0").await?;
    for id in [1, 2] {
        grant(&root, id).await?;
    }
    let holder = lock(&root, "l", 1).await?;
    let member = &cluster.members[0];
    // Each waiting call watches its own key and the one before it.
    let wait_for_calls = |calls: f64| {
        kvd_tests::wait::until("the waiting calls", DEADLINE, move || async move {
            ensure!(member.metric("etcd_debugging_mvcc_watcher_total")? == 2.0 * calls);
            Ok(())
        })
    };
    let repeat = async {
        wait_for_calls(1.0).await?;
        log_alice_out(&root).await?;
        let again = Session::of(member, "alice").await?;
        let release = async {
            wait_for_calls(2.0).await?;
            anyhow::Ok(unlock(&root, holder.key).await?)
        };
        let (locked, released) = tokio::join!(lock(&again, "l", 2), release);
        released?;
        anyhow::Ok(locked?)
    };
    let (first, repeated) = tokio::join!(lock(&alice, "l", 2), repeat);
    assert_eq!(refusal(first), "etcdserver: invalid auth token");
    assert_eq!(repeated?.key, "l/2");
    assert_eq!(root.get("l/2").await?, 1);

    let owner = PutRequest { lease: 2, ..requests::put("l/2", "owner") };
    root.kv().put(root.with(owner)).await?;
    lock(&root, "l", 2).await?;
    let pairs =
        root.kv().range(root.with(requests::get("l/2"))).await?.into_inner().decode_kvs()?;
    assert_eq!(pairs[0].value, "owner", "a repeated call has erased the value");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_with_an_outdated_jwt_keeps_its_position_unless_it_hangs_up() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    std::fs::write(&key, "a secret of at least thirty-two bytes")?;
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    let cluster = Cluster::start(1, &[CHEAP[0], CHEAP[1], &flag]).await?;
    let member = &cluster.members[0];
    let root = Session::enable(member).await?;
    for id in [1, 2, 3] {
        grant(&root, id).await?;
    }
    let holder = lock(&root, "l", 1).await?;
    let [stays, hangs_up] = [2, 3].map(|lease| {
        let root = root.clone();
        tokio::spawn(async move { lock(&root, "l", lease).await })
    });
    kvd_tests::wait::until("the waiting calls", DEADLINE, || async {
        ensure!(member.metric("etcd_debugging_mvcc_watcher_total")? == 4.0);
        Ok(())
    })
    .await?;
    root.add_role("outdates-all-tokens").await?;
    let root = Session::of(member, "root").await?;
    hangs_up.abort();
    kvd_tests::wait::until("the cleanup", DEADLINE, || async {
        ensure!(root.get("l/3").await? == 0);
        Ok(())
    })
    .await?;
    unlock(&root, holder.key).await?;
    assert_eq!(refusal(stays.await?), "etcdserver: revision of auth store is old");
    assert_eq!(root.get("l/2").await?, 1);
    Ok(())
}

fn election(session: &Session) -> ElectionClient<Channel> {
    ElectionClient::new(session.channel.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_needs_its_prefix_and_no_more() -> Result<()> {
    let cluster = Cluster::start(3, &CHEAP).await?;
    let (locker, reader) = users(&cluster).await?;
    grant(&locker, 1).await?;
    let campaign = |name: &'static str| CampaignRequest {
        name: Bytes::from_static(name.as_bytes()),
        lease: 1,
        value: Bytes::from_static(b"one"),
    };
    for (session, name) in [(&locker, "f"), (&reader, "e")] {
        let mut client = election(session);
        let refused = client.campaign(session.with(campaign(name))).await;
        ensure!(refusal(refused) == DENIED, "a campaign for {name}");
    }
    let mut client = election(&locker);
    let elected = client.campaign(locker.with(campaign("e"))).await?;
    let leader = elected.into_inner().leader.context("a leader")?;
    assert_eq!(leader.key, "e/1");

    // A user who may read can ask for the leader and observe its proclamations.
    let ask = |name: &'static str| LeaderRequest { name: Bytes::from_static(name.as_bytes()) };
    let mut observed = election(&reader).observe(reader.with(ask("e"))).await?.into_inner();
    let response = tokio::time::timeout(DEADLINE, observed.message()).await??;
    let pair = response.and_then(|it| it.kv).context("the leader")?;
    assert_eq!(&pair.value[..], b"one");
    let proclaim = |value: &'static str| ProclaimRequest {
        leader: Some(leader.clone()),
        value: Bytes::from_static(value.as_bytes()),
    };
    let refused = election(&reader).proclaim(reader.with(proclaim("mine"))).await;
    ensure!(refusal(refused) == DENIED, "a reader proclaims");
    election(&locker).proclaim(locker.with(proclaim("two"))).await?;
    let response = tokio::time::timeout(DEADLINE, observed.message()).await??;
    let pair = response.and_then(|it| it.kv).context("the new value")?;
    assert_eq!(&pair.value[..], b"two");
    let hidden = election(&reader).leader(reader.with(ask("f"))).await;
    ensure!(refusal(hidden) == DENIED, "another election");

    let resign = || ResignRequest { leader: Some(leader.clone()) };
    let refused = election(&reader).resign(reader.with(resign())).await;
    ensure!(refusal(refused) == DENIED, "a reader resigns for another");
    election(&locker).resign(locker.with(resign())).await?;
    ensure!(locker.get("e/1").await? == 0, "its key is gone");
    Ok(())
}
