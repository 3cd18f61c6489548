//! `doctor`: finds current and imminent problems in a cluster, and suggests remedies.
//!
//! A *finding* is a problem with its remedy, and the exit code is 0 only if there are none. A *note* says
//! what was not checked, or gives other useful information.

mod clients;
mod conditions;
mod copies;
mod endpoints;
mod fix;
mod limits;
mod names;
mod production;
mod readiness;
mod waiting;
mod wrap;

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant, UNIX_EPOCH};

use kvd_api::health::{Condition, ConditionName, State};
use kvd_api::pb::kvdpb::{Inspection, Timing};
use kvd_base::amounts::counted;
use kvd_base::tasks;
use kvd_client::Client;
use kvd_client::pb::Member;
use kvd_health::{BACKUP_WAIT, ClusterView, Finding, Judgement, Load, MemberView, Presence, judge};
use serde_json::{Value, json};

use self::copies::SurvivingMember;
use self::endpoints::EndpointProbes;
use self::wrap::{terminal_width, wrap};
use crate::args::{DoctorArgs, Globals};
use crate::commands::Session;
use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::{self, MemberContact};
use crate::commands::cluster::snapshot_progress::SnapshotProgress;
use crate::commands::output::wants_json;
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

/// Pause before the cluster is examined again.
const REEXAMINE_PAUSE: Duration = Duration::from_millis(250);
/// How long the members' load is measured.
const LOAD_SAMPLE_DURATION: Duration = Duration::from_secs(1);

/// Everything that doctor has learned about one member.
struct MemberReport {
    view: MemberView,
    metrics: Metrics,
}

/// The result of one examination of the cluster.
struct ClusterExamination {
    contacts: Vec<MemberContact>,
    /// The reports of the members that are serving clients.
    reports: Vec<MemberReport>,
    /// True if a majority has confirmed a read.
    has_quorum: bool,
    findings: Vec<Finding>,
    notes: Vec<String>,
    patience: Duration,
}

pub(crate) async fn doctor(globals: &Globals, args: &DoctorArgs, to: &mut Streams<'_>) -> Outcome {
    let json = wants_json(globals)?;
    let mut session = Session::open(globals, to).await?;
    let patience = globals.explicit_command_timeout().unwrap_or(roster::REQUEST_TIMEOUT);
    let endpoints = EndpointProbes::query(&session.client.with_timeout(patience)).await?;
    if let Some(finding) = endpoints.find_separate_clusters() {
        // Stop if the endpoints lead to different clusters, because the remaining checks and `--fix` assume
        // one cluster.
        print_findings(&[finding], json, to)?;
        return Err(Failure::silent(failure::ERROR));
    }
    if let Some(serving) = endpoints.endpoints_with_leader() {
        session.client = session.new_client(globals, serving)?;
    }
    let client = session.client.with_timeout(patience);
    let mut examination = match examine_with_startup_retries(&client).await {
        Ok(examination) => examination,
        Err(failure) => {
            let findings = waiting::diagnose_endpoints(&client, &failure).await;
            print_findings(&findings, json, to)?;
            return Err(if findings.is_empty() {
                failure.advise_another_member()
            } else {
                Failure::silent(failure::ERROR)
            });
        }
    };
    if args.fix && fix::apply_remedies(globals, &session, &examination, args.yes, to).await? {
        examination = examine_with_startup_retries(&client).await?;
    }
    let unreachable = endpoints.diagnose_unreachable(&examination.contacts);
    examination.findings.extend(unreachable);
    if args.production {
        production::run_checklist(&client, &mut examination).await;
    }
    if args.all {
        print_health_conditions(&examination.reports, json, to)?;
    }
    let findings = &examination.findings;
    print_findings(findings, json, to)?;
    for note in &examination.notes {
        notify_wrapped(to, note)?;
    }
    let members = counted(examination.contacts.len() as u64, "member");
    if findings.is_empty() {
        return notify_wrapped(to, &format!("{members}: nothing was found"));
    }
    let findings = counted(findings.len() as u64, "finding");
    notify_wrapped(to, &format!("{members}: {findings}"))?;
    Err(Failure::silent(failure::ERROR))
}

/// Writes a message to standard error. On a terminal, the message is wrapped to the terminal's width.
fn notify_wrapped(to: &mut Streams<'_>, note: &str) -> Outcome {
    super::output::notify(to, &wrap(note, "", terminal_width(io::stderr())))
}

fn print_findings(findings: &[Finding], json: bool, to: &mut Streams<'_>) -> Outcome {
    let width = terminal_width(io::stdout());
    for finding in findings {
        if json {
            let remedy = finding.remedy_paragraph();
            writeln!(to.out, "{}", json!({ "problem": finding.summary(), "remedy": remedy }))?;
            continue;
        }
        for (line, indent) in finding.lines() {
            writeln!(to.out, "{}", wrap(&line, indent, width))?;
        }
    }
    Ok(())
}

/// Examines the cluster, and retries for a while if a member has just started. A new process briefly looks
/// unhealthy, until its peers have connected and it has read the state of its backup.
async fn examine_with_startup_retries(client: &Client) -> Result<ClusterExamination, Failure> {
    let began = Instant::now();
    loop {
        let examination = examine_cluster(client).await?;
        let is_scanning =
            (examination.reports.iter()).any(|it| copies::is_scanning_backup(&it.metrics));
        let patience =
            if !examination.has_quorum && is_scanning { BACKUP_WAIT } else { examination.patience };
        if began.elapsed() >= patience {
            return Ok(examination);
        }
        tokio::time::sleep(REEXAMINE_PAUSE).await;
    }
}

/// Returns the health checks (conditions) whose result the members report as unknown.
fn conditions_in_unknown_state(reports: &[MemberReport]) -> impl Iterator<Item = &Condition> {
    reports.iter().flat_map(|MemberReport { view, .. }| {
        // The `migration` health check monitors the copying of data from another cluster. Only the leader
        // copies, so ignore an unknown result on the other members.
        let is_leader = view.presence.status().is_some_and(|it| it.leader == view.member.id);
        view.conditions().iter().filter(move |it| {
            it.state() == State::Unknown && (is_leader || !it.is(ConditionName::Migration))
        })
    })
}

async fn examine_cluster(client: &Client) -> Result<ClusterExamination, Failure> {
    let is_read_confirmed = client.member_list(true).await.is_ok();
    let began = unix_time();
    let contacts = roster::contact_members(client).await?;
    let members: Vec<Member> = contacts.iter().map(|it| it.member.clone()).collect();
    let requests = contacts.iter().map(|it| build_member_report(client, it, &members, began));
    let (mut reports, (load, client_notes), (quotas, limit_notes, rate_limits)) = tokio::join!(
        tasks::join_all(requests),
        measure_load(client, &contacts),
        limits::fetch_quotas_and_rate_limits(client)
    );
    let members = reports.iter().map(|it| it.view.clone()).collect();
    reports.retain(|it| it.view.serving_status().is_some());
    // etcd 3.4 lists the members even without a quorum, so also require a leader.
    let has_quorum = is_read_confirmed
        && contacts.iter().filter_map(MemberContact::status).any(|it| it.leader != 0);
    let mut view = ClusterView { members, has_quorum, recovery: None, quotas, rate_limits, load };
    if !has_quorum {
        let url = copies::fetch_backup_url(client).await;
        view.recovery =
            Some(copies::quorum_loss_remedy(&list_survivors(&contacts, &reports), url.as_deref()));
    }
    let Judgement { mut findings, notes: judged_notes, patience } = judge(&view);
    findings.extend(readiness::find_unready_members(client, &contacts, &view).await);
    let name_notes = names::describe_unresolved_hosts(&contacts).await;
    let notes = [
        describe_coverage_gaps(&contacts, &reports, &findings),
        name_notes,
        judged_notes,
        limit_notes,
        client_notes,
    ]
    .concat();
    Ok(ClusterExamination { contacts, reports, has_quorum, findings, notes, patience })
}

fn list_survivors(contacts: &[MemberContact], reports: &[MemberReport]) -> Vec<SurvivingMember> {
    let running = contacts.iter().filter(|it| it.is_running());
    running
        .map(|contact| {
            let report = reports.iter().find(|it| it.view.member.id == contact.member.id);
            SurvivingMember {
                name: contact.name(),
                metrics: report.map(|it| it.metrics.clone()).unwrap_or_default(),
                status: contact.status().cloned(),
            }
        })
        .collect()
}

/// Returns a member's progress if it is receiving a snapshot.
fn snapshot_progress_of(contact: &MemberContact) -> Option<SnapshotProgress> {
    Some(SnapshotProgress {
        id: contact.member.id,
        percent: contact.inspection.as_ref()?.received_percent?,
    })
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the load, and the notes about clients that come with it.
async fn measure_load(client: &Client, contacts: &[MemberContact]) -> (Load, Vec<String>) {
    // A member starts collecting traffic statistics only when it is first asked for them. The first response
    // therefore shows no load.
    let notes = clients::notes(&roster::fetch_load_reports(client, contacts).await);
    tokio::time::sleep(LOAD_SAMPLE_DURATION).await;
    (roster::fetch_cluster_load(client, contacts).await, notes)
}

/// Builds a member's report. `began` is the Unix time at which the member was first contacted. If the member
/// cannot be inspected, because it runs etcd or its peers do not reach it, its metrics supply some details.
async fn build_member_report(
    client: &Client,
    contact: &MemberContact,
    members: &[Member],
    began: Duration,
) -> MemberReport {
    let metrics = contact.metrics(client).await;
    let asked = began..unix_time();
    let mut inspection = contact.inspection.clone().unwrap_or_default();
    inspection.lacks_vote = contact.lacks_vote;
    inspection.failure.clone_from(&contact.relay_failure);
    inspection.small_answers_to.clone_from(&contact.small_answers_to);
    if let Presence::Down(_) = contact.presence {
        let public = Metrics(contact.public_metrics(client).await.unwrap_or_default());
        if let Some((configured, _)) = public.mismatched_peer_urls() {
            inspection.observations.get_or_insert_default().unrecorded_peer_urls =
                configured.split(',').map(str::to_owned).collect();
        }
        inspection.metrics = public.0;
    }
    if let Some(status) = contact.status() {
        inspection.conditions =
            conditions::member_conditions(client, contact, members, status, &metrics).await;
        if !contact.relay_failure.is_empty()
            && let Some(own) = inspect_if_moved(client, contact).await
        {
            inspection.observations = own.observations;
            inspection.unreached_ids = own.unreached_ids;
        }
    }
    if inspection.kvd_version.is_empty()
        && let Some((version, _)) = metrics.samples_with_label("kvd_build_info", "version").next()
    {
        inspection.kvd_version = version;
    }
    inspection.timing.get_or_insert_with(|| Timing {
        clock_ms: metrics.sum("kvd_clock_milliseconds") as u64,
        heartbeat_interval_ms: metrics.sum("kvd_heartbeat_interval_milliseconds") as u64,
        election_timeout_ms: metrics.sum("kvd_election_timeout_milliseconds") as u64,
    });
    // A running member can reject its peers' connections, for example because it belongs to another cluster.
    // Report that rejection instead of the member's status.
    let presence = match contact.refusal {
        Some(refusal) if contact.is_running() => Presence::Rejects(refusal),
        _ => contact.presence.clone(),
    };
    let view = MemberView { member: contact.member.clone(), presence, inspection, asked };
    MemberReport { view, metrics }
}

/// Asks a member that its peers do not reach to inspect itself. Returns the result if it shows that its peer
/// URL may have changed.
async fn inspect_if_moved(client: &Client, contact: &MemberContact) -> Option<Inspection> {
    let client = client.only(contact.url.as_ref()?).ok()?;
    let inspection = client.inspect(contact.member.id).await.ok()?;
    let has_moved = !inspection.observations.as_ref()?.unrecorded_peer_urls.is_empty();
    has_moved.then_some(inspection)
}

/// Returns notes on how the members were reached, and on what could not be checked.
fn describe_coverage_gaps(
    contacts: &[MemberContact],
    reports: &[MemberReport],
    findings: &[Finding],
) -> Vec<String> {
    let mut notes = Vec::new();
    for contact in contacts {
        let name = contact.name();
        let urls = contact.member.client_ur_ls.join(", ");
        let unreachable = format!("{name} is running, but {urls} is not reachable from here");
        notes.extend(match (&contact.presence, snapshot_progress_of(contact)) {
            (_, Some(receiving)) => Some(receiving.to_string()),
            (Presence::Connected, _) => Some(format!("{unreachable}: it was not checked")),
            (Presence::Answers(_), _) if contact.url.is_none() && !urls.is_empty() => {
                Some(format!("{unreachable}: it was checked through another member"))
            }
            _ => None,
        });
    }
    let without_metrics = reports.iter().filter(|it| it.metrics.0.is_empty());
    notes.extend(without_metrics.map(|report| {
        let name = report.view.name();
        format!("{name} exposes no metrics: its disks, network and certificates are not checked")
    }));
    let unchecked: BTreeSet<&str> = conditions_in_unknown_state(reports)
        .filter(|condition| !findings.iter().any(|it| it.runbook == Some(condition.runbook_link())))
        .map(|it| &it.name[..])
        .collect();
    if !unchecked.is_empty() {
        let names = Vec::from_iter(unchecked).join(", ");
        notes.push(format!("not checked: {names} (--all shows why)"));
    }
    notes
}

/// Prints the result of every health check (*condition*) of every member.
fn print_health_conditions(members: &[MemberReport], json: bool, to: &mut Streams<'_>) -> Outcome {
    let width = terminal_width(io::stdout());
    for MemberReport { view, .. } in members {
        let name = view.name();
        for condition in view.conditions() {
            let state = condition.state().name();
            let cause = &condition.cause;
            if json {
                let condition = Value::from_iter(condition.fields_with_runbook());
                writeln!(to.out, "{}", json!({ "member": name, "condition": condition }))?;
            } else {
                let line = format!("{name}  {state:7}  {:20}  {cause}", condition.name);
                writeln!(to.out, "{}", wrap(line.trim_end(), "    ", width))?;
            }
        }
    }
    Ok(())
}
