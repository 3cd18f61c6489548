//! The state of autopilot: its settings, its observations of the members, its last plan and
//! actions.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_api::pb::etcdserverpb::Member;
use kvd_autopilot::bootstrap::Promise;
use kvd_autopilot::plan::{self, Action, Kind, Plan, Policy, View};
use kvd_autopilot::status;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_member::replica::context::MemberContext;
use kvd_raft::{Node, Role, Status};
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;

use super::desired::{Desired, DesiredSource};

/// How many recent actions the status report keeps.
const ACTIONS_MAX: usize = 20;
/// The most that one poll adds to a peer's time without contact. Polls run twice per second, so a longer gap
/// means that this process was paused or its clock jumped, which says nothing about the peer.
const POLL_GAP_MAX: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Settings {
    /// True with `--initial-cluster-state auto`. Otherwise autopilot only reports, and changes no membership.
    pub enabled: bool,
    /// The thresholds and delays that govern the leader's actions.
    pub policy: Policy,
    /// Where the desired number of members is read from.
    pub desired: Option<Arc<dyn DesiredSource>>,
    /// Value of `--initial-cluster-token`.
    pub token: String,
    /// A random ID of this member's disk. Empty if it was never used with `--initial-cluster-state auto`.
    pub nonce: String,
    /// The set of initial members that this member agreed to bootstrap the cluster with, if it was one of
    /// them.
    pub promise: Option<Promise>,
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings")
            .field("enabled", &self.enabled)
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            enabled: false,
            policy: Policy {
                stabilization: Duration::from_secs(10),
                leave_after: Duration::from_secs(10),
                abandon_after: Duration::from_secs(60),
                cleanup: None,
                first_ordinal: 0,
            },
            desired: None,
            token: String::new(),
            nonce: String::new(),
            promise: None,
        }
    }
}

/// The connection and replication history of one member. Only [`Autopilot::watch`] updates it.
#[derive(Clone, Copy, Debug, Default)]
struct MemberHistory {
    /// The last poll at which the connection to the member was open.
    contact: Option<Instant>,
    /// How long the connection has been down, not counting pauses of this process.
    silent: Duration,
    /// Since when the member has kept up with the leader: at each poll, it had all log entries that existed
    /// at the previous poll.
    caught_up_since: Option<Instant>,
}

impl MemberHistory {
    /// Records one poll. `before` is the time of the previous poll, or `None` for a new member.
    fn observe(&mut self, now: Instant, is_open: bool, before: Option<Instant>) {
        if is_open {
            self.contact = Some(now);
            self.silent = Duration::ZERO;
        } else if let Some(before) = before {
            let passed = now.saturating_duration_since(before);
            self.silent += passed.min(POLL_GAP_MAX);
        }
    }
}

#[derive(Default)]
struct Observations {
    members: HashMap<MemberId, MemberHistory>,
    last_poll: Option<Instant>,
    /// The last log index at the previous poll, or zero if this member was not the leader then.
    last_index: LogIndex,
}

/// Holds autopilot's observations of the members, its current plan and its recent actions.
pub struct Autopilot {
    pub(super) member: Arc<MemberContext>,
    settings: Settings,
    desired: Desired,
    observations: Mutex<Observations>,
    plan: Mutex<Plan>,
    actions: Mutex<VecDeque<(Instant, status::Done)>>,
}

impl Autopilot {
    pub(crate) fn new(member: Arc<MemberContext>, settings: Settings) -> Autopilot {
        Autopilot {
            member,
            desired: Desired::new(settings.desired.clone()),
            settings,
            observations: Mutex::default(),
            plan: Mutex::default(),
            actions: Mutex::default(),
        }
    }

    pub fn member(&self) -> &Arc<MemberContext> {
        &self.member
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn desired(&self) -> &Desired {
        &self.desired
    }

    /// Polls the connection and progress of every member. Must be called at regular intervals.
    pub(super) fn watch(&self, node: &Node, own_id: MemberId) {
        let status = node.current_status();
        let leads = status.role == Role::Leader;
        let now = Instant::now();
        let mut observations = self.observations.lock();
        let before = std::mem::replace(
            &mut observations.last_index,
            if leads { status.last_index } else { LogIndex(0) },
        );
        let ids: Vec<MemberId> = status.voters.iter().chain(&status.learners).copied().collect();
        observations.members.retain(|id, _| ids.contains(id));
        let last_poll = observations.last_poll.replace(now);
        for id in ids {
            let is_new = !observations.members.contains_key(&id);
            let track = observations.members.entry(id).or_default();
            let is_open = id == own_id || node.connected_since(id).is_some();
            track.observe(now, is_open, if is_new { None } else { last_poll });
            let has = if id == own_id { Some(status.last_index) } else { node.matched_index(id) };
            let caught_up = before > LogIndex(0) && has.is_some_and(|has| has >= before);
            track.caught_up_since =
                if caught_up { track.caught_up_since.or(Some(now)) } else { None };
        }
    }

    /// Combines the member `records` with the last observations.
    pub(super) fn view(
        &self,
        node: &Node,
        own_id: MemberId,
        records: Vec<Member>,
        status: &Status,
    ) -> View {
        let now = Instant::now();
        let observations = self.observations.lock();
        View {
            members: records
                .into_iter()
                .map(|record| {
                    let id = MemberId(record.id);
                    let track = observations.members.get(&id);
                    let local = id == own_id;
                    let since = |at: Instant| now.saturating_duration_since(at);
                    let reachable = node.connected_since(id).map(since);
                    let lag = if local {
                        Some(0)
                    } else {
                        node.matched_index(id)
                            .map(|matched| status.last_index.entries_since(matched))
                    };
                    plan::Member {
                        id,
                        name: record.name,
                        peer_urls: record.peer_ur_ls,
                        learner: record.is_learner,
                        votes: status.voters.contains(&id),
                        local,
                        reachable_for: reachable,
                        unreachable_for: match (reachable, track) {
                            (None, Some(track)) => track.silent,
                            _ => Duration::ZERO,
                        },
                        caught_up_for: track.and_then(|track| track.caught_up_since).map(since),
                        lag,
                        disk_hangs: node.disk_hangs(id),
                    }
                })
                .collect(),
            desired: self.desired.last().count,
        }
    }

    /// Returns the time since the connection to a member was last seen open.
    pub(super) fn contact(&self, id: MemberId) -> Option<Duration> {
        let observations = self.observations.lock();
        let contact = observations.members.get(&id)?.contact?;
        Some(contact.elapsed())
    }

    /// Returns true once this member has polled the others as leader. Until then, their replication lag is
    /// unknown.
    pub(super) fn has_polled(&self) -> bool {
        self.observations.lock().last_index > LogIndex(0)
    }

    pub(super) fn set_plan(&self, plan: Plan) {
        *self.plan.lock() = plan;
    }

    pub(super) fn plan(&self) -> Plan {
        self.plan.lock().clone()
    }

    /// Records and logs an action. An empty `error` means success.
    pub(super) fn record_action(
        &self,
        metrics: &Metrics,
        kind: Kind,
        member: &str,
        why: &str,
        error: &str,
    ) {
        if error.is_empty() {
            tracing::info!(action = kind.name(), member, reason = why, "autopilot acted");
            metrics.autopilot_actions.with_label_values(&[kind.name()]).inc();
        } else {
            tracing::warn!(
                action = kind.name(),
                member,
                reason = why,
                error,
                "autopilot could not change the membership; it will try again"
            );
        }
        let done = status::Done {
            action: kind.name().to_owned(),
            member: member.to_owned(),
            reason: why.to_owned(),
            error: error.to_owned(),
            age_ms: 0,
        };
        let mut actions = self.actions.lock();
        // Collapse repeats, so that an action that keeps failing takes only one line of the report.
        if let Some((at, last)) = actions.front_mut()
            && *last == done
        {
            *at = Instant::now();
            return;
        }
        actions.push_front((Instant::now(), done));
        actions.truncate(ACTIONS_MAX);
    }

    pub(super) fn actions(&self) -> Vec<status::Done> {
        let actions = self.actions.lock();
        actions
            .iter()
            .map(|(at, done)| status::Done { age_ms: millis(at.elapsed()), ..done.clone() })
            .collect()
    }
}

/// Returns the display name of the member that `action` concerns, or its hexadecimal ID if it is unknown.
pub(super) fn called(view: &View, action: &Action) -> String {
    let member = view.members.iter().find(|member| member.id == action.id);
    member.map_or_else(|| format!("{:x}", action.id), |member| member.called().to_owned())
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_of_this_process_does_not_count_as_silence_of_others() {
        let begun = Instant::now();
        let at = |millis| begun + Duration::from_millis(millis);
        let mut track = MemberHistory::default();
        track.observe(at(0), false, None);
        assert_eq!(track.silent, Duration::ZERO);
        track.observe(at(500), false, Some(at(0)));
        track.observe(at(1_000), false, Some(at(500)));
        assert_eq!(track.silent, Duration::from_secs(1));
        // An hour without a poll.
        track.observe(at(3_600_000), false, Some(at(1_000)));
        assert_eq!(track.silent, Duration::from_secs(2));
        // A clock that went back.
        track.observe(at(1_000), false, Some(at(3_600_000)));
        assert_eq!(track.silent, Duration::from_secs(2));
        track.observe(at(1_500), true, Some(at(1_000)));
        assert_eq!(track.silent, Duration::ZERO);
        assert_eq!(track.contact, Some(at(1_500)));
    }
}
