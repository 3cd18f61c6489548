//! Hands leadership over if followers cannot dial the leader.
//!
//! A follower forwards requests on a connection that it opens itself. If only the leader's connections work,
//! the leader stays in office, and the follower serves no client. So answers to probes list the members that
//! their sender cannot reach.
//!
//! The *circle* of a member is itself and the voters that it can dial and that can dial it. The leader hands
//! over to a voter whose circle is a majority, and larger than its own. So leadership does not move back, and
//! a mistake costs one handover. Voters that the leader cannot dial are in no circle, so a broken link moves
//! nothing. A voter with a slow disk takes over only from a slow leader whose circle is no majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;

use crate::context::NodeContext;
use crate::election::transfer;
use crate::ticks::ticks;
use crate::transport::prober;

/// The voters that answer the leader, each with the members that it cannot reach.
type Reports = BTreeMap<MemberId, Vec<MemberId>>;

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
            "other members cannot connect to this leader, so it is handing over leadership: check \
             its peer URLs, its certificate and the firewall"
        );
        // The successor may be unable to tell this member that it leads.
        if let Err(error) = transfer::transfer_leadership(&context, Some(successor)).await {
            tracing::info!(%error, "the handover was not confirmed");
        }
    }
}

/// Returns a voter that would serve more members, if this member leads.
fn successor(context: &NodeContext) -> Option<MemberId> {
    let me = context.options.member_id;
    let progress = context.raft().metrics().borrow_watched().replication.clone()?;
    let voters = context.status.borrow().voters.clone();
    let others = voters.iter().filter(|id| context.peers.is_connected(**id));
    let mut peers = Vec::from_iter(others.filter_map(|id| context.peer(*id)));
    peers.sort_by_cached_key(|peer| transfer::preference(context, peer.id));
    let reports = peers.iter().filter_map(|peer| Some((peer.id, peer.unreachable_members()?)));
    let reports: Reports = reports.chain([(me, Vec::new())]).collect();
    // A member that is catching up cannot be elected.
    let newest = peers.iter().map(|peer| progress.get(&peer.id)).max()?;
    let candidates = peers
        .iter()
        .filter(|peer| progress.get(&peer.id) == newest)
        .map(|peer| (peer.id, peer.may_lead()));
    let is_fit = !*context.stalled.borrow();
    choose(&reports, voters.len(), (me, is_fit), candidates)
}

/// Returns the best of the `candidates` that would serve more members. Each comes with true if it is fit to
/// lead, as does the leader. Among equals, the last one wins.
fn choose(
    reports: &Reports,
    voters: usize,
    (leader, is_leader_fit): (MemberId, bool),
    candidates: impl Iterator<Item = (MemberId, bool)>,
) -> Option<MemberId> {
    let own_size = circle(reports, leader);
    let takes_any = !is_leader_fit && 2 * own_size <= voters;
    candidates
        .map(|(id, is_fit)| (is_fit, circle(reports, id), id))
        .filter(|(is_fit, size, _)| (*is_fit || takes_any) && *size > own_size && 2 * size > voters)
        .max_by_key(|(is_fit, size, _)| (*is_fit, *size))
        .map(|(.., id)| id)
}

/// Returns the size of the circle of `member`.
fn circle(reports: &Reports, member: MemberId) -> usize {
    let Some(unreachable) = reports.get(&member) else {
        return 0;
    };
    let linked = reports
        .iter()
        .filter(|(id, theirs)| !unreachable.contains(id) && !theirs.contains(&member));
    linked.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_voter_takes_over_only_from_a_slow_leader_that_serves_no_majority() {
        let mut reports = Reports::from([
            (MemberId(1), vec![]),
            (MemberId(2), vec![MemberId(1)]),
            (MemberId(3), vec![MemberId(1)]),
        ]);
        let slow = [(MemberId(2), false), (MemberId(3), false)];
        assert_eq!(choose(&reports, 3, (MemberId(1), false), slow.into_iter()), Some(MemberId(3)));
        assert_eq!(choose(&reports, 3, (MemberId(1), true), slow.into_iter()), None);
        let mixed = [(MemberId(2), true), (MemberId(3), false)];
        assert_eq!(choose(&reports, 3, (MemberId(1), false), mixed.into_iter()), Some(MemberId(2)));
        reports.insert(MemberId(3), vec![]);
        assert_eq!(choose(&reports, 3, (MemberId(1), false), slow.into_iter()), None);
    }
}
