//! `playground`: runs a temporary local cluster, which Ctrl-C stops and deletes.

use std::fs::File;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use kvd_base::amounts::counted;
use kvd_client::{Client, GetOptions, TlsOptions};
use rustix::process::{Pid, Signal, kill_process};

use crate::args::PlaygroundArgs;
use crate::commands::child::SignalListener;
use crate::commands::output::notify;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Time for the cluster to elect a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two checks for a certificate, or for a member that has exited.
const MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MEMBERS_MAX: i64 = 9;
/// The port that kvctl connects to without `--endpoints`.
const DEFAULT_PORT: u16 = 2379;

/// The running members and their names. Dropping this stops them.
struct MemberProcesses(Vec<(String, Child)>);

impl MemberProcesses {
    /// Lists each member's process ID, so that the user can stop or pause it.
    fn describe_pids(&self) -> String {
        let names = self.0.iter().map(|(name, child)| format!("{name} is process {}", child.id()));
        Vec::from_iter(names).join(", ")
    }

    /// Waits until a member exits. Returns a sentence about it, and the last line of its log.
    async fn wait_for_member_exit(&mut self, folder: &Path) -> Result<String, Failure> {
        loop {
            for index in 0..self.0.len() {
                if let Some(status) = self.0[index].1.try_wait()? {
                    let (name, _) = self.0.remove(index);
                    let log = std::fs::read_to_string(folder.join(format!("{name}.log")))
                        .unwrap_or_else(|error| error.to_string());
                    let last = log.lines().last().unwrap_or_default();
                    return Ok(format!(
                        "{name} has exited ({status}). {name}.log ends with:\n  {last}"
                    ));
                }
            }
            tokio::time::sleep(MEMBER_POLL_INTERVAL).await;
        }
    }

    /// Reports each member that exits, until a signal comes.
    async fn supervise(
        &mut self,
        folder: &Path,
        signals: &mut SignalListener,
        to: &mut Streams<'_>,
    ) -> Outcome {
        while !self.0.is_empty() {
            tokio::select! {
                // Check signals first. Ctrl-C also stops the members, whose exits should not be reported
                // then.
                biased;
                _ = signals.next() => return Ok(()),
                exit = self.wait_for_member_exit(folder) => notify(to, &exit?)?,
            }
        }
        notify(to, "All members have exited. Ctrl-C removes the logs and the data.")?;
        signals.next().await;
        Ok(())
    }
}

impl Drop for MemberProcesses {
    fn drop(&mut self) {
        for (_, child) in &mut self.0 {
            if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
                // An error means that the member has already exited.
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        for (_, child) in &mut self.0 {
            drop(child.wait());
        }
    }
}

pub(crate) async fn playground(args: &PlaygroundArgs, to: &mut Streams<'_>) -> Outcome {
    if !(1..=MEMBERS_MAX).contains(&args.members) {
        return Err(Failure::bad_args(format!("--members must be from 1 to {MEMBERS_MAX}")));
    }
    let folder = tempfile::Builder::new().prefix("kvd-playground-").tempdir()?;
    let mut signals = SignalListener::new()?;
    let ports = find_free_ports(2 * args.members.unsigned_abs() as usize)?;
    let scheme = if args.tls { "https" } else { "http" };
    let urls = Vec::from_iter(ports.iter().map(|port| format!("{scheme}://127.0.0.1:{port}")));
    let (clients, peers) = urls.split_at(urls.len() / 2);
    let cluster: Vec<String> =
        peers.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect();
    let mut members = MemberProcesses(Vec::new());
    for (number, (client, peer)) in clients.iter().zip(peers).enumerate() {
        let name = format!("m{number}");
        let child = start_member(folder.path(), &name, client, peer, &cluster.join(","), args.tls)?;
        members.0.push((name, child));
    }
    let ca_file = args.tls.then(|| folder.path().join("ca.crt"));
    let ready = async {
        let mut client = Client::builder(clients).request_timeout(STARTUP_TIMEOUT);
        if let Some(ca_file) = &ca_file {
            write_ca_file(folder.path(), clients.len(), ca_file).await?;
            client = client.tls(TlsOptions::new().ca(ca_file));
        }
        client.build()?.get("ready", GetOptions::new()).await?;
        Ok::<_, Failure>(())
    };
    tokio::select! {
        outcome = ready => outcome?,
        exit = members.wait_for_member_exit(folder.path()) => return Err(Failure::error(exit?)),
        _ = signals.next() => return Ok(()),
    }
    let count = counted(clients.len() as u64, "member");
    writeln!(to.err, "{count} of kvd, with logs and data in {}:\n", folder.path().display())?;
    writeln!(to.out, "export KVCTL_ENDPOINTS={}", clients.join(","))?;
    if let Some(ca_file) = ca_file {
        let file = kvd_base::escape::shell_word(ca_file.as_os_str().as_encoded_bytes());
        writeln!(to.out, "export KVCTL_CACERT={file}")?;
    }
    notify(to, &format!("\n{}.", members.describe_pids()))?;
    let page = format!("The web UI is at {}/ui/.", clients[0]);
    let end = "Ctrl-C stops the cluster and removes its data.";
    notify(to, &format!("{page} {end}"))?;
    members.supervise(folder.path(), &mut signals, to).await
}

/// Waits until every member has generated its certificate, and concatenates them into the CA file
/// `ca_file`.
async fn write_ca_file(folder: &Path, member_count: usize, ca_file: &Path) -> Result<(), Failure> {
    let mut all = Vec::new();
    for number in 0..member_count {
        let certificate = folder.join(format!("m{number}/fixtures/client/cert.pem"));
        let reading = tokio::time::timeout(STARTUP_TIMEOUT, async {
            loop {
                match std::fs::read(&certificate) {
                    Ok(pem) if pem.ends_with(b"-----END CERTIFICATE-----\n") => return pem,
                    _ => tokio::time::sleep(MEMBER_POLL_INTERVAL).await,
                }
            }
        });
        let pem = reading.await.map_err(|_| {
            Failure::error(format!(
                "m{number} did not generate a certificate: see its log in {}",
                folder.display()
            ))
        })?;
        all.extend(pem);
    }
    Ok(std::fs::write(ca_file, all)?)
}

/// Returns free ports, starting with the default port if it is free. Another program may take one before it
/// is used.
fn find_free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    let address = SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT));
    // On macOS, the bind succeeds even if another program listens on the wildcard address, so also try to
    // connect.
    let is_free = TcpListener::bind(address).is_ok() && TcpStream::connect(address).is_err();
    let default = is_free.then(|| TcpListener::bind(address)).into_iter().flatten().map(Ok);
    let others = std::iter::repeat_with(|| TcpListener::bind("127.0.0.1:0"));
    let listeners = default.chain(others).take(count);
    // Keep every port bound until all are chosen, so that none is returned twice.
    let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

fn start_member(
    folder: &Path,
    name: &str,
    client: &str,
    peer: &str,
    cluster: &str,
    tls: bool,
) -> Result<Child, Failure> {
    let log = File::create(folder.join(format!("{name}.log")))?;
    let program = find_kvd_program();
    Command::new(&program)
        .args(["--name", name, "--initial-cluster", cluster])
        .args(["--listen-client-urls", client, "--advertise-client-urls", client])
        .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
        .args(tls.then_some(["--auto-tls", "--peer-auto-tls"]).iter().flatten())
        .args(["--initial-cluster-token", "playground", "--data-dir"])
        .arg(folder.join(name))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .map_err(|error| {
            Failure::error(format!("cannot start {}: {error}", program.display()))
                .with_details("Install kvd, or put it in the same directory as kvctl.\n")
        })
}

/// Returns the `kvd` in kvctl's directory, or else the one in `PATH`.
fn find_kvd_program() -> PathBuf {
    std::env::current_exe()
        .ok()
        .and_then(|kvctl| Some(kvctl.parent()?.join("kvd")))
        .filter(|path| path.exists())
        .unwrap_or_else(|| PathBuf::from("kvd"))
}
