//! Determines whether a proposed batch has been applied or can never be: its *verdict*.
//!
//! A batch is appended only in the term that it was proposed for, and terms never go down in the log. So a
//! member that applies an entry of a later term without having seen its batch knows that the batch is lost.
//! It can then propose the batch again, and the commands are applied exactly once. This needs no replicated
//! table of request IDs.
//!
//! ```text
//!   applied here    … │ 4: a │ 4: b │ 5: blank │ …
//!   batch b, term 4          Applied
//!   batch c, term 4                  Lost
//! ```
//! A snapshot skips entries, so all batches that are waiting at that time get no verdict.

use std::sync::Arc;

use kvd_base::ids::Term;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::planted::Bug;
use crate::proposal::commands::Commands;
use crate::state_machine::{Committed, Payload};

/// What the applied log shows about a proposed batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// This member has applied the batch.
    Applied,
    /// No member has applied the batch, and none ever will, so it is safe to propose it again.
    Lost,
}

/// Tracks this member's batches until the log shows whether they were applied or lost. The batcher's limit on
/// entries in flight bounds their number.
#[derive(Default)]
pub(crate) struct Verdicts {
    open: Mutex<Vec<OpenBatch>>,
}

struct OpenBatch {
    first_id: Option<u64>,
    term: Term,
    verdict: oneshot::Sender<Verdict>,
}

/// A handle for awaiting the fate of one batch. Dropping it stops the tracking.
pub(crate) struct Ticket {
    verdicts: Arc<Verdicts>,
    verdict: oneshot::Receiver<Verdict>,
}

impl Verdicts {
    /// Starts watching for `commands` among the entries applied in `term`. Call this before proposing them.
    pub(crate) fn track(self: &Arc<Self>, commands: &Commands, term: Term) -> Ticket {
        debug_assert!(commands.first_id().is_some(), "any blank entry would match an empty batch");
        let (sender, verdict) = oneshot::channel();
        self.open.lock().push(OpenBatch { first_id: commands.first_id(), term, verdict: sender });
        let verdicts = Arc::clone(self);
        Ticket { verdicts, verdict }
    }

    /// Compares the tracked batches with `entries`, which were just applied. Notifies the proposer of each
    /// batch that they show to be applied or lost.
    pub(crate) fn note_applied(&self, entries: &[Committed]) {
        let mut open = self.open.lock();
        for entry in entries {
            let first_id = match &entry.payload {
                _ if Bug::OverlookedBatch.is_planted() => None,
                Payload::Commands(commands) => commands.first_id(),
                Payload::Blank | Payload::Membership(_) => None,
            };
            let is_decided =
                |batch: &mut OpenBatch| batch.first_id == first_id || batch.term < entry.term;
            for batch in open.extract_if(.., is_decided) {
                let verdict =
                    if batch.first_id == first_id { Verdict::Applied } else { Verdict::Lost };
                // Sending fails if the proposer has stopped waiting for the result, which is harmless.
                let _ = batch.verdict.send(verdict);
            }
        }
    }

    /// Stops tracking all batches and leaves their outcome unknown, because this member has installed a
    /// snapshot that may or may not contain them.
    pub(crate) fn note_snapshot(&self) {
        if !Bug::OverlookedSnapshot.is_planted() {
            self.open.lock().clear();
        }
    }
}

impl Ticket {
    /// Waits until the batch is known to be applied or lost. Returns `None` if this member has installed a
    /// snapshot meanwhile, because it then cannot tell which.
    pub(crate) async fn verdict(mut self) -> Option<Verdict> {
        (&mut self.verdict).await.ok()
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.verdict.close();
        let mut open = self.verdicts.open.lock();
        open.retain(|batch| !batch.verdict.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kvd_base::ids::LogIndex;

    use super::*;
    use crate::proposal::commands::CommandsBuilder;

    fn batch(id: u64) -> Commands {
        let mut builder = CommandsBuilder::default();
        builder.push(id, b"command");
        builder.finish()
    }

    /// Returns the verdict on batch 7 of term 4 after applying `entries`, each given as a term and a batch.
    fn verdict_after(entries: &[(u64, u64)]) -> Option<Verdict> {
        let verdicts = Arc::new(Verdicts::default());
        let ticket = verdicts.track(&batch(7), Term(4));
        for (index, (term, id)) in (1..).zip(entries.iter().copied()) {
            let payload = Payload::Commands(batch(id));
            verdicts.note_applied(&[Committed {
                index: LogIndex(index),
                term: Term(term),
                payload,
            }]);
        }
        let verdict = ticket.verdict().now_or_never().flatten();
        assert!(verdicts.open.lock().is_empty(), "the ticket is gone");
        verdict
    }

    #[test]
    fn a_batch_is_lost_only_if_a_later_term_comes_first() {
        assert_eq!(verdict_after(&[(3, 1), (4, 2)]), None);
        assert_eq!(verdict_after(&[(4, 7), (5, 2)]), Some(Verdict::Applied));
        assert_eq!(verdict_after(&[(4, 1), (5, 2)]), Some(Verdict::Lost));
    }

    #[test]
    fn a_snapshot_leaves_no_verdict() {
        let verdicts = Arc::new(Verdicts::default());
        let ticket = verdicts.track(&batch(7), Term(4));
        verdicts.note_snapshot();
        assert_eq!(ticket.verdict().now_or_never(), Some(None));
    }
}
