//! Keeps reads that miss the page cache away from threads that must not wait for the disk.
//!
//! Every lookup in the segments tries the page cache first. After a miss, a reader inside [`cached_only`]
//! fails, so that its caller can repeat the read on another thread. Any other reader, such as the one that
//! applies the log, waits inside [`Options::on_wait`](crate::Options::on_wait). While many reads are missing
//! the cache, every lookup counts as a miss, because even trying can block.

use std::cell::Cell;

use crate::error::{Error, Result};
use crate::revision::Revision;
use crate::storage::records::Records;
use crate::storage::segments::{Record, Segments, Source};

thread_local! {
    static IS_CACHED_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// A guard that restores the thread's previous `cached_only` setting when dropped, even after a panic.
struct RestoreMode(bool);

impl Drop for RestoreMode {
    fn drop(&mut self) {
        IS_CACHED_ONLY.set(self.0);
    }
}

/// Runs `read` so that it fails with [`Error::NotCached`] instead of waiting for the disk.
pub fn cached_only<T>(read: impl FnOnce() -> T) -> T {
    let _restore = RestoreMode(IS_CACHED_ONLY.replace(true));
    read()
}

impl Records {
    pub(crate) fn is_cold(&self) -> bool {
        self.write_back.segments().is_cold()
    }

    /// Reads the records at the ascending `revisions` from the segments, and passes each to `each` with its
    /// index in `revisions`. Tries the page cache first.
    pub(super) fn get_stored(
        &self,
        revisions: &[Revision],
        mut each: impl FnMut(usize, &Record<'_>),
    ) -> Result<()> {
        if revisions.is_empty() {
            return Ok(());
        }
        let segments = self.write_back.segments();
        let mut next = 0;
        let mut result = segments.get_each(revisions, Source::PageCache, |position, pair| {
            next = position + 1;
            each(position, pair);
        });
        if matches!(result, Err(Error::NotCached)) && !IS_CACHED_ONLY.get() {
            let on_wait = self.write_back.options.on_wait.unwrap_or(|wait| wait());
            on_wait(&mut || {
                result =
                    self.get_from_disk(&segments, &revisions[next..], &mut |position, pair| {
                        each(next + position, pair);
                    });
            });
        }
        result
    }

    fn get_from_disk(
        &self,
        segments: &Segments,
        revisions: &[Revision],
        each: &mut dyn FnMut(usize, &Record<'_>),
    ) -> Result<()> {
        // When the read is retried after a repair, `each` must not receive a record twice.
        let mut is_passed = vec![false; revisions.len()];
        self.write_back.read_with_repair(segments, || {
            segments.get_each(revisions, Source::Disk, |position, pair| {
                if !std::mem::replace(&mut is_passed[position], true) {
                    each(position, pair);
                }
            })
        })
    }
}
