//! The process's memory: its default limit, how much a full store needs, and `--memory-mlock`.
//!
//! With `--memory-mlock`, each page is locked when it is first used, including pages mapped later. The kernel
//! counts all mapped memory against `RLIMIT_MEMLOCK`, so a finite limit could make an allocation fail at any
//! time. The member therefore refuses to start under such a limit.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use kvd_member::limits::{MEMORY_PERCENT, MEMORY_WITHOUT_INDEX};
use kvd_os::cgroup::Cgroups;
use tracing::warn;

use crate::reexec;

/// The buffer of unflushed writes may use `memory limit / WRITE_BACK_DIVISOR`.
const WRITE_BACK_DIVISOR: u64 = 16;
const WRITE_BACK_BYTES_MIN: usize = 4 << 20;
/// The ratio of a store's size to the size of its in-memory index, assuming 1 KiB per key-value pair and 128
/// bytes per index entry (for a 44-byte key). Deleting every key grows the index by a fifth, which the
/// headroom above `--memory-limit` covers.
pub(crate) const STORE_TO_INDEX_RATIO: u64 = 8;

/// Events queued for watchers may use `memory limit / WATCH_EVENTS_DIVISOR`.
const WATCH_EVENTS_DIVISOR: u64 = 8;

/// Sets how many milliseconds the allocator keeps freed memory before it returns it to the system.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";

/// Makes the allocator return freed memory promptly if the container or machine is small. Call this before
/// reading any input: the allocator reads its settings before `main`, so the process must re-execute itself.
///
/// The default delay of one second saves page faults, but holds about 50 MiB while a snapshot arrives. Larger
/// members have room for that in [`MEMORY_WITHOUT_INDEX`], of which a small member reserves only a part.
pub fn configure_allocator() -> io::Result<()> {
    let is_small = default_limit() < 2 * MEMORY_WITHOUT_INDEX;
    if !is_small || std::env::var_os(PURGE_DELAY_VARIABLE).is_some() {
        return Ok(());
    }
    let mut command = reexec::command();
    // After `ld-linux.so kvd`, the running executable is the loader, and its own arguments are lost.
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    if program.as_encoded_bytes().starts_with(b"ld-") {
        return Err(io::Error::other("it was started through the dynamic loader"));
    }
    Err(command.env(PURGE_DELAY_VARIABLE, "10").exec())
}

/// Returns how many bytes of events may be queued for watchers, given a memory limit of `limit` bytes.
pub fn watch_bytes(limit: u64) -> usize {
    usize::try_from(limit / WATCH_EVENTS_DIVISOR).unwrap_or(usize::MAX)
}

/// Returns the default of `--memory-limit`, in bytes.
pub fn default_limit() -> u64 {
    available() / 100 * MEMORY_PERCENT
}

/// Returns the memory of the container or the machine in bytes, or `u64::MAX` if it is unknown.
pub fn available() -> u64 {
    let Some(procfs) = kvd_os::procfs() else {
        return u64::MAX;
    };
    let meminfo = fs::read_to_string(procfs.join("meminfo")).unwrap_or_default();
    Cgroups::of_this_process()
        .lowest_memory_limit()
        .min(parse_mem_total(&meminfo).unwrap_or(u64::MAX))
}

/// Returns how many bytes of applied writes the store may buffer before they are flushed, given a memory
/// limit of `limit` bytes. After a crash, unflushed writes are replayed from the log.
pub fn write_back_bytes(limit: u64) -> usize {
    let default_bytes = kvd_mvcc::Options::default().unflushed_bytes_max;
    usize::try_from(limit / WRITE_BACK_DIVISOR)
        .map_or(default_bytes, |part| part.clamp(WRITE_BACK_BYTES_MIN, default_bytes))
}

/// Warns if the memory is too small for the index of a store as large as its quota.
pub fn check_quota(quota: u64) {
    let needed_bytes = memory_needed(quota);
    let available_bytes = available();
    if needed_bytes > available_bytes {
        warn!(
            "quota-size-bytes" = quota,
            "memory-bytes" = available_bytes,
            "needed-memory-bytes" = needed_bytes,
            "the member may run out of memory before the store reaches its quota, because the key \
             index is kept in memory: raise the memory limit or lower --quota-backend-bytes"
        );
    }
}

/// Estimates a member's memory use, in bytes, when its store has grown to `quota` bytes.
fn memory_needed(quota: u64) -> u64 {
    MEMORY_WITHOUT_INDEX.saturating_add(quota / STORE_TO_INDEX_RATIO)
}

/// Reads the line `MemTotal:  1234 kB`.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let total_text = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(total_text.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// Locks the process's current and future pages in memory, so that they are never swapped out.
///
/// Fails if the amount of lockable memory is limited, or the kernel rejects the request.
pub fn lock() -> Result<()> {
    if let Some(bytes) = kvd_os::lockable_bytes() {
        bail!(
            "--memory-mlock: the process may lock only {bytes} bytes of memory: lift the limit \
             (ulimit -l unlimited, LimitMEMLOCK=infinity) or grant CAP_IPC_LOCK"
        );
    }
    kvd_os::lock_memory().context("--memory-mlock: locking the memory failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_store_needs_memory_for_its_index() {
        assert_eq!(memory_needed(2 << 30), 384 << 20);
        assert_eq!(memory_needed(u64::MAX), MEMORY_WITHOUT_INDEX + u64::MAX / 8);
    }

    #[test]
    fn the_memory_of_the_machine_is_read_in_bytes() {
        assert_eq!(parse_mem_total("MemTotal:       16 kB\nMemFree: 1 kB"), Some(16384));
    }
}
