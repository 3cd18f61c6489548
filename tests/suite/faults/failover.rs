//! Clients of the followers do not notice that the leader fails, and the leader's own clients leave it.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::{Client, GetOptions, PutOptions, Session, WatchOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::relay::Network;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::workload::{self, Histories, Options, Workload};
use rustix::process::Signal;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn no_request_through_a_follower_fails_when_the_leader_is_killed() -> Result<()> {
    // No limit ends on a busy machine.
    let mut cluster = Cluster::start(3, &["--election-timeout=5000"]).await?;
    let leader = cluster.leader().await?;
    let mut followers = cluster.client_urls();
    followers.remove(leader);
    let options = Options {
        clients: 6,
        keys: 4,
        seed: 44,
        operations: 500,
        pause: Duration::ZERO,
        patience: DEADLINE,
    };
    let running = Workload::start(&followers, &options)?;
    let client = Client::builder(&followers).request_timeout(DEADLINE).build()?;
    let lease = client.lease_grant(600, 0).await?.id;
    running.progress(200).await?;

    cluster.members[leader].kill()?;
    ensure!(client.lease_renew(lease).await?.ttl == 600);
    running.progress(200).await?;
    let failures = running.failures();
    ensure!(failures.is_empty(), "requests failed: {failures:?}");
    let mut logs = cluster.members.iter().map(|member| member.log());
    ensure!(logs.any(|log| log.contains("a majority has lost the leader")));
    let mut histories = running.finish(&Histories::new()).await?;
    workload::read_back(&mut histories, &followers[0]).await?;
    workload::verify(&histories)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_warns_and_keeps_the_leases_if_the_renewal_times_are_late() -> Result<()> {
    let mut cluster = Cluster::prepare(2, &["--election-timeout=6000"])?;
    let network = Network::between(&mut cluster, Duration::ZERO).await?;
    network.start_members(&mut cluster)?;
    cluster.start_all().await?;
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;
    let lease = client.lease_grant(600, 0).await?.id;
    let successor = 1 - cluster.leader().await?;

    // A round trip takes longer than the second for which a new leader waits.
    network.set_delay(Duration::from_millis(550));
    cluster.move_leader(successor).await?;
    let warning = "too few members sent their lease renewal times in time";
    let line = cluster.members[successor].wait_log_line(warning, DEADLINE).await?;
    ensure!(line.contains("each lease gets its full TTL"), "{line}");
    network.set_delay(Duration::ZERO);
    ensure!(client.lease_renew(lease).await?.ttl == 600);
    Ok(())
}

/// Stops the leader with `signal` while a client of all members has a watch on each, and a session waits
/// for a lock. Pings and time limits are longer than the test, so they cannot be what moves the client on.
async fn client_leaves_the_leader(signal: Signal) -> Result<()> {
    let cluster = Cluster::start(3, &[]).await?;
    let never = 10 * DEADLINE;
    let client = Client::builder(cluster.client_urls())
        .request_timeout(never)
        .keep_alive(never, never)
        .build()?;
    let mut watches = Vec::new();
    let is_watched = |index: usize| {
        let watchers = cluster.members[index].metric("etcd_debugging_mvcc_watcher_total");
        watchers.is_ok_and(|count| count > 0.0)
    };
    while !(0..3).all(is_watched) {
        ensure!(watches.len() < 1_000, "a member gets no watch");
        watches.push(client.watch("key", WatchOptions::new()).await?);
    }
    let holder = Session::new(&client, 600).await?;
    let waiter = Session::new(&client, 600).await?;
    let held = holder.lock("lock").await?;
    let lease = holder.lease();
    let waiting = tokio::spawn(async move { waiter.lock("lock").await });
    wait::until("the waiter's key", DEADLINE, || async {
        ensure!(client.get("lock/", GetOptions::new().prefix()).await?.count == 2);
        Ok(())
    })
    .await?;

    let leader = cluster.leader().await?;
    cluster.members[leader].signal(signal)?;
    // One of three requests in a row goes to the leader.
    for _ in 0..3 {
        timeout(DEADLINE, client.get("key", GetOptions::new())).await??;
        ensure!(timeout(DEADLINE, client.lease_renew(lease)).await??.ttl == 600);
    }
    let survivor = client.only(&cluster.members[(leader + 1) % 3].client_url())?;
    // A busy machine can cause further elections, in which a put may fail.
    wait::until("a put", DEADLINE, || async {
        Ok(survivor.put("key", "value", PutOptions::new()).await?)
    })
    .await?;
    for watch in &mut watches {
        ensure!(!timeout(DEADLINE, watch.next()).await??.events.is_empty());
    }
    timeout(DEADLINE, held.unlock()).await??;
    let _next = timeout(DEADLINE, waiting).await???;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_renewals_watches_and_locks_leave_a_silent_leader() -> Result<()> {
    client_leaves_the_leader(Signal::STOP).await
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_renewals_watches_and_locks_leave_a_killed_leader() -> Result<()> {
    client_leaves_the_leader(Signal::KILL).await
}
