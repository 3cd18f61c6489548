//! Asks every member, and compares its answers with those before.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::pb::{Member, StatusResponse};
use kvd_client::{Client, Error, Subject};
use serde::{Deserialize, Serialize};

use super::super::daily::{Metrics, excerpt};
use crate::failure::{self, Failure};

/// Time limit of each question.
const PATIENCE: Duration = Duration::from_secs(2);
const STARTED: &str = "grpc_server_started_total";
const METHOD: &str = "grpc_method";
const EVENTS: &str = "etcd_debugging_mvcc_events_total";
const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
const KEYS: &str = "etcd_debugging_mvcc_keys_total";

/// The members, with a connection to each.
pub(super) struct Cluster {
    client: Client,
    /// By URL.
    members: HashMap<String, Client>,
}

/// The answers of all members at one time.
pub(super) struct Sample {
    at: Instant,
    members: Vec<(Member, Result<Figures, String>)>,
}

struct Figures {
    status: StatusResponse,
    metrics: Metrics,
    /// `None` if the member does not know, or this user may not.
    busiest: Option<Report>,
}

/// The answer of `/v1/busiest`.
#[derive(Deserialize)]
struct Report {
    seconds: f64,
    prefixes: Vec<Load>,
    users: Vec<Load>,
    addresses: Vec<Load>,
}

#[derive(Deserialize)]
struct Load {
    name: String,
    reads: f64,
    writes: f64,
    events: f64,
    bytes: f64,
}

impl Cluster {
    pub(super) fn new(client: &Client) -> Cluster {
        Cluster {
            client: client.with_timeout(PATIENCE),
            members: HashMap::new(),
        }
    }

    /// Asks all members.
    pub(super) async fn sample(&mut self) -> Result<Sample, Failure> {
        // Without a leader, a member still knows the others.
        let listed = self.client.member_list(false).await?.members;
        let mut questions = Vec::new();
        for member in listed {
            let Some(url) = member.client_ur_ls.first().cloned() else {
                let problem = "was never started".to_owned();
                questions.push((member, Err(problem)));
                continue;
            };
            let client = match self.members.get(&url) {
                Some(client) => client.clone(),
                None => self.client.only(&url)?,
            };
            self.members.insert(url.clone(), client.clone());
            questions.push((member, Ok((client, url))));
        }
        let answers = questions.into_iter().map(|(member, target)| async {
            let answer = match target {
                Ok((client, url)) => ask(&client, &url).await,
                Err(problem) => Err(problem),
            };
            (member, answer)
        });
        Ok(Sample {
            members: futures_util::future::join_all(answers).await,
            at: Instant::now(),
        })
    }
}

async fn ask(client: &Client, url: &str) -> Result<Figures, String> {
    let text = |error: Error| failure::text(&error);
    let status = client.status(url).await.map_err(text)?;
    let metrics = Metrics(client.metrics(url).await.map_err(text)?);
    let busiest = client.report(Subject::Busiest).await.ok();
    Ok(Figures {
        status,
        metrics,
        busiest: busiest.and_then(|text| serde_json::from_str(&text).ok()),
    })
}

/// The state of the cluster, and its work in a second.
#[derive(Debug, Default, Serialize)]
pub(super) struct Overview {
    pub(super) leader: Option<String>,
    pub(super) revision: i64,
    pub(super) keys: u64,
    pub(super) watchers: u64,
    pub(super) members: Vec<MemberRow>,
    /// Calls by RPC, busiest first.
    pub(super) calls: Vec<(String, f64)>,
    pub(super) prefixes: Vec<LoadRow>,
    pub(super) users: Vec<LoadRow>,
    pub(super) addresses: Vec<LoadRow>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct MemberRow {
    pub(super) name: String,
    pub(super) role: &'static str,
    /// Why the member does not answer, or its own complaints.
    pub(super) problem: Option<String>,
    pub(super) lag: u64,
    pub(super) store_bytes: i64,
    pub(super) quota_bytes: i64,
    pub(super) calls: f64,
    pub(super) events: f64,
}

/// The work for a name in a second.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct LoadRow {
    pub(super) name: String,
    pub(super) reads: f64,
    pub(super) writes: f64,
    pub(super) events: f64,
    pub(super) bytes: f64,
}

impl Overview {
    pub(super) fn between(before: &Sample, now: &Sample) -> Overview {
        let seconds = (now.at - before.at).as_secs_f64().max(0.001);
        let mut overview = Overview::default();
        let mut calls: BTreeMap<String, f64> = BTreeMap::new();
        let answers = || now.members.iter().filter_map(|(_, it)| it.as_ref().ok());
        let committed = answers().map(|answer| answer.status.raft_index).max();
        for (member, answer) in &now.members {
            let name = match &member.name[..] {
                "" => format!("{:x}", member.id),
                name => kvd_api::escape::line(name).into_owned(),
            };
            let answer = match answer {
                Ok(answer) => answer,
                Err(problem) => {
                    overview.members.push(MemberRow {
                        name,
                        role: "unknown",
                        problem: Some(problem.clone()),
                        ..MemberRow::default()
                    });
                    continue;
                }
            };
            let earlier = before
                .members
                .iter()
                .find(|(it, _)| it.id == member.id)
                .and_then(|(_, answer)| answer.as_ref().ok());
            let rates = Rates { earlier, seconds };
            let row = answer.row(member, name, committed.unwrap_or(0), &rates, &mut calls);
            if row.role == "leader" {
                overview.leader = Some(row.name.clone());
            }
            overview.members.push(row);
            let status = &answer.status;
            let revision = status.header.as_ref().map_or(0, |header| header.revision);
            overview.revision = overview.revision.max(revision);
            overview.keys = overview.keys.max(answer.metrics.sum(KEYS) as u64);
            overview.watchers += answer.metrics.sum(WATCHERS) as u64;
        }
        overview.calls = calls.into_iter().filter(|(_, rate)| *rate > 0.0).collect();
        overview.calls.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let reports: Vec<&Report> = answers().filter_map(|it| it.busiest.as_ref()).collect();
        let prefix = |name: &str| excerpt(&STANDARD.decode(name).unwrap_or_default());
        overview.prefixes = loads(&reports, |it| &it.prefixes, prefix);
        overview.users = loads(&reports, |it| &it.users, str::to_owned);
        overview.addresses = loads(&reports, |it| &it.addresses, str::to_owned);
        overview
    }
}

/// The answer before, and the time since then.
struct Rates<'a> {
    earlier: Option<&'a Figures>,
    seconds: f64,
}

impl Rates<'_> {
    /// Returns the growth of a counter in a second. Without an answer before, and after a restart, it is 0.
    fn of(&self, now: f64, before: Option<f64>) -> f64 {
        before.map_or(0.0, |before| (now - before).max(0.0) / self.seconds)
    }
}

impl Figures {
    /// Returns the row of a member, and adds its calls to those of the others.
    fn row(
        &self,
        member: &Member,
        name: String,
        committed: u64,
        rates: &Rates<'_>,
        calls: &mut BTreeMap<String, f64>,
    ) -> MemberRow {
        let status = &self.status;
        let mut all = 0.0;
        let earlier = rates.earlier.map(|earlier| &earlier.metrics);
        let counts = earlier.map(|metrics| metrics.by(STARTED, METHOD));
        for (method, count) in self.metrics.by(STARTED, METHOD) {
            let before = counts
                .as_ref()
                .map(|counts| counts.get(&method).copied().unwrap_or(0.0));
            let rate = rates.of(count, before);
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
            events: rates.of(
                self.metrics.sum(EVENTS),
                earlier.map(|metrics| metrics.sum(EVENTS)),
            ),
        }
    }
}

/// Adds up the loads of all members, busiest first.
fn loads(
    reports: &[&Report],
    part: impl Fn(&Report) -> &Vec<Load>,
    text: impl Fn(&str) -> String,
) -> Vec<LoadRow> {
    let mut rows: BTreeMap<&str, LoadRow> = BTreeMap::new();
    for report in reports {
        let seconds = report.seconds.max(0.1);
        for load in part(report) {
            let row = rows.entry(&load.name).or_default();
            row.reads += load.reads / seconds;
            row.writes += load.writes / seconds;
            row.events += load.events / seconds;
            row.bytes += load.bytes / seconds;
        }
    }
    let mut rows: Vec<LoadRow> = rows
        .into_iter()
        .map(|(name, row)| LoadRow {
            name: text(name),
            ..row
        })
        .collect();
    let calls = |row: &LoadRow| row.reads + row.writes + row.events;
    rows.sort_by(|a, b| calls(b).total_cmp(&calls(a)));
    rows
}
