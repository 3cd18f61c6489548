//! Checks that all endpoints answer, and that they belong to one cluster.
//!
//! Equal IDs do not prove that. IDs are hashes of the peer URLs and the cluster token, so members that were
//! started separately with the same settings have the same cluster ID and member ID. Two endpoints belong to
//! separate clusters if any of these holds:
//!
//! - Their cluster IDs differ.
//! - The quorum behind one of them does not list the member behind the other.
//! - They lead to different processes with the same member ID.
//!
//! Addresses are never compared, and each fact is taken from a single response. That way, a member's second
//! address, a forwarded port or a load balancer is not mistaken for a separate cluster.

use std::collections::BTreeMap;

use kvd_api::error::WireError;
use kvd_base::{escape, tasks};
use kvd_client::pb::{ResponseHeader, StatusResponse};
use kvd_client::{Client, Error};
use kvd_health::Finding;

use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::MemberContact;
use crate::failure;

const SEPARATE_CLUSTERS_RUNBOOK: &str = "docs/runbooks.md#the-members-form-separate-clusters";
const LOG_IN_REMEDY: &str =
    "Authentication is on: run this command again with --user NAME, or set KVCTL_USER.";
/// The remedy if the endpoints lead to several clusters and only one has a leader. This happens, for example,
/// after one member is restored with a different cluster token.
const REPLACE_STRAY_MEMBER_REMEDY: &str = "If a member without a leader belongs to the serving cluster, \
    replace it: point --endpoints at the serving cluster, and run `kvctl member replace NAME`. Keep its \
    data directory, because it may hold writes that the cluster lacks.";
const SEPARATE_CLUSTERS_REMEDY: &str = "If these members were meant to form one cluster, stop the clients, and save a \
    snapshot of each cluster: any of them may hold the only copy of some writes. Then follow \"The members \
    form separate clusters\" in docs/runbooks.md. If a serving cluster already lists the member that \
    split off, you only need to run `kvctl member replace NAME` against that cluster.";

/// The responses of all endpoints. Empty if there is only one endpoint, because there is then nothing to
/// compare.
pub(super) struct EndpointProbes(Vec<EndpointProbe>);

struct EndpointProbe {
    endpoint: String,
    status: Result<StatusResponse, Error>,
    /// True if the endpoint serves metrics, which need neither a login nor a quorum.
    is_running: bool,
    /// The member IDs from a linearizable member list request to this endpoint. Empty if the request was
    /// skipped or failed.
    members: Vec<u64>,
    /// The identities of the server processes reachable through this endpoint, by member ID.
    processes: BTreeMap<String, ProcessIdentity>,
}

/// A value that distinguishes two processes with the same member ID.
#[derive(PartialEq)]
enum ProcessIdentity {
    Nonce(f64),
    /// The process's start time, used for etcd, which reports no nonce. It is less
    /// reliable: under a CPU emulator, the threads of one process report different start times.
    StartTime(f64),
}

impl ProcessIdentity {
    /// Reads a server's member ID and process identity from its metrics. Returns `None` if they lack the
    /// member ID.
    fn from_metrics(metrics: &Metrics) -> Option<(String, ProcessIdentity)> {
        let nonce = metrics.sum("kvd_process_nonce");
        let process = if nonce == 0.0 {
            ProcessIdentity::StartTime(metrics.sum("process_start_time_seconds"))
        } else {
            ProcessIdentity::Nonce(nonce)
        };
        Some((metrics.member_id()?, process))
    }
}

impl EndpointProbes {
    /// Queries each endpoint. If the responses show a problem, queries them again, because a member may have
    /// restarted between two responses.
    pub(super) async fn query(client: &Client) -> Result<EndpointProbes, Error> {
        if client.endpoints().count() < 2 {
            return Ok(EndpointProbes(Vec::new()));
        }
        let first = EndpointProbes::query_once(client).await?;
        let answering = first.0.iter().filter(|it| it.status.is_ok()).count();
        if first.group_by_cluster().len() > 1 || (1..first.0.len()).contains(&answering) {
            return EndpointProbes::query_once(client).await;
        }
        Ok(first)
    }

    async fn query_once(client: &Client) -> Result<EndpointProbes, Error> {
        let answers =
            tasks::join_all(client.endpoints().map(|it| EndpointProbe::query(client, it))).await;
        answers.into_iter().collect::<Result<_, _>>().map(EndpointProbes)
    }

    /// Returns the endpoints whose member has a leader, or `None` if all or none of them do. Doctor prefers
    /// these endpoints, because a partitioned member would wrongly report the others as down.
    pub(super) fn endpoints_with_leader(&self) -> Option<Vec<String>> {
        let serving = Vec::from_iter(
            self.0.iter().filter(|it| it.is_serving()).map(|it| it.endpoint.clone()),
        );
        (1..self.0.len()).contains(&serving.len()).then_some(serving)
    }

    /// Reports a problem for each endpoint that did not respond, unless its member is already reported as not
    /// running.
    pub(super) fn diagnose_unreachable(&self, contacts: &[MemberContact]) -> Vec<Finding> {
        let absent = contacts.iter().filter(|it| !it.is_running());
        let reported = Vec::from_iter(absent.flat_map(|it| &it.member.client_ur_ls));
        self.0
            .iter()
            .filter(|response| {
                !reported.iter().any(|url| strip_scheme(url) == strip_scheme(&response.endpoint))
            })
            .filter_map(EndpointProbe::diagnose_failure)
            .collect()
    }

    /// Reports a problem if the endpoints belong to different clusters.
    pub(super) fn find_separate_clusters(&self) -> Option<Finding> {
        let groups = self.group_by_cluster();
        if groups.len() < 2 {
            return None;
        }
        let problem =
            "the endpoints belong to different clusters, each with its own data".to_owned();
        let clusters = groups.iter().map(|group| describe_cluster(group));
        let failures = self.0.iter().filter_map(EndpointProbe::diagnose_failure);
        let symptoms = clusters.chain(failures.map(|failure| failure.problem)).collect();
        let serving = groups.iter().filter(|group| group.iter().any(|it| it.is_serving()));
        // Advise replacing the leaderless members only if the working cluster has several members. A single
        // member may itself be the one that split off, for example after a reinstall.
        let remedy = match Vec::from_iter(serving)[..] {
            [group] if group.iter().any(|it| it.members.len() > 1) => REPLACE_STRAY_MEMBER_REMEDY,
            _ => SEPARATE_CLUSTERS_REMEDY,
        };
        let mut remedy = format!(
            "If --endpoints lists the wrong addresses, correct it. Start any stopped members first. {remedy}"
        );
        if self.0.iter().any(EndpointProbe::needs_login) {
            remedy = format!("{LOG_IN_REMEDY} {remedy}");
        }
        Some(Finding {
            problem,
            symptoms,
            remedy,
            runbook: Some(SEPARATE_CLUSTERS_RUNBOOK.to_owned()),
        })
    }

    /// Groups the endpoints by cluster. Omits those that returned neither a status nor metrics.
    fn group_by_cluster(&self) -> Vec<Vec<&EndpointProbe>> {
        let mut groups: Vec<Vec<&EndpointProbe>> = Vec::new();
        for response in self.0.iter().filter(|it| it.status.is_ok() || it.is_running) {
            match groups
                .iter_mut()
                .find(|group| !group.iter().any(|it| it.is_in_different_cluster(response)))
            {
                Some(group) => group.push(response),
                None => groups.push(vec![response]),
            }
        }
        groups
    }
}

impl EndpointProbe {
    async fn query(client: &Client, endpoint: &str) -> Result<EndpointProbe, Error> {
        let client = client.only(endpoint)?;
        let (status, metrics) = tokio::join!(client.any_status(), client.metrics(endpoint));
        let mut response = EndpointProbe {
            endpoint: endpoint.to_owned(),
            status,
            is_running: metrics.is_ok(),
            members: Vec::new(),
            processes: BTreeMap::new(),
        };
        // The remaining requests only gather more evidence of separate clusters, so their errors are ignored.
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
        response.processes =
            processes.filter_map(|it| ProcessIdentity::from_metrics(&it)).collect();
        Ok(response)
    }

    fn status_header(&self) -> Option<ResponseHeader> {
        self.status.as_ref().ok()?.header
    }

    /// Returns true if the endpoint is a voter that has a leader. Learners are excluded, because they reject
    /// member list requests.
    fn is_serving(&self) -> bool {
        (self.status.as_ref()).is_ok_and(|status| status.leader != 0 && !status.is_learner)
    }

    fn needs_login(&self) -> bool {
        self.status.as_ref().is_err_and(|error| error.wire() == Some(WireError::UserNameIsEmpty))
    }

    fn is_in_different_cluster(&self, other: &EndpointProbe) -> bool {
        if self
            .processes
            .iter()
            .any(|(id, ours)| other.processes.get(id).is_some_and(|it| it != ours))
        {
            return true;
        }
        let (Some(ours), Some(theirs)) = (self.status_header(), other.status_header()) else {
            return false;
        };
        // A proxy may answer a member list request with its own address instead of the real members. Trust a
        // list only if it contains the member ID from the endpoint's status.
        let excludes =
            |members: &[u64], own_id, id| members.contains(own_id) && !members.contains(id);
        ours.cluster_id != theirs.cluster_id
            || excludes(&self.members, &ours.member_id, &theirs.member_id)
            || excludes(&other.members, &theirs.member_id, &ours.member_id)
    }

    fn diagnose_failure(&self) -> Option<Finding> {
        let reason = failure::describe_cause(self.status.as_ref().err()?);
        let reason = escape::line(&reason);
        let endpoint = &self.endpoint;
        Some(if self.needs_login() {
            Finding::new(format!("the endpoint {endpoint} requires a login"), LOG_IN_REMEDY)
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

fn describe_cluster(group: &[&EndpointProbe]) -> String {
    let endpoints = Vec::from_iter(group.iter().map(|it| it.endpoint.as_str())).join(", ");
    let Some(header) = group.iter().find_map(|it| it.status_header()) else {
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
fn strip_scheme(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.trim_end_matches('/')
}
