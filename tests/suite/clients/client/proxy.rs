//! The client's streams behind etcd's gRPC proxy.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use kvd_client::{Client, PutOptions, WatchOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::ports::Port;
use kvd_tests::process::Process;

fn start_proxy(cluster: &Cluster, address: &str, flags: &[&str]) -> Result<Process> {
    let mut proxy = Command::new(kvd_tests::programs::etcd()?);
    proxy.args(["grpc-proxy", "start", "--listen-addr", address]).args(flags);
    proxy.args(["--endpoints", &cluster.members[0].client_address()]);
    proxy.arg("--data-dir").arg(cluster.folder().join("proxy"));
    Process::start(proxy, cluster.folder(), "proxy.log")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_undo_takes_no_write_of_another_namespace_for_one_of_v2() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let port = Port::reserve()?;
    let address = format!("127.0.0.1:{}", port.number());
    let _proxy = start_proxy(&cluster, &address, &["--namespace=ours/"])?;
    let client = Client::builder([&address]).request_timeout(Duration::from_secs(60)).build()?;
    client.put("a", "1", PutOptions::new()).await?;
    Kvctl::of(&cluster.members[0]).succeed("put theirs/a 1")?;
    client.put("b", "1", PutOptions::new()).await?;
    client.put("c", "1", PutOptions::new()).await?;

    Kvctl::at(&address).succeed("revert --undo=2-4 --yes")?;
    let keys = Kvctl::of(&cluster.members[0]).succeed("get --from-key a --keys-only")?;
    assert_eq!(keys, "ours/c\n\ntheirs/a\n\n");
    Ok(())
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn renewals_and_events_pass_the_proxy() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let port = Port::reserve()?;
    let address = format!("127.0.0.1:{}", port.number());
    let _proxy = start_proxy(&cluster, &address, &[])?;
    let client = Client::builder([address]).request_timeout(Duration::from_secs(60)).build()?;

    // The proxy answers a second renewal of a lease only when its own next one is due.
    for _ in 0..5 {
        let lease = client.lease_grant(600, 0).await?;
        assert_eq!(client.lease_keep_alive_once(lease.id).await?.ttl, 600);
    }
    let put = client.put("a", "1", PutOptions::new()).await?;
    let options = WatchOptions::new().revision(put.header.unwrap_or_default().revision);
    let event = async { client.watch("a", options).await?.next().await };
    let response = tokio::time::timeout(super::SHORT_DEADLINE, event).await??;
    assert_eq!(response.events.len(), 1);
    Ok(())
}
