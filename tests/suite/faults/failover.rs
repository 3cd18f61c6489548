//! Clients of the followers do not notice that the leader is killed.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::Client;
use kvd_tests::cluster::Cluster;
use kvd_tests::workload::{self, Histories, Options, Workload};

const SOON: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn no_request_through_a_follower_fails_when_the_leader_is_killed() -> Result<()> {
    // No limit ends on a busy machine.
    let mut cluster = Cluster::start(3, &["--election-timeout=5000"]).await?;
    let leader = cluster.leader().await?;
    let mut followers = cluster.client_urls();
    followers.remove(leader);
    let options = Options {
        clients: 6,
        keys: 4,
        seed: 44,
        operations: 500,
        pause: Duration::ZERO,
        patience: SOON,
    };
    let running = Workload::start(&followers, &options)?;
    let client = Client::builder(&followers).request_timeout(SOON).build()?;
    let lease = client.lease_grant(600, 0).await?.id;
    running.progress(200).await?;

    cluster.members[leader].kill()?;
    ensure!(client.lease_renew(lease).await?.ttl == 600);
    running.progress(200).await?;
    let failures = running.failures();
    ensure!(failures.is_empty(), "requests failed: {failures:?}");
    let mut logs = cluster.members.iter().map(|member| member.log());
    ensure!(logs.any(|log| log.contains("a majority has lost the leader")));
    let mut histories = running.finish(&Histories::new()).await?;
    workload::read_back(&mut histories, &followers[0]).await?;
    workload::verify(&histories)
}
