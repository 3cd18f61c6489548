//! Reads the memory and CPU limits of this process's cgroups, and how close the cgroups are to them.
//!
//! Source: Linux `cgroups(7)`, versions 1 and 2.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The names that differ between cgroup v1 and v2. `limits` names the files that hold memory limits. The
/// other fields name lines of `memory.stat`.
struct MemoryControllerNames {
    limits: &'static [&'static str],
    processes: &'static [&'static str],
    sockets: &'static [&'static str],
    files: &'static [&'static str],
    kernel: &'static [&'static str],
}

const V1_MEMORY_NAMES: MemoryControllerNames = MemoryControllerNames {
    limits: &["memory.limit_in_bytes"],
    processes: &["total_rss"],
    // cgroup v1 does not count socket buffers towards the memory limit, and does not report unreclaimable
    // kernel memory separately.
    sockets: &[],
    files: &["total_shmem"],
    kernel: &[],
};
const V2_MEMORY_NAMES: MemoryControllerNames = MemoryControllerNames {
    limits: &["memory.max", "memory.high"],
    processes: &["anon"],
    sockets: &["sock"],
    files: &["shmem"],
    kernel: &["slab_unreclaimable", "kernel_stack", "pagetables"],
};
/// A memory limit of at least this value means "no limit": cgroup v1 reports that as a number near
/// `i64::MAX`.
const NO_LIMIT_THRESHOLD: u64 = 1 << 62;
const MOUNT_POINT: &str = "/sys/fs/cgroup";

/// The memory that a cgroup is charged for and that the kernel cannot reclaim without swap, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The memory limit in bytes that is set on this cgroup, ignoring the limits of its ancestors.
    pub limit: u64,
    /// The heaps and stacks of all its processes.
    pub processes: u64,
    /// The data in socket buffers.
    pub sockets: u64,
    /// Files on a tmpfs, and shared memory.
    pub files: u64,
    /// Page tables, kernel stacks and other objects of the kernel.
    pub kernel: u64,
}

impl MemoryUsage {
    /// Returns the sum that counts towards the limit.
    pub fn total(&self) -> u64 {
        self.processes + self.sockets + self.files + self.kernel
    }
}

/// The cgroups that can limit the memory of a process.
#[derive(Default)]
pub struct Cgroups(Vec<Hierarchy>);

struct Hierarchy {
    names: &'static MemoryControllerNames,
    /// The process's own cgroup, followed by its ancestors.
    folders: Vec<PathBuf>,
}

impl Cgroups {
    /// Returns this process's cgroups. The list is empty on a system without cgroups.
    pub fn of_this_process() -> Cgroups {
        Cgroups::parse(&own_cgroups(), Path::new(MOUNT_POINT))
    }

    /// Parses `list`, the text of `/proc/self/cgroup`. `root` is the mount point of the cgroup file system.
    fn parse(list: &str, root: &Path) -> Cgroups {
        Cgroups(list.lines().filter_map(|line| Hierarchy::parse(line, root)).collect())
    }

    /// Returns the lowest memory limit in bytes, including those of ancestors, or `u64::MAX` if there is
    /// none.
    pub fn lowest_memory_limit(&self) -> u64 {
        let limits = self.0.iter().flat_map(|hierarchy| {
            hierarchy.folders.iter().filter_map(|folder| hierarchy.read_memory_limit(folder))
        });
        limits.min().unwrap_or(u64::MAX)
    }

    /// Returns the memory usage of the process's own cgroup, or `None` if it has no limit or cannot be read.
    /// Parent cgroups are ignored, because most of their usage belongs to other containers.
    pub fn memory_usage(&self) -> Option<MemoryUsage> {
        self.0.iter().find_map(Hierarchy::memory_usage)
    }
}

impl Hierarchy {
    /// Parses a line of `/proc/self/cgroup`. Returns `None` if it does not describe the memory controller.
    fn parse(line: &str, root: &Path) -> Option<Hierarchy> {
        let names = if line.starts_with("0::") { &V2_MEMORY_NAMES } else { &V1_MEMORY_NAMES };
        Some(Hierarchy { names, folders: controller_folders(line, root, "memory")? })
    }

    fn read_memory_limit(&self, folder: &Path) -> Option<u64> {
        let texts = self.names.limits.iter().flat_map(|file| fs::read_to_string(folder.join(file)));
        texts
            .flat_map(|text| text.trim().parse::<u64>())
            .filter(|it| *it < NO_LIMIT_THRESHOLD)
            .min()
    }

    fn memory_usage(&self) -> Option<MemoryUsage> {
        let folder = self.folders.first()?;
        let limit = self.read_memory_limit(folder)?;
        let statistics = fs::read_to_string(folder.join("memory.stat")).ok()?;
        Some(MemoryUsage {
            limit,
            processes: sum_stat_fields(&statistics, self.names.processes),
            sockets: sum_stat_fields(&statistics, self.names.sockets),
            files: sum_stat_fields(&statistics, self.names.files),
            kernel: sum_stat_fields(&statistics, self.names.kernel),
        })
    }
}

/// A cgroup's CPU limit, and how often the cgroup has reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuLimit {
    /// The CPU time that the cgroup may use in each period.
    pub quota: Duration,
    /// The length of a period.
    pub period: Duration,
    /// Number of periods in which the cgroup has run.
    pub periods: u64,
    /// Number of periods in which it has used up its quota.
    pub throttled_periods: u64,
}

impl CpuLimit {
    /// Returns the lowest limit of this process's cgroup and its ancestors, or `None` if none can be read.
    pub fn of_this_process() -> Option<CpuLimit> {
        CpuLimit::lowest(&own_cgroups(), Path::new(MOUNT_POINT))
    }

    fn lowest(list: &str, root: &Path) -> Option<CpuLimit> {
        let folders = list.lines().filter_map(|line| controller_folders(line, root, "cpu"));
        let limits = folders.flatten().filter_map(|folder| CpuLimit::read(&folder));
        limits.min_by_key(|it| it.quota.as_nanos() * 1000 / it.period.as_nanos().max(1))
    }

    /// Returns `None` without a limit, which version 2 reports as `max`, and version 1 as -1.
    fn read(folder: &Path) -> Option<CpuLimit> {
        let read = |file| fs::read_to_string(folder.join(file)).ok();
        let text = read("cpu.max")
            .or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
        let mut times = text.split_whitespace().map(|it| it.parse().map(Duration::from_micros));
        let quota = times.next()?.ok()?;
        let period = times.next()?.ok()?;
        let statistics = read("cpu.stat")?;
        Some(CpuLimit {
            quota,
            period,
            periods: sum_stat_fields(&statistics, &["nr_periods"]),
            throttled_periods: sum_stat_fields(&statistics, &["nr_throttled"]),
        })
    }
}

/// Returns the text of `/proc/self/cgroup`, or an empty string.
fn own_cgroups() -> String {
    let list = crate::procfs().and_then(|it| fs::read_to_string(it.join("self/cgroup")).ok());
    list.unwrap_or_default()
}

/// Returns the folders of the cgroup in a line of `/proc/self/cgroup` and of its ancestors, or `None` if the
/// line is about other controllers.
fn controller_folders(line: &str, root: &Path, controller: &str) -> Option<Vec<PathBuf>> {
    let mut fields = line.splitn(3, ':').skip(1);
    let mount = match fields.next()? {
        "" => root.to_owned(),
        controllers if controllers.split(',').any(|it| it == controller) => root.join(controller),
        _ => return None,
    };
    // Inside a container, the listed path may exist only on the host. The container's own cgroup is then
    // mounted at the root.
    let groups = Path::new(fields.next()?.trim_start_matches('/')).ancestors();
    Some(groups.map(|group| mount.join(group)).filter(|folder| folder.is_dir()).collect())
}

/// Adds up the lines of a cgroup's statistics that have one of `names`.
fn sum_stat_fields(statistics: &str, names: &[&str]) -> u64 {
    let fields = statistics.lines().filter_map(|line| line.split_once(' '));
    fields.filter(|(name, _)| names.contains(name)).flat_map(|(_, it)| it.parse::<u64>()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        fs::write(path, text).expect("written");
    }

    #[test]
    fn the_lowest_limit_of_all_groups_counts() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        let limit = |list| Cgroups::parse(list, root).lowest_memory_limit();
        assert_eq!(limit("0::/a.slice/kvd.service"), u64::MAX);
        write(root, "a.slice/kvd.service/memory.max", "max\n");
        write(root, "a.slice/memory.max", "3000\n");
        assert_eq!(limit("0::/a.slice/kvd.service"), 3000);
        write(root, "a.slice/kvd.service/memory.high", "2500\n");
        assert_eq!(limit("0::/a.slice/kvd.service"), 2500);
        write(root, "memory.max", "2000\n");
        assert_eq!(limit("0::/of/the/host"), 2000);
        write(root, "memory/b/memory.limit_in_bytes", "1000\n");
        assert_eq!(limit("5:cpu,memory:/b\n3:pids:/b\n0::/"), 1000);
    }

    #[test]
    fn charges_include_sockets_but_neither_the_page_cache_nor_other_containers() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        let statistics = "anon 1000\nfile 9999\nkernel 777\nkernel_stack 1\npagetables 2\nsock 500\n\
                          shmem 40\nanon_thp 999\nslab_reclaimable 888\nslab_unreclaimable 4\n";
        for group in ["pods", "pods/kvd"] {
            write(root, &format!("{group}/memory.stat"), statistics);
        }
        write(root, "pods/memory.max", "9000\n");
        write(root, "pods/kvd/memory.max", "max\n");
        let cgroups = Cgroups::parse("0::/pods/kvd", root);
        assert_eq!(cgroups.memory_usage(), None);
        write(root, "pods/kvd/memory.max", "2000\n");
        let charges =
            MemoryUsage { limit: 2000, processes: 1000, sockets: 500, files: 40, kernel: 7 };
        assert_eq!(cgroups.memory_usage(), Some(charges));
    }

    #[test]
    fn the_lowest_cpu_limit_is_read_in_both_versions() {
        let root = tempfile::tempdir().expect("a folder");
        let root = root.path();
        for (file, text) in [
            ("pod/cpu.max", "50000 100000\n"),
            ("pod/cpu.stat", "nr_periods 9\nnr_throttled 7\nthrottled_usec 1\n"),
            ("pod/kvd/cpu.max", "max 100000\n"),
            ("cpu/kvd/cpu.cfs_quota_us", "2000\n"),
            ("cpu/kvd/cpu.cfs_period_us", "100000\n"),
            ("cpu/kvd/cpu.stat", "nr_periods 4\nnr_throttled 3\n"),
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
        ] {
            let path = root.join(file);
            fs::create_dir_all(path.parent().expect("a folder")).expect("created");
            fs::write(path, text).expect("written");
        }
        let read = |list| {
            CpuLimit::lowest(list, root)
                .map(|it| (it.quota.as_millis(), it.periods, it.throttled_periods))
        };
        assert_eq!(read("0::/pod/kvd"), Some((50, 9, 7)));
        assert_eq!(read("3:cpuset:/\n2:cpu,cpuacct:/kvd"), Some((2, 4, 3)));
        assert_eq!(read("2:cpu,cpuacct:/"), None);
        assert_eq!(read(""), None);
    }
}
