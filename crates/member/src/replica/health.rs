//! The list of this member's health conditions. Metrics, `kvctl doctor` and the web UI show it.
//!
//! [`kvd_health`] has the rules for the figures that etcd reports too. Each feature adds its own conditions
//! as a [`Reporter`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use kvd_api::busiest::ExpiringClient;
use kvd_api::health::{Condition, ConditionName, LOST_ENTRIES_REMEDY, kvutl_check_remedy};
use kvd_api::pb::etcdserverpb::AlarmType;
use kvd_api::pb::kvdpb::Observations;
use kvd_api::pb::kvdpeerpb::StandingReply;
use kvd_base::amounts::{counted, size};
use kvd_base::ids::MemberId;
use kvd_health::{Figures, WATCH_LAG};
use kvd_raft::Node;
use kvd_state::apply;
use kvd_state::datadir::space::Space;
use kvd_state::error::Result;
use kvd_telemetry::audit::AuditLog;
use kvd_telemetry::metrics::Metrics;
use parking_lot::RwLock;

use super::context::MemberContext;
use super::status::status;
use crate::limits;

static PANICS: AtomicU64 = AtomicU64::new(0);

/// Counts a panic. The process's panic hook calls this, so it also counts those of requests and helper
/// threads, which the member survives.
pub fn count_panic() {
    PANICS.fetch_add(1, Ordering::Relaxed);
}

/// The reason why a peer does not answer a request.
#[derive(PartialEq)]
pub(crate) enum Silence {
    /// It answers probes, but no large requests.
    OnlySmallAnswers,
    Other(String),
}

impl Silence {
    /// Returns the reason as the member `caller` reports it.
    pub(crate) fn describe(self, caller: &str) -> String {
        match self {
            Silence::OnlySmallAnswers => {
                format!("answers small requests, but not large ones, from {caller}")
            }
            Silence::Other(reason) => reason,
        }
    }
}

/// Lets a feature add health conditions, metrics and status fields to the member's. No method may block.
pub trait Reporter: Send + Sync {
    /// Returns the feature's health conditions, or none if the feature is off.
    fn conditions(&self) -> Vec<Condition>;

    /// Updates the feature's gauges just before the metrics are rendered.
    fn collect_metrics(&self) {}

    /// Fills in the feature's fields of the status that this member reports to its peers.
    fn add_status(&self, _reply: &mut StandingReply) {}

    /// Returns the connected clients whose certificates are due for renewal.
    fn expiring_clients(&self) -> Vec<ExpiringClient> {
        Vec::new()
    }
}

/// The registered [`Reporter`]s.
#[derive(Default)]
pub struct Reporters {
    /// Weak, because each reporter holds the member, which would form a cycle.
    parts: RwLock<Vec<Weak<dyn Reporter>>>,
}

impl Reporters {
    /// Includes `reporter` in the member's reports until it is dropped.
    pub fn add(&self, reporter: &Arc<impl Reporter + 'static>) {
        let reporter = Arc::downgrade(reporter);
        self.parts.write().push(reporter);
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn Reporter>> {
        self.parts.read().iter().filter_map(Weak::upgrade).collect()
    }
}

impl MemberContext {
    /// Returns all health conditions of this member. A name may occur several times, once for each finding.
    pub fn conditions(&self) -> Vec<Condition> {
        self.assess().0
    }

    /// Returns the connected clients whose certificates are due for renewal. Only root may see them.
    pub fn expiring_clients(&self) -> Vec<ExpiringClient> {
        self.reporters.all().iter().flat_map(|reporter| reporter.expiring_clients()).collect()
    }

    /// Returns the health conditions, and the observations for the findings that concern several members.
    pub(crate) fn assess(&self) -> (Vec<Condition>, Observations) {
        let mut conditions = self.judge_figures().unwrap_or_else(|error| {
            vec![Condition::bad(
                ConditionName::Store,
                format!("the store of {} cannot be read: {error}", self.config.name),
                kvutl_check_remedy(&self.config.data_dir, self.config.wal_dir.as_deref()),
            )]
        });
        let name = &self.config.name;
        // If the members cannot be read, the condition `store` says so.
        let mut peers = apply::members(&self.store).unwrap_or_default();
        peers.retain(|it| it.id != self.member_id.0);
        let round_trip_max = self.node.round_trip_max();
        let stall = self.node.current_stall();
        let (recent, mut observations) =
            self.metrics.recent.lock().judge(Instant::now(), name, &peers, round_trip_max, stall);
        observations.newest_revision_time = self.store.newest_revision_time();
        observations.connection_failures = self.connection_failures().collect();
        observations.small_answer_ids = self.small_answer_ids();
        if let Some((configured, _)) = self.mismatched_peer_urls() {
            observations.unrecorded_peer_urls = configured.to_vec();
        }
        conditions.extend(recent);
        conditions.extend(self.audit.condition(name));
        conditions.extend([
            disk_space(name, &self.node, &self.space, self.has_raised_no_space(), &self.audit),
            Condition::from_problem(
                ConditionName::DiskHang,
                self.describe_hung_disk(),
                "Check that disk or volume. If it does not recover, stop the member and move it to a \
                 working disk. Until then the cluster tolerates one fewer failure, so do not restart \
                 other members.",
            ),
            log(name, &self.node),
            panics(name),
        ]);
        conditions.extend(self.memory_conditions());
        conditions.extend(self.store.abandoned_work().map(|error| {
            Condition::bad(
                ConditionName::Store,
                format!("on {name}, {error}"),
                "This is a bug in kvd. Save a snapshot, and report it with the member's log.",
            )
        }));
        conditions.extend(certificate_files(name, &self.metrics));
        conditions.extend(self.reporters.all().iter().flat_map(|reporter| reporter.conditions()));
        (conditions, observations)
    }

    /// Returns the members that this one cannot reach on some or all of its connections.
    pub(crate) fn unreached_members(&self) -> Vec<MemberId> {
        let node = &self.node;
        let status = node.status().borrow().clone();
        let ids = status.voters.into_iter().chain(status.learners);
        ids.filter(|id| *id != self.member_id)
            .filter(|id| node.connected_since(*id).is_none() || node.has_blocked_connection(*id))
            .collect()
    }

    /// Returns the IDs of the members that answer only this member's small requests.
    fn small_answer_ids(&self) -> Vec<u64> {
        let troubles = self.link_troubles();
        troubles.filter(|(_, it)| *it == Silence::OnlySmallAnswers).map(|(id, _)| id).collect()
    }

    /// Returns the ID of each member that is unreached for a known reason, or gets only small messages, with
    /// that reason.
    pub(super) fn connection_failures(&self) -> impl Iterator<Item = (u64, String)> {
        self.link_troubles().map(|(id, silence)| (id, silence.describe(&self.config.name)))
    }

    fn link_troubles(&self) -> impl Iterator<Item = (u64, Silence)> {
        let unreached = self.unreached_members();
        let status = self.status();
        let ids = status.voters.into_iter().chain(status.learners);
        ids.filter(|id| *id != self.member_id).filter_map(move |id| {
            let peer = self.node.peer(id)?;
            let failure = peer.connection_failure().filter(|_| unreached.contains(&id));
            match failure {
                Some(reason) => Some((id.0, Silence::Other(reason))),
                None => peer.keeps_stalling().then_some((id.0, Silence::OnlySmallAnswers)),
            }
        })
    }

    /// Returns the peer URLs in the settings and those in the member list, if they have none in common. That
    /// is harmless while the recorded ones work. The flag's default is never a member's new address.
    pub(super) fn mismatched_peer_urls(&self) -> Option<(&[String], Vec<String>)> {
        // The condition `store` reports an unreadable record.
        let recorded = apply::member(&self.store, self.member_id).ok()??.peer_ur_ls;
        let configured = &self.config.peer_urls;
        let is_new = |url: &String| !recorded.contains(url) && url != "http://localhost:2380";
        (!configured.is_empty() && configured.iter().all(is_new)).then_some((configured, recorded))
    }

    /// Returns the other members' names in `--initial-cluster` if this member has always been alone in its
    /// cluster. Returns nothing if the cluster has shrunk to one member, because the listed members may then
    /// have been removed on purpose.
    pub(super) fn unknown_members(&self) -> Vec<&str> {
        let config = &self.config;
        if config.initial_cluster.len() < 2 || !apply::has_always_been_alone(&self.store) {
            return Vec::new();
        }
        let others = config.initial_cluster.iter().filter(|(name, urls)| {
            **name != config.name && !urls.iter().any(|url| config.peer_urls.contains(url))
        });
        others.map(|(name, _)| name.as_str()).collect()
    }

    /// Warns if `--initial-cluster` lists other members but is ignored, because the data directory was
    /// created for a single member. As in etcd, the member still starts. Call this once it has applied its
    /// log.
    pub fn warn_if_alone(&self) {
        let unknown_members = self.unknown_members().join(",");
        if !unknown_members.is_empty() {
            tracing::warn!(
                unknown_members,
                remedy = "add the others with `kvctl member add`, or remove them from --initial-cluster. If \
                          they are already running, each may have its own data: see \
                          docs/runbooks.md#the-members-form-separate-clusters",
                "this member is alone in its cluster, although --initial-cluster lists other members: its \
                 data directory was created for a single member, so the list is ignored"
            );
        }
    }

    fn has_raised_no_space(&self) -> bool {
        self.alarms.list(AlarmType::Nospace).iter().any(|it| it.member_id == self.member_id.0)
    }

    /// Returns why this member is not ready even if it can serve reads: its Raft log may have lost
    /// acknowledged entries, or its disk hangs.
    pub fn unready_reason(&self) -> Option<String> {
        // A member whose Raft log may have lost entries does not vote freely in elections. Report it as not
        // ready, so that a rolling restart does not stop the next member yet.
        self.status().doubt.or_else(|| self.describe_hung_disk())
    }

    fn describe_hung_disk(&self) -> Option<String> {
        let call = self.node.hung_call()?;
        Some(format!(
            "the disk of {} hangs: a write or sync of {} has not returned for {} s",
            self.config.name,
            call.path.display(),
            call.age.as_secs()
        ))
    }

    fn judge_figures(&self) -> Result<Vec<Condition>> {
        let lags = self.store.watch_lag().watchers;
        let lagging = lags.iter().find(|(revisions, _)| *revisions == WATCH_LAG);
        let blocking = self.budget.reclaimer.blocking(self.store.compacted_revision());
        let slowest = if self.store.is_compacting() { blocking.first() } else { None };
        let figures = Figures {
            name: &self.config.name,
            status: &status(self)?,
            members: &apply::members(&self.store)?,
            alarms: Some(&self.alarms.active()),
            lagging_watchers: lagging.map(|(_, watchers)| watchers.unsigned_abs()),
            slow_reader: slowest.map(|registration| {
                registration.address.map_or_else(|| "a Unix socket".to_owned(), |it| it.to_string())
            }),
        };
        Ok(figures.conditions())
    }
}

fn disk_space(
    name: &str,
    node: &Node,
    space: &Space,
    has_alarm: bool,
    audit: &AuditLog,
) -> Condition {
    let audit_advice = audit.advice_for_full_disk().unwrap_or_default();
    if let Some(wanted) = node.room_for_snapshot().map(size) {
        return Condition::bad(
            ConditionName::DiskSpace,
            format!("{name} cannot catch up: its disk needs {wanted} free to receive the store"),
            format!("{audit_advice}Free some space on the disk, or enlarge it."),
        );
    }
    // Disarming NOSPACE needs more free space than avoiding it. While the alarm is active, use that higher
    // threshold, so that the disk is still reported as the cause.
    let is_full = if has_alarm {
        space.has_less_than(limits::DISARM_RESERVE_PERCENT)
    } else {
        space.is_nearly_full()
    };
    match is_full {
        Ok(is_full) => Condition::from_problem(
            ConditionName::DiskSpace,
            is_full.then(|| format!("a disk of {name} is nearly full")),
            format!(
                "{audit_advice}Free some space on the disk, or enlarge it. The member's log shows which \
                 disk is affected."
            ),
        ),
        Err(error) => Condition::unknown(
            ConditionName::DiskSpace,
            format!("cannot measure the free disk space: {error}"),
        ),
    }
}

/// Returns a bad condition for each kind of port whose TLS files changed but could not be reloaded.
fn certificate_files(name: &str, metrics: &Metrics) -> impl Iterator<Item = Condition> {
    metrics.tls_reload_failures().into_iter().filter(|(_, is_failing)| *is_failing > 0).map(move |(port, _)| {
        Condition::bad(
            ConditionName::certificates(&port),
            format!(
                "{name} cannot use the changed TLS files of its {port} port, and keeps the old ones"
            ),
            "Correct the files. The member's log shows the reason.",
        )
    })
}

fn log(name: &str, node: &Node) -> Condition {
    let doubt = node.status().borrow().doubt.clone();
    Condition::from_problem(
        ConditionName::Log,
        doubt.map(|doubt| format!("{name} is in doubt: {doubt}")),
        LOST_ENTRIES_REMEDY,
    )
}

fn panics(name: &str) -> Condition {
    let panics = PANICS.load(Ordering::Relaxed);
    Condition::from_problem(
        ConditionName::Panics,
        (panics > 0)
            .then(|| format!("{name} has had {} since it started", counted(panics, "panic"))),
        "This is a bug in kvd. Report it with the \"panic:\" lines from the member's log.",
    )
}
