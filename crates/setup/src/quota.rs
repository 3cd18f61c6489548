//! `--quota-backend-bytes=auto`: derives the quota from the disk size and the available memory.
//!
//! It uses the disk's total size, because the free space changes while the member runs.

use std::io;
use std::path::Path;

use kvd_mvcc::DiskSpace;
use kvd_server::Config;

use crate::memory::STORE_TO_INDEX_RATIO;

/// The disk must have room for this many copies of the store. A member that receives a snapshot or repairs
/// itself holds both the old and the new store. Room for a third copy is a margin for the log, which grows
/// during the transfer.
const STORE_COPIES: u64 = 3;
/// The space set aside for the log: `min(WAL_RESERVE_BYTES_MAX, disk size / WAL_RESERVE_DIVISOR)`.
const WAL_RESERVE_BYTES_MAX: u64 = 256 << 20;
const WAL_RESERVE_DIVISOR: u64 = 4;
const MIB: u64 = 1 << 20;

/// Sets the quota in `config`. Keeps the default quota if the disk size is unknown.
pub fn choose(config: &mut Config) {
    let disk_bytes = match disk_bytes(&config.data_dir) {
        Ok(bytes) => bytes,
        Err(error) => {
            let dir = config.data_dir.display();
            tracing::warn!(%error, %dir, "cannot determine the disk size: using the default quota");
            return;
        }
    };
    let quota = quota(disk_bytes, config.index_bytes_max());
    let memory_limit = config.memory_limit;
    tracing::info!(
        quota,
        disk_bytes,
        memory_limit,
        "derived the quota from the disk size and the memory limit"
    );
    config.quota_backend_bytes = i64::try_from(quota).unwrap_or(i64::MAX);
}

fn quota(disk_bytes: u64, index_bytes_max: u64) -> u64 {
    let disk_quota =
        (disk_bytes - WAL_RESERVE_BYTES_MAX.min(disk_bytes / WAL_RESERVE_DIVISOR)) / STORE_COPIES;
    let memory_quota = index_bytes_max.saturating_mul(STORE_TO_INDEX_RATIO);
    // Round down to whole MiB, but to at least 1 MiB, because a quota of 0 would select the default.
    (disk_quota.min(memory_quota) / MIB).max(1) * MIB
}

/// Returns the size of the file system of `data_dir`, which need not exist.
fn disk_bytes(data_dir: &Path) -> io::Result<u64> {
    let existing_dir = data_dir.ancestors().find(|dir| dir.exists());
    let size = DiskSpace::of(existing_dir.unwrap_or(Path::new(".")))?.size;
    size.ok_or_else(|| io::Error::other("the file system reports no size"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smaller_of_disk_and_memory_counts() {
        assert_eq!(quota(1024 * MIB, u64::MAX), 256 * MIB);
        assert_eq!(quota(400 * MIB, u64::MAX), 100 * MIB);
        assert_eq!(quota(1 << 40, 100 * MIB), 800 * MIB);
        assert_eq!(quota(0, 0), MIB);
    }
}
