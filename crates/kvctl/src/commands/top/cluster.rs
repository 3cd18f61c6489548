//! Samples every member, and computes rates from two consecutive samples.

use std::collections::BTreeMap;
use std::time::Instant;

use kvd_base::tasks;
use kvd_client::Client;
use kvd_client::pb::{Member, StatusResponse};
use kvd_health::{Load, Presence};
use serde::Serialize;

use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::{self, MemberContact};
use crate::failure::Failure;

const CALLS_STARTED_METRIC: &str = "grpc_server_started_total";
const METHOD_LABEL: &str = "grpc_method";
const WATCH_EVENTS_METRIC: &str = "etcd_debugging_mvcc_events_total";
const WATCHERS_METRIC: &str = "etcd_debugging_mvcc_watcher_total";
const KEY_COUNT_METRIC: &str = "etcd_debugging_mvcc_keys_total";

/// The responses of all members at one time.
pub(super) struct ClusterSample {
    at: Instant,
    members: Vec<(MemberContact, Option<MemberSample>)>,
    load: Load,
}

struct MemberSample {
    status: StatusResponse,
    metrics: Metrics,
}

impl ClusterSample {
    /// Takes a sample from all members.
    pub(super) async fn from_members(client: &Client) -> Result<ClusterSample, Failure> {
        let contacts = roster::contact_members(client).await?;
        let requests = contacts.iter().map(|contact| async {
            Some(MemberSample {
                status: contact.status()?.clone(),
                metrics: contact.metrics(client).await,
            })
        });
        let figures = tasks::join_all(requests).await;
        Ok(ClusterSample {
            at: Instant::now(),
            load: roster::fetch_cluster_load(client, &contacts).await,
            members: contacts.into_iter().zip(figures).collect(),
        })
    }
}

/// The cluster's state, and its activity per second.
#[derive(Debug, Default, Serialize)]
pub(super) struct ClusterOverview {
    pub(super) leader: Option<String>,
    pub(super) revision: i64,
    pub(super) keys: u64,
    pub(super) watchers: u64,
    pub(super) members: Vec<MemberRow>,
    /// Calls per second for each gRPC method, busiest first.
    pub(super) calls: Vec<(String, f64)>,
    #[serde(flatten)]
    pub(super) load: Load,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct MemberRow {
    pub(super) name: String,
    pub(super) role: &'static str,
    /// The reason why the member does not respond, or the errors that it reports.
    pub(super) problem: Option<String>,
    pub(super) lag: u64,
    pub(super) store_bytes: i64,
    pub(super) quota_bytes: i64,
    pub(super) calls: f64,
    pub(super) events: f64,
}

impl ClusterOverview {
    pub(super) fn from_samples(before: &ClusterSample, now: &ClusterSample) -> ClusterOverview {
        let seconds = (now.at - before.at).as_secs_f64().max(0.001);
        let mut overview = ClusterOverview::default();
        let mut calls: BTreeMap<String, f64> = BTreeMap::new();
        let statuses = || now.members.iter().filter_map(|(it, _)| it.status());
        let committed = statuses().map(|status| status.raft_index).max();
        let newest = statuses().filter(|it| it.leader != 0).max_by_key(|it| it.raft_term);
        for (contact, response) in &now.members {
            let member = &contact.member;
            let name = contact.name();
            if newest.is_some_and(|status| status.leader == member.id) {
                overview.leader = Some(name.clone());
            }
            let Some(response) = response else {
                overview.members.push(unreachable_member_row(contact));
                continue;
            };
            let earlier = before
                .members
                .iter()
                .find(|(it, _)| it.member.id == member.id)
                .and_then(|(_, response)| response.as_ref());
            let rates = RateCalculator { earlier, seconds };
            let row =
                response.to_table_row(member, name, committed.unwrap_or(0), &rates, &mut calls);
            overview.members.push(row);
            let status = &response.status;
            let revision = status.header.as_ref().map_or(0, |header| header.revision);
            overview.revision = overview.revision.max(revision);
            overview.keys = overview.keys.max(response.metrics.sum(KEY_COUNT_METRIC) as u64);
            overview.watchers += response.metrics.sum(WATCHERS_METRIC) as u64;
        }
        overview.calls = calls.into_iter().filter(|(_, rate)| *rate > 0.0).collect();
        overview.calls.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        overview.members.sort_by(|a, b| a.name.cmp(&b.name));
        overview.load = now.load.clone();
        overview
    }
}

/// Returns the most calls of `method` that `top` itself adds to a member's counter between two samples.
fn own_calls(method: &str) -> f64 {
    match method {
        "MemberList" => 1.0,
        // A status request has its own connection and login. These calls race with the request for the
        // metrics, so two can fall between the same samples.
        "Status" | "Check" | "Authenticate" => 2.0,
        // With these methods, only monitoring tools ask one member about another.
        "Inspect" | "Relay" => f64::INFINITY,
        _ => 0.0,
    }
}

/// Returns the row of a member that has not answered.
fn unreachable_member_row(contact: &MemberContact) -> MemberRow {
    let problem = match &contact.presence {
        Presence::Down(reason) | Presence::Refuses(_, reason) => reason.clone(),
        Presence::Rejects(refusal) => refusal.reason().to_owned(),
        Presence::Unknown(reason) => format!("not reachable from here: {reason}"),
        Presence::Unstarted => "was never started".to_owned(),
        Presence::Connected | Presence::Answers(_) => {
            "runs, but is not reachable from here".to_owned()
        }
    };
    MemberRow {
        name: contact.name(),
        role: "unknown",
        problem: Some(problem),
        ..MemberRow::default()
    }
}

/// Computes per-second rates from a member's previous sample and the seconds since that sample.
struct RateCalculator<'a> {
    earlier: Option<&'a MemberSample>,
    seconds: f64,
}

impl RateCalculator<'_> {
    /// Returns a counter's increase per second, or 0 without a previous sample or after a restart.
    fn per_second(&self, now: f64, before: Option<f64>) -> f64 {
        before.map_or(0.0, |before| (now - before).max(0.0) / self.seconds)
    }
}

impl MemberSample {
    /// Returns the member's table row, and adds its per-method call rates to the cluster totals in `calls`.
    fn to_table_row(
        &self,
        member: &Member,
        name: String,
        committed: u64,
        rates: &RateCalculator<'_>,
        calls: &mut BTreeMap<String, f64>,
    ) -> MemberRow {
        let status = &self.status;
        let mut all = 0.0;
        let earlier = rates.earlier.map(|earlier| &earlier.metrics);
        let counts =
            earlier.map(|metrics| metrics.sums_by_label(CALLS_STARTED_METRIC, METHOD_LABEL));
        for (method, count) in self.metrics.sums_by_label(CALLS_STARTED_METRIC, METHOD_LABEL) {
            let before = counts.as_ref().map(|counts| counts.get(&method).copied().unwrap_or(0.0));
            let rate = rates.per_second(count - own_calls(&method), before);
            all += rate;
            *calls.entry(method).or_default() += rate;
        }
        MemberRow {
            name,
            role: match status.leader {
                leader if leader == member.id => "leader",
                _ if status.is_learner => "learner",
                _ => "follower",
            },
            problem: (!status.errors.is_empty()).then(|| status.errors.join(", ")),
            lag: committed.saturating_sub(status.raft_applied_index),
            store_bytes: status.db_size,
            quota_bytes: status.db_size_quota,
            calls: all,
            events: rates.per_second(
                self.metrics.sum(WATCH_EVENTS_METRIC),
                earlier.map(|metrics| metrics.sum(WATCH_EVENTS_METRIC)),
            ),
        }
    }
}
