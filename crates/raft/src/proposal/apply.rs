//! Connects openraft to the application's [`StateMachine`]: passes on entries and snapshots.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt};
use kvd_base::ids::{LogIndex, Term};
use kvd_base::tasks;
use openraft::RaftLogReader as _;
use openraft::storage::{
    ApplyResponder, EntryResponder, RaftLogStorage as _, RaftSnapshotBuilder, RaftStateMachine,
};
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;

use crate::adapter::type_config::{
    EntryPayload, LogId, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::error::{Error, Result};
use crate::events::Events;
use crate::log_store::LogStore;
use crate::longest_poll;
use crate::membership;
use crate::proposal::verdicts::Verdicts;
use crate::snapshot::{Snapshot, SnapshotData};
use crate::state_machine::{Committed, Fault, Payload, Position, StateMachine};
use crate::status::Status;
use crate::transport::codec::{self, PositionEncoder};
use crate::wal;

/// Maximum number of entries in one call of the state machine.
const ENTRIES_MAX: usize = 64;
/// Maximum bytes of commands in one call of the state machine, unless a single entry is larger. The call
/// blocks consensus, which shares its thread.
const BYTES_MAX: usize = 1 << 20;

/// The last applied entry, readable without a lock.
#[derive(Default)]
pub(crate) struct Progress {
    index: AtomicU64,
    term: AtomicU64,
}

impl Progress {
    fn advance(&self, applied: &LogId) {
        let previous = self.index.load(Ordering::Relaxed);
        let index = applied.index;
        assert!(index >= previous, "the applied index goes back from {previous} to {index}");
        self.index.store(index, Ordering::Release);
        self.term.store(applied.leader_id.term, Ordering::Release);
    }

    /// Returns the index of the last applied entry, or `None` if that entry does not belong to `term`.
    pub(crate) fn in_term(&self, term: u64) -> Option<u64> {
        (self.term.load(Ordering::Acquire) == term).then(|| self.index.load(Ordering::Acquire))
    }
}

/// Implements openraft's state machine. Tracks the applied position, and delegates everything else to the
/// application.
pub(crate) struct Applier {
    /// Locked only by openraft's apply task, and by the thread that installs a snapshot on its behalf.
    machine: Arc<Mutex<Box<dyn StateMachine>>>,
    applied: Option<LogId>,
    membership: StoredMembership,
    encoder: PositionEncoder,
    status: Arc<watch::Sender<Status>>,
    progress: Arc<Progress>,
    verdicts: Arc<Verdicts>,
    log: LogStore,
    events: Arc<dyn Events>,
    /// True once startup is complete and peers may need snapshots. Until then, snapshots contain no data,
    /// because openraft needs only their last log ID and membership.
    serving: bool,
}

impl Applier {
    /// Wraps a state machine, and resumes after the last entry that it has applied.
    pub(crate) fn new(
        machine: Box<dyn StateMachine>,
        status: Arc<watch::Sender<Status>>,
        progress: Arc<Progress>,
        log: LogStore,
        events: Arc<dyn Events>,
    ) -> Result<Applier> {
        let (applied, membership) = match machine.position() {
            Some(bytes) => codec::decode_position(bytes).map_err(Error::position)?,
            None => (None, StoredMembership::default()),
        };
        let encoder = PositionEncoder::new(&membership);
        let machine = Arc::new(Mutex::new(machine));
        let applier = Applier {
            machine,
            applied,
            membership,
            encoder,
            status,
            progress,
            verdicts: Arc::default(),
            log,
            events,
            serving: false,
        };
        applier.publish();
        Ok(applier)
    }

    /// Applies the entries that are known to be committed, and then updates the copy of the membership that
    /// is saved next to the Raft vote. This replaces openraft's own replay at startup, which reads 64 entries
    /// into memory at a time, however large they are.
    ///
    /// Fails with [`Error::Stopped`] if an entry cannot be read or applied.
    pub(crate) async fn replay(&mut self, log: &mut LogStore) -> Result<()> {
        let replay = async {
            let committed = log.read_committed().await?;
            let first = self.applied.map_or(0, |applied| applied.index + 1);
            let end = committed.map_or(0, |committed| committed.index + 1);
            let entries = log.entries_stream(first..end.max(first)).await;
            self.apply(entries.map_ok(|entry| (entry, None))).await?;
            self.copy_membership()?;
            let mut uncommitted = log.entries_stream(end.max(first)..).await;
            while let Some(entry) = uncommitted.try_next().await? {
                self.log.copy_membership(&entry)?;
            }
            self.log.memberships.resume().map_err(wal::Error::into_io)
        };
        replay.await.map_err(|error| Error::Stopped { fault: Some(error.to_string()) })
    }

    /// For `--force-new-cluster`: lets the state machine make its state distinct from the old cluster's. If
    /// it changes anything, `next` becomes the last applied entry. See [`StateMachine::fork`].
    pub(crate) fn fork(&mut self, next: LogId) -> io::Result<()> {
        let position = Position { index: LogIndex(next.index), bytes: self.encoder.encode(&next) };
        let result = self.machine.lock().fork(position);
        if result.map_err(|fault| self.fault(&fault))? {
            self.applied = Some(next);
            self.publish();
        }
        Ok(())
    }

    /// Marks the end of startup. From then on, snapshots include the state machine's data.
    pub(crate) fn serve(&mut self) {
        self.serving = true;
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Returns the tracker that tells proposers whether their batches were applied or lost. This applier
    /// feeds it the applied entries.
    pub(crate) fn verdicts(&self) -> Arc<Verdicts> {
        Arc::clone(&self.verdicts)
    }

    /// Returns the membership as of the last applied entry.
    pub(crate) fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// Saves a copy of the applied membership configuration next to the Raft vote, where it survives the loss
    /// of the log or the store.
    fn copy_membership(&self) -> io::Result<()> {
        let copy = &self.log.memberships;
        copy.update(|it| it.commit(self.applied, &self.membership)).map_err(wal::Error::into_io)
    }

    fn meta(&self) -> SnapshotMeta {
        let last_membership = self.membership.clone();
        SnapshotMeta { last_log_id: self.applied, last_membership }
    }

    /// Applies the collected entries in one call of the state machine, and leaves `batch` empty.
    fn apply_batch(&mut self, batch: &mut ApplyBatch) -> io::Result<()> {
        debug_assert_eq!(
            batch.last.is_none(),
            batch.entries.is_empty(),
            "the batch has no position"
        );
        let Some(last) = batch.last else { return Ok(()) };
        debug_assert_eq!(
            batch.entries[0].index.0,
            self.applied.map_or(0, |applied| applied.index.saturating_add(1)),
            "the batch must begin directly after the last applied entry"
        );
        debug_assert!(
            batch.entries.len() <= ENTRIES_MAX,
            "the batch would block consensus too long"
        );
        assert!(
            self.log.is_committed(last.index),
            "entry {} is applied before it is committed",
            last.index
        );
        let is_new_term = self.applied.is_none_or(|it| it.leader_id != last.leader_id);
        let decides_membership = is_new_term || batch.membership.is_some();
        if let Some(membership) = batch.membership.take() {
            self.membership = membership;
            self.encoder = PositionEncoder::new(&self.membership);
        }
        let position = Position { index: LogIndex(last.index), bytes: self.encoder.encode(&last) };
        let mut machine = self.machine.lock();
        let result = catch_panic(|| match machine.is_behind() {
            true => run_blocking_in_place(|| machine.apply(&batch.entries, position)),
            false if self.serving => {
                longest_poll::measure(Instant::now(), || machine.apply(&batch.entries, position))
            }
            false => machine.apply(&batch.entries, position),
        });
        drop(machine);
        result.map_err(|fault| self.fault(&fault))?;
        self.applied = Some(last);
        if decides_membership {
            self.copy_membership()?;
        }
        self.publish();
        self.verdicts.note_applied(&batch.entries);
        for responder in batch.responders.drain(..) {
            responder.send(());
        }
        batch.entries.clear();
        batch.bytes = 0;
        batch.last = None;
        Ok(())
    }

    /// Stops the member if an entry would be applied twice or skipped. Stopping is better than diverging from
    /// the other members.
    fn check_follows(&self, last: Option<LogId>, index: u64) -> io::Result<()> {
        let expected = last.map_or(0, |last| last.index.saturating_add(1));
        if index == expected {
            return Ok(());
        }
        let what = format!("cannot apply log entry {index} out of order: entry {expected} is next");
        Err(self.fault(&Fault::new(what)))
    }

    fn publish(&self) {
        let Some(applied) = self.applied else { return };
        self.progress.advance(&applied);
        self.status.send_if_modified(|status| {
            status.applied_index = LogIndex(applied.index);
            status.commit_index = status.commit_index.max(status.applied_index);
            status.last_index = status.last_index.max(status.applied_index);
            // Return false, so that the status's subscribers are not woken for every entry. `watcher.rs`
            // notifies them periodically instead.
            false
        });
    }

    /// Logs a fatal error of the state machine, and sets it in the node's status. Returns the error that
    /// makes openraft stop.
    fn fault(&self, fault: &Fault) -> io::Error {
        tracing::error!(%fault, "the state machine has failed: this member is stopping");
        self.status.send_modify(|status| status.fail(fault.to_string()));
        io::Error::other(fault.to_string())
    }
}

/// Runs `call`, and turns a panic of the state machine into a fault. Otherwise openraft would not notice the
/// panic until it tried to apply the next entry.
fn catch_panic<T>(
    call: impl FnOnce() -> std::result::Result<T, Fault>,
) -> std::result::Result<T, Fault> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| {
        Err(Fault::new("the state machine panicked; see the member's log output for details"))
    })
}

/// Consecutive entries that are applied in one call of the state machine.
#[derive(Default)]
struct ApplyBatch {
    entries: Vec<Committed>,
    /// Total size of the commands in `entries`.
    bytes: usize,
    responders: Vec<ApplyResponder<TypeConfig>>,
    membership: Option<StoredMembership>,
    last: Option<LogId>,
}

impl ApplyBatch {
    fn push(&mut self, (entry, responder): EntryResponder<TypeConfig>) {
        let log_id = entry.log_id;
        let payload = match entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(commands) => {
                self.bytes += commands.as_bytes().len();
                Payload::Commands(commands)
            }
            EntryPayload::Membership(membership) => {
                let members = membership::to_members(&membership);
                self.membership = Some(StoredMembership::new(Some(log_id), membership));
                Payload::Membership(members)
            }
        };
        self.entries.push(Committed {
            index: LogIndex(log_id.index),
            term: Term(log_id.leader_id.term),
            payload,
        });
        self.responders.extend(responder);
        self.last = Some(log_id);
    }
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = PositionBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    /// Applies all entries that are ready in as few calls as possible, and waits only when none is ready.
    async fn apply<Entries>(&mut self, mut entries: Entries) -> io::Result<()>
    where
        Entries: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut batch = ApplyBatch::default();
        loop {
            let next = match entries.next().now_or_never() {
                Some(next) => next,
                None => {
                    self.apply_batch(&mut batch)?;
                    entries.next().await
                }
            };
            let Some(entry) = next else {
                return self.apply_batch(&mut batch);
            };
            let entry = entry?;
            self.check_follows(batch.last.or(self.applied), entry.0.log_id.index)?;
            batch.push(entry);
            if batch.entries.len() >= ENTRIES_MAX || batch.bytes >= BYTES_MAX {
                self.apply_batch(&mut batch)?;
                // A long replay must leave time for heartbeats.
                tokio::task::yield_now().await;
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> PositionBuilder {
        PositionBuilder { meta: self.meta() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let (SnapshotData::Received(loaded), Some(last)) = (snapshot, meta.last_log_id) else {
            return Err(io::Error::other("the snapshot has no content or no log position"));
        };
        if let Some(applied) = self.applied.filter(|applied| last.index < applied.index) {
            return Err(self.fault(&Fault::new(format!(
                "the leader's snapshot ends at entry {}, but this member has already applied entry {}: \
                 the leader has lost committed entries",
                last.index, applied.index
            ))));
        }
        let encoder = PositionEncoder::new(&meta.last_membership);
        let position = Position { index: LogIndex(last.index), bytes: encoder.encode(&last) };
        let machine = self.machine.clone();
        let started = Instant::now();
        tracing::info!(index = last.index, "installing a snapshot");
        self.events.snapshot_installing(true);
        let result = tasks::spawn_blocking(move || machine.lock().install(loaded, position)).await;
        self.events.snapshot_installing(false);
        result.map_err(io::Error::other)?.map_err(|fault| self.fault(&fault))?;
        tracing::info!(index = last.index, took = ?started.elapsed(), "installed a snapshot");
        self.applied = Some(last);
        self.membership = meta.last_membership.clone();
        self.encoder = encoder;
        self.copy_membership()?;
        self.verdicts.note_snapshot();
        self.publish();
        Ok(())
    }

    /// Takes a snapshot of the current state, which may be newer than the last snapshot that openraft knows
    /// of. That is safe, because the receiver continues from the log index recorded in the snapshot itself.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.applied.is_none() {
            return Ok(None);
        }
        let snapshot = if self.serving {
            let source = catch_panic(|| run_blocking_in_place(|| self.machine.lock().snapshot()));
            SnapshotData::Source(source.map_err(|fault| self.fault(&fault))?)
        } else {
            SnapshotData::PositionOnly
        };
        Ok(Some(Snapshot { meta: self.meta(), snapshot }))
    }
}

/// Runs a slow or blocking `call`, while another thread takes over this thread's tasks. Heartbeats share the
/// thread, and would otherwise be delayed.
pub fn run_blocking_in_place<T>(call: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|handle| handle.runtime_flavor());
    match flavor {
        Ok(RuntimeFlavor::MultiThread) => {
            longest_poll::interrupt();
            tokio::task::block_in_place(call)
        }
        _ => call(),
    }
}

/// Builds snapshots for openraft that hold no data, only the last applied entry and the membership. The state
/// machine is durable by itself, so openraft needs to know only how far the log may be purged.
pub(crate) struct PositionBuilder {
    meta: SnapshotMeta,
}

impl RaftSnapshotBuilder<TypeConfig> for PositionBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotData::PositionOnly })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::type_config::log_id;

    /// A sole voter uses this index for reads. Entries committed in earlier terms precede the first entry of
    /// its own term.
    #[test]
    fn progress_counts_in_a_term_only_with_an_entry_of_it() {
        let progress = Progress::default();
        progress.advance(&log_id(3, 7));
        assert_eq!(progress.in_term(4), None);
        assert_eq!(progress.in_term(3), Some(7));
        progress.advance(&log_id(4, 8));
        assert_eq!(progress.in_term(4), Some(8));
    }

    #[test]
    #[should_panic(expected = "the applied index goes back from 7 to 6")]
    fn the_applied_index_does_not_go_back() {
        let progress = Progress::default();
        progress.advance(&log_id(3, 7));
        progress.advance(&log_id(4, 6));
    }
}
