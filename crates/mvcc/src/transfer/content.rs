//! Reads the whole content as of one commit, piece by piece, for snapshots and backups.
//!
//! A plain scan would see concurrent changes. But records never change, so stopping at a fixed revision and
//! blocking compaction is enough to get a consistent view.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::backend::Page;
use crate::error::{Error, Result};
use crate::integrity::local_digest::Summary;
use crate::options::Position;
use crate::revision::{RevKey, Revision};
use crate::storage::records::{HoldGuard, Records};
use crate::storage::tables::Tables;

/// Number of records read from the store at once.
const RECORDS_AT_ONCE: usize = 500;

/// Reads the store's content as of the time when this was created.
///
/// Compaction removes no records while this exists. The methods block on the disk, so async threads
/// must not call them.
pub struct Content {
    records: Records,
    position: Position,
    /// The newest revision that belongs to the content.
    revision: Revision,
    tables: Tables,
    /// The revision of the next record, or `None` after the last.
    next: Option<Revision>,
    size_hint: u64,
    /// The number of installed Raft snapshots when this reader was created. If the store's number changes, a
    /// snapshot has replaced the records that this reader needs.
    installs: u64,
    _hold: HoldGuard,
}

impl Content {
    /// Returns how many Raft snapshots have been installed. It grows just before the records are replaced.
    pub(crate) fn installs(records: &Records) -> u64 {
        records.write_back.installs.load(Ordering::Acquire)
    }

    /// Creates a reader for `tables` and all records up to `revision`, as of the Raft log `position`. The
    /// caller must acquire `hold` before it reads the tables, so that compaction removes no record in
    /// between.
    pub(crate) fn new(
        records: Records,
        hold: HoldGuard,
        installs: u64,
        tables: Tables,
        revision: i64,
        position: Position,
    ) -> Result<Self> {
        // Apply the deletions that a compaction has already queued, so that no record disappears during the
        // read.
        records.write_back.write_out()?;
        let size_hint = records.size_in_use();
        Ok(Content {
            records,
            position,
            revision: Revision::new(revision, i64::MAX),
            tables,
            next: Some(Revision::default()),
            size_hint,
            installs,
            _hold: hold,
        })
    }

    /// Skips the records up to and including `revision`.
    pub(crate) fn after(mut self, revision: i64) -> Self {
        self.next = Revision::new(revision, i64::MAX).next();
        self
    }

    /// The log position that the content corresponds to.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// The store's revision when this reader was created.
    pub fn revision(&self) -> i64 {
        self.revision.main
    }

    /// The newest revision that a record of the content can have.
    pub(crate) fn last(&self) -> Revision {
        self.revision
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Approximate size of the content in bytes.
    pub fn size_hint(&self) -> u64 {
        self.size_hint
    }

    /// Calls `each` with the key and the length of every record that [`next_records`](Content::next_records)
    /// will return, until it returns false. Reads no values.
    ///
    /// Fails with [`Error::Interrupted`] if a snapshot has replaced the store's data.
    pub fn visit_lengths(self, mut each: impl FnMut(&RevKey, usize) -> bool) -> Result<Self> {
        let mut next = self.next;
        while let Some(from) = next {
            let page = self.records.summaries(from, self.revision);
            Content::check_installs(&self.records, self.installs)?;
            if !page.iter().all(|it| each(&it.key, it.length as usize)) {
                break;
            }
            next = page.last().and_then(|last| last.key.revision().next());
        }
        Ok(self)
    }

    /// Fails if more than `installs` snapshots have been installed.
    pub(crate) fn check_installs(records: &Records, installs: u64) -> Result<()> {
        if Content::installs(records) != installs {
            return Err(Error::Interrupted {
                action: "finish reading the store",
                message: "a snapshot from another member replaced the data: try again",
            });
        }
        Ok(())
    }

    /// Returns the next records in revision order, a few MiB at most. The result is empty after the last
    /// record.
    ///
    /// Fails with [`Error::Corrupt`] if a record is damaged, and with [`Error::Interrupted`] if another
    /// member's snapshot has replaced the content, so that the rest is gone.
    pub fn next_records(&mut self) -> Result<Vec<(RevKey, Bytes)>> {
        let page = self.next_page(Page::USUAL.bytes)?;
        Ok(page.into_iter().map(|(summary, pair)| (summary.key, pair)).collect())
    }

    /// Like [`next_records`](Content::next_records), but includes checksums and stops after about `bytes`
    /// bytes.
    pub(crate) fn next_page(&mut self, bytes: usize) -> Result<Vec<(Summary, Bytes)>> {
        let limits = Page { pairs: RECORDS_AT_ONCE, bytes };
        let Some(from) = self.next else {
            return Ok(Vec::new());
        };
        let page = self.records.scan_hashed(from, self.revision, limits)?;
        Content::check_installs(&self.records, self.installs)?;
        self.next = page.last().and_then(|(last, _)| last.key.revision().next());
        Ok(page)
    }
}
