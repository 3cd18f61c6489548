//! etcd's Go client, with a password and behind a TCP proxy, keeps writing after `kvctl mirror go-back`.

use std::process::Command;

use anyhow::{Context, Result};
use kvd_client::Client;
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn clientv3_logs_in_again_after_going_back() -> Result<()> {
    let kvd = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    let program = kvd.folder().join("writer");
    let mut build = Command::new("go");
    build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/foreign/go/writer"));
    printed::succeed(build.args(["build", "-buildvcs=false", "-o"]).arg(&program))?;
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

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut command = Command::new(program);
    command.arg(listener.local_addr()?.to_string());
    let mut writer = Process::start(command, kvd.folder(), "writer.log")?;
    proxy(&listener, &kvd, async {
        writer.wait_log("wrote to", LONG_DEADLINE).await?;
        printed::succeed(&mut mirror::command(
            &kvd,
            &etcd,
            &["go-back", LOGIN, "--ignore-passwords"],
        )?)?;
        Ok(())
    })
    .await?;
    proxy(
        &listener,
        &etcd,
        writer.wait_log(&format!("wrote to cluster {etcd_id:x}"), LONG_DEADLINE),
    )
    .await
}
