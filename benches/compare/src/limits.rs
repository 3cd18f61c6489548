//! Runs a member with less memory than its store needs.
//!
//! A cgroup limits the member's memory, including its page cache. A preloaded library can also delay the
//! reads that miss the cache, as a cloud disk does.

use std::fs;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

/// The limits of each member.
#[derive(Clone, Copy, Debug, Default, Serialize, clap::Args)]
pub struct Limits {
    /// Limits the memory of each member, including its page cache. Requires permission to create cgroups.
    /// Also applies to the workloads `scale` and `leases`.
    #[arg(long, value_name = "MIB")]
    pub memory_mib: Option<NonZeroU32>,
    /// Adds 1 ms to each pread that misses the page cache. Read-ahead is not delayed, and neither is etcd,
    /// which reads through mmap. Requires --memory-mib, cc and a dynamically linked kvd.
    #[arg(long, requires = "memory_mib")]
    pub cold_reads: bool,
}

/// Compiles the library that delays cold reads into `folder`, and returns its path for `LD_PRELOAD`.
pub fn build_cold_reads(folder: &Path) -> Result<PathBuf> {
    let source = folder.join("cold_reads.c");
    let library = source.with_extension("so");
    fs::write(&source, include_str!("cold_reads.c"))?;
    let status = Command::new("cc")
        .args(["-std=gnu23", "-O2", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status()
        .context("--cold-reads: cannot run cc")?;
    ensure!(status.success(), "--cold-reads: cc failed ({status})");
    Ok(library)
}
