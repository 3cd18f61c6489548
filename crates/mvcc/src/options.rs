//! The settings of a store, and the log positions that it stores.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::error::Error;
use crate::revision::RevKey;

/// The storage engine of the small tables and the manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// sled 1.0.
    Sled,
    /// redb 4. The default, because sled has failed power cuts (ARCHITECTURE.md).
    #[default]
    Redb,
    /// Nothing on disk, for tests and benchmarks.
    Memory,
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            EngineKind::Sled => "sled",
            EngineKind::Redb => "redb",
            EngineKind::Memory => "memory",
        })
    }
}

impl FromStr for EngineKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "sled" => Ok(EngineKind::Sled),
            "redb" => Ok(EngineKind::Redb),
            "memory" => Ok(EngineKind::Memory),
            _ => Err(format!("unknown engine {name:?}: sled, redb or memory")),
        }
    }
}

/// The flush thread calls it with the log index up to which the log may be purged, and the time
/// that the flush took.
pub type OnFlush = Arc<dyn Fn(u64, Duration) + Send + Sync>;
/// Called with the fault after which nothing more is written, by the thread that has met it. It must not use
/// the store.
pub type OnFault = Arc<dyn Fn(&Error) + Send + Sync>;

/// A finished step of a compaction, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionStep {
    /// The index has removed old revisions, in this time.
    Index(Duration),
    /// A batch of records was checked, in this time.
    Batch(Duration),
    /// The compaction has ended.
    Finished {
        /// The total time, including pauses.
        took: Duration,
        /// Number of removed records.
        removed: usize,
    },
}

/// The compaction thread calls it after each step.
pub type OnCompaction = Arc<dyn Fn(CompactionStep) + Send + Sync>;

/// Runs a function that blocks, so that the owner can move other work off the thread.
pub type OnWait = fn(&mut dyn FnMut());

/// The way in which a store uses its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reads and writes them.
    Write,
    /// Changes none of them. The store must exist, and need no conversion.
    Read,
    /// The same, but leaves out damaged records, and lists them in its [`Findings`](crate::Findings).
    Salvage,
}

/// The settings of a store.
#[derive(Clone)]
pub struct Options {
    /// The engine. An existing directory can only be opened with the engine that created it.
    pub engine: EngineKind,
    /// Maximum size of the value cache, in bytes.
    pub cache_bytes: usize,
    /// Maximum size of the engine's own page cache, in bytes.
    pub engine_cache_bytes: usize,
    /// Size at which a segment of a small store is full, in bytes. Larger stores have larger segments.
    pub segment_bytes_min: u64,
    /// Time until a committed unit is flushed. A trickle of small changes extends it up to tenfold.
    pub flush_interval: Duration,
    /// Number of unflushed bytes that start a flush before `flush_interval` has passed.
    pub flush_bytes: usize,
    /// Maximum number of bytes of committed units that wait for the flush thread. Above it, the
    /// writer waits.
    pub unflushed_bytes_max: usize,
    /// Maximum size of the events that wait for all watch streams together, in bytes. 0 means no maximum.
    pub watch_bytes: usize,
    /// Maximum number of records that a compaction removes between two pauses.
    pub compaction_batch_limit: usize,
    /// The pause between two batches of a compaction.
    pub compaction_sleep: Duration,
    /// Keeps the changes of the small tables for a continuous backup, and lets compactions wait for it.
    pub is_backed_up: bool,
    /// Called after each flush.
    pub on_flush: Option<OnFlush>,
    /// Called after each step of a compaction.
    pub on_compaction: Option<OnCompaction>,
    /// Called at the first fault of a background thread, and at the first damage that a read finds.
    pub on_fault: Option<OnFault>,
    /// Wraps reads that wait for the disk or for a repair. An owner that sets it must
    /// [mend](crate::Store::mend) damaged records, which then do not fail the store.
    pub on_wait: Option<OnWait>,
    /// Copies of the damaged records that a [`Recheck`](crate::Recheck) has found.
    pub patches: Vec<(RevKey, Bytes)>,
    /// The use of the files.
    pub access: Access,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            engine: EngineKind::default(),
            cache_bytes: 16 << 20,
            engine_cache_bytes: 4 << 20,
            segment_bytes_min: 4 << 20,
            flush_interval: Duration::from_secs(1),
            flush_bytes: 4 << 20,
            unflushed_bytes_max: 64 << 20,
            watch_bytes: 0,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::from_millis(10),
            is_backed_up: false,
            on_flush: None,
            on_compaction: None,
            on_fault: None,
            on_wait: None,
            patches: Vec::new(),
            access: Access::Write,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("engine", &self.engine)
            .field("cache_bytes", &self.cache_bytes)
            .field("flush_interval", &self.flush_interval)
            .field("flush_bytes", &self.flush_bytes)
            .field("compaction_batch_limit", &self.compaction_batch_limit)
            .field("compaction_sleep", &self.compaction_sleep)
            .finish_non_exhaustive()
    }
}

/// The position in the log at the end of a unit of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The log index.
    pub index: u64,
    /// Other data of the log's owner, stored as it is.
    pub bytes: Bytes,
}
