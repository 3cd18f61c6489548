//! Three members: all of them know the same users and tokens.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::{
    AuthDisableRequest, AuthStatusRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::relay::Network;
use kvd_tests::require;
use kvd_tests::{http, wait};
use tonic::Code;

use super::session::{CHEAP, PASSWORD, Session, refusal};

const INVALID: &str = "etcdserver: invalid auth token";

/// Waits until a member has applied all earlier changes.
async fn settled(session: &Session) -> Result<()> {
    wait::until("an answer", Duration::from_secs(20), || async {
        session.auth().auth_status(AuthStatusRequest {}).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_users_are_those_of_the_cluster() -> Result<()> {
    let mut cluster = Cluster::start(3, &CHEAP).await?;
    // This comes before auth is enabled, because the status then needs a user.
    let leader = cluster.leader().await?;
    let root = Session::enable(&cluster.members[0]).await?;
    root.add_role("staff").await?;
    root.permit("staff", Type::Readwrite, "k", "").await?;
    root.add_user("alice", "staff").await?;
    let alice = Session::of(&cluster.members[1], "alice").await?;
    // The token works on every member at once, even on the last one to learn of it.
    for member in &cluster.members {
        alice.at(member).await?.put("k", "v").await?;
        let token = alice.token.clone().unwrap_or_default();
        ensure!(!member.log().contains(&token), "a token in the log");
        ensure!(!member.log().contains("\"pw\""), "a password in the log");
    }

    cluster.members[leader].kill()?;
    let other = (leader + 1) % 3;
    let elsewhere = alice.at(&cluster.members[other]).await?;
    wait::until("a put by another leader", Duration::from_secs(20), || async {
        Ok(elsewhere.put("k", "w").await?)
    })
    .await?;
    cluster.restart(leader).await?;
    let again = Session::of(&cluster.members[leader], "alice").await?;
    assert_eq!(again.get("k").await?, 1);
    let denied = refusal(again.put("other", "").await);
    assert_eq!(denied, "etcdserver: permission denied");

    // A new password invalidates the user's tokens on all members, but no other user's.
    let root = Session::of(&cluster.members[leader], "root").await?;
    let change = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "other".into(),
        ..AuthUserChangePasswordRequest::default()
    };
    root.auth().user_change_password(root.with(change)).await?;
    for member in &cluster.members {
        let old = again.at(member).await?;
        settled(&Session::anonymous(member).await?).await?;
        assert_eq!(refusal(old.get("k").await), INVALID);
        assert_eq!(root.at(member).await?.get("k").await?, 1);
        let refused = refusal(old.authenticate("alice", PASSWORD).await);
        assert_eq!(refused, "etcdserver: authentication failed, invalid user ID or password");
    }
    let mut alice = again.clone();
    alice.token = Some(again.authenticate("alice", "other").await?);
    assert_eq!(alice.get("k").await?, 1);

    let delete = AuthUserDeleteRequest { name: "alice".into() };
    root.auth().user_delete(root.with(delete)).await?;
    root.add_user("alice", "staff").await?;
    for member in &cluster.members {
        settled(&Session::anonymous(member).await?).await?;
        let old = alice.at(member).await?;
        assert_eq!(refusal(old.get("k").await), INVALID);
    }
    cluster.equal_revisions(&root).await?;
    Ok(())
}

/// Checks that all members report the same state of auth.
trait EqualAuth {
    async fn equal_revisions(&self, root: &Session) -> Result<()>;
}

impl EqualAuth for Cluster {
    async fn equal_revisions(&self, root: &Session) -> Result<()> {
        let mut revisions = Vec::new();
        for member in &self.members {
            let session = root.at(member).await?;
            let request = session.with(AuthStatusRequest {});
            let status = session.auth().auth_status(request).await?.into_inner();
            ensure!(status.enabled, "auth is on at {}", member.name());
            let metrics = http::get(&member.client_address(), "/metrics")?.body;
            let line = format!("etcd_debugging_auth_revision {}", status.auth_revision);
            ensure!(metrics.contains(&line), "no {line:?}");
            revisions.push(status.auth_revision);
        }
        ensure!(revisions.windows(2).all(|pair| pair[0] == pair[1]), "{revisions:?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_survive_restarts_and_arrive_with_snapshots() -> Result<()> {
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
    cluster.members[behind].kill()?;
    let root = Session::enable(&cluster.members[leader]).await?;
    root.add_role("staff").await?;
    root.permit("staff", Type::Read, "k", "").await?;
    root.add_user("alice", "staff").await?;
    for number in 0..200 {
        root.put("k", &number.to_string()).await?;
    }
    cluster.restart(behind).await?;
    let alice = Session::of(&cluster.members[behind], "alice").await?;
    assert_eq!(alice.get("k").await?, 1);
    assert_eq!(refusal(alice.put("k", "").await), "etcdserver: permission denied");

    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_all().await?;
    let member = &cluster.members[behind];
    let nobody = Session::anonymous(member).await?;
    let unnamed = wait::until("an answer", Duration::from_secs(20), || async {
        let answer = nobody.get("k").await;
        require!(answer.is_err(), "an anonymous get was served: {answer:?}");
        let text = refusal(answer);
        ensure!(text.contains("user name is empty"), "{text}");
        Ok(text)
    });
    unnamed.await?;
    let root = Session::of(member, "root").await?;
    assert_eq!(root.get("k").await?, 1);
    root.auth().auth_disable(root.with(AuthDisableRequest {})).await?;
    assert_eq!(nobody.get("k").await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lags_does_not_call_a_new_token_invalid() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &CHEAP)?;
    let network = Network::between(&mut cluster, Duration::ZERO).await?;
    network.start_members(&mut cluster)?;
    for member in &mut cluster.members {
        member.wait_ready(wait::DEADLINE).await?;
    }
    Session::enable(&cluster.members[0]).await?;
    network.cut([(0, 1), (0, 2)]);
    let root = wait::until("a login", wait::DEADLINE, || Session::of(&cluster.members[1], "root"));
    let mut root = root.await?.at(&cluster.members[0]).await?;
    let status = root.get("k").await.expect_err("the member is cut off");
    assert_eq!(status.code(), Code::Unavailable, "{status}");

    network.cut([]);
    wait::until("a read", wait::DEADLINE, || async {
        let answer = root.get("k").await;
        require!(!answer.as_ref().is_err_and(|it| it.message() == INVALID), "{answer:?}");
        Ok(answer?)
    })
    .await?;
    root.token = Some("ofanothercluster.999999".into());
    assert_eq!(refusal(root.get("k").await), INVALID);
    Ok(())
}
