//! Checks the endpoints. Before a command, it verifies that they belong to one cluster. After a failure, it
//! finds out why none of them served the request.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use kvd_api::health::QUORUM_LOSS_REMEDY;
use kvd_base::tasks;
use kvd_client::Client;
use kvd_health::Presence;
use tokio::task::JoinSet;

use super::auth::denial;
use super::cluster::roster::{self, MemberContact};
use super::session::anonymous_client;
use crate::args::{Command, Globals};
use crate::commands::cluster::metrics::Metrics;
use crate::failure::{DiagnosisKind, Failure, Outcome};

/// Time limit for asking an endpoint which cluster it belongs to.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for the other endpoints after the first response. It is short, so that a member that is
/// down does not delay every command.
const SLOW_ENDPOINT_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Time limit for each diagnostic request after a failure.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(700);

/// Refuses endpoints that belong to different clusters, because the command could reach any of them.
/// Endpoints that do not respond in time are not compared.
pub(crate) async fn check_single_cluster(globals: &Globals) -> Outcome {
    let endpoints = globals.endpoints();
    if endpoints.len() < 2 || globals.discovery().is_some() {
        return Ok(());
    }
    let Some(client) = anonymous_client(globals, CLUSTER_ID_TIMEOUT) else {
        return Ok(()); // the command itself reports the reason
    };
    let mut clusters: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    let ids = ask_each(endpoints, SLOW_ENDPOINT_GRACE_PERIOD, |endpoint| {
        let client = client.clone();
        async move { client.cluster_id(&endpoint).await }
    });
    for (endpoint, id) in ids.await {
        if let Ok(id) = id {
            clusters.entry(id).or_default().push(endpoint);
        }
    }
    if clusters.len() < 2 {
        return Ok(());
    }
    let listed = clusters
        .into_iter()
        .map(|(id, endpoints)| format!("  {}: cluster {id:x}\n", endpoints.join(", ")));
    let failure = Failure::bad_args("the endpoints belong to different clusters");
    Err(failure.with_details(listed.collect::<String>()))
}

/// Explains a failure from the state of the endpoints or the user's permissions. Returns an empty string if
/// it finds no cause.
pub(crate) async fn explain_failure(
    globals: &Globals,
    command: &Command,
    diagnosis: DiagnosisKind,
) -> String {
    let Some(client) = anonymous_client(globals, DIAGNOSIS_TIMEOUT) else {
        return String::new();
    };
    let endpoints: Vec<String> = client.endpoints().map(str::to_owned).collect();
    match diagnosis {
        DiagnosisKind::Denied => denial::explain_denial(globals, command).await,
        DiagnosisKind::Timeout => explain_timeout(&client, endpoints).await,
        DiagnosisKind::Unreachable => {
            let findings =
                endpoints.iter().map(|endpoint| explain_starting_member(&client, endpoint));
            tasks::join_all(findings).await.concat()
        }
        DiagnosisKind::Unimplemented => {
            let findings =
                endpoints.iter().map(|endpoint| explain_peer_port_mistake(&client, endpoint));
            tasks::join_all(findings).await.concat()
        }
    }
}

/// Returns an explanation if `endpoint` is a starting member that is still waiting for a leader, or else an
/// empty string. Such a member serves metrics, but no client requests.
async fn explain_starting_member(client: &Client, endpoint: &str) -> String {
    match client.metrics(endpoint).await.map(Metrics) {
        Ok(metrics) if metrics.is_started_without_leader() => {
            format!("{endpoint} is running, but is waiting for a majority of the members.\n")
        }
        _ => String::new(),
    }
}

/// Returns a hint with the client URLs if `endpoint` is a peer port, or else an empty string. Only a peer
/// port serves `/members`.
async fn explain_peer_port_mistake(client: &Client, endpoint: &str) -> String {
    #[derive(serde::Deserialize)]
    struct Member {
        #[serde(rename = "clientURLs", default)]
        client_urls: Vec<String>,
    }
    let Ok((StatusCode::OK, page)) = client.page(endpoint, "/members").await else {
        return String::new();
    };
    let members: Vec<Member> = serde_json::from_slice(&page).unwrap_or_default();
    let urls: Vec<String> = members.into_iter().flat_map(|it| it.client_urls).collect();
    match &urls.join(",")[..] {
        "" => String::new(),
        urls => format!("{endpoint} is a peer port; clients use --endpoints={urls}\n"),
    }
}

/// Explains why the cluster did not answer a request.
async fn explain_timeout(client: &Client, endpoints: Vec<String>) -> String {
    let responses = ask_each(endpoints.clone(), DIAGNOSIS_TIMEOUT, |endpoint| {
        let client = client.clone();
        async move { client.status(&endpoint).await }
    })
    .await;
    let alive = responses.into_iter().find_map(|(endpoint, status)| Some((endpoint, status.ok()?)));
    let Some((endpoint, status)) = alive else {
        let findings = endpoints.iter().map(|endpoint| explain_leaderless_member(client, endpoint));
        return tasks::join_all(findings).await.concat();
    };
    if status.leader != 0 {
        return String::new();
    }
    // If authentication is on, this anonymous client cannot list the members.
    let Ok(members) = roster::contact_members(client).await else {
        return format!("{endpoint} answers but has no leader: see `kvctl doctor`\n");
    };
    let missing: Vec<String> = members.iter().filter_map(describe_why_unavailable).collect();
    let all = members.len();
    let missing_count = missing.len();
    let mut text = format!("{endpoint} answers but has no leader");
    if missing_count > 0 {
        text.push_str(&format!("; {missing_count} of {all} members are unreachable:\n"));
        text.push_str(&missing.concat());
    } else {
        text.push_str(", although all members can be reached: an election may be under way\n");
    }
    text
}

fn describe_why_unavailable(contact: &MemberContact) -> Option<String> {
    let reason = match &contact.presence {
        Presence::Answers(_) | Presence::Connected => return None,
        Presence::Unstarted if contact.member.name.is_empty() => "it was never started".to_owned(),
        // The member has a name, so do not claim that it never started. After a snapshot restore, even
        // members that have run before are listed as unstarted.
        Presence::Unstarted => "it does not answer".to_owned(),
        Presence::Rejects(refusal) => {
            format!("it is running, but refuses this member: {}", refusal.reason())
        }
        Presence::Down(reason) | Presence::Unknown(reason) | Presence::Refuses(_, reason) => {
            format!("{}: {reason}", contact.member.client_ur_ls.join(", "))
        }
    };
    Some(format!("  {}: {reason}\n", contact.name()))
}

/// Returns an explanation if the metrics of `endpoint` show that it has no leader, or else an empty string.
/// Metrics are used because logging in is impossible without a quorum.
async fn explain_leaderless_member(client: &Client, endpoint: &str) -> String {
    let Ok(metrics) = client.metrics(endpoint).await.map(Metrics) else {
        return String::new();
    };
    let others = metrics.sum(roster::KNOWN_PEERS_METRIC) - 1.0;
    if others < 1.0 || metrics.has_leader() {
        return String::new();
    }
    let connected = metrics.sum(roster::ACTIVE_PEERS_METRIC);
    format!(
        "{endpoint} has no leader, so it accepts no logins or writes. It reaches {connected} of \
         {others} other members.\n  {QUORUM_LOSS_REMEDY} If they are permanently lost, `kvctl doctor` \
         identifies the newest copy of the data.\n"
    )
}

/// Runs `ask` for all endpoints concurrently. Omits those that do not respond within `grace` of the first.
async fn ask_each<F>(
    endpoints: Vec<String>,
    grace: Duration,
    ask: impl Fn(String) -> F,
) -> Vec<(String, F::Output)>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut requests = JoinSet::new();
    for (position, endpoint) in endpoints.into_iter().enumerate() {
        let request = ask(endpoint.clone());
        requests.spawn(async move { (position, endpoint, request.await) });
    }
    let mut responses = Vec::new();
    responses.extend(requests.join_next().await);
    let others = async {
        while let Some(response) = requests.join_next().await {
            responses.push(response);
        }
    };
    drop(tokio::time::timeout(grace, others).await);
    let mut responses: Vec<_> = responses.into_iter().filter_map(Result::ok).collect();
    responses.sort_by_key(|(position, ..)| *position);
    responses.into_iter().map(|(_, endpoint, response)| (endpoint, response)).collect()
}
