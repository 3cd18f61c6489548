//! Hosts with names and addresses of their own on this machine.
//!
//! A test runs itself once more in [namespaces](isolated), where it is root and every port is free. Each host
//! is a network namespace on one bridge, and asks a [name server](Names) that the test controls. The kernel
//! removes all of it when the test ends.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Result, ensure};
use tempfile::TempDir;

/// Marks the inner process.
const INSIDE: &str = "KVD_TEST_INSIDE";
/// The address of the bridge, where the name server listens.
pub const BRIDGE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const TTL_SECONDS: u32 = 5;

/// Runs the test `name`, with its modules, once more in namespaces of its own. Returns true in that inner
/// run, and false in the outer one after it.
pub fn isolated(name: &str) -> Result<bool> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(true);
    }
    let command = |script: &str| {
        let mut command = Command::new("unshare");
        if !rustix::process::geteuid().is_root() {
            command.arg("--map-root-user");
        }
        command.args(["--net", "--mount", "--pid", "--fork"]).args([
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            script,
        ]);
        command
    };
    // Folders with mount points can be removed only from outside.
    let folder = tempfile::tempdir()?;
    let again =
        command("ip link set lo up && exec \"$0\" --exact \"$1\" --include-ignored --nocapture")
            .arg(std::env::current_exe()?)
            .arg(name)
            .env(INSIDE, "1")
            .env("TMPDIR", folder.path())
            .output()?;
    let output = String::from_utf8_lossy(&again.stdout);
    println!("{output}");
    ensure!(
        again.status.success() && output.contains("1 passed"),
        "{name} failed in its namespaces: {}{}",
        again.status,
        String::from_utf8_lossy(&again.stderr)
    );
    Ok(false)
}

/// Hides a file behind another one in `folder` with `text`, in this mount namespace only.
pub fn replace(folder: &Path, file: &str, text: &str) -> Result<()> {
    let copy = folder.join(file.replace('/', "_"));
    std::fs::write(&copy, text)?;
    run("mount --bind \"$0\" \"$1\"", &[&copy, Path::new(file)])
}

/// Runs a shell script to its end.
fn run(script: &str, arguments: &[&Path]) -> Result<()> {
    let mut command = Command::new("sh");
    let output = command.args(["-ec", script]).args(arguments).output()?;
    ensure!(output.status.success(), "{script}: {arguments:?}: {output:?}");
    Ok(())
}

/// An answer of the name server.
#[derive(Clone, Debug)]
pub enum Record {
    /// The addresses of a name.
    Addresses(Vec<Ipv4Addr>),
    /// The hosts and ports that offer a service.
    Service(Vec<(String, u16)>),
    /// Queries for the name get no answer.
    Silent,
}

/// A name server for A and SRV records. Names have no final dot.
#[derive(Clone, Debug, Default)]
pub struct Names {
    records: Arc<Mutex<BTreeMap<String, Record>>>,
}

impl Names {
    /// Serves on port 53 of `address`, without names at first.
    pub fn serve(address: Ipv4Addr) -> Result<Names> {
        let socket = UdpSocket::bind((address, 53))?;
        let names = Names::default();
        let server = names.clone();
        std::thread::spawn(move || -> Result<()> {
            let mut query = [0; 512];
            loop {
                let (length, client) = socket.recv_from(&mut query)?;
                if let Some(answer) = server.answer(&query[..length]) {
                    socket.send_to(&answer, client)?;
                }
            }
        });
        Ok(names)
    }

    /// Sets the record of a name.
    pub fn publish(&self, name: &str, record: Record) {
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        records.insert(name.to_owned(), record);
    }

    /// Returns the answer to a query, or `None` if the query is cut or its name is silent.
    fn answer(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (name, end) = question(query)?;
        let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        let record = records.get(&name);
        let type_and_class = &query[end - 4..end];
        let data: Vec<Vec<u8>> = match (record, type_and_class) {
            (Some(Record::Addresses(all)), [0, 1, 0, 1]) => {
                all.iter().map(|ip| ip.octets().to_vec()).collect()
            }
            (Some(Record::Service(all)), [0, 33, 0, 1]) => {
                all.iter().map(|(host, port)| target(host, *port)).collect()
            }
            (Some(Record::Silent), _) => return None,
            _ => Vec::new(),
        };
        let code = if record.is_some() { 0 } else { 3 };
        let count = u8::try_from(data.len()).ok()?;
        let mut answer = vec![query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, count];
        answer.extend([0; 4]);
        answer.extend(&query[12..end]);
        for one in data {
            // The name is that of the question, which begins at byte 12.
            answer.extend([0xc0, 12]);
            answer.extend(type_and_class);
            answer.extend(TTL_SECONDS.to_be_bytes());
            answer.extend(u16::try_from(one.len()).ok()?.to_be_bytes());
            answer.extend(one);
        }
        Some(answer)
    }
}

/// Returns the name in a query, and the position after its question.
fn question(query: &[u8]) -> Option<(String, usize)> {
    let mut labels = Vec::new();
    let mut at = 12;
    loop {
        let length = usize::from(*query.get(at)?);
        at += 1;
        if length == 0 {
            break;
        }
        let label = query.get(at..at + length)?;
        labels.push(String::from_utf8_lossy(label).to_lowercase());
        at += length;
    }
    let end = at + 4;
    (end <= query.len()).then(|| (labels.join("."), end))
}

/// Returns the data of an SRV record: priority, weight, port and host.
fn target(host: &str, port: u16) -> Vec<u8> {
    let mut data = vec![0; 4];
    data.extend(port.to_be_bytes());
    for label in host.split('.') {
        data.push(u8::try_from(label.len()).unwrap_or_default());
        data.extend(label.bytes());
    }
    data.push(0);
    data
}

/// The hosts of an [isolated] test.
#[derive(Debug)]
pub struct Hosts {
    /// The name server that all hosts ask.
    pub names: Names,
    /// The folder of the test's files.
    pub folder: TempDir,
    last: u8,
}

impl Hosts {
    /// Prepares the network. Must run in namespaces, because it hides `/etc/resolv.conf`.
    pub fn new() -> Result<Hosts> {
        let folder = tempfile::Builder::new().prefix("kvd-hosts-").tempdir()?;
        // A bridge without a link address of its own takes one of its ports', which may go.
        let network = "ip link add hosts address 02:00:00:00:00:01 type bridge
                       ip addr add \"$0/24\" dev hosts
                       ip link set hosts up";
        run(network, &[Path::new(&BRIDGE.to_string())])?;
        let resolver = format!("nameserver {BRIDGE}\noptions timeout:1 attempts:2\n");
        replace(folder.path(), "/etc/resolv.conf", &resolver)?;
        replace(folder.path(), "/etc/nsswitch.conf", "hosts: files dns\n")?;
        Ok(Hosts { names: Names::serve(BRIDGE)?, folder, last: 1 })
    }

    /// Makes a host with an address that none had before, and returns the address.
    pub fn add(&mut self) -> Result<Ipv4Addr> {
        self.last += 1;
        let ip = Ipv4Addr::new(10, 0, 0, self.last);
        let script = "touch \"$0\"
                      unshare --net=\"$0\" sh -ec '
                        ip link set lo up
                        ip link add eth0 type veth peer name \"$1\" netns 1
                        ip addr add \"$0/24\" dev eth0
                        ip link set eth0 up' \"$1\" \"$2\"
                      ip link set \"$2\" master hosts up";
        let words = [ip.to_string(), port(ip)];
        run(script, &[&self.netns(ip), Path::new(&words[0]), Path::new(&words[1])])?;
        Ok(ip)
    }

    fn netns(&self, ip: Ipv4Addr) -> PathBuf {
        self.folder.path().join(format!("net-{ip}"))
    }

    /// Returns a command that runs `program` on a host.
    pub fn command(&self, ip: Ipv4Addr, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.netns(ip).display()));
        command.arg(program);
        command
    }

    /// Cuts a host off. No packet tells the others.
    pub fn cut(&self, ip: Ipv4Addr) -> Result<()> {
        run("ip link set \"$0\" down", &[Path::new(&port(ip))])
    }
}

/// Returns the name of the bridge's port that leads to a host.
fn port(ip: Ipv4Addr) -> String {
    format!("host-{}", ip.octets()[3])
}
