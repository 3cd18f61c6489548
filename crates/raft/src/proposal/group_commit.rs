//! Hands the batches of all members to the leader's openraft in groups.
//!
//! A round of replication costs each member a sync, messages and wake-ups, however little it carries. So
//! batches that arrive during a round go together when it commits. Their append also carries that commit,
//! and replaces its [notice](crate::transport::notices).
//!
//! ```text
//!   batches   a    b  c    d                  e
//!   rounds    ├─── a ───────┼─── b c d ───┤   ├─── e ───┤
//! ```
//! A batch that finds everything committed goes at once. Rounds overlap if a group is full or a round is
//! slow, so the round trip does not limit the throughput.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::ClientWriteResult;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::adapter::type_config::{Callback, TypeConfig};
use crate::context::NodeContext;
use crate::log_store::LogStore;
use crate::proposal::commands::Commands;

/// Age of a round from which the next group does not wait for it. tokio's timers add up to a millisecond.
const SLOW_ROUND: Duration = Duration::from_millis(2);
/// Number of batches that fill a group. A member's batches in flight must suffice for two groups.
const FULL_BATCHES: usize = 8;
/// Number of bytes that fill a group.
const FULL_BYTES: usize = 128 << 10;

/// A batch on its way into the log. Its callback is dropped if the node stops.
pub(crate) struct Write {
    pub(crate) commands: Commands,
    /// The only term in which it may be appended, or `None` for any.
    pub(crate) term: Option<u64>,
    pub(crate) callback: Callback<ClientWriteResult<TypeConfig>>,
}

/// Runs until it is cancelled. The members' limits of batches in flight bound the `queue`.
pub(crate) async fn run(context: Arc<NodeContext>, mut queue: mpsc::UnboundedReceiver<Write>) {
    let mut group = Vec::new();
    let mut deadline = Instant::now();
    while queue.recv_many(&mut group, usize::MAX).await > 0 {
        gather(&context.log, &mut queue, &mut group, deadline).await;
        for write in group.drain(..) {
            let mut writing = context
                .raft()
                .write(write.commands)
                .responder(write.callback);
            if let Some(term) = write.term {
                writing = writing.with_leader(term);
            }
            if let Err(error) = writing.await {
                // openraft dropped the callback, which reported the batch as failed.
                tracing::debug!(%error, "cannot propose a batch");
            }
        }
        deadline = Instant::now() + SLOW_ROUND;
    }
}

/// Adds batches to `group` until the log is committed, the group is full, or the `deadline` has come.
async fn gather(
    log: &LogStore,
    queue: &mut mpsc::UnboundedReceiver<Write>,
    group: &mut Vec<Write>,
    deadline: Instant,
) {
    // A single member sends no messages, and its log shares syncs by itself.
    if log.is_alone() {
        return;
    }
    let Some(last) = log.last() else { return };
    if log.commit.covers(last.index) || deadline <= Instant::now() {
        return;
    }
    let mut round = pin!(timeout_at(deadline, log.commit.wait_for(last.index)));
    while !is_full(group) {
        tokio::select! {
            biased;
            Some(write) = queue.recv() => group.push(write),
            _ = &mut round => return,
        }
    }
}

fn is_full(group: &[Write]) -> bool {
    let lengths = group.iter().map(|it| it.commands.as_bytes().len());
    group.len() >= FULL_BATCHES || lengths.sum::<usize>() >= FULL_BYTES
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::adapter::type_config::{EntryPayload, log_id};
    use crate::disk::SimDisk;
    use crate::wal;

    /// Gathers `batches` while a round commits after `round`. Returns the group's size and its delay.
    async fn gather_beside(round: Duration, batches: usize) -> (usize, Duration) {
        let mut options = wal::Options::new("/log", 1, 1);
        options.disk = Arc::new(SimDisk::new());
        let log = LogStore::open(options).unwrap();
        log.write(log_id(1, 0), EntryPayload::Blank).await.unwrap();
        let (sender, mut queue) = mpsc::unbounded_channel();
        let mut writes = (0..batches).map(|_| Write {
            commands: Commands::default(),
            term: None,
            callback: Callback::on_complete(drop),
        });
        let mut group = Vec::from_iter(writes.next());
        writes.for_each(|write| sender.send(write).unwrap());
        let start = Instant::now();
        let committing = async {
            sleep(round).await;
            log.commit.advance(1);
        };
        let gathering = async {
            gather(&log, &mut queue, &mut group, start + SLOW_ROUND).await;
            (group.len(), start.elapsed())
        };
        let ((), outcome) = tokio::join!(committing, gathering);
        assert!(!log.commit.is_append_due(), "a notice would wait in vain");
        outcome
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_waits_only_for_a_quick_round_and_until_it_is_full() {
        let quick = SLOW_ROUND / 2;
        assert_eq!(gather_beside(Duration::ZERO, 1).await, (1, Duration::ZERO));
        assert_eq!(gather_beside(quick, 3).await, (3, quick));
        assert_eq!(gather_beside(SLOW_ROUND * 50, 3).await, (3, SLOW_ROUND));
        assert_eq!(
            gather_beside(quick, 20).await,
            (FULL_BATCHES, Duration::ZERO)
        );
    }
}
