//! Two fixed scenes for the checks of [`freshness`](super::freshness) and [`resilience`](super::resilience).
//! In both, a firewall drops new connections to one of three members, and lets established ones live.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;

use super::liveness::BOUND;
use super::plan::Plan;
use super::resilience::MOVE_LEADER;
use super::run::{FOR_GOOD, Run};
use crate::faults::{Effect, Kind, Lasting};
use crate::member::{ELECTION, Settings};
use crate::net::Link;

/// Leadership moves while the third member is behind the firewall.
///
/// Errors: that member stops receiving entries.
pub async fn play_blocked_follower(random: StdRng) -> Result<String> {
    let (mut run, [leader, successor, follower]) = start(random).await?;
    block_dials(&mut run, follower)?;
    run.survive(MOVE_LEADER, successor).await?;
    run.fault(Kind::Kill, leader, FOR_GOOD)?;
    ensure!(run.accepts_writes(&[follower], BOUND).await?);
    run.cluster.check_logs()
}

/// The leader is behind the firewall, and is told to hand over to its only follower, which has restarted.
///
/// Errors: writes do not resume.
pub async fn play_blocked_leader(random: StdRng) -> Result<String> {
    let (mut run, [leader, successor, follower]) = start(random).await?;
    block_dials(&mut run, leader)?;
    run.fault(Kind::Kill, follower, FOR_GOOD)?;
    run.fault(Kind::Kill, successor, ELECTION)?;
    ensure!(run.accepts_writes(&[leader], BOUND).await?);
    run.survive(MOVE_LEADER, successor).await?;
    run.cluster.check_logs()
}

/// Starts three members. Returns their machines, beginning with the leader's.
async fn start(mut random: StdRng) -> Result<(Run, [usize; 3])> {
    let plan = Plan {
        voters: 3,
        founders: 3,
        has_auth: false,
        ballast: 0,
        latency: Duration::from_millis(1),
        settings: Settings::default(),
        ..Plan::draw(&mut random)
    };
    let mut run = Run::start(plan, random)?;
    run.write_first_values().await?;
    let leader = run.cluster.leader().context("a leader")?;
    Ok((run, [0, 1, 2].map(|step| (leader + step) % 3)))
}

fn block_dials(run: &mut Run, to: usize) -> Result<()> {
    let link = Link { drops_dials: true, ..Link::default() };
    for from in (0..3).filter(|it| *it != to) {
        Lasting::begin(&mut run.cluster, from, Effect::Link(to, link), FOR_GOOD)?;
    }
    Ok(())
}
