//! doctor: looks for what is wrong with a cluster, or soon will be, and says what to do.
//!
//! Exit code 0: nothing was found. A *finding* is a problem of the cluster, with its remedy. A *note* tells
//! what was not checked, or may be of use.

mod copies;
mod fix;
mod flood;
mod limits;
mod quorum;
mod waiting;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use kvd_api::health::{CHECK_DESTINATION, Condition, State};
use kvd_client::Client;
use kvd_client::pb::{Member, StatusResponse};
use serde_json::{Value, json};

use self::copies::Survivor;
use super::super::receiving::Receiving;
use super::super::roster::{self, Contact, Presence};
use super::conditions;
use super::metrics::Metrics;
use super::{Session, counted, notify, wants_json};
use crate::args::{DoctorArgs, Globals};
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

/// Number of log entries that a healthy member may be behind.
const BEHIND_MAX: u64 = 5_000;
/// Difference of two clocks in seconds above which logs and the times of revisions are misleading.
const CLOCKS_MAX: f64 = 1.0;
/// Time that a member has to check its backup, and the time between two questions about it.
const BACKUP_WAIT: Duration = Duration::from_secs(12);
const BACKUP_POLL: Duration = Duration::from_millis(250);
const RESTORABLE: &str = "backup_restorable";
const CLOCK: &str = "kvd_clock_milliseconds";
/// The flags that all members must agree on, with their metrics.
const TIMERS: [(&str, &str); 2] = [
    (
        "--heartbeat-interval",
        "kvd_heartbeat_interval_milliseconds",
    ),
    ("--election-timeout", "kvd_election_timeout_milliseconds"),
];

/// A finding and its remedy.
struct Finding {
    problem: String,
    /// Says what to do, with commands that can be run as they are. It is complete without the manual.
    remedy: String,
}

/// The answers of a member.
struct MemberReport {
    id: u64,
    name: String,
    status: StatusResponse,
    metrics: Metrics,
    conditions: Vec<Condition>,
    /// Time when the metrics were asked for, and when they came.
    metrics_read: (SystemTime, SystemTime),
}

/// The result of one look at the cluster.
struct Examination {
    contacts: Vec<Contact>,
    reports: Vec<MemberReport>,
    /// True if a majority has confirmed a read.
    has_quorum: bool,
    findings: Vec<Finding>,
    notes: Vec<String>,
}

pub(in super::super) async fn doctor(
    globals: &Globals,
    args: &DoctorArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let json = wants_json(globals)?;
    let session = Session::open(globals, to).await?;
    let patience = globals.given_command_timeout().unwrap_or(roster::PATIENCE);
    let client = session.client.with_timeout(patience);
    let mut examination = match examine_with_backup(&client).await {
        Ok(examination) => examination,
        Err(failure) => {
            let findings = waiting::of_endpoints(&client, &failure).await;
            print_findings(&findings, json, to)?;
            return Err(match findings.is_empty() {
                true => failure,
                false => Failure::silent(failure::ERROR),
            });
        }
    };
    if args.fix && fix::fix(globals, &session, &examination, args.yes, to).await? {
        examination = examine_with_backup(&client).await?;
    }
    if args.all {
        list_conditions(&examination.reports, json, to)?;
    }
    let findings = &examination.findings;
    print_findings(findings, json, to)?;
    for note in &examination.notes {
        notify(to, note)?;
    }
    let members = counted(examination.contacts.len() as u64, "member");
    if findings.is_empty() {
        return notify(to, &format!("{members}: nothing was found"));
    }
    let findings = counted(findings.len() as u64, "finding");
    notify(to, &format!("{members}: {findings}"))?;
    Err(Failure::silent(failure::ERROR))
}

fn print_findings(findings: &[Finding], json: bool, to: &mut Streams<'_>) -> Outcome {
    for Finding { problem, remedy } in findings {
        match json {
            true => writeln!(
                to.out,
                "{}",
                json!({ "problem": problem, "remedy": remedy })
            )?,
            false => writeln!(to.out, "{problem}\n  {remedy}")?,
        }
    }
    Ok(())
}

/// Examines the cluster. A member that has just started has not checked its backup, so an examination without
/// findings or without a quorum is repeated until it has.
async fn examine_with_backup(client: &Client) -> Result<Examination, Failure> {
    let began = Instant::now();
    loop {
        let mut examination = examine(client).await?;
        let is_listing = (examination.reports.iter()).any(|it| copies::is_listing(&it.metrics));
        if !examination.has_quorum && is_listing && began.elapsed() < BACKUP_WAIT {
            tokio::time::sleep(BACKUP_POLL).await;
            continue;
        }
        let unchecked = unknown(&examination.reports).find(|it| it.name == RESTORABLE);
        let Some(condition) = unchecked.filter(|_| examination.findings.is_empty()) else {
            return Ok(examination);
        };
        if began.elapsed() >= BACKUP_WAIT {
            examination.findings.push(Finding {
                problem: format!("the backup may not be restorable: {}", condition.cause),
                remedy: format!(
                    "`kvctl backup now` uploads a full backup, or prints why it cannot. Runbook: {}",
                    condition.runbook()
                ),
            });
            return Ok(examination);
        }
        tokio::time::sleep(BACKUP_POLL).await;
    }
}

/// Returns the conditions that the members could not check.
fn unknown(reports: &[MemberReport]) -> impl Iterator<Item = &Condition> {
    reports.iter().flat_map(|report| {
        // Only the leader copies a source cluster.
        let leads = report.status.leader == report.id;
        (report.conditions.iter())
            .filter(move |it| it.state() == State::Unknown && (leads || it.name != "migration"))
    })
}

async fn examine(client: &Client) -> Result<Examination, Failure> {
    let is_read_confirmed = client.member_list(true).await.is_ok();
    let began = SystemTime::now();
    let contacts = roster::contacts(client).await?;
    let members: Vec<Member> = contacts.iter().map(|it| it.member.clone()).collect();
    let questions = contacts.iter().map(|it| ask(client, it, &members, began));
    let measuring = flood::measure(client, &contacts);
    let (reports, load, (of_limits, limit_notes, rate_limits)) =
        tokio::join!(join_all(questions), measuring, limits::examine(client));
    let reports: Vec<MemberReport> = reports.into_iter().flatten().collect();
    // etcd 3.4 lists the members without asking a majority.
    let has_quorum = is_read_confirmed && reports.iter().any(|it| it.status.leader != 0);
    let (mut findings, mut notes) = (Vec::new(), notes(&contacts, &reports));
    quorum::of_names(&contacts, &mut findings).await;
    let url = if has_quorum {
        None
    } else {
        copies::backup_url(client).await
    };
    let recovery = copies::remedy(&survivors(&contacts, &reports), url.as_deref());
    quorum::of_members(&contacts, has_quorum, &recovery, &mut findings);
    of_conditions(&reports, &mut findings);
    of_clocks(&reports, &mut findings);
    of_timers(&reports, &mut findings);
    of_cluster(&reports, &mut findings);
    flood::of_load(&load, &rate_limits, &mut findings, &mut notes);
    findings.extend(of_limits);
    notes.extend(limit_notes);
    Ok(Examination {
        contacts,
        reports,
        has_quorum,
        findings,
        notes,
    })
}

fn survivors(contacts: &[Contact], reports: &[MemberReport]) -> Vec<Survivor> {
    let running = contacts.iter().filter(|it| it.is_running());
    running
        .map(|contact| {
            let report = reports.iter().find(|it| it.id == contact.member.id);
            Survivor {
                name: contact.name(),
                metrics: report.map(|it| it.metrics.clone()).unwrap_or_default(),
                status: contact.status().cloned(),
            }
        })
        .collect()
}

/// Returns the part of the store that a member has, while it receives one.
fn receiving(contact: &Contact) -> Option<Receiving> {
    Some(Receiving {
        id: contact.member.id,
        percent: contact.inspection.as_ref()?.received_percent?,
    })
}

/// Gets the metrics and conditions of a member that answers. It was first asked at `began`.
async fn ask(
    client: &Client,
    contact: &Contact,
    members: &[Member],
    began: SystemTime,
) -> Option<MemberReport> {
    // A member that receives the store does nothing else, and that is no problem.
    let status = contact.status().filter(|_| receiving(contact).is_none())?;
    let metrics = contact.metrics(client).await;
    Some(MemberReport {
        id: contact.member.id,
        name: contact.name(),
        metrics_read: (began, SystemTime::now()),
        conditions: conditions::of(client, contact, members, status, &metrics).await,
        status: status.clone(),
        metrics,
    })
}

/// Tells how the members were reached, and what could not be checked.
fn notes(contacts: &[Contact], reports: &[MemberReport]) -> Vec<String> {
    let mut notes = Vec::new();
    for contact in contacts {
        let (name, urls) = (contact.name(), contact.member.client_ur_ls.join(", "));
        let unreachable = format!("{name} runs, but {urls} is not reachable from here");
        notes.extend(match (&contact.presence, receiving(contact)) {
            (_, Some(receiving)) => Some(receiving.to_string()),
            (Presence::Connected, _) => Some(format!("{unreachable}: it is not checked")),
            (Presence::Answers(_), _) if contact.url.is_none() && !urls.is_empty() => Some(
                format!("{unreachable}: it was asked through another member"),
            ),
            _ => None,
        });
    }
    let without_metrics = reports.iter().filter(|it| it.metrics.0.is_empty());
    notes.extend(without_metrics.map(|MemberReport { name, .. }| {
        format!("{name} shows no metrics: its disks, network and certificates are not checked")
    }));
    let unchecked: BTreeSet<&str> = unknown(reports).map(|it| &it.name[..]).collect();
    if !unchecked.is_empty() {
        let names = Vec::from_iter(unchecked).join(", ");
        notes.push(format!("not checked: {names} (--all tells why)"));
    }
    notes
}

/// Adds the bad conditions. Those of the whole cluster, which each member reports, are added once.
fn of_conditions(members: &[MemberReport], findings: &mut Vec<Finding>) {
    let mut seen = BTreeSet::new();
    for condition in members
        .iter()
        .flat_map(|one| &one.conditions)
        .filter(|it| it.state() == State::Bad)
    {
        // The members share one backup, but each may fail at another step of it.
        let fault = match condition.remedy.contains(CHECK_DESTINATION) {
            true => &condition.name,
            false => &condition.cause,
        };
        if seen.insert(fault) {
            findings.push(Finding {
                problem: condition.cause.clone(),
                remedy: format!("{} Runbook: {}", condition.remedy, condition.runbook()),
            });
        }
    }
}

/// Prints each condition of each member.
fn list_conditions(members: &[MemberReport], json: bool, to: &mut Streams<'_>) -> Outcome {
    for MemberReport {
        name, conditions, ..
    } in members
    {
        for condition in conditions {
            let (state, cause) = (condition.state().name(), &condition.cause);
            if json {
                let condition = Value::from_iter(condition.fields_with_runbook());
                writeln!(
                    to.out,
                    "{}",
                    json!({ "member": name, "condition": condition })
                )?;
            } else {
                let line = format!("{name}  {state:7}  {:20}  {cause}", condition.name);
                writeln!(to.out, "{}", line.trim_end())?;
            }
        }
    }
    Ok(())
}

/// Compares the clocks of the members. A clock was read at some time during its question.
fn of_clocks(members: &[MemberReport], findings: &mut Vec<Finding>) {
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let offsets: Vec<(f64, f64, &String)> = members
        .iter()
        .filter_map(|one| {
            let clock = Some(one.metrics.sum(CLOCK)).filter(|clock| *clock > 0.0)? / 1000.0;
            let (began, ended) = (seconds(one.metrics_read.0), seconds(one.metrics_read.1));
            Some((
                clock - ended.as_secs_f64(),
                clock - began.as_secs_f64(),
                &one.name,
            ))
        })
        .collect();
    let first = offsets.iter().min_by(|a, b| a.1.total_cmp(&b.1));
    let last = offsets.iter().max_by(|a, b| a.0.total_cmp(&b.0));
    if let (Some((_, most, slow)), Some((least, _, fast))) = (first, last)
        && least - most > CLOCKS_MAX
    {
        findings.push(Finding {
            problem: format!(
                "the clock of {fast} is {:.0} s ahead of that of {slow}",
                least - most
            ),
            remedy: "Let a time service such as chrony set the clocks.".into(),
        });
    }
}

/// Compares the timers of the members. A follower with shorter ones takes a healthy leader for dead.
fn of_timers(members: &[MemberReport], findings: &mut Vec<Finding>) {
    for (flag, metric) in TIMERS {
        let values = members
            .iter()
            .map(|it| (it.metrics.sum(metric) as u64, &it.name));
        let values = values.filter(|(milliseconds, _)| *milliseconds > 0);
        if let (Some((least, quick)), Some((most, slow))) = (values.clone().min(), values.max())
            && least != most
        {
            findings.push(Finding {
                problem: format!("{flag} differs: {least} ms on {quick}, {most} ms on {slow}"),
                remedy: format!(
                    "Give all members the same {flag}, and restart one after the other."
                ),
            });
        }
    }
}

fn of_cluster(members: &[MemberReport], findings: &mut Vec<Finding>) {
    let answers = || members.iter().map(|one| (&one.name, &one.status));
    let versions: BTreeSet<&str> = answers().map(|(_, status)| &status.version[..]).collect();
    if versions.len() > 1 {
        let versions: Vec<&str> = versions.into_iter().collect();
        findings.push(Finding {
            problem: format!(
                "the members have different versions: {}",
                versions.join(", ")
            ),
            remedy: "Finish the upgrade, one member after the other.".into(),
        });
    }
    let newest = answers()
        .map(|(_, status)| status.raft_applied_index)
        .max()
        .unwrap_or(0);
    for (name, status) in answers() {
        let behind = newest - status.raft_applied_index;
        if behind > BEHIND_MAX {
            findings.push(Finding {
                problem: format!("member {name} is {behind} log entries behind"),
                remedy: "It may be catching up. If the number does not fall, check its disk, CPU and network.".into(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examined(name: &str, metrics: String) -> MemberReport {
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        MemberReport {
            name: name.to_owned(),
            id: 0,
            conditions: Vec::new(),
            status: StatusResponse::default(),
            metrics: Metrics(metrics),
            metrics_read: (now, now + Duration::from_millis(200)),
        }
    }

    #[test]
    fn a_destination_that_fails_for_each_member_is_one_finding() {
        let members = ["m0", "m1"].map(|name| MemberReport {
            conditions: vec![
                Condition::bad(
                    "backup_age",
                    format!("{name} cannot upload"),
                    CHECK_DESTINATION,
                ),
                Condition::bad("leader", format!("{name} has no leader"), ""),
            ],
            ..examined(name, String::new())
        });
        let mut findings = Vec::new();
        of_conditions(&members, &mut findings);
        let problems = Vec::from_iter(findings.into_iter().map(|it| it.problem));
        assert_eq!(
            problems,
            ["m0 cannot upload", "m0 has no leader", "m1 has no leader"]
        );
    }

    #[test]
    fn clocks_differ_by_more_than_their_questions_took() {
        let clock = |name, milliseconds: u64| examined(name, format!("{CLOCK} {milliseconds}\n"));
        let find = |members: &[MemberReport]| {
            let mut findings = Vec::new();
            of_clocks(members, &mut findings);
            findings
                .into_iter()
                .map(|it| it.problem)
                .collect::<Vec<_>>()
        };
        let right = || clock("m0", 1_000_000_000_100);
        let etcd = || examined("m1", String::new());
        assert_eq!(
            find(&[right(), etcd(), clock("m2", 1_000_000_001_200)]),
            [""; 0]
        );
        assert_eq!(
            find(&[right(), clock("m2", 1_000_000_005_200)]),
            ["the clock of m2 is 5 s ahead of that of m0"]
        );
    }
}
