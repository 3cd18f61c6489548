//! Rotates a log file when it is full: `kvd.log` becomes `kvd-2006-01-02T15-04-05.000.log`, or with
//! compression `….log.gz`, and a new file begins.
//!
//! Another thread compresses and removes old files, so that lines do not wait for it.
//!
//! Source: gopkg.in/natefinch/lumberjack.v2, which etcd uses.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::SystemTime;

use chrono::{DateTime, Local, NaiveDateTime, Utc};
use flate2::Compression;
use flate2::write::GzEncoder;
use kvd_setup::settings::Rotation;

const MEGABYTE: u64 = 1024 * 1024;
/// A day in seconds.
const DAY: u64 = 24 * 3600;
/// Default size of a file, in megabytes.
const MAX_SIZE: u64 = 100;
/// The format of the time in an old file's name.
const TIME: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const COMPRESSED: &str = ".gz";

/// The current file.
pub(super) struct Rotating {
    file: File,
    size: u64,
    old: Old,
    cleaning: Option<JoinHandle<()>>,
}

/// The old files of a log.
#[derive(Clone)]
struct Old {
    path: PathBuf,
    rotation: Rotation,
}

impl Rotating {
    /// Opens `path` and appends to it. As in etcd, a missing directory is created.
    ///
    /// Fails if it cannot be opened.
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Rotating> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = append(path)?;
        Ok(Rotating {
            size: file.metadata()?.len(),
            file,
            old: Old { path: path.to_owned(), rotation },
            cleaning: None,
        })
    }

    /// Writes whole lines. Begins a new file first if they do not fit.
    ///
    /// Fails on a write error. If the file cannot be renamed, it keeps growing.
    pub(super) fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let max = match self.old.rotation.maxsize {
            0 => MAX_SIZE,
            megabytes => megabytes,
        };
        let length = lines.len() as u64;
        let rotated = if self.size > 0 && self.size + length > max.saturating_mul(MEGABYTE) {
            self.rotate()
        } else {
            Ok(())
        };
        self.file.write_all(lines)?;
        self.size += length;
        rotated
    }

    fn rotate(&mut self) -> io::Result<()> {
        fs::rename(&self.old.path, self.old.new_name())?;
        self.file = append(&self.old.path)?;
        self.size = 0;
        // Only one clean-up runs at a time. Files that it misses are cleaned up after the next
        // rotation.
        if self.cleaning.as_ref().is_none_or(JoinHandle::is_finished) {
            let old = self.old.clone();
            let thread = std::thread::Builder::new().name("kvd-log-old".into());
            self.cleaning = Some(thread.spawn(move || {
                if let Err(error) = old.clean() {
                    tracing::warn!(
                        %error,
                        "old log files cannot be cleaned up after a rotation, so they may \
                         fill the disk"
                    );
                }
            })?);
        }
        Ok(())
    }
}

/// Waits for a running compression.
impl Drop for Rotating {
    fn drop(&mut self) {
        if let Some(cleaning) = self.cleaning.take() {
            // The panic hook has printed a panic.
            let _panicked = cleaning.join();
        }
    }
}

/// Opens a file for appending.
///
/// Fails if it cannot be opened.
pub(super) fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).open(path)
}

impl Old {
    /// Returns the parts of an old file's name before and after the time.
    fn around_time(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default();
        let extension = match self.path.extension() {
            Some(extension) => format!(".{}", extension.to_string_lossy()),
            None => String::new(),
        };
        (format!("{}-", stem.to_string_lossy()), extension)
    }

    /// Returns a name that no old file has.
    fn new_name(&self) -> PathBuf {
        let (before, behind) = self.around_time();
        loop {
            let now = SystemTime::now();
            let time = if self.rotation.localtime {
                DateTime::<Local>::from(now).format(TIME).to_string()
            } else {
                DateTime::<Utc>::from(now).format(TIME).to_string()
            };
            let name = format!("{before}{time}{behind}");
            // If it is taken, the next millisecond has another name.
            if self.is_free(&name) && self.is_free(&format!("{name}{COMPRESSED}")) {
                return self.path.with_file_name(name);
            }
        }
    }

    fn is_free(&self, name: &str) -> bool {
        !self.path.with_file_name(name).exists()
    }

    /// Returns the old files with their times, newest first.
    fn list(&self) -> io::Result<Vec<(NaiveDateTime, PathBuf)>> {
        let folder = match self.path.parent() {
            Some(folder) if !folder.as_os_str().is_empty() => folder,
            _ => Path::new("."),
        };
        let (before, behind) = self.around_time();
        let mut old_files = Vec::new();
        for entry in folder.read_dir()? {
            let entry = entry?;
            let file_name = entry.file_name();
            let name = file_name.to_string_lossy();
            let plain = name.strip_suffix(COMPRESSED).unwrap_or(&name);
            let time = plain
                .strip_prefix(&before)
                .and_then(|name| name.strip_suffix(&behind))
                .and_then(|time| NaiveDateTime::parse_from_str(time, TIME).ok());
            old_files.extend(time.map(|time| (time, entry.path())));
        }
        old_files.sort_by(|a, b| b.cmp(a));
        Ok(old_files)
    }

    /// Removes files that are too old or too many, and compresses the others.
    fn clean(&self) -> io::Result<()> {
        let Rotation { maxage, maxbackups, localtime, compress, .. } = self.rotation;
        let maxbackups = usize::try_from(maxbackups).unwrap_or(0);
        let now = if localtime { Local::now().naive_local() } else { Utc::now().naive_utc() };
        for (place, (time, path)) in self.list()?.into_iter().enumerate() {
            let age = (now - time).to_std().unwrap_or_default();
            let is_old = maxage > 0 && age.as_secs() / DAY >= maxage.unsigned_abs();
            if is_old || (maxbackups > 0 && place >= maxbackups) {
                fs::remove_file(path)?;
            } else if compress && path.extension().is_none_or(|end| end != "gz") {
                compress_file(&path)?;
            }
        }
        Ok(())
    }
}

/// Replaces `path` by `path.gz`.
fn compress_file(path: &Path) -> io::Result<()> {
    let mut target = path.as_os_str().to_owned();
    target.push(COMPRESSED);
    let mut encoder = GzEncoder::new(File::create(&target)?, Compression::default());
    io::copy(&mut File::open(path)?, &mut encoder)?;
    encoder.finish()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn full_files_are_set_aside_compressed_and_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("kvd.log");
        let rotation =
            Rotation { maxsize: 1, maxbackups: 2, compress: true, ..Rotation::default() };
        fs::write(folder.path().join("kvd-other.log"), "not ours").expect("write");
        let lines = |letter: u8| vec![letter; 700 * 1024];
        for letter in *b"abcd" {
            let mut log = Rotating::open(&path, rotation.clone()).expect("open");
            log.write(&lines(letter)).expect("write");
        }
        assert_eq!(fs::read(&path).expect("read"), lines(b'd'));
        let old = Old { path: path.clone(), rotation };
        let kept = old.list().expect("list");
        let contents: Vec<Vec<u8>> = kept
            .iter()
            .map(|(_, path)| {
                let mut content = Vec::new();
                let mut decoder = GzDecoder::new(File::open(path).expect("open"));
                decoder.read_to_end(&mut content).expect("gzip");
                content
            })
            .collect();
        assert_eq!(contents, [lines(b'c'), lines(b'b')]);
        assert!(folder.path().join("kvd-other.log").exists());
    }
}
