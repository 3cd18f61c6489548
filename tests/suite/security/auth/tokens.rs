//! A token outlives restarts and snapshots, but no recovery, and a flood of logins hurts nobody else.
//!
//! The simulation checks when tokens expire: see `sim/tokens.rs`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{
    AlarmRequest, AlarmType, AuthDisableRequest, AuthEnableRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, RangeRequest,
};
use kvd_state::auth::simple::SentToken;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, requests};
use tonic::{Code, Status};

use super::session::{CHEAP, PASSWORD, Session, refusal};
use super::watches::Watcher;

const INVALID: &str = "etcdserver: invalid auth token";

/// Reads without a quorum, so that only the token can make the call fail.
async fn read_locally(session: &Session, member: &Member) -> Result<Result<(), Status>> {
    let session = session.at(member).await?;
    let request = session.with(RangeRequest { serializable: true, ..requests::get("k") });
    Ok(session.kv().range(request).await.map(drop))
}

fn contains(path: &Path, secret: &[u8]) -> Result<bool> {
    if !path.is_dir() {
        // Preallocated files end in many megabytes of zeros.
        let content = fs::read(path)?;
        let used = content.chunks(4096).take_while(|page| **page != [0; 4096]).count() * 4096;
        let searched = if content.len() > 16 << 20 { &content[..used] } else { &content };
        return Ok(searched.windows(secret.len()).any(|window| window == secret));
    }
    for entry in fs::read_dir(path)? {
        if contains(&entry?.path(), secret)? {
            return Ok(true);
        }
    }
    Ok(false)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_arrives_with_a_snapshot_and_survives_a_crash_of_all_members() -> Result<()> {
    let arguments = [
        CHEAP[0],
        CHEAP[1],
        "--snapshot-count=20",
        "--snapshot-catchup-entries=5",
        LONG_ELECTION_TIMEOUT,
    ];
    let mut cluster = Cluster::start(3, &arguments).await?;
    let leader = cluster.leader().await?;
    let behind = (leader + 1) % 3;
    wait_for_stored_tokens(&cluster.members[leader]).await?;
    let root = Session::enable(&cluster.members[leader]).await?;
    root.add_user("alice", "root").await?;
    cluster.members[behind].kill()?;
    let alice = Session::of(&cluster.members[leader], "alice").await?;
    for number in 0..50 {
        root.put("k", &number.to_string()).await?;
    }
    cluster.members[leader]
        .cut_log_with(DEADLINE, || async { Ok(root.put("k", "").await?) })
        .await?;
    // The log is purged when the next Raft snapshot is due.
    for number in 0..50 {
        root.put("k", &number.to_string()).await?;
    }
    cluster.restart(behind).await?;
    let member = &cluster.members[behind];
    let snapshots = || async { member.metric("etcd_network_snapshot_receive_success{") };
    wait::until("a snapshot", DEADLINE, snapshots).await?;
    read_locally(&alice, member).await??;

    cluster.members[behind].terminate(DEADLINE).await?;
    root.auth().user_delete(root.with(AuthUserDeleteRequest { name: "alice".into() })).await?;
    for index in (0..3).filter(|index| *index != behind) {
        cluster.members[index].kill()?;
    }
    // Alone, the member cannot know that alice's token has ended. A shorter timeout makes it say so sooner.
    cluster.members[behind].add_arguments(&["--election-timeout=1000"]);
    cluster.spawn(behind)?;
    wait::until("the member's own answer", DEADLINE, || async {
        let answer = read_locally(&alice, &cluster.members[behind]).await?;
        let status = answer.expect_err("an ended token has come back");
        ensure!(status.message() == "etcdserver: request timed out", "{status}");
        assert_eq!(status.code(), Code::Unavailable);
        Ok(())
    })
    .await?;
    cluster.members[behind].kill()?;

    cluster.start_all().await?;
    for member in &cluster.members {
        read_locally(&root, member).await??;
        assert_eq!(refusal(read_locally(&alice, member).await?), INVALID);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_login_returns_its_token_until_that_has_ended() -> Result<()> {
    const LOGINS: &str = "etcd_server_apply_duration_seconds_count{op=\"Authenticate\"";
    let mut cluster = Cluster::start(3, &[CHEAP[0], CHEAP[1], LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    wait_for_stored_tokens(&cluster.members[leader]).await?;
    let root = Session::enable(&cluster.members[leader]).await?;
    root.add_user("alice", "root").await?;
    let alice = Session::of(&cluster.members[leader], "alice").await?;
    cluster.members[follower].kill()?;
    cluster.restart(follower).await?;
    let logins = cluster.members[leader].metric(LOGINS)?;
    for member in &cluster.members {
        let token = alice.at(member).await?.log_in_again("alice", PASSWORD).await?;
        assert_eq!(Some(token), alice.token);
    }
    let respelled =
        Session { token: alice.token.as_ref().map(|it| it.replace('_', ".0")), ..alice.clone() };
    assert_ne!(respelled.token, alice.token);
    assert_eq!(Some(respelled.log_in_again("alice", PASSWORD).await?), alice.token);
    assert_eq!(cluster.members[leader].metric(LOGINS)?, logins);

    let mut alice = alice.at(&cluster.members[follower]).await?;
    for password in ["wrong", ""] {
        let refused = refusal(alice.log_in_again("alice", password).await);
        ensure!(refused.contains("authentication failed"), "{refused}");
    }
    // Root has the same password, but must not get alice's token.
    assert_ne!(Some(alice.log_in_again("root", PASSWORD).await?), alice.token);
    assert_ne!(Some(alice.authenticate("alice", PASSWORD).await?), alice.token);

    let name = String::from("alice");
    let change = AuthUserChangePasswordRequest {
        name: name.clone(),
        password: PASSWORD.into(),
        ..Default::default()
    };
    root.auth().user_change_password(root.with(change)).await?;
    alice = replace_ended_token(&alice).await.context("after a password change")?;
    root.auth().user_delete(root.with(AuthUserDeleteRequest { name })).await?;
    ensure!(alice.log_in_again("alice", PASSWORD).await.is_err(), "a deleted user has logged in");
    root.add_user("alice", "root").await?;
    alice = replace_ended_token(&alice).await.context("after a deletion")?;
    root.auth().auth_disable(root.with(AuthDisableRequest {})).await?;
    root.auth().auth_enable(AuthEnableRequest {}).await?;
    replace_ended_token(&alice).await.context("after authentication was off").map(drop)
}

/// Logs alice in with a token that has ended. She must get another one, and only that one may work.
async fn replace_ended_token(ended: &Session) -> Result<Session> {
    let token = Some(ended.log_in_again("alice", PASSWORD).await?);
    let session = Session { token, ..ended.clone() };
    session.get("k").await?;
    assert_eq!(refusal(ended.get("k").await), INVALID);
    Ok(session)
}

/// A new cluster stores tokens once it has raised its protocol level.
async fn wait_for_stored_tokens(member: &Member) -> Result<()> {
    wait::until("the protocol level", DEADLINE, || async {
        ensure!(member.metric("kvd_protocol_level")? >= f64::from(kvd_api::PROTOCOL_LEVEL));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_has_a_token_and_no_recovery_keeps_one() -> Result<()> {
    let backup = tempfile::tempdir()?;
    let url = format!("file://{}", backup.path().display());
    let mut cluster = Cluster::start(1, &CHEAP).await?;
    wait_for_stored_tokens(&cluster.members[0]).await?;
    let in_full_backup = Session::enable(&cluster.members[0]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[0].add_arguments(&["--backup-to", &url, "--backup-interval=200ms"]);
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    let kvctl = format!("kvctl --user=root:{PASSWORD}");
    wait::until("a full backup", DEADLINE, || async {
        printed::at(member, &format!("{kvctl} backup now"))
    })
    .await?;
    let in_delta = Session::of(member, "root").await?;
    in_delta.put("k", "v").await?;
    let snapshot = cluster.folder().join("snapshot.db");
    printed::at(member, &format!("{kvctl} snapshot save {}", snapshot.display()))?;
    cluster.members[0].terminate(DEADLINE).await?;

    let restored = cluster.folder().join("restored");
    let restore = format!("kvutl restore {url} --data-dir {}", restored.display());
    printed::succeed(&mut printed::shell(&restore)?)?;
    let data_dir = cluster.members[0].data_dir();
    for session in [&in_full_backup, &in_delta] {
        let token = session.token.as_deref().context("a token")?;
        let digest = SentToken::parse(token).context("a simple token")?.digest;
        let (secret, _) = token.split_once('_').context("a secret")?;
        ensure!(contains(&data_dir, &digest)? && !contains(&data_dir, secret.as_bytes())?);
        ensure!(!contains(&snapshot, &digest)? && !contains(&restored, &digest)?);
    }

    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.restart(0).await?;
    assert_eq!(refusal(read_locally(&in_delta, &cluster.members[0]).await?), INVALID);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_logins_logs_nobody_else_out_and_raises_no_alarm() -> Result<()> {
    // With this quota, the cluster keeps the minimum of 4,096 tokens.
    let quota = "--quota-backend-bytes=4000000";
    let cluster = Cluster::start(1, &[CHEAP[0], CHEAP[1], quota, LONG_ELECTION_TIMEOUT]).await?;
    let member = &cluster.members[0];
    wait_for_stored_tokens(member).await?;
    let root = Session::enable(member).await?;
    root.add_role("staff").await?;
    root.permit("staff", Type::Read, "k", "").await?;
    root.add_user("alice", "staff").await?;
    let alice = Session::of(member, "alice").await?;
    let mut watcher = Watcher::open(&alice).await?;
    ensure!(!watcher.create("k", "").await?.canceled);

    let logins = stream::iter(0..6_000).map(|_| root.authenticate("alice", PASSWORD));
    logins.buffer_unordered(200).try_for_each(|_| async { Ok(()) }).await?;
    member.wait_log("too many tokens", DEADLINE).await?;
    wait::until("an eviction", DEADLINE, || async {
        let expiries = "etcd_server_apply_duration_seconds_count{op=\"TokensExpire\"";
        ensure!(member.metric(expiries)? > 0.0);
        Ok(())
    })
    .await?;
    root.put("k", "v").await?;
    ensure!(!watcher.next().await?.events.is_empty());
    ensure!(!watcher.create("k", "").await?.canceled, "the stream has lost its user");

    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    MaintenanceClient::new(root.channel.clone()).alarm(root.with(alarm)).await?;
    assert_eq!(Session::of(member, "root").await?.get("k").await?, 1);
    Ok(())
}
