//! Frees disk space: copies the engine's content to a new generation without the unused space.
//!
//! ```text
//! 1  copy everything from the engine, which can still be read and written
//! 2  make the copy durable
//! 3  under the lock for writing to the engine: copy the changes since step 1, the small tables and
//!    the position, and make them durable
//! 4  switch CURRENT to the copy by a rename; readers use the new engine
//! 5  remove the old generation
//! ```
//!
//! Records never change, and none is removed during the copy because compaction is held back. So
//! copying them in order misses none. After a crash before step 4 the store has the old generation,
//! and after a crash later the new one. The other one is removed when the store is opened.
//!
//! Until step 3 no thread has to wait. During step 3 only the flush thread waits, and new changes
//! are appended to the tail.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::backend::{self, Backend, Batch, Page, schema};
use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::io::Io;
use crate::pipeline::{WriteBack, content_bytes};
use crate::records::Records;
use crate::revision::Revision;
use crate::scan::StoredRecord;
use crate::verify;

const PAGE: Page = Page {
    pairs: 1000,
    bytes: 1 << 20,
};
/// Maximum number of passes over new records before the flush thread must wait for the rest.
const PASSES: usize = 5;
/// Number of records that are few enough for the flush thread to wait for them.
const REST: u64 = 2_000;
/// Number of records between two log lines.
const PROGRESS_RECORDS: u64 = 1_000_000;

/// The result of a defragmentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defragmented {
    /// Bytes on disk before.
    pub before: u64,
    /// Bytes on disk after.
    pub after: u64,
}

/// A copy in progress.
struct Copy<'a> {
    write_back: &'a WriteBack,
    target: Box<dyn Backend>,
    /// The first revision that is not copied, or `None` after the highest.
    next: Option<Revision>,
    records: Digest,
}

impl Records {
    /// Copies the engine's content to a new generation and switches to it.
    ///
    /// Errors: [`Error::Engine`] and [`Error::Io`] if there is no room for the copy; the store
    /// continues to work. [`Error::Superseded`] if a snapshot is about to be installed.
    /// [`Error::Closed`], [`Error::Failed`].
    pub(crate) fn defragment(&self) -> Result<Defragmented> {
        let write_back = &self.write_back;
        let _rebuild = write_back.rebuild_guard();
        let _hold = self.compaction_hold();
        let before = write_back.with_engine(content_bytes)?;
        write_back.write_out()?;
        let files = {
            let directory = write_back.directory.lock();
            directory.as_ref().ok_or(Error::Closed)?.next_generation()?
        };
        self.copy_and_switch(&files)
            .inspect_err(|_| self.discard(&files))?;
        let after = write_back.with_engine(content_bytes)?;
        Ok(Defragmented { before, after })
    }

    /// Copies everything and switches to the copy.
    fn copy_and_switch(&self, files: &Path) -> Result<()> {
        let write_back = &*self.write_back;
        let options = &write_back.options;
        let target = backend::open(options.engine, files, options.engine_cache_bytes)?;
        let mut copy = Copy {
            write_back,
            target,
            next: Some(Revision::default()),
            records: Digest::default(),
        };
        for _ in 0..PASSES {
            let before = copy.records.count;
            // Ends at the current revision, because a writer may be faster than the copy.
            let written = write_back.io.lock().written.clone();
            let to = written.unwrap_or_default().revision;
            copy.records(|from| write_back.scan(from, to, PAGE))?;
            copy.target.flush()?;
            if copy.records.count - before <= REST {
                break;
            }
        }
        let old = {
            let io = write_back.io.lock();
            if let Some(message) = self.failure() {
                return Err(Error::Failed { message });
            }
            write_back.report_damage(copy.rest(&io))?;
            copy.target.flush()?;
            let mut guard = write_back.directory.lock();
            let directory = guard.as_mut().ok_or(Error::Closed)?;
            // If the switch fails, it is unknown which generation a crash would leave.
            directory
                .switch()
                .inspect_err(|error| write_back.fail(error))?;
            std::mem::replace(&mut *write_back.engine.write(), Arc::from(copy.target))
        };
        write_back.update_engine_bytes()?;
        if let Err(error) = old.close() {
            tracing::warn!(%error, "cannot close the replaced engine");
        }
        drop(old);
        if let Some(directory) = &*write_back.directory.lock() {
            directory.remove_others()?;
        }
        Ok(())
    }

    /// Removes an unusable copy.
    fn discard(&self, files: &Path) {
        let directory = self.write_back.directory.lock();
        let is_current = |dir: &crate::directory::Directory| dir.generation_dir() == *files;
        if directory.as_ref().is_some_and(|dir| !is_current(dir))
            && self.failure().is_none()
            && let Err(error) = std::fs::remove_dir_all(files)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, dir = %files.display(), "cannot remove an unusable copy");
        }
    }
}

impl Copy<'_> {
    /// Copies the records that `scan` returns, from the first one that is not copied.
    fn records(&mut self, scan: impl Fn(Revision) -> Result<Vec<StoredRecord>>) -> Result<()> {
        let started = Instant::now();
        while let Some(from) = self.next {
            // Entries after a snapshot cannot be applied until it is installed, so the installation
            // must not wait.
            if self.write_back.installs_waiting.load(Ordering::Acquire) > 0 {
                return Err(Error::Superseded);
            }
            let page = scan(from)?;
            let Some(last) = page.last() else { break };
            self.next = last.key.revision().next();
            let mut batch = Batch::default();
            for StoredRecord {
                raw: (key, sealed), ..
            } in page
            {
                self.records += schema::digest(&key, &sealed);
                let Digest { count, bytes, .. } = self.records;
                if count.is_multiple_of(PROGRESS_RECORDS) {
                    tracing::info!(records = count, bytes, took = ?started.elapsed(), "defragmenting");
                }
                batch.put(key, sealed);
            }
            self.target.write(&batch)?;
            self.target.maintain()?;
        }
        Ok(())
    }

    /// Copies the last records, the small tables and the position. The caller has locked `io`.
    fn rest(&mut self, io: &Io) -> Result<()> {
        let write_back = self.write_back;
        let engine = write_back.engine.read().clone();
        self.records(|from| write_back.scan_unsettled(&*engine, from, Revision::LAST, PAGE))?;
        self.records
            .expect(io.records, || "the records".to_owned())?;
        verify::read_tables(&*engine, io.written.as_ref(), |pairs| {
            let mut batch = Batch::default();
            pairs
                .into_iter()
                .for_each(|(key, sealed)| batch.put(key, sealed));
            self.target.write(&batch)
        })?;
        let mut batch = Batch::default();
        if let Some(written) = &io.written {
            schema::put_position(&mut batch, written);
        }
        self.target.write(&batch)
    }
}

#[cfg(test)]
mod tests;
