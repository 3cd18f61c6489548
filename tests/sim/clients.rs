//! All clients of a run, and their ways to the members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use hyper_util::rt::TokioIo;
use kvd_tests::workload::{self, Way, Workload};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;
use tonic::transport::Endpoint;

use crate::checks::{AGREEMENT, connect, same_hashes};
use crate::dialer::CLIENT_PORTS;
use crate::leases::{self, Calm, Holder};
use crate::net::{Card, Net, Place};
use crate::readers;
use crate::watchers::{self, Goal, Scribe, Watcher};

/// The place of the clients.
pub const CLIENTS: Place = 2_000;

/// Returns the way to the member that `place` names when a connection is made.
pub fn way(
    net: &Arc<Net>,
    card: &Arc<Card>,
    place: impl Fn() -> Place + Clone + Send + Sync + 'static,
) -> Way {
    let net = Arc::clone(net);
    let card = Arc::clone(card);
    let connector = tower::service_fn(move |_| {
        let net = Arc::clone(&net);
        let card = Arc::clone(&card);
        let port = CLIENT_PORTS + place();
        async move { net.connect((CLIENTS, port), card).await.map(TokioIo::new) }
    });
    Arc::new(move || {
        let endpoint = Endpoint::from_static("http://simulated");
        let connector = connector.clone();
        Box::pin(async move { Ok(endpoint.connect_with_connector(connector).await?) })
    })
}

/// Returns the ways to the members at `places`.
pub fn ways(net: &Arc<Net>, card: &Arc<Card>, places: &[Place]) -> Vec<Way> {
    places.iter().map(|&place| way(net, card, move || place)).collect()
}

/// All concurrent clients.
pub struct Clients {
    goal: Arc<Goal>,
    pub workload: Workload,
    watchers: Vec<JoinHandle<Result<Watcher>>>,
    scribe: JoinHandle<Result<watchers::Changes>>,
    holders: Vec<JoinHandle<Result<leases::EndedLeases>>>,
    readers: Vec<JoinHandle<Result<usize>>>,
}

impl Clients {
    pub fn start(ways: &[Way], random: &mut StdRng, calm: &Arc<Calm>) -> Clients {
        Clients::with_load(ways, random, calm, 3)
    }

    /// Starts `load` watchers and holders of leases. The other clients grow with it, too.
    pub fn with_load(ways: &[Way], random: &mut StdRng, calm: &Arc<Calm>, load: usize) -> Clients {
        let read_pause = Duration::from_millis(360) / (load * load) as u32;
        let goal = Arc::new(Goal::default());
        let options = workload::Options {
            clients: load + 1,
            keys: 4,
            seed: random.random(),
            operations: 50,
            pause: Duration::from_millis(150),
            patience: workload::SHORT_PATIENCE,
        };
        let watchers = (0..load)
            .map(|number| {
                let watcher = Watcher::new(number, ways, random.random());
                tokio::spawn(watcher.run(Arc::clone(&goal)))
            })
            .collect();
        let holders = (0..load)
            .map(|number| {
                let holder = Holder::new(number, ways, random.random(), calm);
                tokio::spawn(holder.run(Arc::clone(&goal)))
            })
            .collect();
        let highest = Arc::default();
        let scribe = Scribe::new(ways, random.random(), &highest);
        let readers = ways
            .iter()
            .enumerate()
            .map(|(member, way)| {
                let way = Arc::clone(way);
                let highest = Arc::clone(&highest);
                let goal = Arc::clone(&goal);
                tokio::spawn(readers::read(member, way, read_pause, highest, goal))
            })
            .collect();
        Clients {
            workload: Workload::over(ways, &options),
            watchers,
            scribe: tokio::spawn(scribe.run(Arc::clone(&goal))),
            holders,
            readers,
            goal,
        }
    }

    /// Ends the clients and checks what they saw. Returns a summary.
    pub async fn check(self, ways: &[Way]) -> Result<String> {
        let operations = self.workload.acknowledged();
        let mut histories = self.workload.finish(&workload::Histories::new()).await?;
        workload::read_back_over(&mut histories, connect(&ways[0]).await?).await?;
        workload::verify(&histories)?;
        self.goal.set(same_hashes(ways).await?);
        let mut acknowledged = self.scribe.await??;
        let mut leases = 0;
        for holder in self.holders {
            let ended = holder.await??;
            leases += ended.in_time;
            acknowledged.extend(ended.deleted);
        }
        let mut reads = 0;
        for reader in self.readers {
            reads += reader.await??;
        }
        let mut watchers = Vec::new();
        for watcher in self.watchers {
            let result = tokio::time::timeout(AGREEMENT, watcher).await;
            watchers.push(result.context("a watcher is not told of everything")???);
        }
        let (events, notified) = watchers::agree(&watchers, &acknowledged)?;
        Ok(format!(
            "{operations} operations, {reads} reads, {events} events, {notified} notifications, {leases} leases"
        ))
    }
}
