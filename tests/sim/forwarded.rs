//! Renewals that a follower forwards to the leader, and which are lost, delayed or cut by an election.
//!
//! The general run has too few leases for many renewals to be in flight together.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use kvd_raft::disk::{Fault, FaultPoint};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, sleep_until};
use tonic::transport::Channel;

use crate::checks::connect;
use crate::damage::Run;
use crate::net::Link;

const LEASES: u32 = 24;
/// The shortest TTL of those leases, in seconds. They differ, so that a reply for another lease is noticed.
const TTL: i64 = 14;
/// Time between the grants and the renewals. It exceeds what a lease gains from an election.
const AGE: Duration = Duration::from_secs(5);
const FAULT: Duration = Duration::from_secs(3);
const MILLISECOND: Duration = Duration::from_millis(1);

type Leases = LeaseClient<Channel>;

/// The fault that hits the renewals in flight.
#[derive(Clone, Copy, Debug)]
enum Mishap {
    Delay,
    LostRequests,
    LostReplies,
    KilledLeader,
    /// The renewals reach a leader that the others can no longer hear.
    MuteLeader,
    /// The renewals wait at a leader that resumes after an election.
    PausedLeader,
}

/// Plays a run to its end, and returns its summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    defer_an_expired_lease(&mut run).await?;
    revoke_behind_a_reply(&mut run).await?;
    renew_at_a_distance(&mut run).await?;
    for mishap in [
        Mishap::Delay,
        Mishap::LostRequests,
        Mishap::LostReplies,
        Mishap::KilledLeader,
        Mishap::MuteLeader,
        Mishap::PausedLeader,
    ] {
        renew_through(&mut run, mishap).await.with_context(|| format!("{mishap:?}"))?;
    }
    run.cluster.check_logs()
}

/// Returns the indexes of the leader and of a follower, and a client of that follower.
async fn roles(run: &mut Run) -> Result<(usize, usize, Leases)> {
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    let leader = run.cluster.leader().context("a write has succeeded")?;
    let follower = (leader + 1) % run.ways.len();
    Ok((leader, follower, LeaseClient::new(connect(&run.ways[follower]).await?)))
}

async fn grant(leases: &Leases, ttl: i64) -> Result<i64> {
    Ok(leases.clone().lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner().id)
}

/// Returns the TTL in the reply, and the time that the reply took.
async fn renew(leases: &Leases, id: i64) -> Result<(i64, Duration)> {
    let sent_at = Instant::now();
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    let reply = leases.clone().lease_keep_alive(request).await?.into_inner().message().await?;
    Ok((reply.context("the stream ended without a reply")?.ttl, sent_at.elapsed()))
}

/// The reply for an expired lease waits for slow disks. Other renewals do not.
async fn defer_an_expired_lease(run: &mut Run) -> Result<()> {
    let (_, _, leases) = roles(run).await?;
    let live = grant(&leases, TTL).await?;
    let expired = grant(&leases, 3).await?;
    sleep(2_900 * MILLISECOND).await;
    for machine in &run.cluster.machines {
        machine.disk.inject(FaultPoint::Sync, 0, Fault::Stall(800 * MILLISECOND));
    }
    sleep(200 * MILLISECOND).await;
    let requests = tokio_stream::iter([expired, live].map(|id| LeaseKeepAliveRequest { id }));
    let sent_at = Instant::now();
    let mut replies = leases.clone().lease_keep_alive(requests).await?.into_inner();
    let first = replies.message().await?.context("a reply")?;
    ensure!((first.id, first.ttl) == (live, TTL), "the first reply is {first:?}");
    sleep(50 * MILLISECOND).await;
    ensure!(renew(&leases, live).await?.0 == TTL);
    ensure!(sent_at.elapsed() < 150 * MILLISECOND, "live leases took {:?}", sent_at.elapsed());
    let second = replies.message().await?.context("a reply")?;
    ensure!((second.id, second.ttl) == (expired, 0), "the second reply is {second:?}");
    ensure!(sent_at.elapsed() > 400 * MILLISECOND, "the expired lease was not slow");
    Ok(())
}

/// A renewal that arrives after a revocation must not share the reply to an earlier one.
async fn revoke_behind_a_reply(run: &mut Run) -> Result<()> {
    let (leader, follower, leases) = roles(run).await?;
    let id = grant(&leases, TTL).await?;
    let mut at_leader = LeaseClient::new(connect(&run.ways[leader]).await?);
    let places = run.cluster.places();
    let slow = Link { latency: 400 * MILLISECOND, ..Link::default() };
    run.cluster.world.net.set((places[leader], places[follower]), slow);
    let revoke_and_renew = async {
        sleep(100 * MILLISECOND).await;
        at_leader.lease_revoke(LeaseRevokeRequest { id }).await?;
        renew(&leases, id).await
    };
    let ((before, _), (after, _)) = tokio::try_join!(renew(&leases, id), revoke_and_renew)?;
    ensure!((before, after) == (TTL, 0), "TTL {before} before the revocation, {after} after it");
    Ok(())
}

/// However many renewals are in flight, none takes more than the way to the leader and two quorum rounds.
async fn renew_at_a_distance(run: &mut Run) -> Result<()> {
    const ROUND_TRIP: Duration = Duration::from_millis(80);
    let (_, _, leases) = roles(run).await?;
    let places = run.cluster.places();
    for from in &places {
        for to in places.iter().filter(|to| *to != from) {
            let link = Link { latency: ROUND_TRIP / 2, ..Link::default() };
            run.cluster.world.net.set((*from, *to), link);
        }
    }
    // The members need some time to notice that their distance has grown.
    sleep(Duration::from_secs(7)).await;
    let id = grant(&leases, TTL).await?;
    let renewals = try_join_all((0..200).map(async |number| {
        sleep(3 * MILLISECOND * number).await;
        renew(&leases, id).await
    }));
    for (ttl, took) in renewals.await? {
        ensure!(ttl == TTL && took < ROUND_TRIP.mul_f64(3.2), "TTL {ttl} after {took:?}");
    }
    Ok(())
}

/// Renews many leases at a follower during `mishap`. Each must then last for its whole TTL.
async fn renew_through(run: &mut Run, mishap: Mishap) -> Result<()> {
    let (leader, follower, leases) = roles(run).await?;
    let places = run.cluster.places();
    let forth = (places[follower], places[leader]);
    let back = (places[leader], places[follower]);
    let start = tokio::time::Instant::now() + AGE;
    let holders = try_join_all((0..LEASES).map(|number| {
        hold(&leases, TTL + i64::from(number % 3), start + 10 * MILLISECOND * (number / 2))
    }));
    let faults = async {
        sleep_until(start - MILLISECOND).await;
        let net = &run.cluster.world.net;
        let slow = Link { latency: 50 * MILLISECOND, jitter: 50 * MILLISECOND, ..Link::default() };
        net.set(forth, slow);
        net.set(back, slow);
        sleep(run.random.random_range(20..150) * MILLISECOND).await;
        let cut = Link { cut: Some(Instant::now()), ..Link::default() };
        match mishap {
            Mishap::Delay => net.set(forth, Link { latency: 700 * MILLISECOND, ..slow }),
            Mishap::LostRequests => net.set(forth, cut),
            Mishap::LostReplies => net.set(back, cut),
            Mishap::KilledLeader => run.cluster.machines[leader].kill(&run.cluster.world)?,
            Mishap::MuteLeader => {
                let others = places.iter().filter(|to| **to != places[leader]);
                others.for_each(|to| net.set((places[leader], *to), cut));
            }
            Mishap::PausedLeader => run.cluster.machines[leader].pause(FAULT)?,
        }
        sleep(FAULT).await;
        if matches!(mishap, Mishap::LostRequests | Mishap::LostReplies) {
            net.reset_where(|pair| pair == forth || pair == back);
        }
        run.cluster.heal(&mut run.random)
    };
    tokio::try_join!(holders, faults).map(drop)
}

/// Grants a lease, renews it once at `renew_at`, and checks it just before its TTL has passed since then.
async fn hold(leases: &Leases, ttl: i64, renew_at: tokio::time::Instant) -> Result<()> {
    let id = grant(leases, ttl).await?;
    sleep_until(renew_at).await;
    let (renewed, took) = renew(leases, id).await?;
    ensure!(renewed == ttl, "a lease of {ttl} s was renewed for {renewed} s, after {took:?}");
    sleep_until(renew_at + Duration::from_secs(ttl.unsigned_abs()) - 100 * MILLISECOND).await;
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let lease = leases.clone().lease_time_to_live(request).await?.into_inner();
    ensure!(lease.ttl >= 0, "a lease ended early, although its renewal succeeded after {took:?}");
    Ok(())
}
