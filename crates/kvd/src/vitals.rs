//! Observes the process from outside the member: its crashes, its CPU limit and its client connections.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use kvd_base::clock::unix_seconds;
use kvd_net::serve::limits::ConnectionPermits;
use kvd_os::cgroup::CpuLimit;
use kvd_telemetry::metrics::Metrics;
use tracing::warn;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Crashes count together if they lie within this many seconds. Kubernetes waits up to five minutes between
/// two restarts.
const CRASH_WINDOW_SECONDS: u64 = 1800;

/// The file exists from a start until an orderly stop, and lists the times of recent starts after a crash. It
/// is not synced, because losing it only loses evidence.
fn marker_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/running")
}

/// Records a start, and returns the number of recent crashes since the last orderly stop.
pub(crate) fn record_start(data_dir: &Path) -> u32 {
    let path = marker_path(data_dir);
    let now = unix_seconds();
    let mut crashes = Vec::new();
    if let Ok(bytes) = fs::read(&path) {
        crashes.extend(String::from_utf8_lossy(&bytes).lines().flat_map(str::parse::<i64>));
        crashes.retain(|time| time.abs_diff(now) <= CRASH_WINDOW_SECONDS);
        crashes.push(now);
        warn!(
            recent_crashes = crashes.len(),
            "the member's previous process did not stop in an orderly way"
        );
    }
    let lines: String = crashes.iter().map(|time| format!("{time}\n")).collect();
    if let Err(error) = fs::write(&path, lines) {
        warn!(%error, "cannot write member/running: a crash of this process may go unreported");
    }
    crashes.len() as u32
}

/// Records that the process stops on purpose.
pub(crate) fn record_stop(data_dir: &Path) {
    if let Err(error) = fs::remove_file(marker_path(data_dir))
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(%error, "cannot remove member/running: the next start will count a crash");
    }
}

/// Samples the CPU limit and the client connections, of which `limit` may be open. Never returns.
pub(crate) async fn sample(metrics: Arc<Metrics>, connections: ConnectionPermits, limit: usize) {
    let mut ticks = kvd_raft::ticks::ticks(SAMPLE_INTERVAL);
    loop {
        ticks.tick().await;
        let cpu_limit = CpuLimit::of_this_process();
        let mut recent = metrics.recent.lock();
        recent.record_throttling(Instant::now(), cpu_limit);
        recent.connections = Some((limit.saturating_sub(connections.available_permits()), limit));
    }
}
