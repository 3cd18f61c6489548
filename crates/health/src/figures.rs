//! Turns the figures of a member into its conditions.
//!
//! A member of kvd judges its own figures. `kvctl doctor` judges those of a member that reports no
//! conditions, such as an etcd. A missing figure makes its condition unknown, never good.

use std::collections::BTreeMap;

use kvd_api::health::{
    Condition, DATA_MISMATCH_REMEDY, FULL_STORE_REMEDY, member_name, no_space_remedy,
    replacement_advice,
};
use kvd_api::pb::etcdserverpb::{AlarmMember, AlarmType, Member, StatusResponse};
use kvd_base::amounts::{counted, size};

/// Number of revisions by which a slow watcher lags. The metric counts watchers by powers of ten.
pub const WATCH_LAG: i64 = 10_000;
/// Share of the quota above which a store is nearly full.
const FULL: f64 = 0.8;
/// Share of a store's file above which unused space is worth freeing, and the smallest such file.
const UNUSED: (f64, i64) = (0.5, 256 << 20);
/// The 99th percentile of a sync, in seconds, above which a disk is too slow for the default timeouts.
const SYNC_MAX: f64 = 0.064;
/// The same for a message to another member and its response.
const ROUND_TRIP_MAX: f64 = 0.256;
/// Number of values that a percentile needs. Fewer would tell how busy the machine was at the start.
pub const VALUES_MIN: f64 = 1000.0;
/// Seconds before the expiry of a certificate at which it should be renewed.
const RENEWAL: i64 = 14 * 24 * 3600;

/// The measurements by which a member is judged.
pub struct Figures<'a> {
    /// The member's name.
    pub name: &'a str,
    /// Its status.
    pub status: &'a StatusResponse,
    /// The members of its cluster.
    pub members: &'a [Member],
    /// The cluster's alarms. `None` if they are not known.
    pub alarms: Option<&'a [AlarmMember]>,
    /// Number of watchers that lag by [`WATCH_LAG`] revisions or more. `None` if it is not known.
    pub lagging_watchers: Option<u64>,
    /// The address of the slowest client that a compaction waits for.
    pub slow_reader: Option<String>,
    /// The histogram of syncs: upper bounds in seconds, each with the number of values up to it.
    pub syncs: Vec<(f64, f64)>,
    /// The same for round trips to the other members.
    pub round_trips: Vec<(f64, f64)>,
    /// The kind of port of each certificate, and the seconds until it expires.
    pub certificates: Vec<(String, i64)>,
}

impl Figures<'_> {
    /// Returns the conditions that follow from the figures.
    pub fn conditions(&self) -> Vec<Condition> {
        let no_leader =
            (self.status.leader == 0).then(|| format!("member {} has no leader", self.name));
        let mut conditions = vec![
            Condition::from_problem(
                "leader",
                no_leader,
                "Check the network between the members, and their logs.",
            ),
            self.watchers(),
            self.quota(),
            self.fragmentation(),
            self.disk_latency(),
        ];
        conditions.extend((self.members.len() > 1).then(|| self.network_latency()));
        let mut earliest: BTreeMap<&str, i64> = BTreeMap::new();
        for (port, left) in &self.certificates {
            let least = earliest.entry(port).or_insert(*left);
            *least = (*least).min(*left);
        }
        conditions.extend(earliest.iter().map(|(port, left)| self.certificate(port, *left)));
        conditions.extend(self.alarms());
        conditions
    }

    fn watchers(&self) -> Condition {
        let Some(lagging) = self.lagging_watchers else {
            return Condition::unknown("watchers", "the member does not report slow watchers");
        };
        let name = self.name;
        let watchers = counted(lagging, "watcher");
        Condition::from_problem(
            "watchers",
            (lagging > 0)
                .then(|| format!("{watchers} of {name} lag by {WATCH_LAG} revisions or more")),
            "A client is reading events too slowly. Find it with `kvctl top`, or have it watch fewer \
             keys.",
        )
    }

    fn quota(&self) -> Condition {
        let used = self.status.db_size;
        let quota = self.status.db_size_quota;
        // The quota counts the file, with its unused part.
        if quota == 0 {
            return Condition::unknown("quota", "the member does not report its quota");
        }
        let cause = (quota > 0 && used as f64 > FULL * quota as f64).then(|| {
            let used = size(used.unsigned_abs());
            let quota = size(quota.unsigned_abs());
            format!("the store of {} is nearly full: {used} of {quota}", self.name)
        });
        let remedy = match &self.slow_reader {
            Some(address) => format!(
                "A compaction is waiting for a slow client at {address}, which is reading a list, a \
                 watch or a snapshot. The space is reclaimed once that client finishes or you stop \
                 it."
            ),
            None => format!("{FULL_STORE_REMEDY}. Or raise --quota-backend-bytes."),
        };
        Condition::from_problem("quota", cause, remedy)
    }

    fn fragmentation(&self) -> Condition {
        let whole = self.status.db_size;
        let unused = whole - self.status.db_size_in_use;
        let cause = (whole >= UNUSED.1 && unused as f64 > UNUSED.0 * whole as f64).then(|| {
            let unused = size(unused.unsigned_abs());
            format!("{unused} of disk space in the store of {} is unused", self.name)
        });
        let remedy = "Reclaim the space with `kvctl defrag --cluster`, which defragments one member \
            at a time.";
        Condition::from_problem("fragmentation", cause, remedy)
    }

    fn disk_latency(&self) -> Condition {
        let Some(took) = percentile(&self.syncs) else {
            return Condition::unknown(
                "disk_latency",
                format!("fewer than {VALUES_MIN} syncs were measured"),
            );
        };
        let name = self.name;
        let ms = took * 1000.0;
        Condition::from_problem(
            "disk_latency",
            (took > SYNC_MAX).then(|| {
                format!("the disk of {name} is slow: p99 sync latency is {ms:.0} ms or more")
            }),
            "Use a faster disk, or give the member a dedicated disk.",
        )
    }

    fn network_latency(&self) -> Condition {
        let Some(took) = percentile(&self.round_trips) else {
            let cause = format!("fewer than {VALUES_MIN} round trips were measured");
            return Condition::unknown("network_latency", cause);
        };
        let name = self.name;
        let ms = took * 1000.0;
        Condition::from_problem(
            "network_latency",
            (took > ROUND_TRIP_MAX).then(|| {
                format!("the network of {name} is slow: p99 round-trip time is {ms:.0} ms or more")
            }),
            "Set --heartbeat-interval to the round-trip time, and --election-timeout to ten times \
             that value.",
        )
    }

    fn certificate(&self, port: &str, seconds_left: i64) -> Condition {
        let when = match (seconds_left, seconds_left.unsigned_abs() / 3600) {
            (..=0, _) => "has expired".to_owned(),
            (_, hours @ ..48) => format!("expires in {}", counted(hours, "hour")),
            (_, hours) => format!("expires in {}", counted(hours / 24, "day")),
        };
        let cause = format!("a certificate on the {port} port of {} {when}", self.name);
        let mut remedy =
            "Replace the certificate file. The member reloads it without a restart.".to_owned();
        if port == "peer" && seconds_left <= 0 {
            remedy.push_str(
                " Do not restart any member until all certificates are renewed: established peer \
                 connections keep working, but new ones are refused.",
            );
        }
        Condition::from_problem(
            &format!("{port}_certificates"),
            (seconds_left < RENEWAL).then_some(cause),
            remedy,
        )
    }

    /// Returns one bad condition for each alarm, or else a single condition.
    fn alarms(&self) -> Vec<Condition> {
        let Some(alarms) = self.alarms else {
            return vec![Condition::unknown("alarms", "the alarms could not be listed")];
        };
        // The remedies of other alarms would lift the fence.
        if let Some(fence) = fence(alarms, self.members) {
            return vec![fence];
        }
        let mut conditions: Vec<Condition> =
            alarms.iter().filter_map(|alarm| self.alarm(alarm)).collect();
        if conditions.is_empty() {
            conditions.push(Condition::good("alarms"));
        }
        conditions
    }

    fn alarm(&self, alarm: &AlarmMember) -> Option<Condition> {
        let member = self.members.iter().find(|member| member.id == alarm.member_id);
        let name = member.map_or_else(|| format!("{:x}", alarm.member_id), member_name);
        match alarm.alarm() {
            AlarmType::None => None,
            AlarmType::Nospace => Some(Condition::bad(
                "alarms",
                format!("{name} is out of space: the cluster rejects writes"),
                no_space_remedy(),
            )),
            AlarmType::Corrupt if alarm.member_id == 0 => Some(Condition::bad(
                "alarms",
                "the members' data differs, and no majority agrees on which copy is correct",
                DATA_MISMATCH_REMEDY,
            )),
            AlarmType::Corrupt => Some(Condition::bad(
                "alarms",
                format!("the data of {name} differs from that of the others"),
                match member {
                    Some(member) => {
                        format!("Stop it, and replace it: {}.", replacement_advice(member))
                    }
                    None => "The alarm belongs to a member that is no longer in the cluster. Run \
                        `kvctl alarm disarm`."
                        .to_owned(),
                },
            )),
        }
    }
}

/// The low half of the member ID in the fence that `kvctl mirror go-back` raises while etcd catches up.
pub const PAUSING_FENCE: u32 = 0xfffe;

/// Returns the bad condition of a cluster that a cutover has fenced, or `None` if no alarm is a fence.
///
/// A fence is an alarm CORRUPT of a member that does not exist. The second half of its ID is a small number.
pub fn fence(alarms: &[AlarmMember], members: &[Member]) -> Option<Condition> {
    let is_fence = |alarm: &&AlarmMember| {
        alarm.alarm() == AlarmType::Corrupt
            && alarm.member_id >> 32 != 0
            && alarm.member_id as u32 <= u16::MAX.into()
            && members.iter().all(|member| member.id != alarm.member_id)
    };
    let mut fences = alarms.iter().filter(is_fence).peekable();
    fences.peek()?;
    if fences.all(|alarm| alarm.member_id as u32 == PAUSING_FENCE) {
        return Some(Condition::bad(
            "alarms",
            "`kvctl mirror go-back` has fenced this cluster with a CORRUPT alarm, but has not finished: \
             etcd may lack the last writes",
            "Do not move the clients yet. Start the mirror, and run `kvctl mirror go-back` again. To stay \
             on kvd instead, make sure that no client uses etcd, and run `kvctl alarm disarm`.",
        ));
    }
    Some(Condition::bad(
        "alarms",
        "the CORRUPT alarm was raised to fence this cluster during a cutover: another cluster \
         has taken over from this one",
        "Point the clients to that cluster, and stop these members. Leave the alarm in place, or \
         both clusters will accept writes.",
    ))
}

/// Returns a bound that 1 of 100 values of a histogram exceed, or `None` for fewer than [`VALUES_MIN`]
/// values.
fn percentile(buckets: &[(f64, f64)]) -> Option<f64> {
    let all = buckets.iter().map(|(_, count)| *count).fold(0.0, f64::max);
    let below = buckets.iter().filter(|(_, count)| *count < 0.99 * all);
    (all >= VALUES_MIN).then(|| below.map(|(bound, _)| *bound).fold(0.0, f64::max))
}

#[cfg(test)]
mod tests {
    use kvd_api::health::State;

    use super::*;

    /// Returns the condition `name` of a member with figures that `change` has set.
    fn judge(name: &str, change: impl FnOnce(&mut Figures<'_>)) -> Condition {
        let status = StatusResponse::default();
        let mut figures = Figures {
            name: "m0",
            status: &status,
            members: &[],
            alarms: None,
            lagging_watchers: None,
            slow_reader: None,
            syncs: Vec::new(),
            round_trips: Vec::new(),
            certificates: Vec::new(),
        };
        change(&mut figures);
        let mut conditions = figures.conditions().into_iter();
        conditions.find(|it| it.name == name).expect("the condition")
    }

    #[test]
    fn a_missing_figure_makes_its_condition_unknown() {
        for name in ["watchers", "quota", "disk_latency", "alarms"] {
            assert_eq!(judge(name, |_| {}).state(), State::Unknown, "{name}");
        }
    }

    #[test]
    fn a_disk_is_judged_by_the_percentile_of_enough_syncs() {
        let with = |syncs: &[(f64, f64)]| judge("disk_latency", |it| it.syncs = syncs.to_vec());
        let slow = with(&[(0.1, 500.0), (0.2, 980.0), (0.4, 1000.0), (f64::INFINITY, 1000.0)]);
        assert_eq!(slow.cause, "the disk of m0 is slow: p99 sync latency is 200 ms or more");
        assert_eq!(with(&[(0.01, 995.0), (f64::INFINITY, 1000.0)]).state(), State::Good);
        assert_eq!(with(&[(0.1, 0.0), (f64::INFINITY, 999.0)]).state(), State::Unknown);
    }

    #[test]
    fn certificates_are_renewed_two_weeks_before_they_expire() {
        let expiry = |days: i64| {
            let certificates =
                [400, days].map(|days| ("client".to_owned(), days * 86_400)).to_vec();
            judge("client_certificates", |it| it.certificates = certificates)
        };
        assert_eq!(expiry(15).state(), State::Good);
        let soon = "a certificate on the client port of m0 expires in 3 days";
        assert_eq!(expiry(3).cause, soon);
    }
}
