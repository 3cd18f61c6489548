//! A run in which clients stay at the old cluster, and the old cluster changes. Each step ends with a refusal
//! that names its cause, or with one history.
//!
//! 1. A writer, a slow writer and the holder of a lock stay behind in turn, while members fail.
//! 2. The old cluster stops, and another one answers at its second endpoint.
//! 3. The cutover is forced past the holder, and the fence is disarmed. A watcher has stayed all the time.
//! 4. The old cluster is restored under a second cluster that follows it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvd_client::{Client, GetOptions, PutOptions, WatchOptions, WireError};
use kvd_tests::workload::{self, Histories, Workload};
use kvd_tests::{requests, wait};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::checks::{AGREEMENT, connect, writes_succeed};
use crate::clients::{self, CLIENTS};
use crate::cluster::Cluster;
use crate::dialer::CLIENT_PORTS;
use crate::faults::Fault;
use crate::member::OPERATOR_PORTS;
use crate::net::{Card, Net, Place};
use crate::operator::{self, Command, QUIET_FOR, Standing};

/// The places of the old cluster, of a foreign one, and of the first members of the two that follow.
const OLD: Place = 11;
const FOREIGN: Place = 12;
const NEW: Place = 1;
const SECOND: Place = 4;
/// The ID and the TTL of the lock's lease.
const LEASE: i64 = 7;
const TTL: Duration = Duration::from_secs(6);

/// A client that has not moved.
#[derive(Clone, Copy, Debug)]
enum Straggler {
    /// Writes with this pause.
    Writer(Duration),
    /// Holds a lock, and only renews its lease.
    Holder,
}

struct Run {
    random: StdRng,
    net: Arc<Net>,
    card: Arc<Card>,
    old: Cluster,
    new: Cluster,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(mut random: StdRng) -> Result<String> {
    let net = Net::new(random.random());
    let card = Card::start()?;
    let old = Cluster::start(&net, OLD..=OLD, Vec::new())?;
    writes_succeed(&clients::ways(&net, &card, &[OLD]), "at the start").await?;
    let new = Cluster::start(&net, NEW..=NEW + 2, vec![OLD, FOREIGN])?;
    let _second = Cluster::start(&net, SECOND..=SECOND, vec![OLD])?;
    let ways = clients::ways(&net, &card, &new.places());
    writes_succeed(&ways, "after the copy").await?;
    let options = workload::Options {
        clients: 3,
        keys: 4,
        seed: random.random(),
        operations: 200,
        pause: Duration::from_millis(400),
        patience: workload::SHORT_TIMEOUT,
    };
    let mut run = Run { random, net, card, old, new };
    let backup = run.old.machines[0].back_up(&run.old.world)?;
    run.old.heal(&mut run.random)?;
    let running = Workload::over(&ways, &options);
    let watcher = run.client(OLD)?;
    let mut watch = watcher
        .with_timeout(AGREEMENT)
        .watch("", WatchOptions::new().from_key().revision(2))
        .await?;

    run.leave_clients_behind().await?;
    run.replace_old_cluster().await?;
    let revision = run.force_past_holder().await?;
    let operations = running.acknowledged();
    let mut histories = running.finish(&Histories::new()).await?;
    workload::read_back_over(&mut histories, connect(&ways[0]).await?).await?;
    workload::verify(&histories)?;
    let mut seen = 1;
    while let Ok(response) = timeout(TTL, watch.next()).await {
        for pair in response?.events.into_iter().filter_map(|event| event.kv) {
            ensure!((seen..=seen + 1).contains(&pair.mod_revision), "{pair:?} after {seen}");
            seen = pair.mod_revision;
        }
    }
    ensure!(seen == revision, "the watcher has seen {seen}, and the cutover was at {revision}");

    run.refuses_reads(SECOND, "is fenced").await?;
    run.old.machines[0].restore(&run.old.world, backup)?;
    run.old.heal(&mut run.random)?;
    run.refuses_reads(SECOND, "it was restored").await?;
    run.refuses(SECOND, Command::Force, "it was restored").await?;
    let of_logs = run.new.check_logs()?;
    Ok(format!("taken over at {revision}, {of_logs}, {operations} operations"))
}

impl Run {
    async fn leave_clients_behind(&mut self) -> Result<()> {
        let mut stragglers = [
            (Straggler::Writer(Duration::from_millis(200)), "a write to behind/"),
            (Straggler::Writer(QUIET_FOR.mul_f64(0.7)), "a write to behind/"),
            (Straggler::Holder, "of lock/ is renewed"),
        ];
        stragglers.shuffle(&mut self.random);
        for (straggler, cause) in stragglers {
            let staying = self.stay(straggler).await?;
            let time = Duration::from_secs(4).mul_f64(self.random.random());
            let fault = Fault::draw(&mut self.random, 3, self.new.leader());
            eprintln!("{straggler:?} stays behind; {fault:?} for {time:?}");
            fault.begin(&mut self.new, &mut self.random, time)?;
            sleep(time).await;
            self.new.heal(&mut self.random)?;
            // A write whose answer was lost counts as a direct one, so the first cause may differ.
            let member = NEW + self.random.random_range(0..3);
            self.refuses(member, Command::TakeOver, cause).await?;
            staying.abort();
            if matches!(straggler, Straggler::Holder) {
                self.client(OLD)?.lease_revoke(LEASE).await?;
            }
        }
        Ok(())
    }

    async fn replace_old_cluster(&mut self) -> Result<()> {
        self.old.machines[0].kill(&self.old.world)?;
        self.refuses(NEW, Command::Force, "make it reachable").await?;
        let foreign = Cluster::start(&self.net, FOREIGN..=FOREIGN, Vec::new())?;
        self.refuses(NEW, Command::Force, "another cluster").await?;
        self.old.heal(&mut self.random)?;
        writes_succeed(&clients::ways(&self.net, &self.card, &[NEW]), "beside a foreign cluster")
            .await?;
        self.refuses(NEW, Command::TakeOver, "another cluster").await?;
        let header = self.client(FOREIGN)?.get("any", GetOptions::new()).await?.header;
        ensure!(
            header.context("a header")?.revision == 1,
            "a write has reached the foreign cluster"
        );
        foreign.check_logs().map(drop)
    }

    /// Returns the revision of the cutover.
    async fn force_past_holder(&mut self) -> Result<i64> {
        let holder = self.stay(Straggler::Holder).await?;
        let (_, revision) = self.command(NEW, Command::Force).await?;
        let old = self.client(OLD)?;
        let new = self.client(NEW)?;
        for alarm in old.alarm_list().await?.alarms {
            old.alarm_disarm(&alarm).await?;
        }
        wait::closely_until("the fence", TTL, || async {
            // A lease without keys makes no revision.
            let refusal = old.lease_grant(3600, 0).await.err().and_then(|error| error.wire());
            ensure!(refusal == Some(WireError::CorruptCluster), "{refusal:?}");
            Ok(())
        })
        .await?;
        sleep(2 * TTL).await;
        ensure!(
            new.value("lock/holder").await?.is_some(),
            "the lock is free, but its holder still renews it"
        );
        holder.abort();
        wait::closely_until("the end of the lock", 3 * TTL, || async {
            ensure!(new.value("lock/holder").await?.is_none());
            Ok(())
        })
        .await?;
        Ok(revision)
    }

    /// Starts a client of the old cluster.
    async fn stay(&self, straggler: Straggler) -> Result<JoinHandle<()>> {
        let old = self.client(OLD)?.with_timeout(AGREEMENT);
        if matches!(straggler, Straggler::Holder) {
            old.lease_grant(i64::try_from(TTL.as_secs())?, LEASE).await?;
            old.put("lock/holder", "", PutOptions::new().lease(LEASE)).await?;
        }
        Ok(tokio::spawn(async move {
            loop {
                let (answer, pause) = match straggler {
                    Straggler::Writer(pause) => (old.set("behind/key", "").await, pause),
                    Straggler::Holder => (old.lease_renew(LEASE).await.map(drop), TTL / 3),
                };
                if let Err(error) = answer {
                    eprintln!("{straggler:?}: {error}");
                }
                sleep(pause).await;
            }
        }))
    }

    /// Repeats a command until its refusal names `cause`. It must never succeed.
    async fn refuses(&self, member: Place, command: Command, cause: &str) -> Result<()> {
        wait::closely_until(cause, 2 * AGREEMENT, || async {
            match self.command(member, command).await {
                Err(error) if !error.to_string().contains(cause) => Err(error),
                answer => Ok(answer),
            }
        })
        .await?
        .map_or(Ok(()), |_| bail!("{command:?} has succeeded in spite of {cause:?}"))
    }

    async fn refuses_reads(&self, member: Place, cause: &str) -> Result<()> {
        let client = self.client(member)?;
        wait::closely_until(cause, AGREEMENT, || async {
            let answer = client.value("progress").await;
            ensure!(
                answer.as_ref().is_err_and(|error| error.to_string().contains(cause)),
                "{answer:?}"
            );
            Ok(())
        })
        .await?;
        let answer = client.txn(requests::if_created_at("progress", 0).into()).await;
        ensure!(answer.is_err(), "a comparison is answered from the stale copy: {answer:?}");
        Ok(())
    }

    async fn command(&self, member: Place, command: Command) -> Result<Standing> {
        let ends = (CLIENTS, OPERATOR_PORTS + member);
        let socket = self.net.connect(ends, Arc::clone(&self.card)).await?;
        operator::send(socket, command).await
    }

    fn client(&self, member: Place) -> Result<Client> {
        let net = Arc::clone(&self.net);
        let card = Arc::clone(&self.card);
        let builder = Client::builder(["http://simulated:2379"]).connector(move |_| {
            let net = Arc::clone(&net);
            let card = Arc::clone(&card);
            async move { net.connect((CLIENTS, CLIENT_PORTS + member), card).await }
        });
        Ok(builder.build()?)
    }
}
