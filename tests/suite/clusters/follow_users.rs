//! Users, roles and tokens of a cluster that is followed and taken over from.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use kvd_client::{Client, PermissionType, PutOptions, WatchOptions, WireError};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};

use super::follow::client;

/// An old cluster in which alice may use the keys below `app/`, and a cluster that follows it.
struct Pair {
    old: Cluster,
    new: Cluster,
    /// A client of the old cluster.
    root: Client,
}

fn user(cluster: &Cluster, name: &str, password: &str) -> Result<Client> {
    Ok(Client::builder(cluster.client_urls()).user(name, password).build()?)
}

fn is_denied<T>(answer: kvd_client::Result<T>) -> bool {
    answer.is_err_and(|error| error.is_permission_denied())
}

impl Pair {
    async fn start(program: Option<&Path>, old_flag: &str) -> Result<Pair> {
        let old = Cluster::start_program(program, 1, &["--bcrypt-cost=4", old_flag]).await?;
        let root = user(&old, "root", "secret")?;
        root.user_add("root", "secret").await?;
        root.user_grant_role("root", "root").await?;
        root.user_add("alice", "first").await?;
        root.role_add("app").await?;
        root.role_grant_permission("app", PermissionType::Readwrite, "app/".into(), "app0".into())
            .await?;
        root.user_grant_role("alice", "app").await?;
        root.auth_enable().await?;
        root.lease_grant(600, 7).await?;
        root.put("secret", "1", PutOptions::new().lease(7)).await?;

        // As an editor of Windows saves it.
        let password = old.folder().join("password");
        std::fs::write(&password, "\u{feff}secret\r\n")?;
        let arguments = [
            format!("--follow={}", old.members[0].client_url()),
            "--follow-user=root".to_owned(),
            format!("--follow-password-file={}", password.display()),
        ];
        let new = Cluster::start(3, &arguments.each_ref().map(String::as_str)).await?;
        for url in new.client_urls() {
            let member = user(&new, "root", "secret")?.only(&url)?;
            wait::until("the copy", DEADLINE, || async { Ok(member.value("secret").await?) })
                .await?;
        }
        Ok(Pair { old, new, root })
    }

    /// Logs in at the new cluster. The clients of both clusters cannot log in again.
    async fn with_one_token(&self) -> Result<(Client, Client)> {
        let old = client(&self.old)?;
        let new = client(&self.new)?;
        let token = new.authenticate("alice", "first").await?.token;
        Ok((old.with_token(Some(&token)), new.with_token(Some(&token))))
    }

    fn take_over(&mut self) -> Result<()> {
        Kvctl::of_cluster(&self.new)?.succeed(&[
            "follow",
            "take-over",
            "--quiet-for=0s",
            "--user=root:secret",
        ])?;
        self.old.members[0].kill()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_keep_their_passwords_and_rights() -> Result<()> {
    let mut pair = Pair::start(None, "--auth-token=simple").await?;
    let alice = user(&pair.new, "alice", "first")?;
    alice.set("app/1", "1").await?;
    ensure!(pair.root.value("app/1").await?.as_deref() == Some(&b"1"[..]));
    ensure!(is_denied(alice.set("secret", "2").await));
    ensure!(is_denied(alice.put("app/2", "2", PutOptions::new().lease(7)).await));
    ensure!(is_denied(alice.value("secret").await));
    ensure!(is_denied(alice.lease_revoke(7).await));
    ensure!(is_denied(alice.lease_renew(7).await));
    ensure!(alice.user_page("/v1/follow").await?.0 == 403);

    pair.root.user_change_password("alice", "second").await?;
    ensure!(alice.set("app/1", "2").await.is_err());
    ensure!(alice.value("app/1").await.is_err());
    let alice = user(&pair.new, "alice", "second")?;
    wait::until("the new password", DEADLINE, || async { Ok(alice.set("app/1", "2").await?) })
        .await?;
    pair.take_over()?;
    alice.set("app/1", "3").await?;
    ensure!(is_denied(alice.set("secret", "2").await));
    Ok(())
}

test_on_kvd_and_etcd!(one_token_is_valid_in_both_clusters_and_after_the_take_over);
async fn one_token_is_valid_in_both_clusters_and_after_the_take_over(
    program: Option<&Path>,
) -> Result<()> {
    let mut pair = Pair::start(program, "--auth-token=simple").await?;
    let (at_old, at_new) = pair.with_one_token().await?;
    let mut watch = at_new.watch("app/1", WatchOptions::new()).await?;
    at_old.set("app/1", "1").await?;
    ensure!(watch.next().await?.events.len() == 1);

    // The old cluster decides at once, although the copy of the roles is older.
    pair.root.user_revoke_role("alice", "app").await?;
    ensure!(is_denied(at_new.set("app/1", "2").await));
    ensure!(is_denied(at_new.value("app/1").await));
    pair.root.user_grant_role("alice", "app").await?;
    pair.root.user_add("late", "comer").await?;

    pair.take_over()?;
    for url in pair.new.client_urls() {
        at_new.only(&url)?.set("app/1", "3").await?;
    }
    client(&pair.new)?.authenticate("late", "comer").await?;
    Ok(())
}

test_on_kvd_and_etcd!(users_and_roles_are_changed_through_the_new_cluster);
async fn users_and_roles_are_changed_through_the_new_cluster(program: Option<&Path>) -> Result<()> {
    let pair = Pair::start(program, "--auth-token=simple").await?;
    let root = user(&pair.new, "root", "secret")?;
    root.user_add("bob", "first").await?;
    root.user_change_password("bob", "second").await?;
    root.role_add("reader").await?;
    root.role_grant_permission("reader", PermissionType::Read, "secret".into(), "".into()).await?;
    root.user_grant_role("bob", "reader").await?;
    for cluster in [&pair.old, &pair.new] {
        ensure!(user(cluster, "bob", "second")?.value("secret").await?.is_some());
    }
    let bob = user(&pair.new, "bob", "second")?;
    ensure!(is_denied(bob.user_grant_role("bob", "root").await));
    let twice = root.role_add("reader").await.expect_err("it exists");
    ensure!(twice.wire() == Some(WireError::RoleNameAlreadyExists), "{twice}");
    let refused = root.auth_disable().await.expect_err("not through it");
    ensure!(refused.wire() == Some(WireError::NotWhileFollowing), "{refused}");

    root.role_revoke_permission("reader", "secret".into(), "".into()).await?;
    ensure!(is_denied(bob.value("secret").await));
    root.user_revoke_role("bob", "reader").await?;
    root.role_delete("reader").await?;
    root.user_delete("alice").await?;
    for root in [&root, &pair.root] {
        ensure!(root.user_list().await?.users == ["bob", "root"]);
        ensure!(root.role_list().await?.roles == ["app"]);
    }
    Ok(())
}

test_on_kvd_and_etcd!(no_change_of_roles_is_lost_in_a_take_over);
async fn no_change_of_roles_is_lost_in_a_take_over(program: Option<&Path>) -> Result<()> {
    let pair = Pair::start(program, "--auth-token=simple").await?;
    let root = user(&pair.new, "root", "secret")?;
    let has_taken_over = AtomicBool::new(false);
    let adding = async {
        let mut roles = vec!["app".to_owned()];
        while !has_taken_over.load(Ordering::Relaxed) {
            let role = format!("r{:05}", roles.len());
            root.role_add(&role).await?;
            roles.push(role);
        }
        Ok(roles)
    };
    // An attempt is given up if it finds a change that is not copied yet.
    let taking_over = async {
        wait::closely_until("the take-over", DEADLINE, || async {
            Ok(root.take_over(true, false).await?)
        })
        .await?;
        has_taken_over.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let (roles, ()) = tokio::try_join!(adding, taking_over)?;
    ensure!(root.role_list().await?.roles == roles);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_web_token_of_the_old_cluster_is_valid_until_it_expires() -> Result<()> {
    let key = tempfile::NamedTempFile::new()?;
    std::fs::write(&key, "a secret that only the old cluster has")?;
    let flag =
        format!("--auth-token=jwt,sign-method=HS256,ttl=6s,priv-key={}", key.path().display());
    let pair = Pair::start(None, &flag).await?;
    let (_, at_new) = pair.with_one_token().await?;
    at_new.set("app/1", "1").await?;
    wait::until("its end", DEADLINE, || async {
        ensure!(is_denied(at_new.set("app/1", "2").await));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_the_old_cluster_has_forgotten_is_valid_here() -> Result<()> {
    let pair = Pair::start(None, "--auth-token-ttl=2").await?;
    let (at_old, at_new) = pair.with_one_token().await?;
    // Asking for its end would prolong it.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    ensure!(is_denied(at_old.set("app/1", "1").await));
    at_new.set("app/1", "1").await?;
    ensure!(is_denied(at_new.set("secret", "2").await));
    Ok(())
}
