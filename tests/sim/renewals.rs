//! A lease renewal that the next leader has missed.
//!
//! A renewal is not in the log, so a follower that has missed one can still be elected. It must learn of the
//! renewal from the other members. The general run hardly ever elects such a follower in time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, MoveLeaderRequest,
};
use rand::rngs::StdRng;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::checks::{self, connect};
use crate::damage::Run;
use crate::net::Link;

const TTL: i64 = 60;
const RENEWED: i64 = 1;
/// This lease shows that the new leader does not simply grant the whole TTL again.
const IDLE: i64 = 2;
/// Time between the grants and the renewal.
const AGE: Duration = Duration::from_secs(12);
/// Time in which a new leader announces that a quorum records its renewals.
const ANNOUNCEMENT: Duration = Duration::from_secs(2);

/// Renews a lease while one follower is cut off, makes that follower the leader, and returns the summary.
///
/// Errors: a lease has lost its renewal, or has gained one.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let leader = run.cluster.leader().context("a write has succeeded")?;
    let follower = (leader + 1) % run.ways.len();
    let mut leases = LeaseClient::new(connect(&run.ways[leader]).await?);
    for id in [RENEWED, IDLE] {
        leases.lease_grant(LeaseGrantRequest { ttl: TTL, id }).await?;
    }
    sleep(AGE).await;

    let places = run.cluster.places();
    let cut = Link { cut: Some(Instant::now()), ..Link::default() };
    run.cluster.world.net.set((places[leader], places[follower]), cut);
    let renewed_at = Instant::now();
    let request = tokio_stream::once(LeaseKeepAliveRequest { id: RENEWED });
    let renewal = leases.lease_keep_alive(request).await?.into_inner().message().await?;
    ensure!(renewal.is_some_and(|it| it.ttl == TTL), "the lease was not renewed");
    run.cluster.machines[leader].kill(&run.cluster.world)?;
    make_leader(&run, follower).await?;

    let mut leases = LeaseClient::new(connect(&run.ways[follower]).await?);
    let renewed = seconds_left(&mut leases, RENEWED).await?;
    let idle = seconds_left(&mut leases, IDLE).await?;
    let elapsed = renewed_at.elapsed();
    // The response is rounded down to whole seconds.
    ensure!(
        renewed + 1 >= TTL - elapsed.as_secs().cast_signed(),
        "a lease of {TTL} s has {renewed} s left, {elapsed:?} after its renewal"
    );
    ensure!(
        idle <= renewed - AGE.as_secs().cast_signed() / 2,
        "a lease that is {AGE:?} older has {idle} s left, and the renewed lease {renewed} s"
    );
    Ok(format!("{renewed} s and {idle} s left, {}", run.cluster.check_logs()?))
}

/// Waits for an election, and moves the leadership to `successor` if another member has won.
async fn make_leader(run: &Run, successor: usize) -> Result<()> {
    checks::writes_succeed(&run.ways, "after the leader was killed").await?;
    sleep(ANNOUNCEMENT).await;
    let elected = run.cluster.leader().context("a write has succeeded")?;
    if elected != successor {
        let target_id = run.cluster.machines[successor].id().context("it has started")?;
        let mut maintenance = MaintenanceClient::new(connect(&run.ways[elected]).await?);
        maintenance.move_leader(MoveLeaderRequest { target_id }).await?;
    }
    Ok(())
}

async fn seconds_left(leases: &mut LeaseClient<Channel>, id: i64) -> Result<i64> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    Ok(leases.lease_time_to_live(request).await?.into_inner().ttl)
}
