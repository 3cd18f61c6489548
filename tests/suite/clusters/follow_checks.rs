//! The checks before a cutover, and the endpoints of a source cluster that lead elsewhere.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::ports::Port;
use kvd_tests::require;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::workload::{self, Histories, Options, Workload};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::follow::{TAKE_OVER, client, options, revision, status_text};

/// Starts one member that follows `endpoints`, and waits for its copy.
pub(super) async fn follower(endpoints: &str, arguments: &[&str]) -> Result<Cluster> {
    let follow = format!("--follow={endpoints}");
    let cluster = Cluster::start(1, &[&[follow.as_str()], arguments].concat()).await?;
    let new = client(&cluster)?;
    wait::until("the copy", DEADLINE, || revision(&new)).await?;
    Ok(cluster)
}

pub(super) fn refusal(output: Output) -> Result<String> {
    require!(!output.status.success(), "{output:?}");
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Calls `request` with a pause until the set is dropped.
fn repeat<F: Future<Output: Send> + Send>(
    client: &Client,
    pause: Duration,
    request: impl Fn(Client) -> F + Send + 'static,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let client = client.clone();
    tasks.spawn(async move {
        loop {
            // The test sees the effects.
            drop(request(client.clone()).await);
            tokio::time::sleep(pause).await;
        }
    });
    tasks
}

test_on_kvd_and_etcd!(clients_that_stay_behind_are_named_until_they_have_moved);
async fn clients_that_stay_behind_are_named_until_they_have_moved(
    program: Option<&Path>,
) -> Result<()> {
    let source = Cluster::start_program(program, 1, &[]).await?;
    let cluster = follower(&source.members[0].client_url(), &[]).await?;
    let old = client(&source)?;
    let new = client(&cluster)?;
    let slow =
        Options { clients: 2, pause: Duration::from_millis(20), patience: DEADLINE, ..options(5) };
    let running = Workload::start(&cluster.client_urls(), &slow)?;
    old.lease_grant(60, 7).await?;
    old.put("jobs/lock", "", PutOptions::new().lease(7)).await?;
    let renew = |client: Client| async move { client.lease_renew(7).await };
    let holder = repeat(&old, Duration::from_secs(1), renew);
    let writer = repeat(&old, Duration::from_secs(3), |client| async move {
        client.set("service/db/leader", "a").await
    });

    let lines = refusal(Kvctl::of_cluster(&cluster)?.output(&["follow", "check"])?)?;
    for line in [
        "ok      history",
        "FAILED  direct_writes: a write to service/db/",
        "FAILED  direct_leases: the lease 0000000000000007 of jobs/",
    ] {
        ensure!(lines.contains(line), "{lines}");
    }
    drop(writer);
    let reason = refusal(Kvctl::of_cluster(&cluster)?.output(TAKE_OVER)?)?;
    ensure!(reason.contains("is renewed at the source cluster"), "{reason}");

    drop(holder);
    let _moved = repeat(&new, Duration::from_secs(1), renew);
    let written = Instant::now();
    old.set("last/key", "").await?;
    revision(&new).await?;
    let output = Kvctl::of_cluster(&cluster)?.output(&["follow", "take-over", "--quiet-for=8s"])?;
    ensure!(written.elapsed() >= Duration::from_secs(8) && output.status.success(), "{output:?}");
    ensure!(String::from_utf8(output.stderr)?.contains("8s"));
    let mut histories = running.finish(&Histories::new()).await?;
    workload::read_back(&mut histories, &cluster.client_urls()[0]).await?;
    workload::verify(&histories)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_above_the_limit_of_the_new_cluster_is_named() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let cluster = follower(
        &source.members[0].client_url(),
        &["--max-request-bytes=10000", "--max-txn-ops=2"],
    )
    .await?;
    let old = client(&source)?;
    let new = client(&cluster)?;
    let puts = (0..3).map(|number| Op::put(format!("many/{number}"), "", PutOptions::new()));
    old.txn(Txn::new().and_then(puts)).await?;
    let reason = refusal(Kvctl::of_cluster(&cluster)?.output(TAKE_OVER)?)?;
    ensure!(reason.contains("3 keys to many/"), "{reason}");

    old.set("stored/value", [0; 20_000]).await?;
    let reason = refusal(Kvctl::of_cluster(&cluster)?.output(TAKE_OVER)?)?;
    ensure!(
        reason.contains("bytes to stored/") && reason.contains("--max-request-bytes"),
        "{reason}"
    );
    let status = status_text(&cluster, &[])?;
    ensure!(status.contains("s ago, to stored/"), "{status}");

    // The history no longer has this one.
    new.set("forwarded/value", [0; 30_000]).await?;
    new.set("forwarded/value", "").await?;
    new.compact(revision(&new).await?, true).await?;
    let reason = refusal(Kvctl::of_cluster(&cluster)?.output(TAKE_OVER)?)?;
    ensure!(reason.contains("bytes to forwarded/"), "{reason}");
    Ok(())
}

/// Carries connections to the current target. A new target breaks them.
async fn balance(listener: TcpListener, targets: watch::Receiver<SocketAddr>) {
    while let Ok((mut near, _)) = listener.accept().await {
        let mut targets = targets.clone();
        let target = *targets.borrow_and_update();
        tokio::spawn(async move {
            let mut far = TcpStream::connect(target).await?;
            tokio::select! {
                carried = tokio::io::copy_bidirectional(&mut near, &mut far) => carried.map(drop),
                _ = targets.changed() => Ok(()),
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_follows_a_load_balancer_to_another_cluster_or_into_a_loop() -> Result<()> {
    let (source, foreign) = tokio::try_join!(Cluster::start(1, &[]), Cluster::start(1, &[]))?;
    let address = |cluster: &Cluster| cluster.members[0].client_address().parse();
    let port = Port::reserve()?;
    let target = watch::Sender::new(address(&source)?);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.number())).await?;
    tokio::spawn(balance(listener, target.subscribe()));
    let cluster = follower(&format!("http://127.0.0.1:{}", port.number()), &[]).await?;
    let new = client(&cluster)?.with_timeout(DEADLINE);
    for (other, cause) in [(&foreign, "belongs to another cluster"), (&cluster, "in a loop")] {
        wait::until("a write", DEADLINE, || async { Ok(new.set("key", "1").await?) }).await?;
        target.send_replace(address(other)?);
        wait::until(cause, DEADLINE, || async {
            let answer = new.set("key", "2").await;
            ensure!(answer.as_ref().is_err_and(|it| it.to_string().contains(cause)), "{answer:?}");
            Ok(())
        })
        .await?;
        target.send_replace(address(&source)?);
    }
    ensure!(revision(&client(&foreign)?).await? == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_endpoint_is_skipped_and_reported_without_a_login_there() -> Result<()> {
    let (source, foreign) =
        tokio::try_join!(Cluster::start(1, &[]), Cluster::start(1, &["--bcrypt-cost=4"]))?;
    let other = client(&foreign)?;
    other.user_add("root", "secret").await?;
    other.user_grant_role("root", "root").await?;
    other.auth_enable().await?;
    let cluster =
        follower(&[foreign.client_urls(), source.client_urls()].concat().join(","), &[]).await?;
    let new = client(&cluster)?.with_timeout(DEADLINE);
    for _ in 0..20 {
        new.set("key", "value").await?;
    }
    ensure!(revision(&client(&source)?).await? == 21);
    let report = format!("{} belongs to another cluster", foreign.members[0].client_url());
    let status = status_text(&cluster, &[])?;
    ensure!(status.contains(&report), "{status}");
    ensure!(cluster.members[0].metric("kvd_follow_trouble")? == 1.0);
    Ok(())
}

test_on_kvd_and_etcd!(a_standby_of_a_fenced_cluster_is_not_ready);
async fn a_standby_of_a_fenced_cluster_is_not_ready(program: Option<&Path>) -> Result<()> {
    let source = Cluster::start_program(program, 1, &[]).await?;
    let url = source.members[0].client_url();
    let (cluster, standby) =
        tokio::try_join!(follower(&url, &[]), follower(&url, &["--follow-read-only"]))?;
    let new = client(&cluster)?.with_timeout(DEADLINE);
    let copy = client(&standby)?;
    let ready = || http::get(&standby.members[0].client_address(), "/readyz");
    wait::until("a cutover", DEADLINE, || async { Ok(new.take_over(true, false).await?) }).await?;
    let read = copy.with_timeout(DEADLINE).value("key").await;
    ensure!(read.is_err_and(|error| error.to_string().contains("is fenced")));
    wait::until("the cause", DEADLINE, || async {
        let reply = ready()?;
        ensure!(reply.status == 503, "{reply:?}");
        let status = status_text(&standby, &[])?;
        ensure!(status.contains("the source cluster is fenced"), "{status}");
        Ok(())
    })
    .await?;
    let reason =
        refusal(Kvctl::of_cluster(&standby)?.output(&["follow", "take-over", "--force"])?)?;
    ensure!(reason.contains("the alarm CORRUPT"), "{reason}");
    new.give_back().await?;
    wait::until("a read", DEADLINE, || async { Ok(copy.value("key").await?) }).await?;
    ensure!(ready()?.status == 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_that_take_over_at_once_do_not_both_open() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let url = source.members[0].client_url();
    let (one, other) = tokio::try_join!(follower(&url, &[]), follower(&url, &[]))?;
    let one = client(&one)?.with_timeout(DEADLINE);
    let other = client(&other)?.with_timeout(DEADLINE);
    let answers = tokio::join!(one.take_over(true, false), other.take_over(true, false));
    ensure!(answers.0.is_err() || answers.1.is_err(), "{answers:?}");
    // A cluster that has given up lifts its own fence.
    let old = client(&source)?;
    let opened = answers.0.is_ok() || answers.1.is_ok();
    wait::until("the end of the other fence", DEADLINE, || async {
        ensure!(old.alarm_list().await?.alarms.len() == usize::from(opened));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_cluster_with_another_history_is_noticed_when_it_is_ahead() -> Result<()> {
    let mut source = Cluster::start(1, &[]).await?;
    client(&source)?.set("lost", "").await?;
    let mut cluster = follower(&source.members[0].client_url(), &[]).await?;
    cluster.members[0].kill()?;
    source.members[0].kill()?;
    std::fs::remove_dir_all(source.members[0].data_dir())?;
    source.restart(0).await?;
    for key in ["a", "b"] {
        client(&source)?.set(key, "").await?;
    }
    cluster.restart(0).await?;
    let new = client(&cluster)?;
    wait::until("the divergence", DEADLINE, || async {
        let read = new.value("lost").await;
        ensure!(read.is_err_and(|error| error.to_string().contains("the copy at revision 2")));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn v2_keys_at_the_source_stop_the_cutover_until_they_are_gone() -> Result<()> {
    // etcd 3.6, which `KVD_ETCD_BIN` may name, has no v2 API.
    let etcd = kvd_tests::programs::installed(&["etcd"]).context("etcd is not installed")?;
    let source = Cluster::start_program(Some(&etcd), 1, &["--enable-v2=true"]).await?;
    let address = source.members[0].client_address();
    ensure!(http::form(&address, "PUT", "/v2/keys/a", "value=1")?.status == 201);
    let cluster = follower(&source.members[0].client_url(), &[]).await?;
    let kvctl = Kvctl::of_cluster(&cluster)?;
    let reason = refusal(kvctl.output(TAKE_OVER)?)?;
    ensure!(reason.contains("keys of the v2 API") && reason.contains("--force"), "{reason}");
    kvctl.succeed("follow take-over --force")?;
    kvctl.succeed("follow give-back")?;
    ensure!(http::request(&address, "DELETE", "/v2/keys/a", "")?.status == 200);
    wait::until("the cutover", DEADLINE, || async { kvctl.succeed(TAKE_OVER) }).await.map(drop)
}
