//! Diagnoses endpoints whose process is running but not serving clients, so that doctor cannot list the
//! members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use http::StatusCode;
use kvd_api::error::NotServingReason;
use kvd_api::health::{
    ConditionName, PEER_SCHEME_REMEDY, PEER_TLS_REMEDY, QUORUM_LOSS_REMEDY, member_replace_command,
};
use kvd_api::refusal::PeerRefusal;
use kvd_base::escape;
use kvd_base::tasks;
use kvd_client::{Client, Subject};
use kvd_health::{
    ASK_ANOTHER_MEMBER, Finding, RECOVERY_RUNBOOK, SLOW_DISK_REMEDY, moved_member, refused_member,
    repair_remedy,
};

use super::copies::{self, SurvivingMember};
use super::{BACKUP_WAIT, REEXAMINE_PAUSE};
use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::{ACTIVE_PEERS_METRIC, KNOWN_PEERS_METRIC};
use crate::failure::{DiagnosisKind, Failure};

const REFUSING_PEERS_METRIC: &str = "kvd_network_refusing_peers";
const UNREACHABLE_PEERS_METRIC: &str = "kvd_network_unreachable_peers";
const TLS_FAILURES_METRIC: &str = "kvd_tls_peer_failing";
const ASK_ANOTHER_MEMBER_ADVICE: &str =
    "To see the state of the cluster, specify another member with --endpoints.";

/// Returns the problems that explain why the member list request ended in `failure`. The result is empty
/// unless some endpoint is running without serving clients.
pub(super) async fn diagnose_endpoints(client: &Client, failure: &Failure) -> Vec<Finding> {
    let findings =
        tasks::join_all(client.endpoints().map(|it| diagnose_peer_connection_failure(client, it)))
            .await;
    if let Some(finding) = findings.into_iter().flatten().next() {
        return vec![finding];
    }
    let is_unreachable = failure.diagnosis == Some(DiagnosisKind::Unreachable);
    if !is_unreachable && let Some(findings) = fetch_findings_of_learner(client).await {
        return findings;
    }
    let checks = client.endpoints().map(|endpoint| async move {
        let member = async {
            if is_unreachable { find_unjoined_member(client, endpoint).await } else { None }
        };
        let (process, member) = tokio::join!(diagnose_startup_or_repair(client, endpoint), member);
        process.or(member)
    });
    let (findings, disks) = tokio::join!(tasks::join_all(checks), find_stalled_disks(client));
    let mut findings: Vec<Finding> = findings.into_iter().flatten().collect();
    if findings.is_empty() || !is_unreachable {
        findings.extend(find_quorum_loss(client).await);
    }
    if findings.is_empty() && !is_unreachable {
        findings.extend(find_standby_without_users(client).await);
    }
    disks.into_iter().chain(findings).collect()
}

/// Reports the endpoints whose disks stall or hang. A login waits for the disk, but the metrics do not.
async fn find_stalled_disks(client: &Client) -> Option<Finding> {
    let pages = tasks::join_all(client.endpoints().map(|endpoint| client.metrics(endpoint))).await;
    let mut stalls = client.endpoints().zip(pages).filter_map(|(endpoint, page)| {
        let seconds = Metrics(page.ok()?).disk_stall()?;
        Some(format!(
            "the disk of the member at {endpoint} is stalling: a write or sync has not returned for \
             {seconds} s"
        ))
    });
    Some(Finding {
        problem: stalls.next()?,
        symptoms: stalls.collect(),
        remedy: format!("{SLOW_DISK_REMEDY} {ASK_ANOTHER_MEMBER_ADVICE}"),
        runbook: Some(ConditionName::DiskLatency.runbook_link()),
    })
}

/// Returns the findings that the web UI shows, if the endpoint is a learner and there are any. As in etcd, a
/// learner refuses to list the members, so doctor cannot examine them itself.
async fn fetch_findings_of_learner(client: &Client) -> Option<Vec<Finding>> {
    #[derive(serde::Deserialize)]
    struct MembersPage {
        findings: Vec<ListedFinding>,
    }
    #[derive(serde::Deserialize)]
    struct ListedFinding {
        /// The problem without its symptoms.
        cause: String,
        #[serde(flatten)]
        finding: Finding,
    }
    if !client.any_status().await.ok()?.is_learner {
        return None;
    }
    let (_, page) = client.user_page("/v1/members?findings").await.ok()?;
    let page = serde_json::from_slice::<MembersPage>(&page).ok()?;
    let findings = page
        .findings
        .into_iter()
        .map(|ListedFinding { cause, finding }| Finding { problem: cause, ..finding });
    let findings = Vec::from_iter(findings);
    (!findings.is_empty()).then_some(findings)
}

/// Reports a problem if the member at `endpoint` has no leader, and its peer URLs have the wrong scheme,
/// its peers refuse its connections, or its TLS connections to them fail.
async fn diagnose_peer_connection_failure(client: &Client, endpoint: &str) -> Option<Finding> {
    let metrics = Metrics(client.metrics(endpoint).await.ok()?);
    if metrics.is_started_without_leader() && metrics.is_condition_failing(ConditionName::PeerUrls)
    {
        return Some(Finding {
            problem: format!(
                "the member at {endpoint} has no leader, and its stored peer URL has another scheme than \
                 its settings: one is http://, and the other https://. Its log shows both URLs"
            ),
            symptoms: Vec::new(),
            remedy: PEER_SCHEME_REMEDY.to_owned(),
            runbook: Some(ConditionName::PeerUrls.runbook_link()),
        });
    }
    let failures = metrics
        .samples_with_label(TLS_FAILURES_METRIC, "url")
        .zip(metrics.samples_with_label(TLS_FAILURES_METRIC, "reason"));
    let failures = Vec::from_iter(
        failures
            .map(|((url, _), (reason, _))| format!("its TLS connections to {url} fail: {reason}")),
    );
    if metrics.is_started_without_leader() && !failures.is_empty() {
        return Some(Finding {
            problem: format!("the member at {endpoint} has no leader, because its peer TLS fails"),
            symptoms: failures,
            remedy: PEER_TLS_REMEDY.to_owned(),
            runbook: Some(ConditionName::PeerCertificates.runbook_link()),
        });
    }
    let peers = metrics.samples_with_label(REFUSING_PEERS_METRIC, "Remote");
    let refusals = peers.zip(metrics.samples_with_label(REFUSING_PEERS_METRIC, "reason"));
    let refusals = Vec::from_iter(refusals.filter_map(|((peer, _), (label, _))| {
        let refusal = PeerRefusal::ALL.into_iter().find(|it| it.label() == label)?;
        Some((escape::line(&peer).into_owned(), refusal))
    }));
    (metrics.is_started_without_leader() && !refusals.is_empty()).then(|| {
        let member = format!("the member at {endpoint}");
        refused_member(&member, &member_replace_command("NAME", 0), &refusals)
    })
}

/// Reports a problem if the cluster is replicating a source cluster (`--follow`) but has not copied the
/// source's users. Such a cluster rejects every request except `follow status`.
async fn find_standby_without_users(client: &Client) -> Option<Finding> {
    let report = client.with_token(None).report(Subject::Follow).await.ok()?;
    let status: kvd_api::follow::Status = serde_json::from_str(&report).ok()?;
    (!status.trouble.is_empty()).then(|| Finding {
        problem: format!("this cluster follows a source cluster (--follow), and is not serving clients: \
            {}", escape::line(&status.trouble)),
symptoms: Vec::new(),
        remedy: "Keep this cluster's data, because it may be the last copy. `kvctl follow status` shows \
            its state."
            .into(),
        runbook: Some("docs/migration.md#the-source-is-lost".into()),
    })
}

/// Detects a quorum loss from the endpoints' metrics. Metrics are used because they can be read without a
/// login, and logging in needs a quorum.
async fn find_quorum_loss(client: &Client) -> Option<Finding> {
    let began = Instant::now();
    let mut survivors = leaderless_members(client).await?;
    while survivors.iter().any(|it| copies::is_scanning_backup(&it.metrics))
        && began.elapsed() < BACKUP_WAIT
    {
        tokio::time::sleep(REEXAMINE_PAUSE).await;
        survivors = leaderless_members(client).await?;
    }
    let members = member_ids_in_metric(&survivors, KNOWN_PEERS_METRIC, "Remote");
    let mut reached = member_ids_in_metric(&survivors, ACTIVE_PEERS_METRIC, "Remote");
    reached.extend(member_ids_in_metric(&survivors, "etcd_server_id", "server_id"));
    let down = Vec::from_iter(members.difference(&reached).cloned()).join(", ");
    let all = members.len();
    let running = members.intersection(&reached).count();
    if running == 0 {
        return None;
    }
    if running > all / 2 {
        if let Some(finding) = survivors.iter().find_map(find_moved_member) {
            return Some(finding);
        }
        // The finding about that disk explains the missing leader.
        if survivors.iter().any(|it| it.metrics.disk_stall().is_some()) {
            return None;
        }
        return Some(Finding::new(
            format!(
                "{running} of {all} members are connected, but have no leader: writes and logins \
                 fail without a quorum"
            ),
            format!(
                "An election may be in progress, so try again. If the problem persists, read the \
                 members' logs. In /metrics, {ACTIVE_PEERS_METRIC} is 1 for each member that is connected."
            ),
        ));
    }
    let problem = format!("the members {} are down or unreachable", escape::line(&down));
    let mut symptoms = describe_connection_failures(&survivors[0].metrics);
    symptoms.push(format!(
        "{running} of {all} members are running and connected: they have no quorum, so nothing can be \
         written, and logins fail"
    ));
    let mut remedy = if survivors.len() < running {
        format!(
            "{QUORUM_LOSS_REMEDY} If they are permanently lost, run this command again with all \
             surviving members in --endpoints."
        )
    } else {
        copies::quorum_loss_remedy(&survivors, None)
    };
    if all - running > all / 2 {
        symptoms.push(
            "the queried member cannot tell whether the other members are down, or serving behind a \
             network partition".to_owned()
        );
        remedy = format!("{ASK_ANOTHER_MEMBER}\n{remedy}");
    }
    Some(Finding { problem, symptoms, remedy, runbook: Some(RECOVERY_RUNBOOK.to_owned()) })
}

/// Reports a member that reaches a majority but has no leader, if its peers know it by another address.
fn find_moved_member(member: &SurvivingMember) -> Option<Finding> {
    let metrics = &member.metrics;
    let (configured, recorded) = metrics.mismatched_peer_urls()?;
    let name = format!("the member at {}", member.name);
    let mut finding = moved_member(&name, &metrics.member_id()?, configured, recorded);
    finding.add_symptom("it reaches a majority of the members, but has no leader, so logins fail");
    Some(finding)
}

/// Returns the reasons why a member cannot reach its peers.
fn describe_connection_failures(metrics: &Metrics) -> Vec<String> {
    let peers = metrics.samples_with_label(UNREACHABLE_PEERS_METRIC, "Remote");
    let failures = peers.zip(metrics.samples_with_label(UNREACHABLE_PEERS_METRIC, "reason"));
    let texts = failures.map(|((peer, _), (reason, _))| format!("member {peer}: {reason}"));
    texts.map(|text| escape::line(&text).into_owned()).collect()
}

/// Collects the member IDs that appear in the label `label` of `metric`, across all surviving members.
/// Samples with the value 0 are skipped.
fn member_ids_in_metric(
    survivors: &[SurvivingMember],
    metric: &str,
    label: &str,
) -> BTreeSet<String> {
    survivors
        .iter()
        .flat_map(|it| it.metrics.samples_with_label(metric, label))
        .filter(|(_, value)| *value > 0.0)
        .map(|(id, _)| id)
        .collect()
}

/// Returns the distinct members behind the client's endpoints, or `None` if any of them has a leader.
async fn leaderless_members(client: &Client) -> Option<Vec<SurvivingMember>> {
    let pages = tasks::join_all(client.endpoints().map(|endpoint| client.metrics(endpoint))).await;
    let mut by_id = BTreeMap::new();
    for (endpoint, page) in client.endpoints().zip(pages) {
        let Ok(metrics) = page.map(Metrics) else {
            continue;
        };
        if metrics.has_leader() {
            return None;
        }
        let Some(id) = metrics.member_id() else {
            continue;
        };
        let name = endpoint.to_owned();
        by_id.insert(id, SurvivingMember { name, metrics, status: None });
    }
    Some(by_id.into_values().collect())
}

/// Finds a process that is searching for its cluster or repairing its store. Such a process answers most HTTP
/// requests with status 503 and the reason, but passes `/livez`. A proxy that reaches no member fails both.
async fn diagnose_startup_or_repair(client: &Client, endpoint: &str) -> Option<Finding> {
    let (code, body) = client.page(endpoint, "/version").await.ok()?;
    if code != StatusCode::SERVICE_UNAVAILABLE {
        return None;
    }
    let body = String::from_utf8_lossy(&body);
    let reason = escape::line(body.lines().next().unwrap_or_default());
    let steps = if let Some(refusal) =
        NotServingReason::from_message(&reason).filter(|it| it.is_store_damaged())
    {
        repair_remedy(refusal)
    } else if client.page(endpoint, "/livez").await.is_ok_and(|(code, _)| code.is_success()) {
        "The member joins automatically when it finds a cluster with a quorum, or enough members to \
         form a new cluster. `kvctl autopilot status` lists the members it has found."
    } else {
        return Some(Finding::new(
            format!(
                "{endpoint} answers with HTTP {code}, probably from a proxy that reaches no member"
            ),
            "Check that the members are running, and that the proxy can reach them. To examine the \
             members, specify their own addresses with --endpoints.",
        ));
    };
    Some(Finding {
        runbook: None,
        problem: format!("{endpoint} is running, but is not serving clients: {reason}"),
        symptoms: Vec::new(),
        remedy: format!("{steps} {ASK_ANOTHER_MEMBER_ADVICE}"),
    })
}

/// Finds a member that has not joined its cluster. It serves metrics, but leaves gRPC connections waiting.
async fn find_unjoined_member(client: &Client, endpoint: &str) -> Option<Finding> {
    let metrics = Metrics(client.metrics(endpoint).await.ok()?);
    let (cause, steps) = if !metrics.has_leader() {
        (
            "it is waiting for a majority of the members",
            "Start the other members in its --initial-cluster, and check that they can reach each \
             other's peer URLs. Its log lists the members that it cannot reach.",
        )
    } else if metrics.is_condition_failing(ConditionName::DiskSpace) {
        (
            "its disk is too full",
            "Free some space on the disk, or enlarge it. The member's log shows which disk is affected.",
        )
    } else {
        ("it is catching up with the leader", "No action is needed. Its log shows the progress.")
    };
    Some(Finding {
        runbook: None,
        problem: format!("{endpoint} is running, but has not joined the cluster: {cause}"),
        symptoms: describe_connection_failures(&metrics),
        remedy: format!("{steps} {ASK_ANOTHER_MEMBER_ADVICE}"),
    })
}
