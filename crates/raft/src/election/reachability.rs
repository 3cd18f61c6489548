//! Hands leadership over if followers cannot dial the leader.
//!
//! A follower forwards requests on a connection that it opens itself. If only the leader's connections work,
//! the leader stays in office, and the follower serves no client. So answers to probes list the members that
//! their sender cannot reach.
//!
//! The *circle* of a member is itself and the voters that it can dial and that can dial it. The leader hands
//! over to a voter whose circle is a majority, and larger than its own. So leadership does not move back, and
//! a mistake costs one handover. Voters that the leader cannot dial are in no circle, so a broken link moves
//! nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use openraft::async_runtime::watch::WatchReceiver;

use crate::context::NodeContext;
use crate::election::transfer;
use crate::ticks::ticks;
use crate::transport::prober;

/// The voters that answer the leader, each with the members that it cannot reach.
type Reports = BTreeMap<u64, Vec<u64>>;

/// Runs until it is cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    // Longer than the life of a report, so that one lost probe moves nothing.
    let patience = context.options.election + prober::INTERVAL;
    let mut ticks = ticks(prober::INTERVAL);
    let mut since = None;
    loop {
        ticks.tick().await;
        let Some(successor) = successor(&context) else {
            since = None;
            continue;
        };
        if since.get_or_insert_with(Instant::now).elapsed() < patience {
            continue;
        }
        since = None;
        tracing::warn!(
            successor = format!("{successor:x}"),
            "other members cannot connect to this leader, so it hands over: check its peer URLs, its \
             certificate and the firewall"
        );
        // The successor may be unable to tell this member that it leads.
        if let Err(error) = transfer::transfer_leadership(&context, Some(successor)).await {
            tracing::info!(%error, "the handover was not confirmed");
        }
    }
}

/// Returns a voter that would serve more members, if this member leads.
fn successor(context: &NodeContext) -> Option<u64> {
    let me = context.options.member_id;
    let progress = context
        .raft()
        .metrics()
        .borrow_watched()
        .replication
        .clone()?;
    let voters = context.status.borrow().voters.clone();
    let others = voters.iter().filter(|id| context.peers.is_connected(**id));
    let peers = Vec::from_iter(others.filter_map(|id| context.peer(*id)));
    let reports = peers
        .iter()
        .filter_map(|peer| Some((peer.id, peer.report()?.unreachable)));
    let reports: Reports = reports.chain([(me, Vec::new())]).collect();
    // A member that is catching up cannot be elected.
    let newest = peers.iter().map(|peer| progress.get(&peer.id)).max()?;
    let fit = peers
        .iter()
        .filter(|peer| peer.may_lead() && progress.get(&peer.id) == newest);
    let (size, id) = fit.map(|peer| (circle(&reports, peer.id), peer.id)).max()?;
    (size > circle(&reports, me) && 2 * size > voters.len()).then_some(id)
}

/// Returns the size of the circle of `member`.
fn circle(reports: &Reports, member: u64) -> usize {
    let Some(unreachable) = reports.get(&member) else {
        return 0;
    };
    let linked = reports
        .iter()
        .filter(|(id, theirs)| !unreachable.contains(id) && !theirs.contains(&member));
    linked.count()
}
