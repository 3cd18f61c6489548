//! The operating system's statistics for this process, under the names that Prometheus' client libraries use.
//!
//! Source: Linux `proc(5)`. On other systems, the values from `/proc` are zero.

use std::cell::Cell;
use std::fs;
use std::io::Read;
use std::time::{Duration, Instant};

use prometheus::{Counter, IntGauge, Registry};
use rustix::process::{Resource, getrlimit};

use super::table::{register, to_gauge_value};

/// Clock ticks per second in `/proc`. Linux uses 100 on every architecture.
const TICKS_PER_SECOND: f64 = 100.0;

/// A snapshot of the process's resource usage.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessStats {
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// Resident anonymous memory (heap and stacks), in bytes.
    pub private_bytes: u64,
    /// Address space in bytes.
    pub virtual_bytes: u64,
    /// Limit of the address space in bytes. `u64::MAX` means no limit.
    pub virtual_max_bytes: u64,
    /// CPU time used, in seconds.
    pub cpu_seconds: f64,
    /// When the process started, in seconds since 1970.
    pub start_seconds: f64,
    /// Open file descriptors.
    pub open_fds: u64,
    /// Limit of open file descriptors.
    pub max_fds: u64,
}

impl ProcessStats {
    /// Reads the current values. A value that cannot be read is 0.
    pub fn read() -> ProcessStats {
        let status = read_proc_file("self/status");
        let stat = read_proc_file("self/stat");
        let system_stat = read_proc_file("stat");
        let listing = kvd_os::procfs().and_then(|procfs| fs::read_dir(procfs.join("self/fd")).ok());
        // Subtract the descriptor that is open to list the directory.
        let open_fds = listing.map_or(0, |dir| dir.count().saturating_sub(1));
        ProcessStats {
            resident_bytes: parse_status_bytes(&status, "VmRSS:"),
            private_bytes: parse_status_bytes(&status, "RssAnon:"),
            virtual_bytes: parse_status_bytes(&status, "VmSize:"),
            virtual_max_bytes: getrlimit(Resource::As).current.unwrap_or(u64::MAX),
            cpu_seconds: cpu_seconds(&stat),
            start_seconds: parse_boot_time(&system_stat)
                + parse_stat_field(&stat, 22) / TICKS_PER_SECOND,
            open_fds: open_fds as u64,
            max_fds: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        }
    }
}

/// Reads the CPU time of this process in seconds, and its resident memory in bytes.
pub(super) fn cpu_and_resident_memory() -> (f64, u64) {
    let resident_bytes = parse_status_bytes(&read_proc_file("self/status"), "VmRSS:");
    (cpu_seconds(&read_proc_file("self/stat")), resident_bytes)
}

fn cpu_seconds(stat: &str) -> f64 {
    (parse_stat_field(stat, 14) + parse_stat_field(stat, 15)) / TICKS_PER_SECOND
}

/// Returns the process's resident anonymous memory in bytes. The value is cached for a few milliseconds.
///
/// Returns `None` if the system does not report it, as in gVisor, where `VmRSS` is far too high to use.
pub fn cached_anonymous_memory() -> Option<u64> {
    const CACHE_TTL: Duration = Duration::from_millis(5);
    thread_local! {
        static READING: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
    }
    let reading = READING.get().filter(|(at, _)| at.elapsed() < CACHE_TTL);
    let (at, bytes) = reading.unwrap_or_else(|| (Instant::now(), read_anonymous_memory()));
    READING.set(Some((at, bytes)));
    (bytes > 0).then_some(bytes)
}

fn read_anonymous_memory() -> u64 {
    parse_status_bytes(&read_proc_file("self/status"), "RssAnon:")
}

/// Returns the content of a file in `/proc`, or an empty string on failure. It avoids [`fs::read_to_string`],
/// which would make many small reads because these files report a size of 0.
fn read_proc_file(name: &str) -> String {
    let Some(path) = kvd_os::procfs().map(|procfs| procfs.join(name)) else {
        return String::new();
    };
    let mut text = String::with_capacity(4096);
    let read = fs::File::open(path).and_then(|mut file| file.read_to_string(&mut text));
    read.map(|_| text).unwrap_or_default()
}

/// Reads a line such as `VmRSS:  1234 kB`. Returns the value in bytes.
fn parse_status_bytes(status: &str, name: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next());
    number.and_then(|number| number.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// Reads field `number` of `/proc/self/stat`, counting from 1. The second field is the program's name in
/// parentheses. It may contain spaces, so later fields are counted from the closing parenthesis.
fn parse_stat_field(stat: &str, number: usize) -> f64 {
    let rest = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let text = rest.split_whitespace().nth(number.saturating_sub(3));
    text.and_then(|text| text.parse().ok()).unwrap_or(0.0)
}

/// Reads the boot time from `/proc/stat`, in seconds since 1970.
fn parse_boot_time(stat: &str) -> f64 {
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "));
    line.and_then(|text| text.trim().parse().ok()).unwrap_or(0.0)
}

/// The process's metrics.
pub(super) struct ProcessMetrics {
    resident: IntGauge,
    virtual_bytes: IntGauge,
    /// A float, because the limit may be too large for an integer gauge.
    virtual_max: prometheus::Gauge,
    cpu: Counter,
    start: prometheus::Gauge,
    open_fds: IntGauge,
    max_fds: IntGauge,
    os_fd_used: IntGauge,
    os_fd_limit: IntGauge,
}

impl ProcessMetrics {
    pub(super) fn register(registry: &Registry) -> ProcessMetrics {
        let int = |name, help| register(registry, IntGauge::new(name, help));
        let float = |name, help| register(registry, prometheus::Gauge::new(name, help));
        let cpu = Counter::new(
            "process_cpu_seconds_total",
            "Total user and system CPU time spent in seconds.",
        );
        ProcessMetrics {
            resident: int("process_resident_memory_bytes", "Resident memory size in bytes."),
            virtual_bytes: int("process_virtual_memory_bytes", "Virtual memory size in bytes."),
            virtual_max: float(
                "process_virtual_memory_max_bytes",
                "Maximum amount of virtual memory available in bytes.",
            ),
            cpu: register(registry, cpu),
            start: float(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds.",
            ),
            open_fds: int("process_open_fds", "Number of open file descriptors."),
            max_fds: int("process_max_fds", "Maximum number of open file descriptors."),
            os_fd_used: int("os_fd_used", "The number of used file descriptors."),
            os_fd_limit: int("os_fd_limit", "The file descriptor limit."),
        }
    }

    /// Updates the metrics from the current statistics.
    pub(super) fn refresh(&self) {
        let stats = ProcessStats::read();
        self.resident.set(to_gauge_value(stats.resident_bytes));
        self.virtual_bytes.set(to_gauge_value(stats.virtual_bytes));
        self.virtual_max.set(stats.virtual_max_bytes as f64);
        // Concurrent scrapes may finish in any order, and a counter must never decrease.
        self.cpu.inc_by((stats.cpu_seconds - self.cpu.get()).max(0.0));
        self.start.set(stats.start_seconds);
        self.open_fds.set(to_gauge_value(stats.open_fds));
        self.max_fds.set(to_gauge_value(stats.max_fds));
        self.os_fd_used.set(to_gauge_value(stats.open_fds));
        self.os_fd_limit.set(to_gauge_value(stats.max_fds));
    }
}
