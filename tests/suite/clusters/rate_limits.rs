//! Rate limits delay and refuse their own client, end no watch, and can always be undone.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use kvd_api::pb::etcdserverpb::SnapshotRequest;
use kvd_client::{Code, WatchOptions};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, requests};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::quotas::{client, enable_users};

const TOO_MANY: &str = "etcdserver: too many requests";

/// Checks that a result is the refusal of a rate limit.
fn is_refused<T>(result: kvd_client::Result<T>) -> Result<()> {
    let error = result.err().context("the request has passed")?;
    let is_exact = error.wire().is_some_and(|it| it.message() == TOO_MANY);
    ensure!(is_exact && error.code() == Some(Code::ResourceExhausted), "{error:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_is_delayed_then_refused_and_keeps_its_watches() -> Result<()> {
    let cluster = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    let member = &cluster.members[0];
    let (root, batch) = enable_users(member, "batch", "a/")?;
    let limit =
        |line: &str| Kvctl::patient(member).succeed(&format!("--user=root:pw limit {line}"));
    let mut watch = batch.watch("a/", WatchOptions::new().prefix()).await?;
    let lease = batch.lease_grant(600, 0).await?.id;
    ensure!(
        Kvctl::patient(member)
            .fail("--user=batch:pw limit delete --user=batch")?
            .contains("permission denied")
    );

    ensure!(member.metric("kvd_too_many_requests_total{cause=\"rate_limit\"}")? == 0.0);

    // A second of requests passes at once. The others cannot be faster than the rate.
    let started = Instant::now();
    ensure!(limit("set --user=batch --requests=20")? == "user batch: 20 requests a second\n");
    for _ in 0..31 {
        batch.value("a/1").await?;
    }
    ensure!(started.elapsed() >= Duration::from_millis(500));

    // An answer counts, and this one takes 1,000 s of the rate. So only one of many passes.
    root.set("a/large", vec![0; 100_000]).await?;
    limit("set --user=batch --bytes=100")?;
    let at_once = join_all((0..10).map(|_| batch.value("a/large"))).await;
    ensure!(at_once.iter().flatten().count() == 1);
    is_refused(batch.set("a/refused", "").await)?;
    ensure!(root.value("a/refused").await?.is_none());
    batch.lease_keep_alive_once(lease).await?;

    limit("set --user=batch --requests=0")?;
    is_refused(batch.value("a/1").await)?;
    is_refused(batch.lease_keep_alive_once(lease).await)?;
    wait::closely_until("the refused user in `top`", DEADLINE, || async {
        is_refused(batch.value("a/1").await)?;
        let text = Kvctl::patient(member).succeed("--user=root:pw top --once --interval=100ms")?;
        ensure!(text.contains("batch"), "{text}");
        Ok(())
    })
    .await?;
    ensure!(Kvctl::patient(member).fail("--user=batch:wrong get a/1")?.contains(TOO_MANY));
    let waiting = batch.clone();
    let later = tokio::spawn(async move { waiting.watch("a/2", WatchOptions::new()).await });
    root.set("a/1", "").await?;
    let mut keys = Vec::new();
    while keys.len() < 2 {
        let events = timeout(DEADLINE, watch.next()).await??.events;
        keys.extend(events.into_iter().filter_map(|it| Some(it.kv?.key)));
    }
    ensure!(keys == ["a/large", "a/1"] && !later.is_finished());
    limit("delete --user=batch")?;
    drop(later.await??);
    batch.set("a/2", "").await?;

    // Root shuts itself out by both names, and comes back.
    limit("set --address=::ffff:127.0.0.1 --requests=0")?;
    limit("set --user=root --requests=0")?;
    is_refused(root.value("a/1").await)?;
    ensure!(
        limit("list")?.starts_with("address 127.0.0.1: 0 requests a second (shut out)\nuser root:")
    );
    limit("delete --address=127.0.0.1")?;
    limit("delete --user=root")?;
    root.set("a/1", "").await?;
    ensure!(member.metric("kvd_rate_limit_refusals_total")? >= 4.0);
    ensure!(member.metric("kvd_too_many_requests_total{cause=\"rate_limit\"}")? >= 4.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_range_and_a_snapshot_keep_to_the_rate_of_bytes() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let limit =
        |line: &str| Kvctl::patient(member).succeed(&format!("limit {line} --address=127.0.0.1"));
    let mut kv = member.kv().await?;
    // The first chunk has 10 keys.
    for key in 'a'..='k' {
        client(member)?.set(key.to_string(), vec![0; 10_000]).await?;
    }
    let range = requests::range("a", "z");
    let pause = Duration::from_millis(200);

    limit("set --bytes=10")?;
    let mut chunks = kv.range_stream(range).await?.into_inner();
    chunks.message().await?.context("the first chunk")?;
    ensure!(timeout(pause, chunks.message()).await.is_err());
    limit("delete")?;
    chunks.message().await?.context("the second chunk")?;

    limit("set --bytes=10")?;
    let mut maintenance = member.maintenance().await?;
    let mut pieces = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
    pieces.message().await?.context("the first piece")?;
    ensure!(timeout(pause, pieces.message()).await.is_err());
    limit("set --requests=0")?;
    let refusal = pieces.message().await.err().context("a refusal")?;
    ensure!(refusal.message() == TOO_MANY, "{refusal:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_the_v2_api_gain_nothing_by_running_at_once() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let address = member.client_address();
    let value = format!("value={}", "x".repeat(1_000_000));
    ensure!(http::form(&address, "PUT", "/v2/keys/a", &value)?.status == 201);
    Kvctl::patient(member).succeed("limit set --address=127.0.0.1 --bytes=1000")?;
    let read = || {
        let address = address.clone();
        spawn_blocking(move || http::get(&address, "/v2/keys/a?quorum=true"))
    };
    let mut statuses = Vec::new();
    for reply in join_all((0..10).map(|_| read())).await {
        statuses.push(reply??.status);
    }
    statuses.sort_unstable();
    ensure!(statuses[0] == 200 && statuses[1..] == [429; 9], "{statuses:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn folders_levels_and_views_keep_to_the_rate_of_bytes() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let address = member.client_address();
    let long = "k".repeat(1_000_000);
    member.put(&format!("app/{long}"), "").await?;
    for (method, path, body) in [
        ("GET", "/v1/folders?prefix=app/", ""),
        ("GET", "/v1/kv/app/?prefix&separator=/", ""),
        ("POST", "/v1/view", &long[..200_000]),
    ] {
        Kvctl::patient(member).succeed("limit set --address=127.0.0.1 --bytes=1000")?;
        let send = || {
            let address = address.clone();
            let body = body.to_owned();
            spawn_blocking(move || http::request(&address, method, path, &body))
        };
        let mut statuses = Vec::new();
        for reply in join_all((0..5).map(|_| send())).await {
            statuses.push(reply??.status);
        }
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 429, 429, 429, 429], "{path}");
        Kvctl::patient(member).succeed("limit delete --address=127.0.0.1")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_is_shut_out_of_every_api_also_after_a_crash() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    for (line, error) in [
        ("set --address=10.0.0.0/8 --requests=1", "not an IP address"),
        ("set --address=10.0.0.7", "specify a rate"),
        ("set --requests=1", "either --user or --address"),
        ("set --user=a --address=10.0.0.7 --requests=1", "either --user or --address"),
        ("set --user=a --bytes=5XB", "give a size"),
        ("delete --user=a", "user a has no rate limit"),
    ] {
        let text = Kvctl::patient(member).fail(&format!("limit {line}"))?;
        ensure!(text.contains(error), "{line}: {text}");
    }
    Kvctl::patient(member).succeed("limit set --address=127.0.0.1 --requests=0")?;
    cluster.members[0].kill()?;
    cluster.spawn(0)?;
    let member = &cluster.members[0];
    let address = member.client_address();
    wait::closely_until("a health check, which is free", DEADLINE, || async {
        ensure!(http::get(&address, "/readyz")?.status == 200);
        Ok(())
    })
    .await?;
    is_refused(client(member)?.value("a").await)?;
    for reply in [
        http::request(&address, "POST", "/v3/kv/range", r#"{"key":"YQ=="}"#)?,
        http::form(&address, "PUT", "/v2/keys/a", "value=1")?,
    ] {
        ensure!(reply.status == 429 && reply.body.contains(TOO_MANY), "{}", reply.body);
    }
    Kvctl::patient(member).succeed("limit delete --address=127.0.0.1")?;
    Ok(client(member)?.set("a", "1").await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_takes_its_first_limit_while_a_member_is_down() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    wait::until("the newest level", DEADLINE, || async {
        let level = cluster.members[leader].metric("kvd_protocol_level")?;
        ensure!(level == f64::from(kvd_api::PROTOCOL_LEVEL));
        Ok(())
    })
    .await?;
    cluster.members[(leader + 1) % 3].kill()?;
    Kvctl::patient(&cluster.members[leader]).succeed("limit set --user=a --requests=0").map(drop)
}
