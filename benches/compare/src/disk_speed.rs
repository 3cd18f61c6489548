//! Measures the disk under the data directories. Latencies from two machines are comparable only if their
//! disks are.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use serde::Serialize;

use crate::usage::percentile_ms;

const SYNCS: usize = 500;
const APPEND_KIB: usize = 4;
const THROUGHPUT_MIB: u32 = 256;

/// The latency of a small append with `fdatasync`, and the throughput of a large one.
#[derive(Clone, Debug, Serialize)]
pub struct DiskSpeed {
    sync_p50_ms: f64,
    sync_p99_ms: f64,
    write_mib_per_second: f64,
}

impl fmt::Display for DiskSpeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "disk: {APPEND_KIB} KiB append and sync p50 {:.2} ms, p99 {:.2} ms; sequential writes {:.0} MiB/s",
            self.sync_p50_ms, self.sync_p99_ms, self.write_mib_per_second
        )
    }
}

/// Times writes to a temporary file in `folder`.
pub fn measure(folder: &Path) -> io::Result<DiskSpeed> {
    let mut file = tempfile::tempfile_in(folder)?;
    // Some file systems compress.
    let mut noise = vec![0; 1 << 20];
    SmallRng::seed_from_u64(1).fill_bytes(&mut noise);
    let mut latencies = Vec::new();
    for _ in 0..SYNCS {
        let start = Instant::now();
        file.write_all(&noise[..APPEND_KIB << 10])?;
        file.sync_data()?;
        latencies.push(start.elapsed());
    }
    let start = Instant::now();
    for _ in 0..THROUGHPUT_MIB {
        file.write_all(&noise)?;
    }
    file.sync_data()?;
    Ok(DiskSpeed {
        write_mib_per_second: f64::from(THROUGHPUT_MIB) / start.elapsed().as_secs_f64(),
        sync_p50_ms: percentile_ms(&mut latencies, 50),
        sync_p99_ms: percentile_ms(&mut latencies, 99),
    })
}
