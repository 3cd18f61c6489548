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

/// Number of actions that the status shows.
const ACTIONS_MAX: usize = 20;
/// Longest time between two looks that counts as silence of the other members. Looks are twice a
/// second. After a longer pause this process stood still or its clock jumped, which says nothing
/// about the others.
const BETWEEN_LOOKS_MAX: Duration = Duration::from_secs(1);

/// Settings of autopilot.
#[derive(Clone)]
pub struct Settings {
    /// Lets this member act. Otherwise it only reports the state of the members.
    pub enabled: bool,
    /// Conditions and delays of the leader's actions.
    pub policy: Policy,
    /// Source of the wanted number of members.
    pub desired: Option<Arc<dyn DesiredSource>>,
    /// Value of `--initial-cluster-token`.
    pub token: String,
    /// Identifies this member's disk. Empty if the disk was never used in auto mode.
    pub nonce: String,
    /// Promise with which this member founded its cluster, if it did.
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

/// Observations of one member. Only [`Autopilot::watch`] writes them.
#[derive(Clone, Copy, Debug, Default)]
struct Track {
    /// Time of the last look at which the connection to it was open.
    contact: Option<Instant>,
    /// Time without a connection since then.
    silent: Duration,
    /// Time since which it has all but the latest entries.
    caught_up_since: Option<Instant>,
}

impl Track {
    /// Records one look. `before` is the time of the look before; `None` for a new member.
    fn observe(&mut self, now: Instant, is_open: bool, before: Option<Instant>) {
        if is_open {
            self.contact = Some(now);
            self.silent = Duration::ZERO;
        } else if let Some(before) = before {
            let passed = now.saturating_duration_since(before);
            self.silent += passed.min(BETWEEN_LOOKS_MAX);
        }
    }
}

#[derive(Default)]
struct Watched {
    members: HashMap<MemberId, Track>,
    /// Time of the last look.
    looked: Option<Instant>,
    /// Index of the last entry at the look before; zero if this member did not lead.
    last_index: LogIndex,
}

/// The autopilot of a member.
pub struct Autopilot {
    pub(super) member: Arc<MemberContext>,
    settings: Settings,
    desired: Desired,
    watched: Mutex<Watched>,
    plan: Mutex<Plan>,
    actions: Mutex<VecDeque<(Instant, status::Done)>>,
}

impl Autopilot {
    /// Makes the state of a member that starts.
    pub(crate) fn new(member: Arc<MemberContext>, settings: Settings) -> Autopilot {
        Autopilot {
            member,
            desired: Desired::new(settings.desired.clone()),
            settings,
            watched: Mutex::default(),
            plan: Mutex::default(),
            actions: Mutex::default(),
        }
    }

    /// Returns the member.
    pub fn member(&self) -> &Arc<MemberContext> {
        &self.member
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The wanted number of members.
    pub fn desired(&self) -> &Desired {
        &self.desired
    }

    /// Looks at all members once, as the member `own_id`. The caller does so at an even pace.
    pub(super) fn watch(&self, node: &Node, own_id: MemberId) {
        let status = node.current_status();
        let leads = status.role == Role::Leader;
        let now = Instant::now();
        let mut watched = self.watched.lock();
        let before = std::mem::replace(
            &mut watched.last_index,
            if leads { status.last_index } else { LogIndex(0) },
        );
        let ids: Vec<MemberId> = status.voters.iter().chain(&status.learners).copied().collect();
        watched.members.retain(|id, _| ids.contains(id));
        let looked = watched.looked.replace(now);
        for id in ids {
            let is_new = !watched.members.contains_key(&id);
            let track = watched.members.entry(id).or_default();
            let is_open = id == own_id || node.connected_since(id).is_some();
            track.observe(now, is_open, looked.filter(|_| !is_new));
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
        let watched = self.watched.lock();
        View {
            members: records
                .into_iter()
                .map(|record| {
                    let id = MemberId(record.id);
                    let track = watched.members.get(&id);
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
                    }
                })
                .collect(),
            desired: self.desired.last().count,
        }
    }

    /// Returns the time since the connection to a member was last seen open.
    pub(super) fn contact(&self, id: MemberId) -> Option<Duration> {
        let watched = self.watched.lock();
        let contact = watched.members.get(&id)?.contact?;
        Some(contact.elapsed())
    }

    /// Returns true once there are enough looks to judge the members.
    pub(super) fn has_looked(&self) -> bool {
        self.watched.lock().last_index > LogIndex(0)
    }

    pub(super) fn set_plan(&self, plan: Plan) {
        *self.plan.lock() = plan;
    }

    pub(super) fn plan(&self) -> Plan {
        self.plan.lock().clone()
    }

    /// Records and logs an action. An empty `error` means success.
    pub(super) fn did(&self, metrics: &Metrics, kind: Kind, member: &str, why: &str, error: &str) {
        if error.is_empty() {
            tracing::info!(action = kind.name(), member, reason = why, "autopilot acted");
            metrics.autopilot_actions.with_label_values(&[kind.name()]).inc();
        } else {
            tracing::warn!(
                action = kind.name(),
                member,
                reason = why,
                error,
                "autopilot could not act; it will try again"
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
        // An action that fails again and again takes one line of the status.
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

/// Returns the name of the member that `action` concerns, for people.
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
        let mut track = Track::default();
        track.observe(at(0), false, None);
        assert_eq!(track.silent, Duration::ZERO);
        track.observe(at(500), false, Some(at(0)));
        track.observe(at(1_000), false, Some(at(500)));
        assert_eq!(track.silent, Duration::from_secs(1));
        // An hour without a look.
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
