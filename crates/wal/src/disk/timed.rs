//! Times every modifying disk call through [`kvd_base::disk_calls`], so that the member notices one that
//! hangs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvd_base::disk_calls::timed;

use super::{Disk, DiskFile, DiskLock};

#[derive(Debug)]
pub(crate) struct TimedDisk(pub(crate) Arc<dyn Disk>);

#[derive(Debug)]
struct TimedFile {
    file: Arc<dyn DiskFile>,
    /// Calls are reported under the directory's name, because the log renames files while they are open.
    dir: PathBuf,
}

fn with_timing(file: Arc<dyn DiskFile>, path: &Path) -> Arc<dyn DiskFile> {
    let dir = path.parent().unwrap_or(path).to_owned();
    Arc::new(TimedFile { file, dir })
}

impl Disk for TimedDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(with_timing(timed(path, || self.0.create(path))?, path))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(with_timing(self.0.open(path)?, path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        timed(from, || self.0.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        timed(path, || self.0.remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        timed(dir, || self.0.sync_dir(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.0.lock(path)
    }
}

impl DiskFile for TimedFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        timed(&self.dir, || self.file.write_at(bytes, offset))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        timed(&self.dir, || self.file.sync_data())
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        timed(&self.dir, || self.file.truncate(bytes))
    }

    fn preallocate(&self, bytes: u64) -> io::Result<()> {
        timed(&self.dir, || self.file.preallocate(bytes))
    }

    fn drop_cache(&self) {
        self.file.drop_cache();
    }

    fn is_unlinked(&self) -> bool {
        self.file.is_unlinked()
    }
}
