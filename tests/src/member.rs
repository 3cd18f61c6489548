//! One `kvd` process.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_api::pb::etcdserverpb::cluster_client::ClusterClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{
    HashKvRequest, HashKvResponse, PutRequest, StatusRequest, StatusResponse,
};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tonic::transport::{Channel, Endpoint};

use crate::cpus;
use crate::freshness;
use crate::http;
use crate::kvctl::Kvctl;
use crate::log_thread;
use crate::panics::CheckedLogs;
use crate::ports::Port;
use crate::requests;
use crate::secure::Identity;
use crate::wait;

/// The line that a member logs when it is ready for clients.
pub const READY: &str = "ready to serve client requests";
/// The line that a member logs about its longest turn of the thread of consensus.
const LONG_TURN: &str = "one piece of work has delayed the heartbeats";
/// CPU time of a turn that fails any test, in milliseconds: half of an election timeout.
const TURN_MS_MAX: u64 = 500;

/// Finds the binary `name`: by its environment variable, or in the build folder of this test.
///
/// Fails if the binary in the build folder is older than its sources.
pub fn binary(name: &str) -> Result<PathBuf> {
    // Each binary is checked once, so that an edit does not fail a suite halfway.
    static UP_TO_DATE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    let variable = format!("{}_BIN", name.to_uppercase());
    if let Some(path) = std::env::var_os(&variable) {
        return Ok(path.into());
    }
    let test = std::env::current_exe()?;
    let folder =
        test.ancestors().nth(5).context("a test lies in PROFILE/build/PACKAGE/HASH/out")?;
    let mut up_to_date = UP_TO_DATE.lock().unwrap_or_else(PoisonError::into_inner);
    if !up_to_date.contains(name) {
        check_built(folder, name)?;
        up_to_date.insert(name.to_owned());
    }
    Ok(folder.join(name))
}

fn check_built(folder: &Path, name: &str) -> Result<()> {
    let path = folder.join(name);
    let profile = folder.file_name().context("a build folder has a name")?;
    let advice = if profile == "debug" {
        "run `cargo test --workspace --no-run` first, or use `make suite SUITE=NAME`".to_owned()
    } else {
        format!("run `cargo build --profile {}` first", profile.display())
    };
    ensure!(path.exists(), "{} is not built: {advice}", path.display());
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("");
    if let Some(sources) = freshness::changed_crate(&workspace, folder, name)
        .with_context(|| format!("comparing {} with its sources", path.display()))?
    {
        bail!("{} is older than the sources of {}: {advice}", path.display(), sources.display());
    }
    Ok(())
}

/// Copies a directory with its whole content, as a backup of a disk does.
pub fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// A member: its folder, its ports and, while it runs, its process.
///
/// Dropping it fails the test if it has panicked, or if one piece of work has kept its thread of consensus
/// for very long.
#[derive(Debug)]
pub struct Member {
    name: String,
    client: Port,
    peer: Port,
    folder: PathBuf,
    arguments: Vec<String>,
    variables: Vec<(String, String)>,
    under: Vec<String>,
    cpus: Option<usize>,
    /// `None` for the `kvd` of this build.
    program: Option<PathBuf>,
    client_scheme: &'static str,
    peer_scheme: &'static str,
    /// The certificate with which [`Member::channel`] connects.
    identity: Option<Identity>,
    /// The folder with the CA and the certificate of root, for kvctl.
    certs: Option<PathBuf>,
    child: Option<Child>,
    starts: usize,
    logs: CheckedLogs,
}

impl Member {
    /// Prepares a member `name` with its data in `folder`. Does not start it.
    pub fn new(name: &str, folder: &Path) -> Result<Member> {
        fs::create_dir_all(folder)?;
        Ok(Member {
            name: name.to_owned(),
            client: Port::reserve()?,
            peer: Port::reserve()?,
            folder: folder.to_owned(),
            arguments: Vec::new(),
            variables: Vec::new(),
            under: Vec::new(),
            cpus: None,
            program: None,
            client_scheme: "http",
            peer_scheme: "http",
            identity: None,
            certs: None,
            child: None,
            starts: 0,
            logs: CheckedLogs::new(name),
        })
    }

    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the URL for clients.
    pub fn client_url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.client_scheme, self.client.number())
    }

    /// Returns `HOST:PORT` of the client port.
    pub fn client_address(&self) -> String {
        format!("127.0.0.1:{}", self.client.number())
    }

    /// Returns the URL for peers.
    pub fn peer_url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.peer_scheme, self.peer.number())
    }

    /// Returns `HOST:PORT` of the peer port.
    pub fn peer_address(&self) -> String {
        format!("127.0.0.1:{}", self.peer.number())
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Returns the process ID while the member runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Changes the URLs to `https` where asked. Must be called before any URL is used.
    pub fn use_tls(&mut self, client: bool, peer: bool) {
        let scheme = |tls| if tls { "https" } else { "http" };
        self.client_scheme = scheme(client);
        self.peer_scheme = scheme(peer);
    }

    /// Makes the gRPC clients of this member use TLS.
    pub fn set_identity(&mut self, identity: Identity) {
        self.identity = Some(identity);
    }

    /// Makes kvctl act as root, with the files that `kvctl certs` has made in `folder`.
    pub fn set_certs(&mut self, folder: PathBuf) {
        self.certs = Some(folder);
    }

    /// Returns the folder of [`Member::set_certs`].
    pub fn certs(&self) -> Option<&Path> {
        self.certs.as_deref()
    }

    /// Sets the variables with which kvctl reaches this member.
    pub fn direct_kvctl(&self, command: &mut Command) {
        command.env("KVCTL_ENDPOINTS", self.client_url());
        if let Some(certs) = &self.certs {
            command
                .env("KVCTL_CACERT", certs.join("ca.crt"))
                .env("KVCTL_CERT", certs.join("root.crt"))
                .env("KVCTL_KEY", certs.join("root.key"));
        }
    }

    /// Adds arguments for later starts.
    pub fn add_arguments(&mut self, arguments: &[&str]) {
        self.arguments.extend(arguments.iter().map(|argument| (*argument).to_owned()));
    }

    /// Sets an environment variable for later starts.
    pub fn set_variable(&mut self, name: &str, value: impl std::fmt::Display) {
        self.variables.push((name.to_owned(), value.to_string()));
    }

    /// Declares that the test provokes panics whose log line contains one of `texts`, such as
    /// [`panics::IN_ENGINES`](crate::panics::IN_ENGINES). Applies to the latest process and to later ones.
    pub fn allow_panics(&mut self, texts: &[&str]) {
        self.logs.allow(texts);
    }

    /// Runs `kvd` by another program from now on, such as `nsenter` with its arguments. That
    /// program must replace itself by `kvd`.
    pub fn run_under(&mut self, words: Vec<String>) {
        self.under = words;
    }

    /// Shows the member `count` CPUs at later starts, whatever the machine has and `TEST_CPUS` says.
    pub fn set_cpus(&mut self, count: usize) {
        self.cpus = Some(count);
    }

    /// Runs etcd or another version of `kvd` at later starts, or for `None` that of this build.
    pub fn set_program(&mut self, program: Option<&Path>) {
        self.program = program.map(Path::to_owned);
    }

    /// Returns the arguments of `kvd` for the given `--initial-cluster`.
    pub fn command_line(&self, initial_cluster: &str) -> Vec<String> {
        let mut line: Vec<String> = [
            ("--name", self.name.clone()),
            ("--data-dir", self.data_dir().display().to_string()),
            ("--listen-client-urls", self.client_url()),
            ("--advertise-client-urls", self.client_url()),
            ("--listen-peer-urls", self.peer_url()),
            ("--initial-advertise-peer-urls", self.peer_url()),
            ("--initial-cluster", initial_cluster.to_owned()),
            ("--initial-cluster-state", "new".to_owned()),
            ("--initial-cluster-token", "test".to_owned()),
        ]
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .collect();
        line.extend(self.arguments.iter().cloned());
        line
    }

    /// Starts the process. [`Member::wait_ready`] waits until it serves.
    pub fn start(&mut self, initial_cluster: &str) -> Result<()> {
        ensure!(self.child.is_none(), "{} runs already", self.name);
        self.starts += 1;
        let log = self.logs.create(&self.log_path())?;
        if self.program.is_some() {
            self.logs.mark_earlier_release();
        }
        let mut words = self.under.iter().map(Into::into).collect::<Vec<_>>();
        let program = self.program.clone().map_or_else(|| binary("kvd"), Ok)?;
        words.push(program.into_os_string());
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(self.command_line(initial_cluster))
            .env_remove("KVD_BIN")
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        if self.program.is_none() {
            cpus::imitate(&mut command, self.cpus)?;
        }
        self.child = Some(command.spawn().context("starting kvd")?);
        Ok(())
    }

    fn log_path(&self) -> PathBuf {
        self.folder.join(format!("log.{}", self.starts))
    }

    /// Returns the log of the latest process, including the lines that it had only queued before this call.
    pub fn log(&self) -> String {
        if let Some(pid) = self.pid() {
            log_thread::wait_until_idle(pid);
        }
        self.written_log()
    }

    fn written_log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits until the log of the latest process contains `text`. It does not back off, so a test can
    /// interrupt the step that the line announces.
    pub async fn wait_log(&self, text: &str, deadline: Duration) -> Result<()> {
        self.wait_log_line(text, deadline).await.map(drop)
    }

    /// As [`Member::wait_log`], and returns the first line that contains `text`.
    pub async fn wait_log_line(&self, text: &str, deadline: Duration) -> Result<String> {
        wait::closely_until(&format!("{text:?} in the log of {}", self.name), deadline, || async {
            let log = self.written_log();
            let line = log.lines().find(|line| line.contains(text));
            line.map(str::to_owned).context(log)
        })
        .await
    }

    /// Waits until the member serves clients.
    ///
    /// Fails at once if the process exits.
    pub async fn wait_ready(&mut self, deadline: Duration) -> Result<()> {
        let end = Instant::now() + deadline;
        loop {
            let log = self.written_log();
            if log.contains(READY) {
                return Ok(());
            }
            let ended = match &mut self.child {
                Some(child) => child.try_wait()?,
                None => bail!("{} was not started", self.name),
            };
            if let Some(status) = ended {
                bail!("{} ended with {status} before it was ready:\n{}", self.name, tail(&log));
            }
            if Instant::now() >= end {
                bail!("{} was not ready within {deadline:?}:\n{}", self.name, tail(&log));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn running_pid(&self) -> Result<Pid> {
        let number = self.pid().with_context(|| format!("{} does not run", self.name))?;
        Pid::from_raw(i32::try_from(number)?).context("a process ID is not zero")
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(self.running_pid()?, signal)?)
    }

    /// Sends SIGSTOP, and waits until every thread has stopped. On a busy machine, that is not immediate.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.running_pid()?), options)?;
        Ok(())
    }

    /// Kills the process with SIGKILL, as a crash would, and waits for its end.
    pub fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().with_context(|| format!("{} does not run", self.name))?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Waits until the process ends by itself, and returns its exit status.
    pub async fn wait_exit(&mut self, deadline: Duration) -> Result<ExitStatus> {
        let end = Instant::now() + deadline;
        loop {
            let Some(child) = &mut self.child else { bail!("{} does not run", self.name) };
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(status);
            }
            if Instant::now() >= end {
                bail!("{} did not end within {deadline:?}:\n{}", self.name, tail(&self.log()));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Stops the process with SIGTERM and returns its exit status.
    pub async fn terminate(&mut self, deadline: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_exit(deadline).await
    }

    /// Connects to the client port.
    pub async fn channel(&self) -> Result<Channel> {
        if let Some(identity) = &self.identity {
            return identity.channel(&self.client_address()).await;
        }
        let endpoint = Endpoint::from_shared(self.client_url())?
            .connect_timeout(Duration::from_secs(1))
            .tcp_nodelay(true);
        Ok(endpoint.connect().await?)
    }

    /// Returns a client of the KV service.
    pub async fn kv(&self) -> Result<KvClient<Channel>> {
        Ok(KvClient::new(self.channel().await?).max_decoding_message_size(usize::MAX))
    }

    /// Writes a key over a new connection, and returns the revision of the write.
    ///
    /// The put is not retried.
    pub async fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<i64> {
        self.put_with_lease(key, value, 0).await
    }

    /// As [`Member::put`], and attaches the key to `lease`.
    pub async fn put_with_lease(
        &self,
        key: &str,
        value: impl AsRef<[u8]>,
        lease: i64,
    ) -> Result<i64> {
        let request = PutRequest { lease, ..requests::put(key, value) };
        let response = self.kv().await?.put(request).await?.into_inner();
        Ok(response.header.context("a header")?.revision)
    }

    /// Returns a client of the Maintenance service.
    pub async fn maintenance(&self) -> Result<MaintenanceClient<Channel>> {
        Ok(MaintenanceClient::new(self.channel().await?))
    }

    /// Returns a client of the Cluster service.
    pub async fn cluster(&self) -> Result<ClusterClient<Channel>> {
        Ok(ClusterClient::new(self.channel().await?))
    }

    /// Returns the member's status.
    pub async fn status(&self) -> Result<StatusResponse> {
        let ask =
            async { Ok(self.maintenance().await?.status(StatusRequest {}).await?.into_inner()) };
        tokio::time::timeout(wait::SHORT_DEADLINE, ask).await.context("no status in time")?
    }

    /// Returns the hash of the member's data at `revision`; 0 means the current one.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse> {
        let request = HashKvRequest { revision };
        Ok(self.maintenance().await?.hash_kv(request).await?.into_inner())
    }

    /// Returns the value of a metric. Ignores its labels and returns the largest value if there are
    /// several.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let text = http::get(&self.client_address(), "/metrics")?.body;
        let lines = text.lines().filter(|line| line.starts_with(name));
        let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(f64::max).with_context(|| format!("no {name}"))
    }

    /// Returns the most resident memory that the process has had, in bytes.
    pub fn peak_memory(&self) -> Result<u64> {
        let pid = self.pid().context("the member does not run")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let number = line.and_then(|line| line.split_whitespace().next());
        Ok(number.context("the member has exited")?.parse::<u64>()? * 1024)
    }

    /// Checks that no piece of work has kept the thread of consensus for long. The member measures CPU time,
    /// and the limit leaves room for builds that are not optimised.
    pub fn check_longest_turn(&self) -> Result<()> {
        const MICROSECONDS_MAX: f64 = 100_000.0;
        let longest = self.metric("kvd_consensus_longest_turn_microseconds")?;
        ensure!(longest < MICROSECONDS_MAX, "{} had a turn of {longest} µs", self.name);
        Ok(())
    }

    /// Writes to the key `tick` until the store has been flushed often enough. Then the log can be
    /// cut after everything that was written before.
    pub async fn cut_log(&self, deadline: Duration) -> Result<()> {
        self.cut_log_with(deadline, || self.put("tick", "")).await
    }

    /// Like [`Member::cut_log`], with the caller's own `write`.
    pub async fn cut_log_with<F>(&self, deadline: Duration, write: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<i64>>,
    {
        let flushes = || self.metric("etcd_disk_backend_commit_duration_seconds_count");
        for _ in 0..4 {
            let before = flushes()?;
            wait::closely_until("the store is made durable", deadline, || async {
                write().await?;
                tokio::time::sleep(Duration::from_millis(200)).await;
                ensure!(flushes()? > before);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Runs `kvctl` against this member, whatever its exit status. [`Kvctl`] has more options.
    pub fn kvctl(&self, arguments: &[&str]) -> Result<std::process::Output> {
        Kvctl::of(self).output(arguments)
    }

    /// Waits until the member answers a linearizable status with a leader. Returns the leader's ID.
    pub async fn wait_leader(&self, deadline: Duration) -> Result<u64> {
        wait::closely_until("a leader", deadline, || async {
            let status = self.status().await?;
            ensure!(status.leader != 0, "{} knows no leader", self.name);
            Ok(status.leader)
        })
        .await
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // This fails if the process has ended already, and then there is nothing to kill.
            drop(child.kill());
            drop(child.wait());
        }
        if std::thread::panicking() {
            eprintln!("---- end of {}'s log\n{}", self.name, tail(&self.log()));
            return;
        }
        for start in 1..=self.starts {
            // Some tests remove the folder.
            let log = fs::read_to_string(self.folder.join(format!("log.{start}")));
            let longest = longest_turn_ms(&log.unwrap_or_default());
            assert!(
                longest < TURN_MS_MAX,
                "{} has kept the thread of consensus for {longest} ms of CPU time: move that work to \
                 another thread",
                self.name
            );
        }
    }
}

/// Returns the longest turn in a log, or 0.
fn longest_turn_ms(log: &str) -> u64 {
    let turns = log.lines().filter(|line| line.contains(LONG_TURN));
    let times = turns.filter_map(|line| {
        let mut numbers = line.split_once("cpu")?.1.split(|it: char| !it.is_ascii_digit());
        numbers.find_map(|number| number.parse().ok())
    });
    times.max().unwrap_or(0)
}

fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(40)..].join("\n")
}
