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

use bytes::Bytes;

use crate::backend::{self, Backend, Batch, Page, schema};
use crate::error::{Error, Result};
use crate::pipeline::{WriteBack, content_bytes};
use crate::records::Records;
use crate::revision::Revision;

const PAGE: Page = Page {
    pairs: 1000,
    bytes: 1 << 20,
};
const LAST: Revision = Revision::new(i64::MAX, i64::MAX);
/// Number of tries. A compaction that was running when it was held back may remove one more batch.
const ATTEMPTS: usize = 3;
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
    /// Key of the next record to copy.
    next: Bytes,
    records: u64,
    bytes: u64,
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
        for _ in 0..ATTEMPTS {
            write_back.write_out()?;
            let files = {
                let directory = write_back.directory.lock();
                directory.as_ref().ok_or(Error::Closed)?.next_generation()?
            };
            match self.copy_and_switch(&files) {
                Ok(true) => {
                    let after = write_back.with_engine(content_bytes)?;
                    return Ok(Defragmented { before, after });
                }
                Ok(false) => {
                    tracing::info!("records were removed during the copy: copying again");
                    self.discard(&files);
                }
                Err(error) => {
                    self.discard(&files);
                    return Err(error);
                }
            }
        }
        Err(Error::Engine {
            action: "copy the records",
            message: "they changed during each try".to_owned(),
        })
    }

    /// Copies everything and switches to the copy. Returns false if records were removed during the
    /// copy, so that it cannot be used.
    fn copy_and_switch(&self, files: &Path) -> Result<bool> {
        let write_back = &*self.write_back;
        let options = &write_back.options;
        let target = backend::open(options.engine, files, options.engine_cache_bytes)?;
        let mut copy = Copy {
            write_back,
            target,
            next: schema::record_bounds(Revision::default(), LAST).0,
            records: 0,
            bytes: 0,
        };
        for _ in 0..PASSES {
            let before = copy.records;
            // Ends at the current revision, because a writer may be faster than the copy.
            let written = write_back.io.lock().written.clone();
            copy.records(written.unwrap_or_default().revision)?;
            copy.target.flush()?;
            if copy.records - before <= REST {
                break;
            }
        }
        let old = {
            let io = write_back.io.lock();
            if let Some(message) = self.failure() {
                return Err(Error::Failed { message });
            }
            copy.records(LAST)?;
            if (copy.records, copy.bytes) != (io.records, io.live_bytes) {
                return Ok(false);
            }
            copy.tables_and_position()?;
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
        Ok(true)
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
    /// Copies the records up to `to` that were not copied before.
    fn records(&mut self, to: Revision) -> Result<()> {
        let (_, end) = schema::record_bounds(Revision::default(), to);
        let started = Instant::now();
        loop {
            let (from, write_back) = (self.next.clone(), self.write_back);
            // Entries after a snapshot cannot be applied until it is installed, so the installation
            // must not wait.
            if write_back.installs_waiting.load(Ordering::Acquire) > 0 {
                return Err(Error::Superseded);
            }
            let page = write_back.with_engine(|engine| engine.scan(&from, &end, PAGE))?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            self.next = after(last);
            let mut batch = Batch::default();
            for (key, sealed) in page {
                let (record, value) = schema::open_record(&key, &sealed)?;
                self.records += 1;
                self.bytes += (record.as_bytes().len() + value.len()) as u64;
                if self.records.is_multiple_of(PROGRESS_RECORDS) {
                    let (records, bytes) = (self.records, self.bytes);
                    tracing::info!(records, bytes, took = ?started.elapsed(), "defragmenting");
                }
                batch.put(key, sealed);
            }
            self.target.write(&batch)?;
            self.target.maintain()?;
        }
    }

    fn tables_and_position(&mut self) -> Result<()> {
        let (start, end) = schema::table_bounds();
        let (mut from, write_back) = (Bytes::from_static(start), self.write_back);
        loop {
            let page = write_back.with_engine(|engine| engine.scan(&from, end, PAGE))?;
            let Some((last, _)) = page.last() else { break };
            from = after(last);
            let mut batch = Batch::default();
            for (key, sealed) in page {
                schema::unseal(&key, &sealed)?;
                batch.put(key, sealed);
            }
            self.target.write(&batch)?;
        }
        let key = schema::position_key();
        if let Some(sealed) = write_back.with_engine(|engine| engine.get(&key))? {
            schema::unseal(&key, &sealed)?;
            let mut batch = Batch::default();
            batch.put(key, sealed);
            self.target.write(&batch)?;
        }
        Ok(())
    }
}

/// Returns the first key after `key`.
fn after(key: &Bytes) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests;
