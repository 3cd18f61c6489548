//! A stopping member moves its clients to the other members gradually, if authentication is on.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::hogs::{frame, some_grpc_calls};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const GRADUALLY: &str = "draining client connections gradually";

/// Reads up to a frame of type `last`, and returns the types of the frames before it.
async fn read_until(socket: &mut TcpStream, last: u8) -> Result<Vec<u8>> {
    let mut kinds = Vec::new();
    loop {
        let length_and_kind = timeout(DEADLINE, socket.read_u32()).await??;
        socket.read_exact(&mut vec![0; 5 + (length_and_kind >> 8) as usize]).await?;
        match length_and_kind as u8 {
            kind if kind == last => return Ok(kinds),
            kind => kinds.push(kind),
        }
    }
}

async fn wait_for_peers(member: &Member, count: usize) -> Result<()> {
    wait::until("the member knows which peers are up", DEADLINE, || async {
        let metrics = http::get(&member.client_address(), "/metrics")?.body;
        let peers = metrics.lines().filter(|line| line.starts_with("etcd_network_active_peers"));
        ensure!(peers.filter(|line| line.ends_with(" 1")).count() == count);
        Ok(())
    })
    .await
}

fn enable_auth(member: &Member) -> Result<()> {
    for command in ["user add root:pw", "role add root", "user grant-role root root", "auth enable"]
    {
        Kvctl::patient(member).succeed(command)?;
    }
    Ok(())
}

/// Stops a member that has `count` connections with a watch each. Returns when the last watch ended.
async fn stop(member: &mut Member, count: usize, signals: &[Signal]) -> Result<Duration> {
    let create = WatchCreateRequest { key: "key".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut call = some_grpc_calls(1, "Watch/Watch", &request, 0);
    call.extend(frame(WINDOW_UPDATE, 0, 1, &1000_u32.to_be_bytes()));
    let sockets = try_join_all((0..count).map(async |_| {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(&call).await?;
        read_until(&mut socket, DATA).await?;
        anyhow::Ok(socket)
    }))
    .await?;
    let start = Instant::now();
    signals.iter().try_for_each(|signal| member.signal(*signal))?;
    for mut socket in sockets {
        let frames = read_until(&mut socket, HEADERS).await?;
        ensure!(frames.contains(&GOAWAY), "a watch ended before its connection's GOAWAY");
    }
    let elapsed = start.elapsed();
    ensure!(member.wait_exit(DEADLINE).await?.success());
    Ok(elapsed)
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clients_are_moved_gradually_only_with_authentication_and_a_quorum() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    wait_for_peers(&cluster.members[leader], 2).await?;
    stop(&mut cluster.members[leader], 200, &[Signal::TERM]).await?;
    ensure!(!cluster.members[leader].log().contains(GRADUALLY), "authentication is off");

    cluster.restart(leader).await?;
    let leader = cluster.leader().await?;
    enable_auth(&cluster.members[leader])?;
    wait_for_peers(&cluster.members[leader], 2).await?;
    let elapsed = stop(&mut cluster.members[leader], 200, &[Signal::TERM]).await?;
    ensure!(elapsed > Duration::from_millis(500), "all watches ended within {elapsed:?}");
    ensure!(cluster.members[leader].log().contains(GRADUALLY));

    let next = &mut cluster.members[(leader + 1) % 3];
    wait_for_peers(next, 1).await?;
    stop(next, 200, &[Signal::TERM]).await?;
    ensure!(!next.log().contains(GRADUALLY));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn few_clients_or_a_second_signal_make_the_stop_quick() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let leader = cluster.leader().await?;
    enable_auth(&cluster.members[leader])?;
    stop(&mut cluster.members[leader], 20, &[Signal::TERM]).await?;
    ensure!(!cluster.members[leader].log().contains(GRADUALLY));

    cluster.restart(leader).await?;
    wait_for_peers(&cluster.members[leader], 2).await?;
    stop(&mut cluster.members[leader], 200, &[Signal::TERM, Signal::INT]).await?;
    ensure!(cluster.members[leader].log().contains("received another signal"));
    Ok(())
}
