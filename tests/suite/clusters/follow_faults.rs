//! A running cluster is followed and taken over from, while members die and the two clusters lose sight of
//! each other.
//!
//! The old cluster has three members of etcd, or of kvd if there is none.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_api::pb::v3lockpb::{LockRequest, UnlockRequest};
use kvd_client::{Client, GetOptions, PutOptions, Session};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::ports::Port;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::workload::{self, Histories, Workload};
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::follow::{
    TAKE_OVER, check_watch, client, compare, fill, follow, options, revision, wait_phase, watch_all,
};

/// The way to the members of a cluster. While it is closed, connections break and new ones are refused.
struct Gate {
    ports: Vec<Port>,
    is_open: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Gate {
    async fn to(cluster: &Cluster) -> Result<Gate> {
        let mut gate =
            Gate { ports: Vec::new(), is_open: watch::Sender::new(true), tasks: JoinSet::new() };
        for member in &cluster.members {
            let port = Port::reserve()?;
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port.number())).await?;
            let to = member.client_address().parse()?;
            gate.tasks.spawn(carry(listener, to, gate.is_open.subscribe()));
            gate.ports.push(port);
        }
        Ok(gate)
    }

    fn urls(&self) -> String {
        let urls = self.ports.iter().map(|port| format!("http://127.0.0.1:{}", port.number()));
        urls.collect::<Vec<_>>().join(",")
    }
}

async fn carry(listener: TcpListener, to: SocketAddr, is_open: watch::Receiver<bool>) {
    while let Ok((mut near, _)) = listener.accept().await {
        let mut is_open = is_open.clone();
        if !*is_open.borrow() {
            continue;
        }
        tokio::spawn(async move {
            let mut far = TcpStream::connect(to).await?;
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            tokio::select! {
                carried = tokio::io::copy_bidirectional(&mut near, &mut far) => carried.map(drop),
                _ = is_open.wait_for(|is_open| !is_open) => Ok(()),
            }
        });
    }
}

/// Clients that take a lock in turn. Each one checks that nobody else has it.
struct Lockers {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    tasks: Vec<JoinHandle<Result<()>>>,
}

impl Lockers {
    fn start(cluster: &Cluster) -> Result<Lockers> {
        let stop = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let is_held = Arc::new(AtomicBool::new(false));
        let mut tasks = Vec::new();
        for url in cluster.client_urls() {
            let client = Client::builder([url]).build()?;
            let stop = Arc::clone(&stop);
            let rounds = Arc::clone(&rounds);
            let is_held = Arc::clone(&is_held);
            tasks.push(tokio::spawn(async move {
                let session = Session::new(&client, 10).await?;
                while !stop.load(Ordering::Relaxed) {
                    let lock = session.lock("lock").await?;
                    ensure!(!is_held.swap(true, Ordering::AcqRel), "two clients have the lock");
                    tokio::time::sleep(Duration::from_millis(3)).await;
                    is_held.store(false, Ordering::Release);
                    lock.unlock().await?;
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
                session.close().await?;
                Ok(())
            }));
        }
        Ok(Lockers { stop, rounds, tasks })
    }

    /// Waits until the lock was taken some more times.
    async fn go_on(&self) -> Result<()> {
        let before = self.rounds.load(Ordering::Relaxed);
        wait::closely_until("the lock changes hands", DEADLINE, || async {
            ensure!(self.rounds.load(Ordering::Relaxed) > before + 10);
            Ok(())
        })
        .await
    }

    async fn finish(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await??;
        }
        Ok(())
    }
}

/// Kills members of both clusters and cuts the way between them, while clients write.
async fn follow_through_faults(
    cluster: &mut Cluster,
    old: &mut Cluster,
    gate: &Gate,
) -> Result<Histories> {
    let impatient = workload::Options { patience: workload::SHORT_TIMEOUT, ..options(3) };
    let running = Workload::start(&cluster.client_urls(), &impatient)?;
    for index in 0..cluster.members.len() {
        running.progress(100).await?;
        cluster.members[index].kill()?;
        running.progress(100).await?;
        cluster.restart(index).await?;
        // A member that stands still keeps its connections, and its watch says nothing.
        old.members[index].signal(Signal::STOP)?;
        running.progress(100).await?;
        old.members[index].kill()?;
        old.restart(index).await?;
        gate.is_open.send_replace(false);
        tokio::time::sleep(Duration::from_millis(300)).await;
        gate.is_open.send_replace(true);
    }
    running.progress(100).await?;
    let mut histories = running.finish(&Histories::new()).await?;
    workload::read_back(&mut histories, &cluster.client_urls()[0]).await?;
    workload::verify(&histories)?;
    Ok(histories)
}

/// Breaks the connection to the old cluster at different moments of a take-over. The old cluster must take
/// writes again, or the new one.
async fn interrupt(cluster: &Cluster, gate: &Gate, old: &Client) -> Result<()> {
    let new = client(cluster)?.with_timeout(DEADLINE);
    // A member gives a take-over up after 3 s. The simulation interrupts it at many more moments.
    for (wait, cut) in [(5, 200), (30, 200), (60, 3_500)] {
        let asking = Client::builder([cluster.client_urls()[1].clone()]).request_timeout(DEADLINE);
        let asking = asking.build()?;
        let taking_over =
            tokio::spawn(async move { asking.user_post("/v1/follow/take-over?force=true").await });
        tokio::time::sleep(Duration::from_millis(wait)).await;
        gate.is_open.send_replace(false);
        tokio::time::sleep(Duration::from_millis(cut)).await;
        gate.is_open.send_replace(true);
        let (_, answer) = taking_over.await??;
        let answer = String::from_utf8(answer)?;
        println!("cut after {wait} ms for {cut} ms: {answer}");
        if answer.contains("\"revision\"") {
            let status = wait_phase(cluster, "open").await?;
            ensure!(status["can_give_back"] == true, "{status}");
            Kvctl::of_cluster(cluster)?.succeed(&["follow", "give-back"])?;
        }
        wait_phase(cluster, "following").await?;
        let value = wait.to_string();
        new.put("cut", &value, PutOptions::new()).await?;
        ensure!(old.value("cut").await?.as_deref() == Some(value.as_bytes()));
        old.put("cut", "seen", PutOptions::new()).await?;
        ensure!(new.value("cut").await?.as_deref() == Some(&b"seen"[..]));
    }
    Ok(())
}

test_on_kvd_and_etcd!(clients_notice_no_take_over_after_faults_and_interruptions);
async fn clients_notice_no_take_over_after_faults_and_interruptions(
    program: Option<&Path>,
) -> Result<()> {
    let mut old_cluster = Cluster::start_program(program, 3, &[]).await?;
    let old = client(&old_cluster)?;
    fill(&old, 7).await?;
    let gate = Gate::to(&old_cluster).await?;
    let mut cluster = follow(&gate.urls(), &[]).await?;
    let first = follow_through_faults(&mut cluster, &mut old_cluster, &gate).await?;
    interrupt(&cluster, &gate, &old).await?;
    compare(&old, &cluster, revision(&old).await?).await?;

    // From here on nothing may fail.
    let new = client(&cluster)?;
    let from = revision(&old).await? + 1;
    let stop = Arc::new(AtomicBool::new(false));
    let watching = watch_all(new.clone(), from, Arc::clone(&stop));
    let running = Workload::start(&cluster.client_urls(), &options(4))?;
    let lockers = Lockers::start(&cluster)?;
    lockers.go_on().await?;
    // One waits for a lock inside of kvd, which is released after the take-over.
    let mut locks = LockClient::new(cluster.members[0].channel().await?);
    let lock = |lease| LockRequest { name: "served".into(), lease };
    let holder = new.lease_grant(60, 0).await?;
    let waiter = new.lease_grant(60, 0).await?;
    let held = locks.lock(lock(holder.id)).await?.into_inner();
    let mut others = locks.clone();
    let waiting = tokio::spawn(async move { others.lock(lock(waiter.id)).await });
    running.progress(200).await?;
    println!("{}", Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?);
    ensure!(!waiting.is_finished(), "two clients have the lock");
    drop(old_cluster);
    locks.unlock(UnlockRequest { key: held.key }).await?;
    waiting.await??;
    running.progress(200).await?;
    lockers.go_on().await?;
    lockers.finish().await?;

    let failures = running.failures();
    ensure!(failures.is_empty(), "requests failed: {failures:?}");
    let mut second = running.finish(&first).await?;
    workload::read_back(&mut second, &cluster.client_urls()[2]).await?;
    workload::verify(&workload::continued(&second, &first))?;
    stop.store(true, Ordering::Relaxed);
    check_watch(watching, from, revision(&new).await?).await?;
    cluster.equal_hashes(DEADLINE).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_times_out_while_the_source_is_unreachable_is_not_sent_later() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let gate = Gate::to(&source).await?;
    let cluster = follow(&gate.urls(), &[]).await?;
    let member = &cluster.members[(cluster.leader().await? + 1) % 3];
    wait::until("a forwarded put", DEADLINE, || member.put("before", "")).await?;
    gate.is_open.send_replace(false);
    let impatient =
        Client::builder([member.client_url()]).request_timeout(Duration::from_secs(1)).build()?;
    // This put may still meet the old connection.
    wait::until("a failed put", DEADLINE, || async {
        ensure!(impatient.set("before", "").await.is_err());
        Ok(())
    })
    .await?;
    ensure!(impatient.set("late", "").await.is_err());
    member.status().await?;
    gate.is_open.send_replace(true);
    wait::until("a forwarded put", DEADLINE, || member.put("after", "")).await?;
    // The cutover waits for the forwarded writes that are in flight.
    Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?;
    ensure!(client(&cluster)?.get("late", GetOptions::new()).await?.kvs.is_empty());
    Ok(())
}
