//! Runs a member with less memory than its store needs.
//!
//! A cgroup limits the member's memory, including its page cache. A preloaded library can also delay the
//! reads that miss the cache, as a cloud disk does.

use std::fs;
use std::io::ErrorKind;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The limits of each member.
#[derive(Clone, Copy, Debug, Default, Serialize, clap::Args)]
pub struct Limits {
    /// Limits the memory of each member, including its page cache. Requires permission to create cgroups.
    /// Also applies to the workload `scale`.
    #[arg(long, value_name = "MIB")]
    pub memory_mib: Option<NonZeroU32>,
    /// Adds 1 ms to each pread that misses the page cache. Read-ahead is not delayed, and neither is etcd,
    /// which reads through mmap. Requires --memory-mib, cc and a dynamically linked kvd.
    #[arg(long, requires = "memory_mib")]
    pub cold_reads: bool,
}

/// Compiles the library that delays cold reads into `folder`, and returns its path for `LD_PRELOAD`.
///
/// Errors: the C compiler is missing or fails.
pub fn build_cold_reads(folder: &Path) -> Result<PathBuf> {
    let source = folder.join("cold_reads.c");
    let library = source.with_extension("so");
    fs::write(&source, include_str!("cold_reads.c"))?;
    let status = Command::new("cc")
        .args(["-O2", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status()
        .context("--cold-reads: cannot run cc")?;
    ensure!(status.success(), "--cold-reads: cc failed ({status})");
    Ok(library)
}

/// A memory cgroup of version 1 or 2, which is removed on drop.
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a cgroup without swap for the member that listens on `port`.
    ///
    /// Errors: there is no memory controller, or this process may not use it.
    pub fn create(port: u16, memory_mib: NonZeroU32) -> Result<Cgroup> {
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let parent = find_parent(&memberships, Path::new(CGROUP_ROOT))
            .context("--memory-mib: no cgroup offers the memory controller")?;
        let path = parent.join(format!("kvd-compare-{}-{port}", std::process::id()));
        fs::create_dir(&path)
            .with_context(|| format!("--memory-mib: cannot create {}", path.display()))?;
        let cgroup = Cgroup(path);
        let [limit, swap] = if cgroup.0.join("memory.max").exists() {
            ["memory.max", "memory.swap.max"]
        } else {
            ["memory.limit_in_bytes", "memory.swappiness"]
        };
        fs::write(cgroup.0.join(limit), format!("{memory_mib}M")).context(limit)?;
        if cgroup.0.join(swap).exists() {
            fs::write(cgroup.0.join(swap), "0").context(swap)?;
        }
        Ok(cgroup)
    }

    /// Returns a command that enters the cgroup and then becomes `command`. Moving the process later would
    /// be too late, because kvd sizes its caches by the limit at startup.
    pub fn wrap(&self, command: &Command) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"echo $$ >"$0" && exec "$@""#]);
        shell.arg(self.0.join("cgroup.procs"));
        shell.arg(command.get_program()).args(command.get_args());
        shell
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // With `--cloud`, strace exits shortly after its member.
        let deadline = Instant::now() + Duration::from_secs(5);
        while let Err(error) = fs::remove_dir(&self.0) {
            if error.kind() != ErrorKind::ResourceBusy || Instant::now() > deadline {
                eprintln!("cannot remove {}: {error}", self.0.display());
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Returns the nearest cgroup above this process whose children can have a memory limit, if there is one.
/// `memberships` is the text of `/proc/self/cgroup`.
fn find_parent(memberships: &str, root: &Path) -> Option<PathBuf> {
    if let Some((_, group)) = memberships.lines().find_map(|it| it.split_once(":memory:/")) {
        // A container may see the host's path, of which only the top is mounted.
        return Path::new(group)
            .ancestors()
            .map(|it| root.join("memory").join(it))
            .find(|it| it.is_dir());
    }
    // In version 2, a cgroup that contains processes cannot pass the controller on.
    let group = memberships.lines().find_map(|it| it.strip_prefix("0::/"))?;
    Path::new(group).ancestors().map(|it| root.join(it)).find(|it| {
        fs::read_to_string(it.join("cgroup.subtree_control")).is_ok_and(|it| it.contains("memory"))
    })
}
