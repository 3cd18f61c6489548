//! The processes that are measured.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use kvd_api::pb::etcdserverpb::StatusRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_tests::cgroup::Cgroup;
use kvd_tests::requests;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_setaffinity};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::cloud::{self, Cloud};
use crate::limits::{self, Limits};
use crate::secure::{Auth, Connection, Security, Setup, Socket};

/// Clock ticks in a second, as Linux reports CPU times to programs.
const TICKS: f64 = 100.0;

/// The folder for a backup, beside the data directories.
const BACKUP: &str = "backup";

/// The server to run.
#[derive(Clone, Debug)]
pub enum Kind {
    /// The kvd binary, with extra arguments.
    Kvd(PathBuf, String),
    /// The kvd binary with its audit log, and with extra arguments.
    Audited(PathBuf, String),
    /// The kvd binary with a continuous backup to a folder, and with extra arguments.
    BackedUp(PathBuf, String),
    /// The binary of an earlier kvd.
    Before(PathBuf, String),
    /// An etcd binary.
    Etcd(PathBuf),
    /// A server that does nothing.
    Noop,
}

impl Kind {
    /// The name in the report.
    pub fn name(&self) -> &'static str {
        match self {
            Kind::Kvd(..) => "kvd",
            Kind::Audited(..) => "kvd, audit",
            Kind::BackedUp(..) => "kvd, backup",
            Kind::Before(..) => "kvd, before",
            Kind::Etcd(_) => "etcd",
            Kind::Noop => "no-op",
        }
    }
}

/// Settings for the start of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Start<'a> {
    /// Number of processes.
    pub members: usize,
    /// Folder for the data directories.
    pub dir: Option<&'a Path>,
    /// Reserves core 0 for the servers.
    pub pin: bool,
    /// Slows the syncs and the network between members.
    pub cloud: Option<Cloud>,
    /// Memory limit and cold reads.
    pub limits: Limits,
    /// TLS and users.
    pub security: Security,
}

/// A running cluster.
pub struct Cluster {
    processes: Vec<Child>,
    commands: Vec<Vec<String>>,
    program: PathBuf,
    ports: Vec<(u16, u16)>,
    folder: TempDir,
    pin: bool,
    setup: Setup,
    cloud: Option<Cloud>,
    /// The relays of a [`cloud`], or none.
    _relays: JoinSet<std::io::Result<()>>,
    /// The members' cgroups by client port, if their memory is limited.
    cgroups: HashMap<u16, Cgroup>,
    /// The library for `LD_PRELOAD`.
    preload: Option<PathBuf>,
    /// CPU time of the processes that [`Cluster::restart_member`] has replaced.
    exited_cpu_seconds: f64,
}

/// Returns a free port below those that the kernel gives to connections, so that it stays free.
fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let mut ports = (0..10_000).map(|_| 20_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 10_000);
    ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).context("no port is free")
}

/// Restricts this process, and all that it starts later, to one core.
pub fn pin_this_process(core: usize) -> Result<()> {
    let mut set = CpuSet::new();
    set.set(core);
    sched_setaffinity(None, &set).with_context(|| format!("pinning to core {core}"))
}

impl Cluster {
    /// Starts `members` processes and waits until they serve.
    ///
    /// Errors: when a process does not serve within ten minutes.
    pub async fn start(kind: &Kind, start: Start<'_>) -> Result<Cluster> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("kvd-compare-");
        let folder = match start.dir {
            Some(dir) => builder.tempdir_in(dir)?,
            None => builder.tempdir()?,
        };
        let members = if matches!(kind, Kind::Noop) { 1 } else { start.members };
        let setup = Setup::new(start.security, folder.path())?;
        std::fs::create_dir(folder.path().join(BACKUP))?;
        let mut ports = Vec::new();
        for _ in 0..members {
            ports.push((free_port()?, free_port()?));
        }
        let program = match kind {
            Kind::Kvd(path, _)
            | Kind::Audited(path, _)
            | Kind::BackedUp(path, _)
            | Kind::Before(path, _)
            | Kind::Etcd(path) => path.clone(),
            Kind::Noop => std::env::current_exe()?,
        };
        let mut relays = JoinSet::new();
        if let Some(cloud) = start.cloud {
            for (_, peer) in &ports {
                let listener = tokio::net::TcpListener::bind(("127.0.0.1", *peer)).await?;
                relays.spawn(cloud::relay(listener, cloud));
            }
        }
        let commands = (0..members)
            .map(|index| command(kind, index, &ports, folder.path(), &setup, start.cloud.is_some()))
            .collect();
        let mut cluster = Cluster {
            processes: Vec::new(),
            commands,
            program,
            ports,
            folder,
            pin: start.pin,
            cloud: start.cloud,
            _relays: relays,
            setup,
            cgroups: HashMap::new(),
            preload: None,
            exited_cpu_seconds: 0.0,
        };
        cluster.prepare_limits(start.limits)?;
        cluster.spawn()?;
        cluster.wait_ready().await?;
        cluster.put_leader_last().await?;
        let address = cluster.address(0);
        cluster.setup.make_users(&address).await?;
        // Every member must know the users before the first load.
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    fn prepare_limits(&mut self, limits: Limits) -> Result<()> {
        if let Some(memory_mib) = limits.memory_mib {
            for &(port, _) in &self.ports {
                self.cgroups
                    .insert(port, Cgroup::create(memory_mib.get().into()).context("--memory-mib")?);
            }
        }
        if limits.cold_reads {
            self.preload = Some(limits::build_cold_reads(self.folder.path())?);
        }
        Ok(())
    }

    fn spawn(&mut self) -> Result<()> {
        for number in 0..self.commands.len() {
            self.processes.push(self.spawn_member(number)?);
        }
        Ok(())
    }

    fn spawn_member(&self, number: usize) -> Result<Child> {
        if self.pin {
            pin_this_process(0)?;
        }
        let (port, _) = self.ports[number];
        let log = File::create(self.folder.path().join(format!("log.{port}")))?;
        let mut command = match self.cloud {
            Some(cloud) => cloud::with_slow_syncs(&self.program, cloud),
            None => Command::new(&self.program),
        };
        if let Some(cgroup) = self.cgroups.get(&port) {
            command = cgroup.wrap(&command);
        }
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        // A member must not inherit the settings of a real cluster, such as its backup destination.
        for (name, _) in std::env::vars_os() {
            if let Some(("KVD" | "ETCD", _)) = name.to_string_lossy().split_once('_') {
                command.env_remove(&name);
            }
        }
        let child = command
            .args(&self.commands[number])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("starting {}", command.get_program().display()))?;
        if self.pin {
            pin_this_process(1)?;
        }
        Ok(child)
    }

    async fn wait_ready(&mut self) -> Result<()> {
        let end = Instant::now() + Duration::from_secs(600);
        for number in 0..self.ports.len() {
            loop {
                self.check_running()?;
                let ask = async {
                    let mut kv = KvClient::new(self.connect(number).await?);
                    let request = requests::get("key/");
                    kv.range(request).await?;
                    anyhow::Ok(())
                };
                match tokio::time::timeout(Duration::from_secs(5), ask).await {
                    Ok(Ok(())) => break,
                    Ok(Err(error)) if Instant::now() > end => {
                        let program = self.program.display();
                        return Err(error.context(format!("{program} does not serve")));
                    }
                    Err(_) if Instant::now() > end => {
                        bail!("{} does not answer", self.program.display())
                    }
                    _ => tokio::time::sleep(Duration::from_millis(2)).await,
                }
            }
        }
        Ok(())
    }

    /// Errors: a member has exited. The error has the end of its log.
    pub fn check_running(&mut self) -> Result<()> {
        for (process, (port, _)) in self.processes.iter_mut().zip(&self.ports) {
            if let Some(status) = process.try_wait()? {
                let log = std::fs::read_to_string(self.folder.path().join(format!("log.{port}")))?;
                let lines: Vec<&str> = log.lines().collect();
                let end = lines[lines.len().saturating_sub(30)..].join("\n");
                bail!("{} has ended ({status}):\n{end}", self.program.display());
            }
        }
        Ok(())
    }

    /// Orders the members so that a single client always talks to a follower. A write through the leader is
    /// cheaper, and the election would decide which server gets that advantage.
    async fn put_leader_last(&mut self) -> Result<()> {
        let last = self.ports.len() - 1;
        for number in 0..last {
            if self.is_leader(number).await? {
                self.ports.swap(number, last);
                self.processes.swap(number, last);
                self.commands.swap(number, last);
                break;
            }
        }
        Ok(())
    }

    /// Asks a member whether it is the leader.
    pub async fn is_leader(&self, number: usize) -> Result<bool> {
        let mut maintenance = MaintenanceClient::new(self.connect(number).await?);
        let status = maintenance.status(StatusRequest {}).await?.into_inner();
        Ok(status.header.map(|header| header.member_id) == Some(status.leader))
    }

    /// The folder with the members' data, logs and certificates.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns a member's `HOST:PORT` for clients.
    fn address(&self, number: usize) -> String {
        let (client, _) = self.ports[number % self.ports.len()];
        format!("127.0.0.1:{client}")
    }

    /// Returns the members' URLs for clients.
    pub fn urls(&self) -> Vec<String> {
        let scheme = self.setup.scheme();
        (0..self.ports.len()).map(|number| format!("{scheme}://{}", self.address(number))).collect()
    }

    /// Connects to a member. Numbers beyond the last member start again with the first.
    pub async fn connect(&self, number: usize) -> Result<Connection> {
        self.setup.connect(&self.address(number)).await
    }

    /// Opens a socket to a member. With TLS, it offers `protocol` by ALPN.
    pub async fn open(&self, number: usize, protocol: &str) -> Result<Socket> {
        self.setup.open(self.address(number), self.folder(), protocol).await
    }

    /// Returns the CPU seconds, user and system, that all processes have used.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let ids = self.process_ids().into_iter();
        Ok(self.exited_cpu_seconds + ids.map(process_cpu_seconds).sum::<Result<f64>>()?)
    }

    /// Returns the processes' IDs, in the order of [`Cluster::urls`].
    pub fn process_ids(&self) -> Vec<u32> {
        self.processes.iter().map(Child::id).collect()
    }

    /// Returns the context switches of all threads that run.
    pub fn switches(&self) -> Result<u64> {
        let mut switches = 0;
        for id in self.process_ids() {
            for thread in std::fs::read_dir(format!("/proc/{id}/task"))? {
                let status = std::fs::read_to_string(thread?.path().join("status"))?;
                let counts = status.lines().filter(|line| line.contains("ctxt_switches:"));
                for count in counts.filter_map(|line| line.split_whitespace().nth(1)) {
                    switches += count.parse::<u64>()?;
                }
            }
        }
        Ok(switches)
    }

    /// Returns the resident bytes of all processes, including mapped files.
    pub fn memory(&self) -> Result<u64> {
        Ok(self.memory_status("VmRSS:")?.iter().sum())
    }

    /// Returns the most resident bytes that any one process has had, including mapped files.
    pub fn peak_memory(&self) -> Result<u64> {
        Ok(self.memory_status("VmHWM:")?.into_iter().fold(0, u64::max))
    }

    /// Returns a field of `/proc/PID/status` for each process, in bytes.
    fn memory_status(&self, field: &'static str) -> Result<Vec<u64>> {
        let mut sizes = Vec::new();
        for process in &self.processes {
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.id()))?;
            let line = status.lines().find_map(|line| line.strip_prefix(field)).context(field)?;
            sizes.push(line.trim_end_matches(" kB").trim().parse::<u64>()? * 1024);
        }
        Ok(sizes)
    }

    /// Returns the bytes that the data directories and the logs take on the disk.
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(self.folder.path())
    }

    /// Returns the ports and the peer URL for one more member.
    pub fn next_member(&self) -> Result<((u16, u16), String)> {
        let client = free_port()?;
        let peer = free_port()?;
        let scheme = self.setup.scheme();
        Ok(((client, peer), format!("{scheme}://127.0.0.1:{peer}")))
    }

    /// Starts the member with the ports of [`Cluster::next_member`] after it was added, without TLS and
    /// users. Returns it as a cluster of its own.
    pub fn join(&self, kind: &Kind, ports: (u16, u16)) -> Result<Cluster> {
        let folder = tempfile::tempdir_in(self.folder.path().join(".."))?;
        let auth = Auth::None;
        let all = [&self.ports[..], &[ports]].concat();
        let setup = Setup::new(Security { auth, tls: false }, folder.path())?;
        let mut arguments = command(kind, self.ports.len(), &all, folder.path(), &setup, false);
        arguments.push("--initial-cluster-state=existing".to_owned());
        let mut member = Cluster {
            processes: Vec::new(),
            commands: vec![arguments],
            program: self.program.clone(),
            ports: vec![ports],
            folder,
            pin: self.pin,
            cloud: None,
            _relays: JoinSet::new(),
            setup,
            cgroups: HashMap::new(),
            preload: None,
            exited_cpu_seconds: 0.0,
        };
        member.spawn()?;
        Ok(member)
    }

    /// Stops the servers with `signal` and starts them again on the same data. Returns the time from
    /// the start to the first linearizable answer.
    pub async fn restart(&mut self, signal: Signal) -> Result<Duration> {
        for process in &mut self.processes {
            let pid = Pid::from_raw(i32::try_from(process.id())?).context("a process ID")?;
            kill_process(pid, signal)?;
            process.wait()?;
        }
        self.processes.clear();
        let start = Instant::now();
        self.spawn()?;
        self.wait_ready().await?;
        Ok(start.elapsed())
    }

    /// Stops one member with SIGTERM and starts it again. Returns the time from the signal until all members
    /// answer linearizable reads.
    pub async fn restart_member(&mut self, number: usize) -> Result<Duration> {
        self.check_running()?;
        let start = Instant::now();
        let process = &mut self.processes[number];
        kill_process(Pid::from_child(process), Signal::TERM)?;
        self.exited_cpu_seconds += loop {
            let seconds = process_cpu_seconds(process.id())?;
            if process.try_wait()?.is_some() {
                break seconds;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        self.processes[number] = self.spawn_member(number)?;
        self.wait_ready().await?;
        Ok(start.elapsed())
    }

    /// Starts a member that was killed, and waits until it serves.
    pub async fn revive_member(&mut self, number: usize) -> Result<()> {
        self.processes[number].wait()?;
        self.processes[number] = self.spawn_member(number)?;
        self.wait_ready().await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // An instrumented kvd writes its profile only if it exits normally.
        let is_profiled = std::env::var_os("LLVM_PROFILE_FILE").is_some();
        for process in &mut self.processes {
            if !is_profiled {
                drop(process.kill());
            } else if let Ok(None) = process.try_wait()
                && let Err(error) = kill_process(Pid::from_child(process), Signal::TERM)
            {
                eprintln!("cannot stop member {}: {error}", process.id());
            }
            drop(process.wait());
        }
    }
}

/// A thread of a server.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Thread {
    id: OsString,
    pub is_consensus: bool,
}

/// Returns the CPU seconds of each thread of a process.
pub fn thread_seconds(process: u32) -> Result<HashMap<Thread, f64>> {
    let mut threads = HashMap::new();
    for entry in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let entry = entry?;
        // A thread may have ended since the listing.
        if let Ok(stat) = std::fs::read_to_string(entry.path().join("stat")) {
            let thread =
                Thread { id: entry.file_name(), is_consensus: stat.contains("(consensus)") };
            threads.insert(thread, cpu_seconds(&stat)?);
        }
    }
    Ok(threads)
}

/// Returns the CPU seconds, user and system, of a process.
pub fn process_cpu_seconds(id: u32) -> Result<f64> {
    cpu_seconds(&std::fs::read_to_string(format!("/proc/{id}/stat"))?)
}

/// Reads the CPU seconds, user and system, from the file `stat` of a process or thread.
fn cpu_seconds(stat: &str) -> Result<f64> {
    let (_, fields) = stat.rsplit_once(')').context("a stat line")?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    // utime and stime are fields 14 and 15 of the line; `fields` begins with the third.
    Ok((fields[11].parse::<f64>()? + fields[12].parse::<f64>()?) / TICKS)
}

/// Returns the bytes of the files below `path`. Files that disappear meanwhile count as empty.
fn disk_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| disk_bytes(&it.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.blocks() * 512),
    }
}

fn command(
    kind: &Kind,
    index: usize,
    ports: &[(u16, u16)],
    folder: &Path,
    setup: &Setup,
    has_relay: bool,
) -> Vec<String> {
    let (client, peer) = ports[index];
    if matches!(kind, Kind::Noop) {
        return vec!["noop".to_owned(), format!("127.0.0.1:{client}")];
    }
    let url = |port: u16| format!("{}://127.0.0.1:{port}", setup.scheme());
    let initial: Vec<String> = ports
        .iter()
        .enumerate()
        .map(|(index, (_, peer))| format!("m{index}={}", url(*peer)))
        .collect();
    let peer_host = if has_relay { cloud::MEMBER_HOST } else { "127.0.0.1" };
    let data = folder.join(format!("m{index}"));
    let mut arguments: Vec<String> = [
        ("--name", format!("m{index}")),
        ("--data-dir", data.display().to_string()),
        ("--listen-client-urls", url(client)),
        ("--advertise-client-urls", url(client)),
        ("--listen-peer-urls", format!("{}://{peer_host}:{peer}", setup.scheme())),
        ("--initial-advertise-peer-urls", url(peer)),
        ("--initial-cluster", initial.join(",")),
        ("--log-level", "error".to_owned()),
        ("--quota-backend-bytes", (128_u64 << 30).to_string()),
    ]
    .into_iter()
    .flat_map(|(flag, value)| [flag.to_owned(), value])
    .collect();
    arguments.extend_from_slice(setup.flags());
    if let Kind::Kvd(_, extra)
    | Kind::Before(_, extra)
    | Kind::Audited(_, extra)
    | Kind::BackedUp(_, extra) = kind
    {
        arguments.extend(extra.split_whitespace().map(str::to_owned));
    }
    if matches!(kind, Kind::Audited(..)) {
        arguments.push("--audit-log-level=metadata".to_owned());
    }
    if matches!(kind, Kind::BackedUp(..)) {
        arguments.push(format!("--backup-to=file://{}", folder.join(BACKUP).display()));
    }
    arguments
}
