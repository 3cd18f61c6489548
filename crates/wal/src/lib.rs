//! The write-ahead log: the durable record of a member's votes and entries.
//!
//! ```text
//!  0000000000000001.wal   ┌ header ┬ frame 1 ┬ frame 2 ┬ … ┐   purged → recycled
//!  0000000000000002.wal   ┌ header ┬ state ┬ frame 9 ┬ … ──┐   full
//!  0000000000000003.wal   ┌ header ┬ state ┬ frame 17 ┬ 000…   being written
//!  spare-…1.tmp           ┌ 000000000000000000000000000000…   the next one, ready
//! ```
//! One thread ([`writer`]) turns each batch of waiting changes into one frame, with one write and
//! one fdatasync. In a single-member cluster, the Raft thread may write a command itself
//! ([`Wal::append_inline`]). Another thread ([`spares`]) keeps the next segment ready. [`recovery`] reads the
//! log at the start ([`scan`], [`frames`]): it cuts a torn tail, replaces a damaged log ([`rebuild`]), and
//! keeps a [`Doubt`] about lost entries in the vote files ([`votes`]). [`scrub`] checks a log that is in use.
//! [`record`], [`extent`], [`segment`] and [`mark`] document the bytes. [`log`] is the part in memory:
//! positions, the newest entries, and the locations of older ones.
//!
//! For example, entries 1–3 of term 1 and a vote wait together. They become frame 5 at the end of
//! segment 1: 60 bytes of header and extent, and `18 + 3 × (22 + data)` bytes of records. After the fdatasync
//! three callbacks run in order. Later entry 3 is purged. Once the purge is durable, segment 1 is
//! not needed any more, because the state frame of segment 2 repeats its positions. Its file
//! becomes a spare.
//!
//! Invariants:
//!
//! - Entry indexes have no gaps. Neither do frame sequence numbers, even across segments.
//! - A frame is begun only after the previous one is durable.
//! - A file gets its final name only when its content is durable.
//! - Nothing is written after a failure.
#![cfg_attr(test, allow(clippy::unwrap_used))]
#![allow(rustdoc::private_intra_doc_links)] // Contributors read this page, too.

mod context;
pub mod disk;
mod error;
mod extent;
mod frames;
mod handle;
mod inspect;
mod log;
mod mark;
mod options;
mod rebuild;
pub mod record;
mod recovery;
mod scan;
mod scrub;
mod segment;
mod spares;
#[cfg(test)]
mod tests;
mod votes;
mod watchdog;
mod writer;

pub use error::{Error, Finding, Result};
pub use handle::Wal;
pub use handle::load;
pub use inspect::{Inspection, examine, exists, inspect};
pub use log::EntrySource;
pub use options::{Events, Options, StallLimits};
pub use record::{Entry, LogId, Record, Vote};
pub use spares::{ReclaimableSpace, remove_spares};
pub use votes::saved_memberships;
pub use votes::{Doubt, VOTE_FILE};
pub use writer::Done;
