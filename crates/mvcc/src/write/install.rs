//! Replaces the content of an open store with a snapshot, in what readers see as one step.
//!
//! The rule is that **everything changes while the index is locked**: the records, the tables, the revisions,
//! what the backup may rely on, and the caller's permissions. A reader of the index therefore sees the old
//! state or the new one. A reader that bypasses the index must do one of these:
//!
//! - Begin with [`StoreParts::finished_installs`], and discard its result if that number has changed.
//! - Read the compacted revision under the lock afterwards, as watchers do.
//!
//! Readers block while the index is rebuilt, inside [`Options::on_wait`](crate::Options::on_wait). That
//! protects consensus but costs a thread per reader, so requests check [`Store::is_installing`] first.

use std::fs::File;
use std::path::Path;

use super::Writer;
use crate::compaction;
use crate::error::{Error, Result};
use crate::index::IndexContent;
use crate::index::restore::{build_index, resume};
use crate::options::Position;
use crate::parts::StoreParts;
use crate::storage::records::Prepared;
use crate::store::Store;
use crate::transfer::content::Content;

impl Writer {
    /// Verifies a snapshot file and replaces all data with it, as the state at `position`. On return the new
    /// data is durable and visible through every handle. A crash leaves either the old data or the new.
    ///
    /// Fails without changing anything if the file is damaged or in a newer format. Also fails on a storage
    /// error.
    pub fn install(&mut self, snapshot: &Path, position: Position) -> Result<()> {
        let mut file = File::open(snapshot).map_err(|error| Error::io(snapshot, error))?;
        self.switch_to(self.store().prepare(&mut file, position)?, || Ok(()))
    }

    /// Like [`install`](Writer::install), for a snapshot that [`Store::prepare`] has written. `load_tables`
    /// runs before any reader sees the new keys. It may read the new tables, but reading keys would deadlock.
    ///
    /// Fails on a storage error, or with the error of `load_tables`. The store is then unusable.
    pub fn switch_to<E: From<Error>>(
        &mut self,
        prepared: Prepared,
        load_tables: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let parts = &self.store.parts;
        self.jobs.clear();
        self.thinned_until = 0;
        parts.queue.interrupt();
        let _gate = parts.keep_gate.lock();
        let mut guard = parts.index.lock();
        parts.recent_digests.clear();
        // Free the old index first, because it may not fit into memory beside the new data.
        let recovered =
            parts.records.finish_install(prepared, || *guard = IndexContent::unreadable())?;
        let write_back = &parts.records.write_back;
        let mut state = write_back.report_damage(build_index(&write_back.segments()))?;
        let (finished, unfinished) = resume(&mut state, &recovered.tables)?;
        let index = recovered.position.as_ref().map_or(0, |at| at.index);
        let current = state.current();
        parts.edits.reset(index, finished, current);
        parts.ledger.replace(recovered.tables, recovered.position);
        self.open = false;
        parts.queue.set_finished(finished);
        load_tables()?;
        if let Some(job) = unfinished {
            compaction::resume(parts, job)?;
        }
        parts.index.replace(guard, state);
        // The catch-up thread may hold the hub's lock while it waits for the index, so this comes last.
        parts.hub.reset(current);
        parts.remember_digest(index);
        Ok(())
    }

    /// Sets [`Store::is_installing`], which also covers the caller's work around [`Writer::switch_to`].
    pub fn set_installing(&mut self, is_installing: bool) {
        self.parts().index.set_installing(is_installing);
    }
}

impl Store {
    /// Returns true while a read of keys may block for seconds, because a snapshot is being installed.
    pub fn is_installing(&self) -> bool {
        self.parts().index.is_installing()
    }
}

impl StoreParts {
    /// Waits for any installation in progress, and returns the number of installed snapshots.
    ///
    /// Fails with [`Error::Closed`] if an installation has failed.
    pub(crate) fn finished_installs(&self) -> Result<u64> {
        let index = self.index.read();
        index.check(index.current())?;
        Ok(Content::installs(&self.records))
    }

    /// Runs `read`, and runs it once more if a snapshot was installed meanwhile. Fails if that happens again.
    pub(crate) fn between_installs<T>(&self, read: impl Fn() -> Result<T>) -> Result<T> {
        let attempt = || {
            let installs = self.finished_installs()?;
            let result = read();
            Content::check_installs(&self.records, installs).map(|()| result)
        };
        attempt().or_else(|_| attempt())?
    }
}
