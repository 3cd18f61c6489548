//! Removes a member from the cluster when it stops for good, but not when it restarts.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use kvd_autopilot::plan::{self, Kind};
use kvd_member::cluster::members;
use kvd_member::cluster::removal::note_removal;
use kvd_raft::Change;
use tokio::time::{Instant, interval, sleep, sleep_until};

use super::Autopilot;
use super::desired::{Desired, DesiredError};
use super::view::view;

/// Time limit for leaving, including reading the desired number of members. After that, the member just
/// stops, and the leader removes it later if it has a quorum.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between a member's attempts to remove itself from the cluster. The leader refuses during another
/// membership change, or until it has been connected to enough voters for long enough.
const PAUSE: Duration = Duration::from_millis(500);
/// How often a stopping member asks for the desired number of members until it gets a response.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// Removes this member from the cluster if it is stopping because of a scale-down. Returns true if it has
/// left.
///
/// Consensus must still be running, and the caller stops the process afterwards. A member whose name ends in
/// an ordinal leaves if that ordinal is beyond the desired number. Otherwise it leaves if more members are
/// reachable than are desired.
pub fn leave(autopilot: &Autopilot) -> BoxFuture<'_, bool> {
    Box::pin(leave_if_unwanted(autopilot))
}

/// Returns true if [`leave`] would remove this member at the moment. Returns false if the desired number of
/// members cannot be read, which `leave` reports.
pub fn is_surplus(autopilot: &Autopilot) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        if !autopilot.settings().enabled {
            return false;
        }
        let first = autopilot.settings().policy.first_ordinal;
        let name = &autopilot.member.config.name;
        let desired = ask_until(autopilot.desired(), Instant::now() + LEAVE_TIMEOUT).await;
        matches!(desired, Ok(Some(desired)) if goes_for_good(autopilot, name, desired, first))
    })
}

async fn leave_if_unwanted(autopilot: &Autopilot) -> bool {
    let member = &autopilot.member;
    if !autopilot.settings().enabled {
        return false;
    }
    let deadline = Instant::now() + LEAVE_TIMEOUT;
    let name = &member.config.name;
    let first = autopilot.settings().policy.first_ordinal;
    let desired = match ask_until(autopilot.desired(), deadline).await {
        Ok(Some(desired)) => desired,
        Ok(None) => return false,
        Err(error) => {
            tracing::warn!(
                source = autopilot.desired().source(),
                %error,
                name,
                "this member is stopping without leaving the cluster, because it cannot read the desired \
                 number of members. If the cluster loses its quorum in a scale-down, scale up again"
            );
            return false;
        }
    };
    if !goes_for_good(autopilot, name, desired, first) {
        tracing::info!(
            desired_replicas = desired,
            name,
            "this member is stopping but remains in the cluster"
        );
        return false;
    }
    let why = format!("the desired member count is {desired}, and this member was told to stop");
    tracing::info!(reason = why, name, "this member is leaving the cluster permanently");
    loop {
        match members::change(member, Change::Remove(member.member_id)).await {
            Ok(_) => {
                autopilot.record_action(&member.metrics, Kind::Leave, name, &why, "");
                return left(autopilot).await;
            }
            Err(_) if member.status().removed => return left(autopilot).await,
            Err(error) if Instant::now() >= deadline => {
                autopilot.record_action(
                    &member.metrics,
                    Kind::Leave,
                    name,
                    &why,
                    &error.to_string(),
                );
                return false;
            }
            Err(error) => {
                tracing::info!(%error, "this member cannot leave the cluster yet; trying again");
                sleep(PAUSE).await;
                // Check again, because another member may have left meanwhile and completed the scale-down.
                if !goes_for_good(autopilot, name, desired, first) {
                    tracing::info!(
                        name,
                        "this member is stopping but remains in the cluster, because another member \
                         has left"
                    );
                    return false;
                }
            }
        }
    }
}

/// Reads the desired number of members, retrying temporary failures until `deadline`. Returns `None` if no
/// source for that number is configured.
///
/// Earlier requests stay open while new ones begin, because the source may be slow, or may have lost them.
async fn ask_until(desired: &Desired, deadline: Instant) -> Result<Option<u32>, DesiredError> {
    let mut requests = FuturesUnordered::new();
    let mut ticks = interval(ASK_INTERVAL);
    let mut failure = desired.timeout_error(LEAVE_TIMEOUT);
    loop {
        tokio::select! {
            biased;
            Some(result) = requests.next() => match result {
                Err(error @ DesiredError::Unavailable(_)) => failure = error,
                answer => return answer,
            },
            () = sleep_until(deadline) => return Err(failure),
            _ = ticks.tick() => requests.push(desired.read(LEAVE_TIMEOUT)),
        }
    }
}

fn goes_for_good(autopilot: &Autopilot, name: &str, desired: u32, first: u32) -> bool {
    match view(autopilot, &autopilot.member.status()) {
        Ok(view) => plan::goes_for_good(&view, name, desired, first),
        Err(error) => {
            tracing::error!(%error, "the member list cannot be read from the store");
            false
        }
    }
}

/// Marks the data directory as belonging to a removed member, because at the next start there may be no peer
/// left to tell the member that it was removed. Always returns true.
async fn left(autopilot: &Autopilot) -> bool {
    let member = &autopilot.member;
    note_removal(member).await;
    true
}
