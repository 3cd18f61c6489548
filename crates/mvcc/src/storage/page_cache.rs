//! Evicts files from the page cache and reads them again, so that a check sees what is really on the disk.
//!
//! Only one piece of a file is evicted at a time, so that client reads stay fast.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::backend::read_error;
use crate::error::{Error, Result};

/// Files are evicted in aligned pieces of this size. The kernel evicts only whole folios, and none is larger.
const PIECE_BYTES: u64 = 2 << 20;

/// Called between the steps of an integrity check. It may sleep to slow the check, or return false to cancel
/// it.
pub type Pause<'a> = &'a mut dyn FnMut() -> bool;

/// Reads all files below `path` from the disk into the page cache. Skips files that disappear, because
/// engines and rewrites replace them.
pub(crate) fn reload(path: &Path, pause: Pause<'_>) -> Result<()> {
    if !path.is_dir() {
        return match read_file(path, pause) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::Closed),
            Err(error) => ignore_not_found(path, error),
        };
    }
    match fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(entries) => entries.iter().try_for_each(|it| reload(&it.path(), pause)),
        Err(error) => ignore_not_found(path, error),
    }
}

fn ignore_not_found(path: &Path, error: io::Error) -> Result<()> {
    match error.kind() {
        ErrorKind::NotFound => Ok(()),
        _ => Err(read_error(path, error)),
    }
}

/// Evicts and rereads one file. Returns false if `pause` cancelled the read.
fn read_file(path: &Path, pause: Pause<'_>) -> io::Result<bool> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut piece = vec![0; length.min(PIECE_BYTES) as usize];
    for offset in (0..length).step_by(PIECE_BYTES as usize) {
        evict(&file, offset, PIECE_BYTES)?;
        file.read_at(&mut piece, offset).or_else(|_| file.read_at(&mut piece, offset))?;
        if !pause() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Evicts `length` bytes at `offset` from the page cache, extended to multiples of `PIECE_BYTES`.
pub(crate) fn evict(file: &File, offset: u64, length: u64) -> io::Result<()> {
    let start = offset - offset % PIECE_BYTES;
    let length = (offset + length).next_multiple_of(PIECE_BYTES) - start;
    kvd_os::evict(file, start, length)
}
