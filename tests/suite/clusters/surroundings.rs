//! Members whose surroundings fail: a restart without a quorum, a supervisor that cannot be
//! reached, a name server that does not answer, too many clients, a log that is not read.

use std::fs;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::hosts::{Names, Record, isolated, replace};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::READY;
use kvd_tests::ports::Port;
use kvd_tests::process::{Process, kvd};
use kvd_tests::wait::SHORT_DEADLINE;
use kvd_tests::{http, printed, wait};
use rustix::process::Signal;

/// Time within which a kubelet's probe with default settings does not fail.
const PROBED: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_answers_probes_then_what_needs_no_leader() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[])?;
    let metrics = Port::reserve()?;
    let monitored = format!("127.0.0.1:{}", metrics.number());
    cluster.members[0].add_arguments(&["--listen-metrics-urls", &format!("http://{monitored}")]);
    cluster.start_all().await?;
    // A restarted member does not know whether a quorum has the last write. So there are two.
    for key in ["a", "last"] {
        Kvctl::of(&cluster.members[0]).succeed(&["put", key, "b"])?;
    }
    cluster.equal_hashes(SHORT_DEADLINE).await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.spawn(0)?;
    let clients = cluster.members[0].client_address();
    for port in [&monitored, &clients] {
        let probe = || async { http::get(port, "/livez") };
        let live = wait::closely_until("an answer to the liveness probe", PROBED, probe).await?;
        ensure!(live.status == 200, "{port}: {live:?}");
        let health = http::get(port, "/health?serializable=true")?;
        ensure!(health.status == 200, "{port}: {health:?}");
        let health = http::get(port, "/health")?;
        ensure!(health.status == 503, "{port}: {health:?}");
        ensure!(health.body.contains("RAFT NO LEADER"), "{health:?}");
        let metrics = http::get(port, "/metrics")?.body;
        ensure!(metrics.contains("\netcd_server_has_leader 0\n"), "{metrics}");
    }
    let ready = http::get(&monitored, "/readyz")?;
    ensure!(ready.status == 503, "{ready:?}");
    ensure!(ready.body.contains("[+]serializable_read ok"), "{ready:?}");
    ensure!(ready.body.contains("[-]linearizable_read failed"), "{ready:?}");
    let arguments = ["get", "a", "--consistency", "s", "--print-value-only"];
    let read = cluster.members[0].kvctl(&arguments)?;
    assert_eq!(String::from_utf8(read.stdout)?, "b\n");
    let status = cluster.members[0].status().await?;
    assert_eq!(status.leader, 0, "{status:?}");
    ensure!(!cluster.members[0].log().contains("ready to serve"));
    cluster.start_all().await?;
    let ready = http::get(&monitored, "/readyz")?;
    ensure!(ready.status == 200, "{ready:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_without_its_peer_logs_the_cause_and_refuses_http_requests() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &["--election-timeout=500"])?;
    let absent = Port::reserve()?;
    let url = format!("https://127.0.0.1:{}", absent.number());
    let founders = format!("{},absent={url}", cluster.initial_cluster());
    cluster.members[0].start(&founders)?;
    let member = &cluster.members[0];
    wait::until("the refusal and its cause", SHORT_DEADLINE, || async {
        let reply = http::get(&member.client_address(), "/v1/kv/a")?;
        ensure!(reply.status == 503 && reply.body.contains("see /readyz"), "{reply:?}");
        let log = member.log();
        ensure!(log.contains(&format!("cannot connect: {url}: Connection refused")), "{log}");
        Ok(())
    })
    .await
}

/// Returns the arguments of a single member on two ports.
fn alone(client: &Port, peer: &Port) -> Vec<String> {
    let client = format!("http://127.0.0.1:{}", client.number());
    let peer = format!("http://127.0.0.1:{}", peer.number());
    vec![
        "--name=m0".to_owned(),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=m0={peer}"),
    ]
}

fn words(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

/// Returns the messages to systemd before the first one that begins with `wanted`.
fn receive_until(supervisor: &UnixDatagram, wanted: &str) -> Result<Vec<String>> {
    let deadline = Instant::now() + SHORT_DEADLINE;
    let mut earlier = Vec::new();
    while Instant::now() < deadline {
        let mut buffer = [0; 256];
        let length = supervisor.recv(&mut buffer);
        let length = length.with_context(|| format!("no {wanted} after {earlier:?}"))?;
        let message = String::from_utf8(buffer[..length].to_vec())?;
        if message.starts_with(wanted) {
            return Ok(earlier);
        }
        earlier.push(message);
    }
    bail!("no {wanted} after {earlier:?}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_its_first_copy_is_not_reported_as_started() -> Result<()> {
    let unused = Port::reserve()?;
    let source = format!("--follow=http://127.0.0.1:{}", unused.number());
    let mut cluster = Cluster::prepare(1, &[&source])?;
    let socket = cluster.folder().join("notify");
    let supervisor = UnixDatagram::bind(&socket)?;
    supervisor.set_read_timeout(Some(SHORT_DEADLINE))?;
    cluster.members[0].set_variable("NOTIFY_SOCKET", socket.display());
    cluster.spawn(0)?;
    let mut messages = receive_until(&supervisor, "STATUS=refusing clients")?;
    // A member that has started no longer extends its timeout.
    messages.extend(receive_until(&supervisor, "EXTEND_TIMEOUT")?);
    ensure!(!messages.contains(&"READY=1".to_owned()), "{messages:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn systemd_is_told_whenever_the_quorum_is_missing() -> Result<()> {
    const NO_QUORUM: &str = "STATUS=waiting for a quorum: 2 of the 2 voting members";
    let mut cluster = Cluster::prepare(2, &[])?;
    let socket = cluster.folder().join("notify");
    let supervisor = UnixDatagram::bind(&socket)?;
    supervisor.set_read_timeout(Some(SHORT_DEADLINE))?;
    cluster.members[0].set_variable("NOTIFY_SOCKET", socket.display());
    cluster.spawn(0)?;
    let earlier = receive_until(&supervisor, NO_QUORUM)?;
    ensure!(!earlier.contains(&"READY=1".to_owned()), "{earlier:?}");
    cluster.spawn(1)?;
    receive_until(&supervisor, "READY=1")?;
    cluster.members[1].kill()?;
    receive_until(&supervisor, NO_QUORUM)?;
    cluster.spawn(1)?;
    receive_until(&supervisor, "STATUS=serving clients")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn the_manuals_trial_runs_on_the_machine_of_its_source() -> Result<()> {
    if !isolated("surroundings::the_manuals_trial_runs_on_the_machine_of_its_source")? {
        return Ok(());
    }
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/migration.md");
    let manual = fs::read_to_string(manual)?.replace("\\\n", "").replace("YOUR-ETCD", "127.0.0.1");
    let (_, trial) = manual.split_once("## Try it beside").context("the trial")?;
    let (trial, _) = trial.split_once("\n## ").context("the next section")?;
    let lines = |program| trial.lines().filter(move |line| line.starts_with(program));

    let folder = tempfile::tempdir()?;
    let mut source = Process::start(kvd(&[])?, folder.path(), "source.log")?;
    source.wait_log(READY, SHORT_DEADLINE).await?;
    printed::succeed(&mut printed::shell("kvctl put app/color blue")?)?;
    let start = lines("kvd ").next().context("the standby's command")?;
    let mut standby = Process::start(printed::shell(start)?, folder.path(), "standby.log")?;
    standby.wait_log(READY, SHORT_DEADLINE).await?;
    let commands: Vec<&str> = lines("kvctl ").collect();
    let output = wait::until("the copy", SHORT_DEADLINE, || async {
        let output = printed::succeed(&mut printed::shell(&commands.join("\n"))?)?;
        ensure!(output.contains("app/"), "{output}");
        Ok(output)
    })
    .await?;
    // Without the standby, no command may fall back to the source.
    standby.signal(Signal::KILL)?;
    standby.wait_exit(SHORT_DEADLINE).await?;
    for command in commands {
        let mut shell = printed::shell(command)?;
        shell.env("KVCTL_DIAL_TIMEOUT", "200ms");
        shell.env("KVCTL_COMMAND_TIMEOUT", "1s");
        ensure!(printed::succeed(&mut shell).is_err(), "{command}: {output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_supervisor_is_told_and_one_that_cannot_be_reached_stops_nothing() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let client = Port::reserve()?;
    let peer = Port::reserve()?;
    let arguments = alone(&client, &peer);
    let socket = folder.path().join("notify");
    let supervisor = UnixDatagram::bind(&socket)?;
    supervisor.set_read_timeout(Some(SHORT_DEADLINE))?;
    let mut command = kvd(&words(&arguments))?;
    command.env("NOTIFY_SOCKET", &socket);
    let member = Process::start(command, folder.path(), "log.1")?;
    receive_until(&supervisor, "READY=1")?;
    drop(member);

    let mut command = kvd(&words(&arguments))?;
    command.env("NOTIFY_SOCKET", folder.path().join("nobody"));
    let mut member = Process::start(command, folder.path(), "log.2")?;
    member.wait_log("failed to notify systemd", SHORT_DEADLINE).await?;
    let client = format!("127.0.0.1:{}", client.number());
    let written = http::post(&client, "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#)?;
    ensure!(written.status == 200, "{written:?}\n{}", member.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn members_find_each_other_behind_a_silent_name_server() -> Result<()> {
    if !isolated("surroundings::members_find_each_other_behind_a_silent_name_server")? {
        return Ok(());
    }
    let folder = tempfile::tempdir()?;
    // The silent name server takes longer than one attempt to connect. The resolver tries search
    // domains first, except for absolute names.
    let resolver = "nameserver 127.0.0.2\nnameserver 127.0.0.1\nsearch trap.test\n\
                    options ndots:5 timeout:2\n";
    replace(folder.path(), "/etc/resolv.conf", resolver)?;
    replace(folder.path(), "/etc/hosts", "127.0.0.1 localhost\n")?;
    replace(folder.path(), "/etc/nsswitch.conf", "hosts: files dns\n")?;
    // With no name server at all, the resolver's error must not be mistaken for a missing name.
    let result = kvd_raft::lookup::addresses("early.peers.test.", 1).await;
    assert_eq!(result.map_err(|error| error.kind()), Err(std::io::ErrorKind::TimedOut));
    let _silent = UdpSocket::bind("127.0.0.2:53")?;
    let names = Names::serve(Ipv4Addr::LOCALHOST)?;
    for name in ["m1.peers.test", "m2.peers.test"] {
        names.publish(name, Record::Addresses(vec![Ipv4Addr::LOCALHOST]));
        let trap = Record::Addresses(vec![Ipv4Addr::new(127, 0, 0, 9)]);
        names.publish(&format!("{name}.trap.test"), trap);
    }

    let ports = [Port::reserve()?, Port::reserve()?];
    let urls = [1, 2].map(|number: usize| {
        let port = ports[number - 1].number();
        format!("http://m{number}.peers.test.:{port}")
    });
    let mut members = Vec::new();
    for (index, url) in urls.iter().enumerate() {
        let port = Port::reserve()?;
        let client = format!("http://127.0.0.1:{}", port.number());
        let command = kvd(&[
            &format!("--name=m{}", index + 1),
            &format!("--listen-client-urls={client}"),
            &format!("--advertise-client-urls={client}"),
            &format!("--listen-peer-urls=http://127.0.0.1:{}", ports[index].number()),
            &format!("--initial-advertise-peer-urls={url}"),
            &format!("--initial-cluster=m1={},m2={}", urls[0], urls[1]),
        ])?;
        let log = format!("log.{index}");
        members.push(Process::start(command, folder.path(), &log)?);
    }
    for member in &mut members {
        member.wait_log(kvd_tests::member::READY, SHORT_DEADLINE).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_whose_log_is_not_mounted_lose_nothing_and_come_back() -> Result<()> {
    for count in [1, 3] {
        let mut cluster = Cluster::prepare(count, &[])?;
        let wal = cluster.folder().join("disk/wal");
        let unmounted = cluster.folder().join("unmounted");
        cluster.members[0].add_arguments(&["--wal-dir", &wal.display().to_string()]);
        cluster.start_all().await?;
        Kvctl::of(&cluster.members[0]).succeed(&["put", "a", "b"])?;
        cluster.members[0].kill()?;
        // The mount point stays, empty.
        fs::rename(&wal, &unmounted)?;
        fs::create_dir(&wal)?;
        cluster.spawn(0)?;
        let status = cluster.members[0].wait_exit(SHORT_DEADLINE).await?;
        let log = cluster.members[0].log();
        ensure!(!status.success() && log.contains("Is its disk mounted?"), "{log}");
        ensure!(fs::read_dir(&wal)?.count() == 0, "nothing is written");
        fs::remove_dir(&wal)?;
        fs::rename(&unmounted, &wal)?;
        cluster.start_all().await?;
        let read = cluster.members[0].kvctl(&["get", "a", "--print-value-only"])?;
        assert_eq!(String::from_utf8(read.stdout)?, "b\n");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_that_etcd_ignores_do_not_end_a_member() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let client = Port::reserve()?;
    let peer = Port::reserve()?;
    let mut member = Process::start(kvd(&words(&alone(&client, &peer)))?, folder.path(), "log")?;
    member.wait_log(READY, SHORT_DEADLINE).await?;
    member.wait_log(" elected leader ", SHORT_DEADLINE).await?;
    for signal in [Signal::USR1, Signal::USR2, Signal::ALARM, Signal::IO, Signal::XFSZ] {
        member.signal(signal)?;
    }
    let client = format!("127.0.0.1:{}", client.number());
    let written = http::post(&client, "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#)?;
    ensure!(written.status == 200, "{written:?}\n{}", member.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_port_answers_when_clients_have_used_up_the_connections() -> Result<()> {
    let metrics = Port::reserve()?;
    let metrics = format!("127.0.0.1:{}", metrics.number());
    let mut cluster =
        Cluster::prepare(1, &["--listen-metrics-urls", &format!("http://{metrics}")])?;
    cluster.members[0].run_under(vec!["prlimit".into(), "--nofile=256".into()]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let clients = (0..60).map(|_| TcpStream::connect(member.client_address()));
    let _clients = clients.collect::<Result<Vec<_>, _>>()?;
    member.wait_log("allows no more connections", SHORT_DEADLINE).await?;
    let silent = (0..60).map(|_| TcpStream::connect(&metrics));
    let _silent = silent.collect::<Result<Vec<_>, _>>()?;
    for _ in 0..50 {
        ensure!(http::get(&metrics, "/livez")?.status == 200);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_is_not_read_does_not_keep_the_member_from_exiting() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let pipe = cluster.folder().join("pipe");
    ensure!(std::process::Command::new("mkfifo").arg(&pipe).status()?.success());
    let _reader = fs::File::options().read(true).write(true).open(&pipe)?;
    let initial = cluster.initial_cluster().to_owned();
    let member = &mut cluster.members[0];
    member.add_arguments(&["--log-outputs", &pipe.display().to_string()]);
    // The warnings about these fill the pipe.
    for number in 0..2_000 {
        member.set_variable(&format!("ETCD_UNKNOWN_{number}"), 1);
    }
    member.start(&initial)?;
    member.wait_leader(SHORT_DEADLINE).await?;
    let status = member.terminate(SHORT_DEADLINE).await?;
    ensure!(status.success(), "{status}");
    Ok(())
}
