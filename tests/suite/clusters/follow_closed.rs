//! A cluster that follows another one refuses its clients while it does not know that cluster's users.

use std::path::Path;

use anyhow::{Result, ensure};
use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_client::{Client, GetOptions, PermissionType, WatchOptions, WireError};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};

use super::follow::{client, follow, status_text, wait_phase};

pub(super) fn root(cluster: &Cluster) -> Result<Client> {
    Ok(Client::builder(cluster.client_urls()).user("root", "secret").build()?)
}

pub(super) async fn turn_authentication_on(source: &Cluster) -> Result<()> {
    let source = client(source)?;
    source.user_add("root", "secret").await?;
    source.user_grant_role("root", "root").await?;
    source.auth_enable().await?;
    Ok(())
}

/// Returns the flags of root's account at `source`.
fn account(source: &Cluster) -> Result<[String; 2]> {
    let password = source.folder().join("password");
    std::fs::write(&password, "secret")?;
    Ok(["--follow-user=root".to_owned(), format!("--follow-password-file={}", password.display())])
}

/// Waits until no member shows the key `secret` to a caller without a login.
async fn wait_closed(cluster: &Cluster) -> Result<()> {
    for url in cluster.client_urls() {
        let member = client(cluster)?.only(&url)?;
        wait::until("a refusal", DEADLINE, || async {
            let answer = member.get("secret", GetOptions::new().serializable()).await;
            ensure!(answer.is_err(), "{answer:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_probes_and_the_status_answer_during_the_first_copy() -> Result<()> {
    let source = Cluster::start(1, &["--enable-v2", "--bcrypt-cost=4"]).await?;
    // A key of API version 2 cannot be copied, so the first copy never ends.
    let written = http::form(&source.members[0].client_address(), "PUT", "/v2/keys/a", "value=1")?;
    ensure!(written.status == 201, "{written:?}");
    client(&source)?.lease_grant(600, 7).await?;
    turn_authentication_on(&source).await?;
    let [user, password] = account(&source)?;
    let from = format!("--follow={}", source.members[0].client_url());
    let mut cluster = Cluster::start(1, &[&from, &user, &password, "--enable-v2"]).await?;
    wait_phase(&cluster, "copying").await?;

    // The retries must run out before the time does, or the error is a timeout.
    let anybody = client(&cluster)?.with_timeout(DEADLINE);
    let alarm = AlarmMember { member_id: 1, alarm: AlarmType::Nospace.into() };
    let refusals = tokio::join!(
        async { anybody.set("a", "1").await.err() },
        async { anybody.leases().await.err() },
        async { anybody.lease_renew(7).await.err() },
        async { anybody.lease_time_to_live(7, true).await.err() },
        async { anybody.alarm_raise(&alarm).await.err() },
        async { anybody.member_list(false).await.err() },
        async { anybody.authenticate("root", "secret").await.err() },
        async { anybody.take_over(true, false).await.err() },
    );
    for (number, refusal) in <[_; 8]>::from(refusals).into_iter().enumerate() {
        let wire = refusal.as_ref().and_then(kvd_client::Error::wire);
        ensure!(wire == Some(WireError::StillCopying), "call {number}: {refusal:?}");
    }
    let address = cluster.members[0].client_address();
    for (path, status) in
        [("/livez", 200), ("/readyz", 503), ("/v1/members", 503), ("/v2/keys/a", 401)]
    {
        let reply = http::get(&address, path)?;
        ensure!(reply.status == status, "{path}: {reply:?}");
    }
    let status = status_text(&cluster, &["--user=root:secret"])?;
    ensure!(status.starts_with("copying"), "{status}");
    cluster.members[0].terminate(DEADLINE).await?;
    let refusal = format!("{:?}", super::follow_last_copy::save_offline(&cluster));
    ensure!(refusal.contains("still copying"), "{refusal}");
    Ok(())
}

test_on_kvd_and_etcd!(a_copy_closes_until_it_gets_an_account);
async fn a_copy_closes_until_it_gets_an_account(program: Option<&Path>) -> Result<()> {
    let mut source = Cluster::start_program(program, 1, &["--bcrypt-cost=4"]).await?;
    client(&source)?.set("secret", "1").await?;
    let mut cluster = follow(&source.members[0].client_url(), &[]).await?;
    let mut watch = client(&cluster)?.watch("secret", WatchOptions::new()).await?;
    turn_authentication_on(&source).await?;
    wait_closed(&cluster).await?;
    ensure!(tokio::time::timeout(DEADLINE, watch.next()).await?.is_err());
    let status = status_text(&cluster, &[])?;
    ensure!(status.starts_with("following"), "{status}");

    // The log keeps it closed, also if the source cluster is gone after a restart.
    source.members[0].kill()?;
    for member in &mut cluster.members {
        member.kill()?;
        member.add_arguments(&account(&source)?.each_ref().map(String::as_str));
    }
    cluster.start_all().await?;
    let answer = client(&cluster)?.get("secret", GetOptions::new().serializable()).await;
    ensure!(answer.is_err_and(|error| error.to_string().contains("its users are not copied")));

    source.restart(0).await?;
    let root = root(&cluster)?;
    wait::until("the users", DEADLINE, || async { Ok(root.value("secret").await?) }).await?;
    wait_closed(&cluster).await
}

test_on_kvd_and_etcd!(a_copy_with_an_account_learns_that_authentication_was_turned_on);
/// etcd 3.4 has no AuthStatus.
async fn a_copy_with_an_account_learns_that_authentication_was_turned_on(
    program: Option<&Path>,
) -> Result<()> {
    let source = Cluster::start_program(program, 1, &["--bcrypt-cost=4"]).await?;
    client(&source)?.set("secret", "1").await?;
    let [user, password] = account(&source)?;
    let cluster = follow(&source.members[0].client_url(), &[&user, &password]).await?;
    turn_authentication_on(&source).await?;
    wait_closed(&cluster).await?;
    let root = root(&cluster)?;
    wait::until("the users", DEADLINE, || async { Ok(root.value("secret").await?) }).await?;
    wait_closed(&cluster).await
}

/// Starts a source cluster with authentication on, and a copy with root's account.
pub(super) async fn with_users(program: Option<&Path>) -> Result<(Cluster, Cluster)> {
    let source = Cluster::start_program(program, 1, &["--bcrypt-cost=4"]).await?;
    client(&source)?.set("secret", "1").await?;
    turn_authentication_on(&source).await?;
    let admin = root(&source)?;
    admin.user_add("alice", "first").await?;
    admin.role_add("reader").await?;
    admin.role_grant_permission("reader", PermissionType::Read, "secret".into(), "".into()).await?;
    admin.user_grant_role("alice", "reader").await?;
    let [user, password] = account(&source)?;
    let from = format!("--follow={}", source.members[0].client_url());
    let cluster = Cluster::start(1, &[&from, &user, &password]).await?;
    wait_for_alice(&cluster, true).await?;
    Ok((source, cluster))
}

/// Waits until the copy alone permits or refuses her read.
pub(super) async fn wait_for_alice(cluster: &Cluster, may_read: bool) -> Result<()> {
    let alice = Client::builder(cluster.client_urls()).user("alice", "first").build()?;
    wait::until("her rights", DEADLINE, || async {
        let answer = alice.get("secret", GetOptions::new().serializable()).await;
        ensure!(answer.is_ok() == may_read, "{answer:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_whose_account_is_refused_closes_until_the_password_file_is_right() -> Result<()> {
    let (source, cluster) = with_users(None).await?;
    root(&source)?.user_change_password("root", "rotated").await?;
    wait_for_alice(&cluster, false).await?;
    let status = status_text(&cluster, &[])?;
    ensure!(status.contains("clients are refused"), "{status}");
    let page = http::get(&cluster.members[0].client_address(), "/v1/autopilot")?.json()?;
    ensure!(page["healthy"] == false, "{page}");
    std::fs::write(source.folder().join("password"), "rotated")?;
    wait_for_alice(&cluster, true).await
}

test_on_kvd_and_etcd!(the_password_of_the_account_changes_through_the_copy_once_the_file_has_it);
async fn the_password_of_the_account_changes_through_the_copy_once_the_file_has_it(
    program: Option<&Path>,
) -> Result<()> {
    let (source, cluster) = with_users(program).await?;
    let admin = root(&cluster)?.with_timeout(DEADLINE);
    let refused = admin.user_change_password("root", "rotated").await;
    ensure!(refused.is_err_and(|error| error.to_string().contains("--follow-password-file")));
    std::fs::write(source.folder().join("password"), "rotated")?;
    admin.user_change_password("root", "rotated").await?;
    let rotated = Client::builder(cluster.client_urls()).user("root", "rotated").build()?;
    wait::until("a write", DEADLINE, || async { Ok(rotated.set("secret", "2").await?) }).await?;
    wait_for_alice(&cluster, true).await
}

test_on_kvd_and_etcd!(a_right_that_is_revoked_at_the_source_ends_in_the_copy);
/// etcd 3.4 has no revision of users and roles.
async fn a_right_that_is_revoked_at_the_source_ends_in_the_copy(
    program: Option<&Path>,
) -> Result<()> {
    let (source, cluster) = with_users(program).await?;
    root(&source)?.role_revoke_permission("reader", "secret".into(), "".into()).await?;
    wait_for_alice(&cluster, false).await?;
    root(&cluster)?.value("secret").await?;
    Ok(())
}

test_on_kvd_and_etcd!(a_password_that_is_changed_at_the_source_ends_with_the_next_comparison);
async fn a_password_that_is_changed_at_the_source_ends_with_the_next_comparison(
    program: Option<&Path>,
) -> Result<()> {
    let (source, cluster) = with_users(program).await?;
    root(&source)?.user_change_password("alice", "second").await?;
    // The check runs the same comparison as the leader does periodically.
    root(&cluster)?.with_timeout(DEADLINE).check_follow(std::time::Duration::ZERO).await?;
    // After a promotion, only the copied password can apply.
    drop(source);
    wait::until("the promotion", DEADLINE, || async {
        Kvctl::of_cluster(&cluster)?
            .succeed("follow take-over --old-cluster-lost --user=root:secret")
    })
    .await?;
    let anybody = client(&cluster)?;
    ensure!(anybody.authenticate("alice", "first").await.is_err());
    anybody.authenticate("alice", "second").await?;
    Ok(())
}
