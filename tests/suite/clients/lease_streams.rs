//! Idle keep-alive streams cost nothing.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use futures_util::stream;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::LeaseKeepAliveRequest;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, SHORT_DEADLINE};
use tonic::Request;

/// Returns the cores that the member uses beside 1,000 idle keep-alive streams. It measures CPU time, because
/// a busy machine would merge the wake-ups.
async fn cores_beside_idle_streams(member: &Member, wants_leader: bool) -> Result<f64> {
    const CPU_SECONDS: &str = "process_cpu_seconds_total";
    let client = LeaseClient::new(member.channel().await?);
    let _streams = try_join_all((0..1_000).map(async |_| {
        let mut request = Request::new(stream::pending::<LeaseKeepAliveRequest>());
        request.metadata_mut().insert("hasleader", wants_leader.to_string().parse()?);
        anyhow::Ok(client.clone().lease_keep_alive(request).await?)
    }))
    .await?;
    let start = Instant::now();
    let before = member.metric(CPU_SECONDS)?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    Ok((member.metric(CPU_SECONDS)? - before) / start.elapsed().as_secs_f64())
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_that_want_a_leader_cost_no_cpu_time() -> Result<()> {
    // A timer per stream would fire 20,000 times per second.
    let cluster = Cluster::start(1, &["--heartbeat-interval=10", "--election-timeout=50"]).await?;
    wait::until("equal costs", SHORT_DEADLINE, || async {
        let plain = cores_beside_idle_streams(&cluster.members[0], false).await?;
        let checked = cores_beside_idle_streams(&cluster.members[0], true).await?;
        ensure!(checked < plain + 0.02, "{checked:.3} cores, and {plain:.3} without `hasleader`");
        Ok(())
    })
    .await
}
