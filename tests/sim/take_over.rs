//! A run in which a new cluster follows an old one and takes over from it.
//!
//! 1. A forgotten client writes to the old cluster. Take-overs are interrupted at random moments. Afterwards
//!    exactly one cluster takes writes and has all of them. An open one is given back.
//! 2. The clients of [`crate::clients`] move one by one, with faults on both sides and between them. An
//!    isolated leader still reaches the old cluster, so two leaders copy.
//! 3. The new cluster takes over for good, while one member is cut off and misses it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_tests::require;
use kvd_tests::wait;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::checks::{AGREEMENT, same_hashes, serves, writes_succeed};
use crate::clients::{self, CLIENTS, Clients};
use crate::cluster::Cluster;
use crate::dialer::CLIENT_PORTS;
use crate::faults::{Fault, Kind};
use crate::leases::Calm;
use crate::member::OPERATOR_PORTS;
use crate::net::{Card, Link, Net};
use crate::operator::{self, Command, Standing};

/// Members of each cluster.
const MEMBERS: usize = 3;
/// Number of take-overs that are interrupted before the clients come.
const INTERRUPTIONS: usize = 5;
/// Time from a new member to any other. It stretches a take-over, so that faults hit each of its steps.
const DISTANCE: Duration = Duration::from_millis(10);
/// Longest time of a fault.
const FAULT: Duration = Duration::from_secs(9);

struct Run {
    random: StdRng,
    net: Arc<Net>,
    card: Arc<Card>,
    old: Cluster,
    new: Cluster,
    old_ways: Vec<Way>,
    new_ways: Vec<Way>,
    calm: Arc<Calm>,
    /// Time of a forced take-over without faults. Its first half only checks.
    usual_time: Duration,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(mut random: StdRng) -> Result<String> {
    let net = Net::new(random.random());
    let card = Card::start()?;
    let old = Cluster::start(&net, 11..=13, Vec::new())?;
    let old_ways = clients::ways(&net, &card, &old.places());
    writes_succeed(&old_ways, "at the start").await?;
    let new = Cluster::start(&net, 1..=3, old.places())?;
    let new_ways = clients::ways(&net, &card, &new.places());
    let calm = Arc::default();
    let mut run =
        Run { random, net, card, old, new, old_ways, new_ways, calm, usual_time: Duration::ZERO };
    run.heal()?;
    run.outcome().await?;
    let given_back = run.interrupt_take_overs().await?;
    let clients = run.move_clients().await?;
    let revision = run.take_over_for_good(&clients).await?;
    let of_clients = clients.check(&run.new_ways).await?;
    run.old.check_logs()?;
    let of_logs = run.new.check_logs()?;
    Ok(format!("{given_back} times given back, taken over at {revision}, {of_logs}, {of_clients}"))
}

impl Run {
    /// Plays the first part. Returns the number of take-overs that succeeded nevertheless.
    async fn interrupt_take_overs(&mut self) -> Result<usize> {
        let acknowledged = Arc::new(AtomicI64::new(0));
        let forgotten = tokio::spawn(write_on(self.old_ways.clone(), Arc::clone(&acknowledged)));
        let begun = Instant::now();
        self.command(0, Command::Force).await??;
        self.usual_time = begun.elapsed();
        self.command(0, Command::GiveBack).await??;
        let mut given_back = 0;
        for _ in 0..INTERRUPTIONS {
            if let Some(revision) = self.interrupt().await? {
                let last = acknowledged.load(Ordering::Acquire);
                ensure!(
                    last <= revision,
                    "taken over at {revision}, but the old cluster has acknowledged {last}"
                );
                // Without an answer in time, the old cluster continues a little later.
                let answer = self.give_back().await?;
                ensure!(self.outcome().await?.is_none(), "not given back: {answer:?}");
                given_back += 1;
            }
        }
        forgotten.abort();
        same_hashes(&[self.old_ways.clone(), self.new_ways.clone()].concat()).await?;
        Ok(given_back)
    }

    /// Returns the answer to a give-back. Repeats one that was refused: a connection recovers after its
    /// fault ends.
    async fn give_back(&self) -> Result<Result<Standing>> {
        wait::closely_until("the old cluster answers", AGREEMENT, || async {
            match self.command(0, Command::GiveBack).await? {
                Err(error) if error.to_string().contains("This cluster continues") => Err(error),
                answer => Ok(answer),
            }
        })
        .await
    }

    /// Plays the second part.
    async fn move_clients(&mut self) -> Result<Clients> {
        let moved = Arc::new(AtomicUsize::new(0));
        let pairs = self.old.places().into_iter().zip(self.new.places());
        let ways = pairs.enumerate().map(|(index, (old, new))| {
            let moved = Arc::clone(&moved);
            clients::way(&self.net, &self.card, move || {
                if index < moved.load(Ordering::Acquire) { new } else { old }
            })
        });
        let clients =
            Clients::start(&Vec::from_iter(ways), &mut self.random, Arc::default(), &self.calm, 3);
        for place in self.old.places() {
            moved.fetch_add(1, Ordering::AcqRel);
            // A connection may be on its way.
            sleep(DISTANCE).await;
            self.net.reset_where(|pair| pair == (CLIENT_PORTS + place, CLIENTS));
            let leader = self.new.leader().context("the new cluster had a leader")?;
            self.disturb(leader).await?;
            self.outcome().await?;
        }
        Ok(clients)
    }

    /// Plays the third part. Returns the revision of the take-over.
    async fn take_over_for_good(&mut self, clients: &Clients) -> Result<i64> {
        if self.random.random_ratio(1, 4)
            && let Some(revision) = self.interrupt().await?
        {
            return Ok(revision);
        }
        sleep(FAULT).await;
        self.calm.set(false);
        let failures = clients.history.failures();
        if self.random.random_ratio(1, 4) {
            self.command(0, Command::TakeOver).await??;
            sleep(FAULT).await;
            ensure!(
                clients.history.failures() == failures,
                "a request failed in a take-over without faults"
            );
        } else {
            // It has the last revision of the old cluster, so only the others can tell it about newer ones.
            let leader = self.new.leader().context("the new cluster has a leader")?;
            let taking = self.command(leader, Command::Force);
            while write(&self.old_ways[0]).await.is_ok() {
                sleep(DISTANCE).await;
            }
            sleep(5 * DISTANCE).await;
            Fault::of(Kind::Isolated, (leader + 1) % MEMBERS).begin(
                &mut self.new,
                &mut self.random,
                FAULT,
            )?;
            taking.await??;
            sleep(FAULT).await;
        }
        self.heal()?;
        self.outcome().await?.context("the take-over is gone")
    }

    /// Begins a take-over, and a fault in its middle. Returns its [outcome](Run::outcome).
    async fn interrupt(&mut self) -> Result<Option<i64>> {
        let member = self.random.random_range(0..MEMBERS);
        self.calm.set(false);
        let taking = self.command(member, Command::Force);
        sleep(self.usual_time.mul_f64(self.random.random_range(0.5..1.0))).await;
        self.disturb(member).await?;
        let answer = taking.await?.map_err(|error| error.to_string());
        eprintln!("the take-over by m{}: {answer:?}", member + 1);
        self.outcome().await
    }

    /// Causes a fault for a while: mostly one of `member` of the new cluster.
    async fn disturb(&mut self, member: usize) -> Result<()> {
        self.calm.set(false);
        let time = FAULT.mul_f64(self.random.random());
        let (cluster, fault) = match self.random.random_range(0..6) {
            0 => {
                eprintln!("the clusters are cut apart for {time:?}");
                self.set_links(Some(Instant::now()));
                sleep(time).await;
                return self.heal();
            }
            1 => {
                let fault = Fault::draw(&mut self.random, MEMBERS, self.old.leader());
                (&mut self.old, fault)
            }
            2 | 3 => (&mut self.new, Fault::of(Kind::Isolated, member)),
            _ => (&mut self.new, Fault::draw(&mut self.random, MEMBERS, Some(member))),
        };
        eprintln!("{fault:?} of {:?} for {time:?}", cluster.places());
        fault.begin(cluster, &mut self.random, time)?;
        sleep(time).await;
        self.heal()
    }

    fn heal(&mut self) -> Result<()> {
        self.old.heal(&mut self.random)?;
        self.new.heal(&mut self.random)?;
        self.set_links(None);
        Ok(())
    }

    /// Sets the links of the new members. A `cut` is between the two clusters.
    fn set_links(&self, cut: Option<Instant>) {
        let link = Link { latency: DISTANCE, cut, ..Link::default() };
        for new in self.new.places() {
            for peer in self.new.places() {
                self.net.set((new, peer), Link { cut: None, ..link });
            }
            for old in self.old.places() {
                self.net.set((new, CLIENT_PORTS + old), link);
                self.net.set((CLIENT_PORTS + old, new), link);
            }
        }
    }

    fn command(&self, member: usize, command: Command) -> JoinHandle<Result<Standing>> {
        let net = Arc::clone(&self.net);
        let card = Arc::clone(&self.card);
        let port = OPERATOR_PORTS + self.new.machines[member].number;
        tokio::spawn(async move {
            let socket = net.connect((CLIENTS, port), card).await?;
            timeout(AGREEMENT, operator::send(socket, command)).await?
        })
    }

    /// Waits until exactly one cluster takes writes. Returns the revision of the take-over, or `None` if the
    /// old cluster continues.
    async fn outcome(&self) -> Result<Option<i64>> {
        let outcome = wait::closely_until("one cluster takes the writes", AGREEMENT, || async {
            let (phase, revision) = self.command(0, Command::Look).await??;
            if phase == Phase::Open as i32 {
                let written = write(&self.old_ways[0]).await;
                require!(written.is_err(), "both clusters accept writes");
                let refusal =
                    written.as_ref().err().and_then(|error| WireError::of(error.downcast_ref()?));
                ensure!(refusal == Some(WireError::CorruptCluster), "no fence: {written:?}");
                return Ok(Some(revision));
            }
            ensure!(phase == Phase::Following as i32, "{:?}", Phase::try_from(phase));
            for way in self.old_ways.iter().chain(&self.new_ways) {
                serves(way).await?;
            }
            Ok(None)
        })
        .await?;
        self.calm.set(true);
        Ok(outcome)
    }
}

/// Puts a key, and returns the revision.
async fn write(way: &Way) -> Result<i64> {
    let put = PutRequest { key: "forgotten".into(), ..PutRequest::default() };
    let written = timeout(Duration::from_secs(1), KvClient::new(way().await?).put(put)).await??;
    Ok(written.into_inner().header.context("a header")?.revision)
}

/// Writes forever, and notes the highest acknowledged revision.
async fn write_on(ways: Vec<Way>, acknowledged: Arc<AtomicI64>) {
    for way in ways.iter().cycle() {
        if let Ok(revision) = write(way).await {
            acknowledged.fetch_max(revision, Ordering::AcqRel);
        }
        sleep(5 * DISTANCE).await;
    }
}
