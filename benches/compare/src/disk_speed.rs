//! Measures the disk under the data directories. Latencies from two machines are comparable only if their
//! disks are.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde::Serialize;

use crate::usage::percentile_ms;

const SYNCS: usize = 500;
const APPEND_KIB: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const SETTLE_SECONDS_MAX: usize = 30;
/// A disk has settled if it keeps up with the probe.
const SETTLED_P99_MS: f64 = 20.0;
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

/// Appends and syncs at a steady rate for `length`, and returns the p99 in milliseconds. Like a write's
/// latency, it counts from the time when the append was due.
pub async fn probe(folder: PathBuf, length: Duration) -> io::Result<f64> {
    let mut file = tempfile::tempfile_in(folder)?;
    tokio::task::spawn_blocking(move || {
        let start = Instant::now();
        let mut due = start;
        let mut latencies = Vec::new();
        while due < start + length {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            file.write_all(&[1; APPEND_KIB << 10])?;
            file.sync_data()?;
            latencies.push(due.elapsed());
            due += PROBE_INTERVAL;
        }
        Ok(percentile_ms(&mut latencies, 99))
    })
    .await?
}

/// Flushes the page cache, and waits until syncs in `folder` are quick again.
pub async fn settle(folder: &Path) -> io::Result<()> {
    tokio::task::spawn_blocking(rustix::fs::sync).await?;
    for _ in 0..SETTLE_SECONDS_MAX {
        if probe(folder.into(), Duration::from_secs(1)).await? < SETTLED_P99_MS {
            return Ok(());
        }
    }
    eprintln!("the disk has not settled after {SETTLE_SECONDS_MAX} s; measuring anyway");
    Ok(())
}
