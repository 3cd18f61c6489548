//! Checks that all endpoints answer, and that they belong to one cluster.
//!
//! IDs alone cannot show that. They are hashes of peer URLs and the token, so members that were started alone
//! with the same settings have the same cluster ID and member ID. Two endpoints belong to separate clusters
//! if any of these holds:
//!
//! - Their cluster IDs differ.
//! - The quorum behind one of them does not list the member behind the other.
//! - They lead to different processes with the same member ID.
//!
//! Addresses are never compared, and each fact comes from a single answer. A second address of a member, a
//! forwarded port and a load balancer therefore pass.

use std::collections::BTreeMap;

use kvd_api::error::WireError;
use kvd_base::{escape, tasks};
use kvd_client::pb::{ResponseHeader, StatusResponse};
use kvd_client::{Client, Error};
use kvd_health::Finding;

use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::Contact;
use crate::failure;

const RUNBOOK: &str = "docs/runbooks.md#the-members-form-separate-clusters";
const LOG_IN: &str =
    "Authentication is on: run this command again with --user NAME, or set KVCTL_USER.";
/// The remedy if only one of the clusters is serving, as after a restore of one member with another token.
const REPLACE_STRAY: &str = "If a member without a leader belongs to the serving cluster, replace it: point \
    --endpoints at the serving cluster, and run `kvctl member replace NAME`. Keep its data directory, \
    because it may hold writes that the cluster lacks.";
const CHOOSE_DATA: &str = "If these members were meant to form one cluster, stop the clients, and save a \
    snapshot of each cluster: any of them may hold the only copy of some writes. Then follow \"The members \
    form separate clusters\" in docs/runbooks.md. If a serving cluster already lists the member that \
    split off, you only need to run `kvctl member replace NAME` against that cluster.";

/// The responses of all endpoints. Empty if there is only one, which the examination itself covers.
pub(super) struct Endpoints(Vec<Answer>);

struct Answer {
    endpoint: String,
    status: Result<StatusResponse, Error>,
    /// True if the endpoint serves metrics, which need neither a login nor a quorum.
    is_running: bool,
    /// The member IDs that a quorum has confirmed. Empty without such a response.
    members: Vec<u64>,
    /// The processes that the endpoint leads to, by member ID.
    processes: BTreeMap<String, Process>,
}

/// Tells processes apart.
#[derive(PartialEq)]
enum Process {
    Nonce(f64),
    /// For etcd and kvd up to 0.4.0. It is less reliable: under an emulator, it differs between threads.
    StartTime(f64),
}

impl Process {
    /// Returns the member ID and the process that has reported `metrics`.
    fn identify(metrics: &Metrics) -> Option<(String, Process)> {
        let nonce = metrics.sum("kvd_process_nonce");
        let process = if nonce == 0.0 {
            Process::StartTime(metrics.sum("process_start_time_seconds"))
        } else {
            Process::Nonce(nonce)
        };
        Some((metrics.member_id()?, process))
    }
}

impl Endpoints {
    /// Queries each endpoint. A problem must show twice, because a member may restart between two answers.
    pub(super) async fn query(client: &Client) -> Result<Endpoints, Error> {
        if client.endpoints().count() < 2 {
            return Ok(Endpoints(Vec::new()));
        }
        let first = Endpoints::query_once(client).await?;
        let answering = first.0.iter().filter(|it| it.status.is_ok()).count();
        if first.groups().len() > 1 || (1..first.0.len()).contains(&answering) {
            return Endpoints::query_once(client).await;
        }
        Ok(first)
    }

    async fn query_once(client: &Client) -> Result<Endpoints, Error> {
        let answers = tasks::join_all(client.endpoints().map(|it| Answer::query(client, it))).await;
        answers.into_iter().collect::<Result<_, _>>().map(Endpoints)
    }

    /// Returns the endpoints that have a leader, if only some have one. A member without a leader may be
    /// cut off or outdated, and would take the others for lost.
    pub(super) fn serving_subset(&self) -> Option<Vec<String>> {
        let serving = Vec::from_iter(
            self.0.iter().filter(|it| it.is_serving()).map(|it| it.endpoint.clone()),
        );
        (1..self.0.len()).contains(&serving.len()).then_some(serving)
    }

    /// Returns a finding for each endpoint that has not answered, unless its member has a finding of its own.
    pub(super) fn unreachable(&self, contacts: &[Contact]) -> Vec<Finding> {
        let absent = contacts.iter().filter(|it| !it.is_running());
        let reported = Vec::from_iter(absent.flat_map(|it| &it.member.client_ur_ls));
        self.0
            .iter()
            .filter(|response| {
                !reported.iter().any(|url| address(url) == address(&response.endpoint))
            })
            .filter_map(Answer::failure)
            .collect()
    }

    /// Returns the finding of endpoints that belong to different clusters.
    pub(super) fn separate_clusters(&self) -> Option<Finding> {
        let groups = self.groups();
        if groups.len() < 2 {
            return None;
        }
        let clusters = Vec::from_iter(groups.iter().map(|group| describe(group)));
        let mut problem = format!(
            "the endpoints belong to different clusters, each with its own data: {}",
            clusters.join("; ")
        );
        for failure in self.0.iter().filter_map(Answer::failure) {
            problem = format!("{problem}; {}", failure.problem);
        }
        let serving = groups.iter().filter(|group| group.iter().any(|it| it.is_serving()));
        // A member that serves alone may be the stray one, for example after it was reinstalled.
        let remedy = match Vec::from_iter(serving)[..] {
            [group] if group.iter().any(|it| it.members.len() > 1) => REPLACE_STRAY,
            _ => CHOOSE_DATA,
        };
        let mut remedy = format!(
            "If --endpoints lists the wrong addresses, correct it. Start any stopped members first. {remedy}"
        );
        if self.0.iter().any(Answer::needs_login) {
            remedy = format!("{LOG_IN} {remedy}");
        }
        Some(Finding { problem, remedy, runbook: Some(RUNBOOK.to_owned()) })
    }

    /// Groups the endpoints that have told anything about themselves by cluster.
    fn groups(&self) -> Vec<Vec<&Answer>> {
        let mut groups: Vec<Vec<&Answer>> = Vec::new();
        for response in self.0.iter().filter(|it| it.status.is_ok() || it.is_running) {
            match groups
                .iter_mut()
                .find(|group| !group.iter().any(|it| it.is_separate_from(response)))
            {
                Some(group) => group.push(response),
                None => groups.push(vec![response]),
            }
        }
        groups
    }
}

impl Answer {
    async fn query(client: &Client, endpoint: &str) -> Result<Answer, Error> {
        let client = client.only(endpoint)?;
        let (status, metrics) = tokio::join!(client.any_status(), client.metrics(endpoint));
        let mut response = Answer {
            endpoint: endpoint.to_owned(),
            status,
            is_running: metrics.is_ok(),
            members: Vec::new(),
            processes: BTreeMap::new(),
        };
        // A response that is missing below only leaves less to compare.
        let mut pages = Vec::from_iter(metrics.ok());
        if response.is_serving()
            && let Ok(list) = client.member_list(true).await
        {
            response.members = list.members.iter().map(|it| it.id).collect();
            let inspections =
                tasks::join_all(response.members.iter().map(|id| client.inspect(*id)));
            pages.extend(inspections.await.into_iter().flatten().map(|it| it.metrics));
        }
        let processes = pages.into_iter().map(Metrics);
        response.processes = processes.filter_map(|it| Process::identify(&it)).collect();
        Ok(response)
    }

    fn header(&self) -> Option<ResponseHeader> {
        self.status.as_ref().ok()?.header
    }

    /// Returns true for a voter with a leader. A learner cannot list the members.
    fn is_serving(&self) -> bool {
        (self.status.as_ref()).is_ok_and(|status| status.leader != 0 && !status.is_learner)
    }

    fn needs_login(&self) -> bool {
        self.status.as_ref().is_err_and(|error| error.wire() == Some(WireError::UserNameIsEmpty))
    }

    fn is_separate_from(&self, other: &Answer) -> bool {
        if self
            .processes
            .iter()
            .any(|(id, ours)| other.processes.get(id).is_some_and(|it| it != ours))
        {
            return true;
        }
        let (Some(ours), Some(theirs)) = (self.header(), other.header()) else {
            return false;
        };
        // A proxy may list itself in place of the members.
        let excludes =
            |members: &[u64], own_id, id| members.contains(own_id) && !members.contains(id);
        ours.cluster_id != theirs.cluster_id
            || excludes(&self.members, &ours.member_id, &theirs.member_id)
            || excludes(&other.members, &theirs.member_id, &ours.member_id)
    }

    fn failure(&self) -> Option<Finding> {
        let reason = failure::reason(self.status.as_ref().err()?);
        let reason = escape::line(&reason);
        let endpoint = &self.endpoint;
        Some(if self.needs_login() {
            Finding::new(format!("the endpoint {endpoint} requires a login"), LOG_IN)
        } else if self.is_running {
            Finding::new(
                format!(
                    "the endpoint {endpoint} is running, but does not answer requests: {reason}"
                ),
                "Run this command again with only that address in --endpoints to see why.",
            )
        } else {
            Finding::new(
                format!("the endpoint {endpoint} is unreachable: {reason}"),
                "Check the address, the network, and that a member is running there. If the address is no \
                 longer in use, remove it from the endpoints of your clients.",
            )
        })
    }
}

fn describe(group: &[&Answer]) -> String {
    let endpoints = Vec::from_iter(group.iter().map(|it| it.endpoint.as_str())).join(", ");
    let Some(header) = group.iter().find_map(|it| it.header()) else {
        return endpoints;
    };
    let has_leader = (group.iter().flat_map(|it| &it.status)).any(|status| status.leader != 0);
    format!(
        "{endpoints}: cluster {:x} at revision {}, {}",
        header.cluster_id,
        header.revision,
        if has_leader { "serving" } else { "without a leader" }
    )
}

/// Returns a URL or an endpoint without its scheme.
fn address(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.trim_end_matches('/')
}
