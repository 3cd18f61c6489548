//! Probes every peer continuously: is it reachable, and does it still count this member among the
//! members?
//!
//! Without probes only a leader talks to all peers. The results are used by
//!
//! - the checks before a change of the membership, and the metrics of connections;
//! - a removed member, which learns of its removal this way, because it does not get the entry that
//!   removes it;
//! - a member whose disk was emptied or reverted ([`loss`]);
//! - [`preconnect`], which opens the other connections to a peer that responds;
//! - the search for a peer whose address has changed ([`hints`](crate::transport::hints));
//! - the measurement of the [round trip](crate::transport::round_trip);
//! - the report on each [link](crate::transport::client::link);
//! - a leader that checks its [quorum](crate::election::quorum).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::refusal::PeerRefusal;
use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::context::NodeContext;
use crate::election::failover;
use crate::election::quorum::Quorum;
use crate::limits::Purpose;
use crate::ticks::ticks;
use crate::transport::channel::was_refused;
use crate::transport::client::{Peer, preconnect};
use crate::transport::loss;
use crate::transport::sender_check::advise_on_refusal;

/// Interval between two probes of a peer.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

/// Interval between two probes of an unreachable peer. It is short, so that the peer's return is noticed
/// early.
const INTERVAL_LOST: Duration = Duration::from_millis(100);

/// Minimum timeout for a probe. The election timeout is used instead if it is longer.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Maximum number of probes that [`reach`] sends. An exiting process closes its sockets one by one, so a
/// probe may still get a connection that then breaks.
const TRIES: u32 = 5;

/// Delay after the first failed probe in [`reach`]. It doubles with each attempt.
const TRY_PAUSE: Duration = Duration::from_millis(2);

/// What an immediate probe found out about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Responds,
    /// No process listens at the peer's address.
    Refuses,
    /// The probe timed out or failed for another reason, so the process may still be running.
    Unknown,
}

/// Probes a peer immediately, retrying for at most `limit`, to find out whether its process is running.
pub(crate) async fn reach(context: &NodeContext, peer: &Peer, limit: Duration) -> Reach {
    let probing = async {
        for attempt in 0..TRIES {
            match peer.probe(context.process).await {
                Ok(reply) => {
                    context.peers.note_process(peer.id, reply.process);
                    return Reach::Responds;
                }
                Err(status) if was_refused(&status) => return Reach::Refuses,
                Err(_) => sleep(TRY_PAUSE * (1 << attempt)).await,
            }
        }
        Reach::Unknown
    };
    timeout(limit, probing).await.unwrap_or(Reach::Unknown)
}

/// Probes all peers, and runs the periodic checks of the quorum, the leader and campaigning. Runs until it is
/// cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let mut ticks = ticks(INTERVAL_LOST.min(context.options.heartbeat));
    let mut probes = tokio::task::JoinSet::new();
    let mut openings = tokio::task::JoinSet::new();
    let mut in_flight = BTreeSet::new();
    let mut quorum = Quorum::default();
    let mut last_probes: BTreeMap<MemberId, Instant> = BTreeMap::new();
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                note_tick(&context);
                let peers = peers(&context);
                quorum.check(&context);
                context.allow_elections();
                failover::check_leader(&context);
                last_probes.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
                for peer in peers {
                    let interval = if peer.is_connected() { INTERVAL } else { INTERVAL_LOST };
                    let is_due = last_probes.get(&peer.id).is_none_or(|at| at.elapsed() >= interval);
                    if is_due && in_flight.insert((peer.id, Purpose::Control)) {
                        last_probes.insert(peer.id, Instant::now());
                        let context = context.clone();
                        probes.spawn(async move { (probe(&context, &peer).await, peer) });
                    }
                }
            }
            // A join error is not handled, because probes do not panic. If one did, its peer would never be
            // probed again.
            Some(Ok((has_responded, peer))) = probes.join_next() => {
                in_flight.remove(&(peer.id, Purpose::Control));
                for purpose in preconnect::missing(&peer) {
                    let key = (peer.id, purpose);
                    if has_responded && in_flight.insert(key) {
                        openings.spawn(preconnect::open(peer.clone(), purpose).map(move |()| key));
                    }
                }
            }
            Some(Ok(key)) = openings.join_next() => {
                in_flight.remove(&key);
            }
        }
    }
}

fn note_tick(context: &NodeContext) {
    // A member without peers syncs on this thread. Waiting for the disk is not a pause of its machine.
    let gap = context.lag.tick().saturating_sub(context.log.take_inline_wait());
    if gap > probe_timeout(context) {
        tracing::warn!(
            length = ?gap,
            "this member was paused: check its machine for swapping, a lack of CPU time, or a \
             snapshot of the virtual machine"
        );
        context.options.events.paused(gap);
    }
}

/// Returns all other members. Forgets peers that are no longer members.
pub(super) fn peers(context: &NodeContext) -> Vec<Arc<Peer>> {
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    let membership = metrics.membership_config.membership();
    // Forget no peer while the log may have lost entries. To recover them, this member also contacts voters
    // that are missing from its own membership configuration.
    if context.log.doubt().is_none() {
        context.peers.forget_others(|id| membership.get_node(&id).is_some());
    }
    membership
        .nodes()
        .filter(|(id, _)| **id != context.options.member_id)
        .map(|(id, node)| context.peers.get(*id, node))
        .collect()
}

fn probe_timeout(context: &NodeContext) -> Duration {
    context.limits.response_timeout().max(PROBE_TIMEOUT_MIN)
}

/// Probes a peer on the connection for heartbeats. Returns true if it responded, and its version of kvd
/// supports the cluster's protocol level.
async fn probe(context: &Arc<NodeContext>, peer: &Peer) -> bool {
    context.peers.collect_reported_addresses(peer);
    let started = Instant::now();
    let outcome = timeout(probe_timeout(context), peer.probe(context.process)).await;
    let refusal = match &outcome {
        Ok(Err(status)) => PeerRefusal::of(status),
        _ => None,
    };
    peer.events().peer_probed(peer.id, refusal);
    if let Some(refusal) = refusal {
        advise_on_refusal(context, peer.id, refusal);
    }
    match outcome {
        Ok(Ok(_)) if !peer.supports((context.options.protocol_level)()) => peer.connected(false),
        Ok(Ok(reply)) => {
            let took = started.elapsed();
            context.peers.note_process(peer.id, reply.process);
            let silence_max = INTERVAL + INTERVAL_LOST + probe_timeout(context);
            peer.assess_link(&reply, took, context.lag.total(), silence_max);
            if let Some(evidence) = reply.evidence {
                loss::check(context, peer.id, evidence);
            }
            peer.note_response();
            peer.measured(took);
            return true;
        }
        Ok(Err(status)) => {
            peer.failed(&status);
            peer.connected(false);
        }
        // The probe timed out, but the peer has responded to another request meanwhile, so it still counts as
        // connected.
        Err(_) if peer.responded_since(started) => peer.events().peer_failed(peer.id),
        Err(_) => {
            peer.events().peer_failed(peer.id);
            peer.connected(false);
        }
    }
    false
}

/// Logs a report, received from the address `sender`, that `peer` has lost data. If a different process
/// responds at the peer's URLs, the report came from a stale copy of that member, and the real member is not
/// affected.
pub(crate) async fn report_loss(
    context: Arc<NodeContext>,
    peer: Arc<Peer>,
    notice: pb::ProbeRequest,
    sender: Option<SocketAddr>,
) {
    // A clone looks like a restart, which has just closed the connections. So a single probe could fail.
    if reach(&context, &peer, probe_timeout(&context)).await == Reach::Responds
        && peer.report().is_some_and(|reply| reply.process != notice.process)
    {
        peer.has_clone(sender);
    } else {
        peer.has_lost(&notice.lost, sender);
    }
}
