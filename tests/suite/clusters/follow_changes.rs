//! The checked workload runs through a copy while its source cluster changes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::AuthenticateRequest;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_client::{Op, PutOptions, Txn, WatchOptions, WireError};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::copy_dir;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::workload::{self, Histories, Options, Workload};
use tokio::sync::watch;

use super::follow::{TAKE_OVER, client, options, revision, status_text};
use super::follow_checks::{follower, refusal};
use super::follow_closed::{root, with_users};
use super::follow_guards::disarm;

fn slow() -> Options {
    Options {
        clients: 3,
        pause: Duration::from_millis(20),
        patience: workload::SHORT_TIMEOUT,
        ..options(6)
    }
}

/// Waits until a forced cutover is refused because of `cause`.
async fn until_refused(cluster: &Cluster, cause: &str) -> Result<()> {
    wait::until(cause, DEADLINE, || async {
        let reason =
            refusal(Kvctl::of_cluster(cluster)?.output(&["follow", "take-over", "--force"])?)?;
        ensure!(reason.contains(cause), "{reason}");
        Ok(())
    })
    .await
}

test_on_kvd_and_etcd!(one_history_outlasts_a_source_that_is_stopped_replaced_and_disarmed);
async fn one_history_outlasts_a_source_that_is_stopped_replaced_and_disarmed(
    program: Option<&Path>,
) -> Result<()> {
    let mut source = Cluster::start_program(program, 1, &[]).await?;
    let mut cluster = follower(&source.members[0].client_url(), &[]).await?;
    let running = Workload::start(&cluster.client_urls(), &slow())?;
    running.progress(20).await?;

    source.members[0].kill()?;
    until_refused(&cluster, "make it reachable").await?;
    let data = source.members[0].data_dir();
    let saved = source.folder().join("saved");
    fs::rename(&data, &saved)?;
    source.members[0].add_arguments(&["--initial-cluster-token=another"]);
    source.restart(0).await?;
    until_refused(&cluster, "another cluster").await?;
    ensure!(revision(&client(&source)?).await? == 1, "a write went astray");
    source.members[0].kill()?;
    fs::remove_dir_all(&data)?;
    fs::rename(&saved, &data)?;
    source.members[0].add_arguments(&["--initial-cluster-token=test"]);
    source.restart(0).await?;
    running.progress(20).await?;

    let old = client(&source)?;
    let mut watch = old.watch("slipped", WatchOptions::new()).await?;
    wait::until("the cutover", DEADLINE, || async {
        Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)
    })
    .await?;
    wait::closely_until("a write that slips through", DEADLINE, || async {
        disarm(&old).await?;
        Ok(old.set("slipped", "").await?)
    })
    .await?;
    let event = watch.next().await?.events.pop().and_then(|event| event.kv);
    let report = format!("its revisions {} to", event.context("a put")?.mod_revision);
    let is_reported = async |cluster: &Cluster| {
        let status = status_text(cluster, &[])?;
        ensure!(status.contains(&report), "{status}");
        Ok(())
    };
    wait::until("the fence and the report", DEADLINE, || async {
        let refusal = old.lease_grant(60, 0).await.err().and_then(|it| it.wire());
        ensure!(refusal == Some(WireError::CorruptCluster));
        is_reported(&cluster).await
    })
    .await?;
    running.progress(20).await?;
    let mut histories = running.finish(&Histories::new()).await?;

    drop(source);
    cluster.members[0].kill()?;
    cluster.restart(0).await?;
    is_reported(&cluster).await?;
    workload::read_back(&mut histories, &cluster.client_urls()[0]).await?;
    workload::verify(&histories)
}

test_on_kvd_and_etcd!(no_answer_of_a_restored_source_reaches_a_client);
async fn no_answer_of_a_restored_source_reaches_a_client(program: Option<&Path>) -> Result<()> {
    let mut source = Cluster::start_program(program, 1, &[]).await?;
    let data = source.members[0].data_dir();
    let saved = source.folder().join("saved");
    source.members[0].terminate(DEADLINE).await?;
    copy_dir(&data, &saved)?;
    source.restart(0).await?;
    let cluster = follower(&source.members[0].client_url(), &[]).await?;
    let running = Workload::start(&cluster.client_urls(), &slow())?;
    running.progress(60).await?;
    source.members[0].kill()?;
    fs::remove_dir_all(&data)?;
    fs::rename(&saved, &data)?;
    source.restart(0).await?;
    until_refused(&cluster, "it was restored").await?;
    workload::verify(&running.finish(&Histories::new()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_history_outlasts_a_changed_password() -> Result<()> {
    let (source, cluster) = with_users(None).await?;
    let admin = root(&cluster)?.with_timeout(DEADLINE);
    admin.user_add("worker", "secret").await?;
    admin.user_grant_role("worker", "root").await?;
    let log_in = async || {
        let login = AuthenticateRequest { name: "worker".into(), password: "secret".into() };
        let mut auth = AuthClient::new(cluster.members[0].channel().await?);
        anyhow::Ok(auth.authenticate(login).await?.into_inner().token.parse()?)
    };
    let url = cluster.members[0].client_url();
    let tokens = watch::Sender::new(log_in().await?);
    let running = Workload::with_tokens(&url, tokens.subscribe(), &slow())?;
    running.progress(20).await?;

    root(&source)?.user_change_password("root", "new").await?;
    wait::until("the refusal", DEADLINE, || async {
        let status = status_text(&cluster, &[])?;
        ensure!(status.contains("clients are refused"), "{status}");
        Ok(())
    })
    .await?;
    fs::write(source.folder().join("password"), "new")?;
    let before = running.acknowledged();
    wait::closely_until("progress after a login", DEADLINE, || async {
        tokens.send_replace(log_in().await?);
        ensure!(running.acknowledged() > before + 40);
        Ok(())
    })
    .await?;
    workload::verify(&running.finish(&Histories::new()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nested_transaction_within_equal_limits_does_not_block_the_cutover() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let puts =
        |outer| (0..50).map(move |it| Op::put(format!("{outer}/{it}"), "", PutOptions::new()));
    let nested = (0..3).map(|outer| Op::txn(Txn::new().and_then(puts(outer))));
    client(&source)?.txn(Txn::new().and_then(nested)).await?;
    let cluster = follower(&source.members[0].client_url(), &[]).await?;
    wait::until("the cutover", DEADLINE, || async {
        Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER).map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_of_another_cluster_with_the_same_id_is_skipped() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let name = source.members[0].name();
    let peer_url = source.members[0].peer_url();
    let same_id = [
        &format!("--initial-advertise-peer-urls={peer_url}")[..],
        &format!("--initial-cluster={name}={peer_url}"),
    ];
    let twin = Cluster::start(1, &same_id).await?;
    for _ in 0..50 {
        client(&twin)?.set("other", "").await?;
    }
    let urls = [source.client_urls(), twin.client_urls()].concat();
    let cluster = follower(&urls.join(","), &[]).await?;
    let new = client(&cluster)?.with_timeout(DEADLINE);
    for _ in 0..20 {
        new.set("key", "value").await?;
    }
    ensure!(revision(&client(&source)?).await? == 21);
    ensure!(revision(&client(&twin)?).await? == 51);
    let status = status_text(&cluster, &[])?;
    let report = format!("{} belongs to another cluster with the same ID", urls[1]);
    ensure!(status.contains(&report), "{status}");
    Ok(())
}
