//! The interface that the replicated application implements.

use std::any::Any;
use std::fmt;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use kvd_base::ids::{LogIndex, Term};

use crate::membership::Member;
use crate::proposal::commands::Commands;

/// The replicated application. It applies committed entries, and exports and imports whole
/// snapshots.
///
/// One task calls it, so calls are never concurrent. The methods block. `apply` and `snapshot` must
/// work at memory speed, because no other entry is applied during the call. Consensus shares the
/// thread of `apply`, which wraps longer work in [`run_blocking_in_place`](crate::run_blocking_in_place).
/// `install` may take long and runs on a thread that may block.
///
/// A returned [`Fault`] stops the node. No entry is applied after it.
pub trait StateMachine: Send + 'static {
    /// Returns the bytes of the last stored [`Position`], or `None` if the state is empty. The node
    /// calls this once, when it starts, and replays later entries from the log.
    fn position(&self) -> Option<Bytes>;

    /// Applies `entries` in order. `position` is that of the last entry. State and position must
    /// become durable together, at once or later, so that a restart never finds one without the
    /// other.
    fn apply(
        &mut self,
        entries: &[Committed],
        position: Position,
    ) -> std::result::Result<(), Fault>;

    /// Returns true if [`apply`](StateMachine::apply) would have to wait for the disk. The node then moves
    /// its other tasks to another thread during the call, so that heartbeats are not delayed.
    fn is_behind(&self) -> bool {
        false
    }

    /// Called for `--force-new-cluster` after the whole log has been applied, so that the state can be made
    /// distinct from the old cluster's. Returns false if nothing was changed. Otherwise the state and
    /// `position` must be durable on return. The change is in no log entry, so the log is then discarded, and
    /// new members get a snapshot.
    fn fork(&mut self, _position: Position) -> std::result::Result<bool, Fault> {
        Ok(false)
    }

    /// Returns a consistent view of the current state.
    fn snapshot(&mut self) -> std::result::Result<Box<dyn SnapshotSource>, Fault>;

    /// Returns the function that receives snapshots. The node calls this once, when it starts.
    fn loader(&self) -> Loader;

    /// Replaces the state with one that the [`Loader`] has built. The state and `position` must be durable on
    /// return, because the log before that position is discarded.
    fn install(&mut self, loaded: Loaded, position: Position) -> std::result::Result<(), Fault>;
}

/// Builds a new state next to the current one, from the chunks of a peer's [`StateMachine::snapshot`] as they
/// arrive. Entries may be applied concurrently. It must verify every byte. A fault fails only the transfer,
/// not the node.
pub type Loader =
    Arc<dyn Fn(&mut dyn Read, Position) -> std::result::Result<Loaded, Fault> + Send + Sync>;

/// A state built from a snapshot but not yet installed. Dropping it must free its disk space.
pub type Loaded = Box<dyn Any + Send>;

/// How far a state machine has applied the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// The index of the last entry applied.
    pub index: LogIndex,
    /// Opaque bytes to store and to return from [`StateMachine::position`].
    pub bytes: Bytes,
}

/// A committed log entry, ready to be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    pub index: LogIndex,
    /// The term of the leader that appended the entry.
    pub term: Term,
    pub payload: Payload,
}

/// The content of a committed entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// No content. A new leader writes it to learn which entries are committed.
    Blank,
    /// A batch of proposed commands.
    Commands(Commands),
    /// The members from this entry on. While a change of voters is in progress, these are the
    /// members after the change.
    Membership(Vec<Member>),
}

/// Yields a snapshot in chunks.
pub trait SnapshotSource: Send {
    /// Returns the next chunk, at most a few MiB, or `None` after the last one. May block on the
    /// disk.
    fn next_chunk(&mut self) -> std::result::Result<Option<Bytes>, Fault>;
    /// Returns the approximate size in bytes, or 0 if it is unknown.
    fn size_hint(&self) -> u64;
}

/// A failure that is local to this member and stops the node, such as a full disk, a broken invariant or an
/// undecodable entry. An error that every member computes identically is not a fault.
#[derive(Debug)]
pub struct Fault {
    what: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Fault {
    pub fn new(what: impl Into<String>) -> Fault {
        Fault { what: what.into(), source: None }
    }

    pub fn with_source(
        what: impl Into<String>,
        source: impl std::error::Error + Send + Sync + 'static,
    ) -> Fault {
        Fault { what: what.into(), source: Some(Box::new(source)) }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        match &self.source {
            Some(source) => write!(f, ": {source}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Fault {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|source| source.as_ref() as _)
    }
}
