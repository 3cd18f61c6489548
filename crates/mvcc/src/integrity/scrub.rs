//! Reads an open store back from the disk, to find damage before a client or a peer needs the data.
//!
//! ```text
//! 1  reload the engine's files into the page cache, and open the engine again, which empties its cache
//! 2  check the position, the small tables and the manifest
//! 3  reload each segment, and check its records and its footer
//! ```

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::options::EngineKind;
use crate::storage::generation::reload_engine;
use crate::storage::page_cache::Pause;
use crate::store::Store;

impl Store {
    /// Reads all files back from the disk and verifies them, while reads and writes continue. Call it from a
    /// thread that may block. Damage that a segment rewrite can repair is reported as a
    /// [finding](Store::take_findings).
    ///
    /// Fails with [`Error::Corrupt`] on other damage, which also fails the store, with [`Error::Closed`] if
    /// `pause` returns false or the store closes, or on an I/O error.
    pub fn scrub(&self, pause: Pause<'_>) -> Result<()> {
        let write_back = &self.parts().records.write_back;
        let engine_kind = write_back.options.engine;
        let files = {
            let directory = write_back.directory.lock();
            let directory = directory.as_ref().ok_or(Error::Closed)?;
            if engine_kind != EngineKind::Memory {
                write_back.report_damage(directory.check(engine_kind))?;
            }
            directory.generation_dir()
        };
        write_back.report_damage(reload_engine(&files, pause))?;
        {
            let generation = write_back.lock_generation()?;
            write_back.fail_unless_closed(generation.engine.reopen())?;
            let mut checked = generation.check_engine();
            if matches!(checked, Err(Error::Corrupt { .. })) {
                // Read it once more, in case the disk's error was transient.
                write_back.report_damage(reload_engine(&files, &mut || true))?;
                write_back.fail_unless_closed(generation.engine.reopen())?;
                checked = generation.check_engine();
            }
            write_back.report_damage(checked)?;
        }
        let segments = write_back.segments();
        let mut checked = segments.check(&mut || {
            write_back.wake_repair_task();
            pause()
        });
        write_back.wake_repair_task();
        if write_back.options.on_wait.is_none() {
            checked = checked.and_then(|()| segments.ensure_intact());
        }
        // If a snapshot was installed meanwhile, it removed these files, and their errors no longer matter.
        if Arc::ptr_eq(&segments, &write_back.segments()) {
            write_back.report_damage(checked)
        } else {
            Ok(())
        }
    }
}
