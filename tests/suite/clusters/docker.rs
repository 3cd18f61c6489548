//! The files of `deploy/docker`: members get the settings that are there, and a host for each container.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_tests::hosts::{BRIDGE, Hosts, Record, isolated};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{READY, binary};
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use serde_yaml_ng::Value;

/// The environment variables of a service.
type Settings = BTreeMap<String, String>;

fn file(name: &str) -> Result<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/docker");
    Ok(std::fs::read_to_string(folder.join(name))?)
}

/// Returns the services of a compose file that have settings.
fn services(name: &str) -> Result<BTreeMap<String, Settings>> {
    let mut all: Value = serde_yaml_ng::from_str(&file(name)?)?;
    all.apply_merge()?;
    let services: BTreeMap<String, Value> = serde_yaml_ng::from_value(all["services"].clone())?;
    let with_settings = services
        .into_iter()
        .filter_map(|(name, service)| Some((name, service.get("environment")?.clone())));
    with_settings.map(|(name, settings)| Ok((name, serde_yaml_ng::from_value(settings)?))).collect()
}

/// Starts a container's member on a host. Its data lies in the folder `volume`.
fn run(hosts: &Hosts, ip: Ipv4Addr, settings: &Settings, volume: &str) -> Result<Process> {
    let mut command = hosts.command(ip, &binary("kvd")?);
    kvd_tests::cpus::imitate(&mut command, None)?;
    let data = hosts.folder.path().join(volume);
    command.envs(settings).env("KVD_DATA_DIR", data).env_remove("KVD_BIN");
    Process::start(command, hosts.folder.path(), &format!("{ip}.log"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn members_of_a_compose_file_and_of_a_swarm_find_one_another() -> Result<()> {
    if !isolated("docker::members_of_a_compose_file_and_of_a_swarm_find_one_another")? {
        return Ok(());
    }
    let mut hosts = Hosts::new()?;
    for (file, prefix) in [("compose.yaml", ""), ("swarm.yaml", "tasks.")] {
        let services = services(file)?;
        let mut members = Vec::new();
        for (name, settings) in &services {
            let ip = hosts.add()?;
            let name = format!("{prefix}{name}");
            hosts.names.publish(&name, Record::Addresses(vec![ip]));
            members.push((ip, run(&hosts, ip, settings, &name)?));
        }
        for (_, member) in &mut members {
            member.wait_log(READY, DEADLINE).await?;
        }
        ensure!(members.len() == 3, "{file}");
        let first = members[0].0;
        assert_eq!(
            Kvctl::at(&format!("{first}:2379")).succeed(&["put", "message", "Hello world"])?,
            "OK\n",
            "{file}"
        );

        // The first container is lost, and comes back with another address.
        hosts.cut(first)?;
        members[0].1.signal(Signal::KILL)?;
        let (name, settings) = services.first_key_value().context("a service")?;
        let name = format!("{prefix}{name}");
        let ip = hosts.add()?;
        hosts.names.publish(&name, Record::Addresses(vec![ip]));
        members[0] = (ip, run(&hosts, ip, settings, &name)?);
        members[0].1.wait_log(READY, DEADLINE).await?;
        for (ip, _) in &members {
            let value = Kvctl::at(&format!("{ip}:2379")).succeed(&[
                "get",
                "message",
                "--print-value-only",
            ])?;
            assert_eq!(value, "Hello world\n", "{file}");
        }
    }
    Ok(())
}

/// The service of `swarm-scale.yaml`, and the Docker API with its proxy.
struct Swarm {
    hosts: Hosts,
    settings: Settings,
    replicas: Arc<AtomicUsize>,
    /// The tasks of the first nodes, in order.
    tasks: Vec<(Ipv4Addr, Process)>,
    _proxy: Process,
}

/// Answers every request as the Docker API describes a service.
fn docker_api(socket: &Path, replicas: Arc<AtomicUsize>) -> Result<()> {
    let listener = UnixListener::bind(socket)?;
    std::thread::spawn(move || -> Result<()> {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream?);
            let mut line = String::new();
            while stream.read_line(&mut line)? > 2 {
                line.clear();
            }
            let count = replicas.load(Ordering::Relaxed);
            let body = format!(r#"{{"Spec":{{"Mode":{{"Replicated":{{"Replicas":{count}}}}}}}}}"#);
            let length = body.len();
            let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.get_mut().write_all(answer.as_bytes())?;
        }
        Ok(())
    });
    Ok(())
}

impl Swarm {
    async fn start() -> Result<Swarm> {
        let hosts = Hosts::new()?;
        let replicas = Arc::new(AtomicUsize::new(0));
        let folder = hosts.folder.path();
        let socket = folder.join("docker.sock");
        docker_api(&socket, Arc::clone(&replicas))?;
        let config = file("docker-api.conf")?
            .replace("/tmp/", &format!("{}/", folder.display()))
            .replace("/var/run/docker.sock", &socket.display().to_string());
        std::fs::write(folder.join("nginx.conf"), config)?;
        let mut nginx = Command::new("nginx");
        nginx.arg("-c").arg(folder.join("nginx.conf"));
        nginx.args(["-g", "daemon off;"]);
        let proxy = Process::start(nginx, folder, "nginx.log")?;
        hosts.names.publish("docker-api", Record::Addresses(vec![BRIDGE]));
        let mut settings =
            services("swarm-scale.yaml")?.remove("etcd").context("the service etcd")?;
        // This only shortens the test.
        settings.insert("KVD_AUTOPILOT_STABILIZATION_TIME".to_owned(), "1s".to_owned());
        let mut swarm = Swarm { hosts, settings, replicas, tasks: Vec::new(), _proxy: proxy };
        swarm.scale(3).await?;
        Ok(swarm)
    }

    /// Starts the task of a node, with a new address and the node's disk.
    fn run(&mut self, node: usize) -> Result<(Ipv4Addr, Process)> {
        let hostname = format!("worker-{}", node + 1);
        let place = |value: &String| value.replace("{{.Node.Hostname}}", &hostname);
        let settings = self.settings.iter().map(|(name, value)| (name.clone(), place(value)));
        let ip = self.hosts.add()?;
        Ok((ip, run(&self.hosts, ip, &settings.collect(), &hostname)?))
    }

    fn publish(&self) {
        let addresses = self.tasks.iter().map(|(ip, _)| *ip).collect();
        self.hosts.names.publish("tasks.etcd", Record::Addresses(addresses));
    }

    /// `docker service scale`. Waits until exactly the tasks are members, all healthy and with a vote.
    async fn scale(&mut self, count: usize) -> Result<()> {
        self.replicas.store(count, Ordering::Relaxed);
        for node in self.tasks.len()..count {
            let task = self.run(node)?;
            self.tasks.push(task);
        }
        let ending = self.tasks.split_off(count);
        self.publish();
        for (_, task) in &ending {
            task.signal(Signal::TERM)?;
        }
        for (_, mut task) in ending {
            task.wait_exit(DEADLINE).await?;
        }
        self.whole().await
    }

    async fn whole(&mut self) -> Result<()> {
        let count = self.tasks.len();
        let expected: Vec<String> = (1..=count).map(|node| format!("worker-{node}.etcd")).collect();
        let end = std::time::Instant::now() + DEADLINE;
        loop {
            let members = self.members();
            if members.as_ref().is_ok_and(|names| *names == expected) {
                return Ok(());
            }
            ensure!(std::time::Instant::now() < end, "{members:?}, not {expected:?}");
            // The swarm restarts what ends, such as a member that learns that it was removed.
            for node in 0..count {
                if self.tasks[node].1.wait_exit(Duration::ZERO).await.is_ok() {
                    self.tasks[node] = self.run(node)?;
                    self.publish();
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the names of the members, if all are healthy and vote.
    fn members(&self) -> Result<Vec<String>> {
        let status = http::get(&format!("{}:2379", self.tasks[0].0), "/v1/autopilot")?.json()?;
        let members = status["members"].as_array().context("members")?;
        let is_whole = status["healthy"] == true && status["voters"] == members.len();
        ensure!(is_whole, "{status:#}");
        let mut names: Vec<String> =
            members.iter().filter_map(|one| one["name"].as_str()).map(str::to_owned).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Makes the last task's member the leader. That is the hardest case when it has to leave: the next
    /// leader has not dialled the others, and the name server no longer lists those that leave.
    async fn lead_by_the_last(&self) -> Result<()> {
        let (last, _) = self.tasks.last().context("a task")?;
        let status =
            |ip: Ipv4Addr| http::post(&format!("{ip}:2379"), "/v3/maintenance/status", "{}");
        wait::until("the lead of the last member", DEADLINE, || async {
            let answer = status(*last)?.json()?;
            let leader = &answer["leader"];
            let own_id = &answer["header"]["member_id"];
            if leader == own_id {
                return Ok(());
            }
            let id: u64 = own_id.as_str().context("an ID")?.parse()?;
            for (ip, _) in &self.tasks {
                if status(*ip)?.json()?["header"]["member_id"] == *leader {
                    Kvctl::at(&format!("{ip}:2379"))
                        .succeed(&["move-leader", &format!("{id:x}")])?;
                }
            }
            anyhow::bail!("{leader} leads")
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, nginx"]
async fn a_service_of_a_swarm_is_scaled_with_no_command() -> Result<()> {
    if !isolated("docker::a_service_of_a_swarm_is_scaled_with_no_command")? {
        return Ok(());
    }
    let mut swarm = Swarm::start().await?;
    Kvctl::at(&format!("{}:2379", swarm.tasks[0].0)).succeed(&["put", "message", "Hello world"])?;
    for count in [4, 2, 3] {
        swarm.lead_by_the_last().await?;
        swarm.scale(count).await?;
    }
    // All tasks are lost, and begun anew with other addresses.
    for node in 0..3 {
        swarm.hosts.cut(swarm.tasks[node].0)?;
        swarm.tasks[node].1.signal(Signal::KILL)?;
    }
    for node in 0..3 {
        swarm.tasks[node] = swarm.run(node)?;
    }
    swarm.publish();
    swarm.whole().await?;
    for (ip, _) in &swarm.tasks {
        let value =
            Kvctl::at(&format!("{ip}:2379")).succeed(&["get", "message", "--print-value-only"])?;
        assert_eq!(value, "Hello world\n");
    }

    // The proxy allows only this one request of Docker's API.
    let proxy = format!("{BRIDGE}:8080");
    let service = http::get(&proxy, "/services/kvd_etcd")?;
    ensure!(service.status == 200, "{service:?}");
    for (method, path) in [
        ("POST", "/services/kvd_etcd"),
        ("GET", "/services/kvd_docker-api"),
        ("GET", "/services"),
        ("POST", "/containers/create"),
    ] {
        let refused = http::request(&proxy, method, path, "")?;
        ensure!(refused.status == 403, "{method} {path}: {refused:?}");
    }
    Ok(())
}
