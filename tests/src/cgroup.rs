//! Limits the memory of a member, including its page cache, or its CPU time, as a container does.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// A cgroup of version 1 or 2, which is removed on drop.
pub struct Cgroup(PathBuf);

impl Cgroup {
    fn new(controller: &str) -> Result<Cgroup> {
        static CREATED: AtomicU64 = AtomicU64::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let memberships = fs::read_to_string("/proc/self/cgroup")?;
        let parent = find_parent(&memberships, Path::new(CGROUP_ROOT), controller)
            .with_context(|| format!("no cgroup offers the {controller} controller"))?;
        let path = parent.join(format!("kvd-test-{}-{number}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        Ok(Cgroup(path))
    }

    /// Limits a running process to a percentage of one core. The process must exit before the drop.
    pub fn throttle(process: u32, percent: u32) -> Result<Cgroup> {
        let cgroup = Cgroup::new("cpu")?;
        let quota = if cgroup.0.join("cpu.max").exists() { "cpu.max" } else { "cpu.cfs_quota_us" };
        fs::write(cgroup.0.join(quota), (u64::from(percent) * 1000).to_string()).context(quota)?;
        fs::write(cgroup.0.join("cgroup.procs"), process.to_string())?;
        Ok(cgroup)
    }

    /// Creates a memory cgroup without swap.
    pub fn create(memory_mib: u64) -> Result<Cgroup> {
        let cgroup = Cgroup::new("memory")?;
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

    /// Returns the words of a command that enters the cgroup and then becomes its arguments. Moving the
    /// process later would be too late, because kvd sizes its caches by the limit at startup.
    pub fn launcher(&self) -> Vec<String> {
        let processes = self.0.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &processes].map(str::to_owned).into()
    }

    /// Returns the number of processes that were killed for lack of memory.
    pub fn kills(&self) -> Result<u64> {
        self.field("memory.events", "oom_kill ")
            .or_else(|_| self.field("memory.oom_control", "oom_kill "))
    }

    /// Returns the memory of the processes, without files.
    pub fn private_bytes(&self) -> Result<u64> {
        self.field("memory.stat", "anon ").or_else(|_| self.field("memory.stat", "rss "))
    }

    fn field(&self, file: &str, label: &'static str) -> Result<u64> {
        let text = fs::read_to_string(self.0.join(file))?;
        Ok(text.lines().find_map(|line| line.strip_prefix(label)).context(label)?.parse()?)
    }

    /// Returns a command that runs `command` in the cgroup.
    pub fn wrap(&self, command: &Command) -> Command {
        let words = self.launcher();
        let mut shell = Command::new(&words[0]);
        shell.args(&words[1..]);
        shell.arg(command.get_program()).args(command.get_args());
        shell
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // A wrapper such as strace exits shortly after its member.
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

/// Returns the nearest cgroup above this process whose children can use `controller`, if there is one.
/// `memberships` is the text of `/proc/self/cgroup`.
fn find_parent(memberships: &str, root: &Path, controller: &str) -> Option<PathBuf> {
    let is_listed = |names: &str| names.split([':', ',', ' ', '\n']).any(|name| name == controller);
    let mut groups = memberships.lines().filter_map(|line| line.split_once(":/"));
    if let Some((_, group)) = groups.find(|(names, _)| is_listed(names)) {
        // A container may see the host's path, of which only the top is mounted.
        return Path::new(group)
            .ancestors()
            .map(|it| root.join(controller).join(it))
            .find(|it| it.is_dir());
    }
    // In version 2, a cgroup that contains processes cannot pass the controller on.
    let group = memberships.lines().find_map(|it| it.strip_prefix("0::/"))?;
    Path::new(group).ancestors().map(|it| root.join(it)).find(|it| {
        fs::read_to_string(it.join("cgroup.subtree_control")).is_ok_and(|it| is_listed(&it))
    })
}
