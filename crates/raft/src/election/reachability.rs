//! Hands leadership over if followers cannot dial the leader.
//!
//! A follower forwards requests over a connection that it opens itself. If only the leader's outgoing
//! connections work, the leader stays in office, but the follower cannot serve its clients. So each probe
//! response lists the members that its sender cannot reach.
//!
//! The *circle* of a member consists of itself and the voters with which it can connect in both directions.
//! The leader hands over to a voter whose circle is a majority and is larger than the leader's. Leadership
//! therefore never moves back, and a mistake costs one handover. Voters that the leader cannot dial belong to
//! no circle, so a single broken link causes no handover. A voter with a slow disk takes over only from a
//! leader that is also slow and whose circle is not a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;

use crate::context::NodeContext;
use crate::election::transfer;
use crate::ticks::ticks;
use crate::transport::prober;

/// For each voter that responds to the leader, the members that this voter cannot reach.
type Reports = BTreeMap<MemberId, Vec<MemberId>>;

/// Hands over leadership whenever another voter has been better connected for a while. Runs until it is
/// cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    // Time for which another voter must stay better connected before it is made leader. It is longer than the
    // interval between probes, so that one lost probe causes no handover.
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
        // An error does not mean that the transfer failed: the successor may have won the election but be
        // unable to reach this member.
        if let Err(error) = transfer::transfer_leadership(&context, Some(successor)).await {
            tracing::info!(%error, "the leadership transfer was not confirmed");
        }
    }
}

/// Returns a voter that has working connections to more members than this leader has. Returns `None` on a
/// follower.
fn successor(context: &NodeContext) -> Option<MemberId> {
    let me = context.options.member_id;
    let progress = context.raft().metrics().borrow_watched().replication.clone()?;
    let voters = context.status.borrow().voters.clone();
    let others = voters.iter().filter(|id| context.peers.is_connected(**id));
    let mut peers = Vec::from_iter(others.filter_map(|id| context.peer(*id)));
    peers.sort_by_cached_key(|peer| transfer::preference(context, peer.id));
    let reports: Reports = peers
        .iter()
        .filter_map(|peer| Some((peer.id, peer.unreachable_members()?)))
        .chain([(me, Vec::new())])
        .collect();
    // Consider only the most up-to-date voters, because a member that is catching up cannot be elected.
    let newest = peers.iter().map(|peer| progress.get(&peer.id)).max()?;
    let candidates = peers
        .iter()
        .filter(|peer| progress.get(&peer.id) == newest)
        .map(|peer| (peer.id, peer.may_lead()));
    let is_fit = !*context.stalled.borrow();
    choose(&reports, voters.len(), (me, is_fit), candidates)
}

/// Chooses a new leader: the candidate that can connect to the most voters, provided that it reaches a
/// majority and more voters than the current leader. The `bool` next to each ID says whether that member is
/// fit to lead, and fit candidates are preferred. Among equal candidates, the last one wins.
fn choose(
    reports: &Reports,
    voters: usize,
    (leader, is_leader_fit): (MemberId, bool),
    candidates: impl Iterator<Item = (MemberId, bool)>,
) -> Option<MemberId> {
    let own_size = circle_size(reports, leader);
    let accepts_unfit = !is_leader_fit && 2 * own_size <= voters;
    candidates
        .map(|(id, is_fit)| (is_fit, circle_size(reports, id), id))
        .filter(|(is_fit, size, _)| {
            (*is_fit || accepts_unfit) && *size > own_size && 2 * size > voters
        })
        .max_by_key(|(is_fit, size, _)| (*is_fit, *size))
        .map(|(.., id)| id)
}

/// Counts the voters, including `member` itself, with which `member` can connect in both directions.
fn circle_size(reports: &Reports, member: MemberId) -> usize {
    let Some(unreachable) = reports.get(&member) else {
        return 0;
    };
    reports
        .iter()
        .filter(|(id, theirs)| !unreachable.contains(id) && !theirs.contains(&member))
        .count()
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
