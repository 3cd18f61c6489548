//! All clients of a run, and their ways to the members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hyper_util::rt::TokioIo;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::callers::Caller;
use crate::checks::{AGREEMENT, connect, same_hashes};
use crate::dialer::CLIENT_PORTS;
use crate::history::History;
use crate::leases::{Calm, EndedLeases, Holder};
use crate::net::{Card, Net, Place};
use crate::watchers::{Goal, Watcher};

/// The place of the clients.
pub const CLIENTS: Place = 2_000;
/// Average time between two calls of a client that writes.
const WRITE_PAUSE: Duration = Duration::from_millis(150);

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
    pub history: Arc<History>,
    goal: Arc<Goal>,
    callers: JoinSet<()>,
    watchers: JoinSet<Result<()>>,
    holders: JoinSet<Result<EndedLeases>>,
}

impl Clients {
    /// Starts `load` watchers and holders of leases. The other clients grow with it, too.
    pub fn start(
        ways: &[Way],
        random: &mut StdRng,
        history: Arc<History>,
        calm: &Arc<Calm>,
        load: usize,
    ) -> Clients {
        let goal = Arc::new(Goal::default());
        let mut watchers = JoinSet::new();
        let mut holders = JoinSet::new();
        for number in 0..load {
            watchers.spawn(Watcher::new(ways, random.random(), &history).run(Arc::clone(&goal)));
            let holder = Holder::new(number, ways, random.random(), &history, calm);
            holders.spawn(holder.run(Arc::clone(&goal)));
        }
        let mut callers = JoinSet::new();
        for _ in 0..load + 2 {
            let writer = Caller::new(ways, random.random(), &history, &goal);
            callers.spawn(writer.read_and_write(WRITE_PAUSE));
        }
        let read_pause = Duration::from_millis(360) / (load * load) as u32;
        for one_way in ways.chunks(1) {
            callers.spawn(Caller::new(one_way, random.random(), &history, &goal).read(read_pause));
        }
        callers.spawn(Caller::new(ways, random.random(), &history, &goal).compact());
        Clients { history, goal, callers, watchers, holders }
    }

    /// Ends the clients and checks what they saw. Returns a summary.
    pub async fn check(self, ways: &[Way]) -> Result<String> {
        self.goal.set(same_hashes(ways).await?);
        self.callers.join_all().await;
        let holders = self.holders.join_all().await;
        let watchers = timeout(AGREEMENT, self.watchers.join_all()).await;
        let channel = connect(&ways[0]).await?;
        let list = Request::RequestRange(requests::all_keys());
        let last_state = self.history.call(&channel, list, AGREEMENT).await;
        let checked = timeout(AGREEMENT, self.history.check(&channel)).await;
        let summary = checked.context("a watch does not reach the last revision")??;
        ensure!(last_state.is_some(), "the last list fails: {:?}", self.history.failures().last());
        for watcher in watchers.context("a watcher is not told of everything")? {
            watcher?;
        }
        let mut leases = 0;
        for holder in holders {
            let ended = holder?;
            leases += ended.in_time;
            for (revision, key) in ended.revoked {
                ensure!(
                    self.history.deletes(revision, &key),
                    "the revocation at revision {revision} has not deleted {key:?}"
                );
            }
        }
        Ok(format!("{summary}, {leases} leases"))
    }
}
