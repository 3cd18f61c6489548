//! Autopilot's main loop. Every member observes its peers twice per second, but only the leader acts.

use std::sync::Arc;
use std::time::Duration;

use kvd_autopilot::plan::{self, Action, Kind, Plan, View};
use kvd_member::cluster::members;
use kvd_raft::{Change, Role};
use tokio::time::Instant;

use super::Autopilot;
use super::state::called;
use super::view::view;

/// How often the members' connections and progress are polled.
const TICK: Duration = Duration::from_millis(500);
/// How often the leader reads the desired number of members.
const DESIRED_LEADER: Duration = Duration::from_secs(2);
/// How often followers read the desired number of members. They need it only when they become leader or stop.
const DESIRED_OTHERS: Duration = Duration::from_secs(10);

/// Monitors the members' connections and progress. On the leader, also makes the membership changes that
/// autopilot plans. Never returns.
pub(crate) async fn run(autopilot: Arc<Autopilot>) {
    tokio::join!(observe(&autopilot), read_desired(&autopilot));
}

async fn observe(autopilot: &Autopilot) {
    let member = &autopilot.member;
    let mut ticks = kvd_raft::ticks::ticks(TICK);
    loop {
        ticks.tick().await;
        autopilot.watch(&member.node, member.member_id);
        plan_and_act(autopilot).await;
    }
}

async fn read_desired(autopilot: &Autopilot) {
    let member = &autopilot.member;
    let mut read: Option<Instant> = None;
    let mut ticks = kvd_raft::ticks::ticks(TICK);
    loop {
        ticks.tick().await;
        let pause = if member.raft.is_leader() { DESIRED_LEADER } else { DESIRED_OTHERS };
        if read.is_none_or(|at| at.elapsed() >= pause) {
            autopilot.desired().refresh().await;
            read = Some(Instant::now());
        }
    }
}

/// Works out which membership change is needed next, if any, and makes it.
async fn plan_and_act(autopilot: &Autopilot) {
    let member = &autopilot.member;
    let status = member.status();
    let view = match view(autopilot, &status) {
        Ok(view) => view,
        Err(error) => {
            return tracing::error!(%error, "the member list cannot be read from the store");
        }
    };
    let leads = status.role == Role::Leader && autopilot.has_polled();
    let metrics = &member.metrics;
    let tolerance = if leads { plan::failure_tolerance(&view) } else { 0 };
    metrics.autopilot_healthy.set(i64::from(leads && plan::is_healthy(&view)));
    metrics.autopilot_failure_tolerance.set(i64::try_from(tolerance).unwrap_or(i64::MAX));
    if !leads || !autopilot.settings().enabled {
        return autopilot.set_plan(Plan::default());
    }
    let plan = plan_for(autopilot, &view);
    autopilot.set_plan(plan.clone());
    if let Some(action) = plan.next {
        act(autopilot, &action, &called(&view, &action)).await;
    }
}

/// Plans the next action, ignoring the desired number of members unless its last read succeeded.
fn plan_for(autopilot: &Autopilot, view: &View) -> Plan {
    let view =
        View { members: view.members.clone(), desired: autopilot.desired().last().confirmed() };
    plan::plan(&view, &autopilot.settings().policy)
}

/// Carries out `action` only if the plan still calls for it after a linearizable read of the membership.
async fn act(autopilot: &Autopilot, action: &Action, who: &str) {
    let member = &autopilot.member;
    if action.kind == Kind::Leave {
        // Reread the desired number of members before removing one. The cached value may be stale if the
        // periodic read is stuck.
        autopilot.desired().refresh().await;
    }
    let pick = || {
        let view = view(autopilot, &member.status()).ok()?;
        let now = plan_for(autopilot, &view).next?;
        let is_same_action = now.kind == action.kind && now.id == action.id;
        is_same_action.then(|| change(action))
    };
    match members::as_leader_if(member, &pick).await {
        Ok(Some(_)) => autopilot.record_action(&member.metrics, action.kind, who, &action.why, ""),
        Ok(None) => {}
        Err(error) => autopilot.record_action(
            &member.metrics,
            action.kind,
            who,
            &action.why,
            &error.to_string(),
        ),
    }
}

fn change(action: &Action) -> Change {
    match action.kind {
        Kind::Promote => Change::Promote(action.id),
        Kind::Leave | Kind::Cleanup | Kind::Abandoned | Kind::Replace | Kind::Join => {
            Change::Remove(action.id)
        }
    }
}
