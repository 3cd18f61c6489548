//! A small disk to fill.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

/// A tmpfs that stays mounted until this is dropped.
#[derive(Debug)]
pub struct Tmpfs {
    path: PathBuf,
}

impl Tmpfs {
    /// Mounts a tmpfs of `mebibytes` at `path`.
    pub fn mount(path: &Path, mebibytes: u32) -> Result<Tmpfs> {
        fs::create_dir_all(path)?;
        let size = format!("size={mebibytes}m");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "kvd-test"])
            .arg(path)
            .output()?;
        ensure!(mount.status.success(), "no small disk can be mounted: {mount:?}");
        let path = path.to_owned();
        Ok(Tmpfs { path })
    }

    /// Adds a file that leaves `mebibytes` free.
    pub fn leave_free(&self, mebibytes: u64) -> Result<()> {
        // Truncating the file first would let a member see an empty disk for a moment.
        let file =
            fs::File::options().create(true).append(true).open(self.path.join("other-files"))?;
        let file_system = rustix::fs::statvfs(&self.path)?;
        let free = file_system.f_bavail * file_system.f_frsize + file.metadata()?.len();
        ensure!(free > mebibytes << 20, "only {free} bytes are free");
        let size = free - (mebibytes << 20);
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, size)?;
        Ok(file.set_len(size)?)
    }

    /// Changes the size to `mebibytes`.
    pub fn resize(&self, mebibytes: u32) -> Result<()> {
        let output = Command::new("mount")
            .args(["-o", &format!("remount,size={mebibytes}m")])
            .arg(&self.path)
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // The unmount is lazy, because a member that a failed test left behind may still have open
        // files.
        drop(Command::new("umount").arg("-l").arg(&self.path).status());
    }
}
