//! The operating system's disk.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use super::{Disk, DiskFile, DiskLock};

/// A [`Disk`] backed by the real file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk {
    skips_syncs: bool,
}

impl RealDisk {
    /// A disk whose syncs return at once and do nothing, for `--unsafe-no-fsync`. The system keeps all
    /// written data if the process dies, and may lose any part if the machine does.
    pub fn unsynced() -> RealDisk {
        RealDisk { skips_syncs: true }
    }

    fn file(self, file: File) -> Arc<dyn DiskFile> {
        Arc::new(RealFile { file, disk: self })
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
    disk: RealDisk,
}

#[derive(Debug)]
struct RealLock(#[expect(dead_code, reason = "held for its lock")] File);

impl DiskLock for RealLock {}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            // Restrict the file itself, because a separate `--wal-dir` may be readable by other users.
            .mode(0o600)
            .open(path)?;
        Ok(self.file(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(self.file(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if self.skips_syncs {
            return Ok(());
        }
        kvd_base::directory::sync(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // Skip names that are not UTF-8, which kvd never creates.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        file.try_lock().map_err(io::Error::from)?;
        Ok(Box::new(RealLock(file)))
    }
}

/// Reads from `offset` until `buffer` is full or the file ends, and returns the number of bytes read. Retries
/// once after an error.
pub(crate) fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled_bytes = 0;
    let mut has_failed = false;
    while filled_bytes < buffer.len() {
        match file.read_at(&mut buffer[filled_bytes..], offset + filled_bytes as u64) {
            Ok(0) => break,
            Ok(read) => filled_bytes += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if has_failed => return Err(error),
            Err(_) => has_failed = true,
        }
    }
    Ok(filled_bytes)
}

impl DiskFile for RealFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        read_up_to(&self.file, buffer, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.disk.skips_syncs {
            return Ok(());
        }
        self.file.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn preallocate(&self, bytes: u64) -> io::Result<()> {
        let size = self.size()?;
        if size >= bytes {
            return Ok(());
        }
        kvd_os::grow(&self.file, size, bytes)
    }

    fn is_unlinked(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.nlink() == 0)
    }

    fn drop_cache(&self) {
        // This is only a hint, so a failure does no harm.
        let _ = kvd_os::evict(&self.file, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_what_is_written_and_reserved() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = RealDisk::default();
        let path = dir.path().join("a");
        let file = disk.create(&path).expect("create");
        file.write_at(b"hello", 3).expect("write");
        file.preallocate(100).expect("preallocate");
        assert_eq!(file.size().expect("size"), 100);
        let mut buffer = [9; 10];
        assert_eq!(file.read_at(&mut buffer, 0).expect("read"), 10);
        assert_eq!(&buffer, b"\0\0\0hello\0\0");
        assert_eq!(file.read_at(&mut buffer, 95).expect("read at the end"), 5);
        assert_eq!(disk.create(&path).expect_err("exists").kind(), io::ErrorKind::AlreadyExists);
        disk.rename(&path, &dir.path().join("b")).expect("rename");
        disk.sync_dir(dir.path()).expect("sync the directory");
        assert_eq!(disk.list(dir.path()).expect("list"), ["b"]);
    }

    #[test]
    fn a_second_lock_is_refused_until_the_first_ends() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("lock");
        let disk = RealDisk::default();
        let first = disk.lock(&path).expect("first");
        let refused = disk.lock(&path).expect_err("second");
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        drop(first);
        disk.lock(&path).expect("after release");
    }

    #[test]
    fn an_unsynced_disk_never_syncs() {
        // A real sync would fail on `/dev/null` and on a missing directory.
        let device = Path::new("/dev/null");
        let missing = Path::new("/missing");
        let sync = |disk: RealDisk| {
            let file = disk.open(device).expect("opens");
            (file.sync_data().is_ok(), disk.sync_dir(missing).is_ok())
        };
        assert_eq!(sync(RealDisk::default()), (false, false));
        assert_eq!(sync(RealDisk::unsynced()), (true, true));
    }
}
