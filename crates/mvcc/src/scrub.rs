//! Reads an open store back from the disk, to find damage before a client or a peer needs the data.
//!
//! ```text
//! 1  read each file past the page cache, which gets the disk's bytes in place of its own
//! 2  close the engine and open it again, which empties its cache
//! 3  check the small tables, and each record by a scan and by a lookup
//! ```
//!
//! The first step drops only one piece from the page cache at a time, so that clients' reads stay fast.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use crate::backend::read_error;
use crate::error::{Error, Result};
use crate::options::EngineKind;
use crate::revision::Revision;
use crate::store::Store;
use crate::verify;

/// Size of a piece of a file. The page cache has no larger unit, and drops only whole ones.
const PIECE_BYTES: u64 = 2 << 20;

/// Called between two steps of a scrub. It may sleep. It returns false to end the scrub.
pub type Pause<'a> = &'a mut dyn FnMut() -> bool;

impl Store {
    /// Reads all files back from the disk and checks them. Reads and writes continue. Call it from a thread
    /// that may block.
    ///
    /// Errors: [`Error::Corrupt`], after which the store has failed; [`Error::Closed`], also if `pause`
    /// returned false; other faults of this member.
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
        write_back.report_damage(read_files(&files, pause))?;
        let last = {
            let io = write_back.io.lock();
            if let Some(message) = self.failure() {
                return Err(Error::Failed { message });
            }
            let engine = write_back.engine.read().clone();
            match engine.reopen() {
                Err(Error::Closed) => return Err(Error::Closed),
                // After any other error the engine may be closed for good.
                reopened => reopened.inspect_err(|error| write_back.fail(error))?,
            }
            let tables = verify::read_tables(&*engine, io.written.as_ref(), |_| Ok(()));
            write_back.report_damage(tables)?;
            io.written.clone().unwrap_or_default().revision
        };
        let mut next = Some(Revision::default());
        while let Some(from) = next {
            if !pause() {
                return Err(Error::Closed);
            }
            next = write_back.check_page(from, last)?.and_then(Revision::next);
        }
        Ok(())
    }
}

/// Reads all files below `path` from the disk into the page cache. Skips files that disappear, because
/// engines replace them.
pub(crate) fn read_files(path: &Path, pause: Pause<'_>) -> Result<()> {
    let failed = |error: io::Error| match error.kind() {
        ErrorKind::NotFound => Ok(()),
        _ => Err(read_error(path, error)),
    };
    if !path.is_dir() {
        return match read_file(path, pause) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::Closed),
            Err(error) => failed(error),
        };
    }
    match fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => entries
            .iter()
            .try_for_each(|it| read_files(&it.path(), pause)),
        Err(error) => failed(error),
    }
}

/// Returns false if `pause` has ended the read.
fn read_file(path: &Path, pause: Pause<'_>) -> io::Result<bool> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut piece = vec![0; length.min(PIECE_BYTES) as usize];
    for offset in (0..length).step_by(PIECE_BYTES as usize) {
        fadvise(
            &file,
            offset,
            NonZeroU64::new(PIECE_BYTES),
            Advice::DontNeed,
        )?;
        file.read_at(&mut piece, offset)?;
        if !pause() {
            return Ok(false);
        }
    }
    Ok(true)
}
