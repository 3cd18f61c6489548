//! Members on hosts of their own, which come back with another address.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_tests::hosts::{Hosts, Record, isolated};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{READY, binary};
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

/// Longest time after the name server knows an address, on a busy machine. An idle one needs less than two
/// seconds.
const BOUND: Duration = Duration::from_secs(10);
const DOMAIN: &str = "kvd.test";
const NAMES: [&str; 3] = ["a", "b", "c"];

/// Members that find each other by SRV records.
struct Members {
    hosts: Hosts,
    running: Vec<(Ipv4Addr, Process)>,
}

impl Members {
    /// Publishes the records of three hosts. Returns their addresses, too.
    fn prepare() -> Result<(Members, [Ipv4Addr; 3])> {
        let mut hosts = Hosts::new()?;
        for (service, port) in [("server", 2380), ("client", 2379)] {
            let offers = NAMES.map(|name| (format!("{name}.{DOMAIN}"), port));
            let service = format!("_etcd-{service}-one._tcp.{DOMAIN}");
            hosts.names.publish(&service, Record::Service(offers.to_vec()));
        }
        let addresses = [hosts.add()?, hosts.add()?, hosts.add()?];
        let members = Members { hosts, running: Vec::new() };
        for (place, ip) in addresses.into_iter().enumerate() {
            members.publish(place, ip);
        }
        Ok((members, addresses))
    }

    async fn start() -> Result<Members> {
        let (mut members, addresses) = Members::prepare()?;
        for (place, ip) in addresses.into_iter().enumerate() {
            let process = members.run(place, ip)?;
            members.running.push((ip, process));
        }
        for (_, process) in &mut members.running {
            process.wait_log(READY, DEADLINE).await?;
        }
        Ok(members)
    }

    fn publish(&self, place: usize, ip: Ipv4Addr) {
        let name = format!("{}.{DOMAIN}", NAMES[place]);
        self.hosts.names.publish(&name, Record::Addresses(vec![ip]));
    }

    fn run(&self, place: usize, ip: Ipv4Addr) -> Result<Process> {
        let name = NAMES[place];
        let mut command = self.hosts.command(ip, &binary("kvd")?);
        kvd_tests::cpus::imitate(&mut command, None)?;
        command
            .args(["--name", name, "--data-dir", name])
            .args(["--discovery-srv", DOMAIN, "--discovery-srv-name", "one"])
            .args(["--listen-peer-urls", "http://0.0.0.0:2380"])
            .args(["--listen-client-urls", "http://0.0.0.0:2379"])
            .arg(format!("--initial-advertise-peer-urls=http://{name}.{DOMAIN}:2380"))
            .arg(format!("--advertise-client-urls=http://{name}.{DOMAIN}:2379"))
            .env_remove("KVD_BIN");
        Process::start(command, self.hosts.folder.path(), &format!("{ip}.log"))
    }

    /// Runs `program` on the host of the member at `place`, and returns its output.
    fn run_on_host(&self, place: usize, program: &str, arguments: &str) -> Result<String> {
        let mut command = self.hosts.command(self.running[place].0, Path::new(program));
        let output = command.args(arguments.split(' ')).output()?;
        ensure!(output.status.success(), "{program} {arguments}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the number of connections from the member at `from` to the peer port of the one at `to`.
    fn count_connections(&self, from: usize, to: usize) -> Result<usize> {
        let filter = format!("-Htn state established dst {}:2380", self.running[to].0);
        Ok(self.run_on_host(from, "ss", &filter)?.lines().count())
    }

    /// Returns two IDs: the leader's and that of the member at `place`.
    fn status(&self, place: usize) -> Result<(u64, u64)> {
        let address = format!("{}:2379", self.running[place].0);
        let reply = http::post(&address, "/v3/maintenance/status", "{}")?.json()?;
        let id = |value: &serde_json::Value| -> Result<u64> {
            Ok(value.as_str().context("an ID")?.parse()?)
        };
        Ok((id(&reply["leader"])?, id(&reply["header"]["member_id"])?))
    }

    /// Returns how often the member at `place` has lost its connection to the peer `id`.
    fn count_disconnections(&self, place: usize, id: u64) -> Result<u64> {
        let metrics = http::get(&format!("{}:2379", self.running[place].0), "/metrics")?.body;
        let count = metrics
            .lines()
            .filter(|line| line.starts_with("etcd_network_disconnected_peers_total"))
            .find_map(|line| Some(line.split_once(&format!("Remote=\"{id:x}\"}} "))?.1));
        Ok(count.unwrap_or("0").parse()?)
    }

    async fn leader(&self) -> Result<usize> {
        wait::until("one leader", DEADLINE, || async {
            let leads =
                |place: &usize| self.status(*place).is_ok_and(|(leader, own)| leader == own);
            let leaders: Vec<usize> = (0..NAMES.len()).filter(leads).collect();
            ensure!(leaders.len() == 1, "{leaders:?}");
            Ok(leaders[0])
        })
        .await
    }

    /// Loses a host, and starts its member on another one that no name leads to. The old one is cut off
    /// first, so that no packet tells of its end.
    async fn lose(&mut self, place: usize) -> Result<Ipv4Addr> {
        let (old, process) = &mut self.running[place];
        self.hosts.cut(*old)?;
        process.signal(Signal::KILL)?;
        process.wait_exit(DEADLINE).await?;
        let ip = self.hosts.add()?;
        self.running[place] = (ip, self.run(place, ip)?);
        Ok(ip)
    }

    /// Publishes the new address of a member and waits until it serves. It cannot before the leader reaches
    /// it.
    async fn reached(&mut self, place: usize, what: &str) -> Result<()> {
        let ip = self.running[place].0;
        wait::closely_until("a port for peers", DEADLINE, || async {
            std::net::TcpStream::connect((ip, 2380))?;
            Ok(())
        })
        .await?;
        self.publish(place, ip);
        let began = Instant::now();
        self.running[place].1.wait_log(READY, BOUND).await?;
        println!("{what}: reached after {:?}", began.elapsed());
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn no_cluster_is_founded_without_a_member_whose_name_gets_no_answer() -> Result<()> {
    if !isolated("hosts::no_cluster_is_founded_without_a_member_whose_name_gets_no_answer")? {
        return Ok(());
    }
    let (members, addresses) = Members::prepare()?;
    let names = &members.hosts.names;
    names.publish(&format!("b.{DOMAIN}"), Record::Silent);
    let mut process = members.run(0, addresses[0])?;
    ensure!(!process.wait_exit(DEADLINE).await?.success());
    let log = process.log();
    ensure!(log.contains("start again when DNS responds"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn members_are_found_by_srv_records_and_followed_to_other_addresses() -> Result<()> {
    let name = "hosts::members_are_found_by_srv_records_and_followed_to_other_addresses";
    if !isolated(name)? {
        return Ok(());
    }
    let mut members = Members::start().await?;
    let kvctl = Kvctl::default().flags(&["--discovery-srv", DOMAIN, "--discovery-srv-name", "one"]);
    assert_eq!(kvctl.succeed(&["put", "key", "1"])?, "OK\n");
    let list = kvctl.succeed(&["member", "list"])?;
    for name in NAMES {
        let line = format!("started, {name}, http://{name}.{DOMAIN}:2380");
        ensure!(list.contains(&line), "{list}");
    }

    let leader = members.leader().await?;
    let follower = (leader + 1) % 3;
    let (_, id) = members.status(follower)?;
    let disconnections = members.count_disconnections(leader, id)?;
    members.lose(follower).await?;
    // The peer may be down for only 100 ms, because the leader also dials the address that it calls from.
    wait::until("the leader to miss it", DEADLINE, || async {
        ensure!(members.count_disconnections(leader, id)? > disconnections);
        Ok(())
    })
    .await?;
    members.reached(follower, "a follower, known late").await?;

    let follower = (leader + 2) % 3;
    let ip = members.lose(follower).await?;
    members.publish(follower, ip);
    members.reached(follower, "a follower, known early").await?;

    let leader = members.leader().await?;
    members.lose(leader).await?;
    members.leader().await?;
    members.reached(leader, "the leader").await?;
    assert_eq!(kvctl.succeed(&["get", "key", "--print-value-only"])?, "1\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn two_followers_with_stale_names_outlive_their_leader() -> Result<()> {
    if !isolated("hosts::two_followers_with_stale_names_outlive_their_leader")? {
        return Ok(());
    }
    let mut members = Members::start().await?;
    let leader = members.leader().await?;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let kvctl = Kvctl::at(&format!("{}:2379", members.running[leader].0));
    // The name server never learns the new addresses, so only the leader can know both.
    for follower in followers {
        members.lose(follower).await?;
        members.running[follower].1.wait_log(READY, DEADLINE).await?;
        wait::until("a put", DEADLINE, || async { kvctl.succeed(&["put", "key", "1"]) }).await?;
    }
    members.hosts.cut(members.running[leader].0)?;
    members.running[leader].1.signal(Signal::KILL)?;
    for follower in followers {
        let kvctl = Kvctl::at(&format!("{}:2379", members.running[follower].0));
        wait::until("a put", DEADLINE, || async { kvctl.succeed(&["put", "key", "2"]) }).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn a_member_is_found_while_its_name_leads_to_two_others() -> Result<()> {
    if !isolated("hosts::a_member_is_found_while_its_name_leads_to_two_others")? {
        return Ok(());
    }
    let mut members = Members::start().await?;
    let leader = members.leader().await?;
    let (moved, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let wrong = Record::Addresses(vec![members.running[leader].0, members.running[other].0]);
    members.hosts.names.publish(&format!("{}.{DOMAIN}", NAMES[moved]), wrong);
    let kvctl = Kvctl::at(&format!("{}:2379", members.lose(moved).await?));
    wait::until("a put", DEADLINE, || async { kvctl.succeed(&["put", "key", "1"]) }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn a_partition_heals_although_the_name_leads_to_another_member() -> Result<()> {
    if !isolated("hosts::a_partition_heals_although_the_name_leads_to_another_member")? {
        return Ok(());
    }
    let members = Members::start().await?;
    let leader = members.leader().await?;
    let (cut, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let kvctl = |place: usize| Kvctl::at(&format!("{}:2379", members.running[place].0));
    wait::until("all four connections", DEADLINE, || async {
        ensure!(members.count_connections(leader, cut)? >= 4);
        Ok(())
    })
    .await?;
    members.publish(cut, members.running[other].0);
    members.run_on_host(cut, "ip", "link set eth0 down")?;
    // The connection for snapshots has a long timeout, so it may stay open.
    wait::until("the entries to go to the wrong member", DEADLINE, || async {
        kvctl(leader).succeed(&["put", "key", "1"])?;
        ensure!(members.count_connections(leader, cut)? <= 1);
        ensure!(members.count_connections(leader, other)? > 4);
        Ok(())
    })
    .await?;
    members.run_on_host(cut, "ip", "link set eth0 up")?;
    wait::until("a put", DEADLINE, || async { kvctl(cut).succeed(&["put", "key", "2"]) }).await?;
    Ok(())
}
