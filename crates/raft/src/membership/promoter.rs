//! Gives votes to [pending](crate::membership) members.
//!
//! A vote that raises the quorum waits until its member has caught up: the member must have the last
//! membership change, and everything that was committed an election timeout ago. Source: Raft thesis, section
//! 4.2.1.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;

use crate::adapter::type_config::{LogId, StoredMembership};
use crate::context::NodeContext;
use crate::error::Error;
use crate::membership;
use crate::membership::change;
use crate::ticks::ticks;

/// How often the leader checks whether a new member has caught up.
const TICK: Duration = Duration::from_millis(100);

/// On the leader, gives new members their votes once they have caught up. Runs until it is cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let mut promoter = Promoter::default();
    let mut ticks = ticks(TICK);
    loop {
        ticks.tick().await;
        let Some((stored, id)) = promoter.due(&context) else {
            continue;
        };
        let member = format!("{id:x}");
        match change::give_vote(&context, &stored, id).await {
            Ok(_) => tracing::info!(
                member,
                "a new member got its vote and now counts towards the quorum"
            ),
            Err(Error::Superseded | Error::NotLeader { .. }) => {}
            Err(error) => tracing::warn!(member, %error, "cannot make a new member a voter"),
        }
    }
}

/// Decides when a new member has caught up and may vote. The member must have all entries that the leader had
/// committed about an election timeout ago.
#[derive(Default)]
struct Promoter {
    commits: VecDeque<(Instant, Option<LogId>)>,
}

impl Promoter {
    /// Returns the current membership, and a new member that is waiting for its vote and should now get it.
    /// Returns `None` if there is no such member, or if this member is not the leader.
    fn due(&mut self, context: &NodeContext) -> Option<(Arc<StoredMembership>, MemberId)> {
        let receiver = context.raft().metrics();
        let metrics = receiver.borrow_watched();
        let progress = metrics.replication.as_ref()?;
        let stored = &metrics.membership_config;
        let pending = membership::pending(stored.membership());
        let matched = |id: &MemberId| progress.get(id).copied().flatten();
        let id =
            pending.into_iter().max_by_key(|id| (context.peers.is_working(*id), matched(id)))?;
        let lag_max = context.options.election + context.peers.round_trip();
        self.commits.retain(|(at, _)| at.elapsed() <= lag_max);
        self.commits.push_back((Instant::now(), metrics.local_committed));
        let goal = self.commits[0].1.max(*stored.log_id());
        let has_caught_up = matched(&id) >= goal && context.peers.is_working(id);
        let is_due = has_caught_up || !membership::next_vote_raises_quorum(stored.membership());
        is_due.then(|| (Arc::clone(stored), id))
    }
}
