//! Mends single records of an open store with copies that its owner fetches.
//!
//! ```text
//!  a read fails twice ─► wanted ─► poll_damage ─────► the owner asks its peers ─► Store::mend ─► rewrite
//!                          └─ the reader waits                    └─ none has it ─► Store::give_up
//! ```

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::integrity::local_digest::Summary;
use crate::revision::RevKey;
use crate::storage::pipeline::WriteBack;
use crate::storage::segments::Segments;
use crate::store::Store;

/// Time after a finding until which reads wait. Later ones fail at once, because they share their threads.
const BRIEF: Duration = Duration::from_millis(250);
/// Time after which a patient read fails the store. The owner gives up much sooner, unless it is stuck.
const PATIENCE: Duration = Duration::from_secs(60);
/// Time between two looks of a reader that waits.
const POLL: Duration = Duration::from_millis(2);

thread_local! {
    static IS_PATIENT: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, whose reads on this thread wait for a damaged record until it is mended or the store fails.
pub fn patiently<T>(work: impl FnOnce() -> T) -> T {
    let before = IS_PATIENT.replace(true);
    let result = work();
    IS_PATIENT.set(before);
    result
}

/// The news about damage in the segments.
#[derive(Debug, Default)]
pub struct Findings {
    /// The first problem of each newly damaged segment. After a salvage, the records that it has left out.
    pub problems: Vec<String>,
    /// Number of damaged segments that have been rewritten.
    pub repairs: u64,
}

impl WriteBack {
    /// Runs `read` until it meets no wanted record, or may wait no longer.
    pub(crate) fn read_mended<T>(
        &self,
        segments: &Segments,
        mut read: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        loop {
            match read() {
                Err(error @ Error::Corrupt { .. }) => {
                    if !self.await_patches(segments)? {
                        return Err(error);
                    }
                }
                other => return other,
            }
        }
    }

    /// Returns true once no record is wanted, and false if the reader may wait no longer.
    #[cold]
    fn await_patches(&self, segments: &Segments) -> Result<bool> {
        self.wake_mender();
        let Some(on_wait) = self.options.on_wait else {
            return self.report_damage(segments.expect_whole()).map(|()| false);
        };
        let is_patient = IS_PATIENT.get();
        let since = segments.damage.lock().wanted_since;
        let deadline = match since {
            Some(since) if !is_patient => since + BRIEF,
            _ => Instant::now() + PATIENCE,
        };
        self.patient_readers.fetch_add(is_patient.into(), Ordering::Relaxed);
        let mut is_mended = false;
        on_wait(&mut || loop {
            is_mended = segments.damage.lock().wanted.is_empty();
            if is_mended || Instant::now() >= deadline || self.control.lock().is_stopping() {
                return;
            }
            thread::sleep(POLL);
        });
        self.patient_readers.fetch_sub(is_patient.into(), Ordering::Relaxed);
        if is_patient && !is_mended && !self.control.lock().is_stopping() {
            self.report_damage(segments.expect_whole())?;
            return Ok(true);
        }
        Ok(is_mended)
    }

    pub(crate) fn wake_mender(&self) {
        if let Some(mender) = self.mender.lock().take() {
            mender.wake();
        }
    }
}

impl Store {
    fn write_back(&self) -> &Arc<WriteBack> {
        &self.parts().records.write_back
    }

    /// Is ready while there are findings or wanted records. Wakes only the task that has called last.
    pub fn poll_damage(&self, context: &Context<'_>) -> Poll<()> {
        *self.write_back().mender.lock() = Some(context.waker().clone());
        let segments = self.write_back().segments();
        let damage = segments.damage.lock();
        if damage.wanted.is_empty() && damage.findings.is_empty() && damage.repairs == 0 {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    /// Returns the findings since the last call.
    pub fn take_findings(&self) -> Findings {
        let segments = self.write_back().segments();
        let mut damage = segments.damage.lock();
        Findings {
            problems: std::mem::take(&mut damage.findings),
            repairs: std::mem::take(&mut damage.repairs),
        }
    }

    /// Reads the wanted records again, and returns those that stay damaged. Blocks.
    ///
    /// Errors: those of [`give_up`](Store::give_up), if their copies would take too much memory.
    pub fn wanted_records(&self) -> Result<Vec<Summary>> {
        let segments = self.write_back().segments();
        if segments.damage.lock().is_too_large() {
            self.give_up()?;
        }
        segments.retry_wanted();
        Ok(segments.wanted())
    }

    /// Uses `records` in place of damaged ones with the same checksums, and has their segments rewritten.
    pub fn mend(&self, records: &[(RevKey, Bytes)]) {
        self.write_back().segments().damage.lock().patch(records);
        self.write_back().wake_rewrite_thread();
    }

    /// Fails the store if records are wanted. Flushes it first, so that a salvage finds all changes. Blocks.
    ///
    /// Errors: [`Error::Corrupt`] with their keys; those of [`flush`](Store::flush).
    pub fn give_up(&self) -> Result<()> {
        self.flush()?;
        let write_back = self.write_back();
        write_back.report_damage(write_back.segments().expect_whole())
    }

    /// Returns true if a segment is known to be damaged, and has not been rewritten.
    pub fn has_damage(&self) -> bool {
        !self.write_back().segments().damage.lock().segments.is_empty()
    }

    /// Returns true while a [patient](patiently) read waits.
    pub fn is_awaiting_record(&self) -> bool {
        self.write_back().patient_readers.load(Ordering::Relaxed) > 0
    }

    /// Returns the pair of a record for another member, or `None` if this store has no good copy. Blocks.
    pub fn supply_record(&self, summary: Summary) -> Option<Bytes> {
        let recent = self.write_back().tail.read().get(&summary.key);
        recent
            .filter(|pair| Summary::of(summary.key, pair) == summary)
            .or_else(|| self.write_back().segments().read_intact(summary))
    }
}
