//! A client with a password keeps writing when a TCP proxy moves it to etcd after `kvctl mirror go-back`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, PutOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::process::Process;
use kvd_tests::wait::LONG_DEADLINE;
use kvd_tests::{mirror, printed};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const USERS: &str =
    "kvctl user add root:secret && kvctl user grant-role root root && kvctl auth enable";
const LOGIN: &str = "--user=root:secret";

/// Forwards connections to `cluster` while `work` runs, and then closes them.
async fn proxy(
    listener: &TcpListener,
    cluster: &Cluster,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut connections = JoinSet::new();
    let mut work = std::pin::pin!(work);
    loop {
        let (mut client, _) = tokio::select! {
            result = &mut work => return result,
            accepted = listener.accept() => accepted?,
        };
        let mut server = TcpStream::connect(cluster.members[0].client_address()).await?;
        connections
            .spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

/// etcd 3.4.23 refuses a login that carries any invalid token, and the Go client sends its old one along.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_ETCD_BIN, go"]
async fn clientv3_logs_in_again_after_going_back() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let program = folder.path().join("writer");
    let mut build = Command::new("go");
    build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/foreign/go/writer"));
    printed::succeed(build.args(["build", "-buildvcs=false", "-o"]).arg(&program))?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut writer = None;
    go_back_behind(&listener, async |cluster_id| {
        let mut command = Command::new(&program);
        command.arg(listener.local_addr()?.to_string());
        let writer = match &mut writer {
            Some(writer) => writer,
            None => writer.insert(Process::start(command, folder.path(), "writer.log")?),
        };
        writer.wait_log(&format!("wrote to cluster {cluster_id:x}"), LONG_DEADLINE).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn the_rust_client_logs_in_again_after_going_back() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let builder = Client::builder([listener.local_addr()?.to_string()]).user("root", "secret");
    let client = builder.request_timeout(2 * LONG_DEADLINE).build()?;
    go_back_behind(&listener, async |cluster_id| {
        // Unlike a write, a read is repeated if it meets the closed connection.
        tokio::time::timeout(LONG_DEADLINE, client.value("key")).await??;
        let put = client.put("key", "value", PutOptions::new()).await?;
        ensure!(put.header.context("a header")?.cluster_id == cluster_id);
        Ok(())
    })
    .await
}

/// Calls `write` with the ID of the cluster behind the proxy, before and after a handover.
async fn go_back_behind(
    listener: &TcpListener,
    mut write: impl AsyncFnMut(u64) -> Result<()>,
) -> Result<()> {
    let kvd = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    let kvd_id = kvd.members[0].status().await?.header.context("a header")?.cluster_id;
    // A restored etcd starts a new log, which must stay shorter than the index in the token.
    let source = Client::builder(kvd.client_urls()).build()?;
    for _ in 0..1000 {
        source.set("key", "").await?;
    }
    let mut etcd = mirror::restore_etcd(&kvd, 1, &["--bcrypt-cost=4"])?;
    etcd.start_all().await?;
    let etcd_id = etcd.members[0].status().await?.header.context("a header")?.cluster_id;
    printed::at(&kvd.members[0], USERS)?;
    printed::at(&etcd.members[0], USERS)?;
    let _mirror = mirror::start(&kvd, &etcd, &["run", LOGIN])?;
    proxy(listener, &kvd, write(kvd_id)).await?;
    printed::succeed(&mut mirror::command(
        &kvd,
        &etcd,
        &["go-back", LOGIN, "--ignore-passwords"],
    )?)?;
    proxy(listener, &etcd, write(etcd_id)).await
}
