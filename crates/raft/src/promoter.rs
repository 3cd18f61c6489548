//! Gives votes to members that were added with one, once they have caught up.
//!
//! A member has caught up if it has everything that the leader had at the previous check. It then
//! lacks at most one tick's worth of entries. Source: Raft thesis, section 4.2.1.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::context::NodeContext;
use crate::error::Error;
use crate::ticks::ticks;
use crate::{change, membership};

/// Shortest interval between two checks. It is longer if peers' answers take longer, because their
/// progress is known only from the answers.
const TICK: Duration = Duration::from_millis(100);

/// Runs until it is cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let mut promoter = Promoter::default();
    let mut ticks = ticks(TICK);
    loop {
        ticks.tick().await;
        let answers = 2 * context.peers.round_trip();
        if answers > TICK {
            tokio::time::sleep(answers).await;
        }
        promoter.promote_caught_up(&context).await;
    }
}

/// The result of the last check.
#[derive(Default)]
struct Promoter {
    /// The leader's last entry at that time, or 0 if this member did not lead.
    last_index: u64,
}

impl Promoter {
    /// Gives one member its vote if it has caught up.
    async fn promote_caught_up(&mut self, context: &NodeContext) {
        let Some(id) = self.due(context) else { return };
        match change::give_vote(context, id).await {
            Ok(_) => tracing::info!(
                member = format!("{id:x}"),
                "a member has caught up and got its vote"
            ),
            Err(Error::Superseded | Error::NotLeader { .. }) => {}
            Err(error) => tracing::warn!(
                member = format!("{id:x}"),
                %error,
                "cannot give a vote to a member that has caught up"
            ),
        }
    }

    /// Returns a member that has caught up and has no vote.
    fn due(&mut self, context: &NodeContext) -> Option<u64> {
        let receiver = context.raft().metrics();
        let metrics = receiver.borrow_watched();
        if metrics.state != ServerState::Leader {
            self.last_index = 0;
            return None;
        }
        let before = std::mem::replace(&mut self.last_index, metrics.last_log_index.unwrap_or(0));
        let pending = membership::pending(metrics.membership_config.membership());
        if before == 0 || pending.is_empty() {
            return None;
        }
        let progress = metrics.replication.as_ref()?;
        let has = |id: &u64| progress.get(id).copied().flatten();
        pending
            .into_iter()
            .find(|id| has(id).is_some_and(|matched| matched.index >= before))
            .filter(|id| context.peers.is_connected(*id))
    }
}
