//! doctor: looks for what is wrong with a cluster, or soon will be, and says what to do.
//!
//! Exit code 0: nothing was found.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kvd_api::health::{Condition, State, member_name, replacement};
use kvd_client::pb::{Member, StatusResponse};
use kvd_client::{Client, Endpoint, Error};
use serde_json::{Value, json};

use super::super::receiving::receiving;
use super::conditions;
use super::metrics::Metrics;
use super::{Session, counted, notify, wants_json};
use crate::args::{DoctorArgs, Globals};
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

/// Time limit of each question unless one is given.
const PATIENCE: Duration = Duration::from_secs(3);
/// Number of log entries that a healthy member may be behind.
const BEHIND_MAX: u64 = 5_000;
/// Difference of two clocks in seconds above which logs and the times of revisions are misleading.
const CLOCKS_MAX: f64 = 1.0;
const CLOCK: &str = "kvd_clock_milliseconds";

/// A finding and its remedy.
struct Finding {
    problem: String,
    /// Says what to do, with the command. No package holds the manual.
    remedy: Cow<'static, str>,
}

/// A member, with its answer if it was reached.
struct MemberReport {
    name: String,
    /// The commands that replace it, if its disk is lost.
    replacement: String,
    url: String,
    status: Result<StatusResponse, Error>,
    metrics: Metrics,
    conditions: Vec<Condition>,
    /// Time when the metrics were asked for, and when they came.
    metrics_read: (SystemTime, SystemTime),
}

pub(in super::super) async fn doctor(
    globals: &Globals,
    args: &DoctorArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let json = wants_json(globals)?;
    let session = Session::open(globals, to).await?;
    let patience = globals.given_command_timeout().unwrap_or(PATIENCE);
    let client = session.client.with_timeout(patience);
    let listed = match client.member_list(true).await {
        Ok(listed) => listed,
        // Without a leader, a member still knows the others.
        Err(_) => client.member_list(false).await?,
    };
    let mut members = listed.members;
    // A member that receives the store does nothing else, and that is no problem.
    let receiving = receiving(&client).await;
    members.retain(|member| receiving.iter().all(|one| one.id != member.id));
    let answers = ask(&client, &members).await;
    let mut findings = Vec::new();
    of_names(&members, &mut findings).await;
    of_quorum(&members, &answers, &mut findings);
    of_conditions(&answers, &mut findings);
    of_clocks(&answers, &mut findings);
    of_cluster(&answers, &mut findings);
    if args.all {
        list_conditions(&answers, json, to)?;
    }
    for Finding { problem, remedy } in &findings {
        match json {
            true => writeln!(
                to.out,
                "{}",
                json!({ "problem": problem, "remedy": remedy })
            )?,
            false => writeln!(to.out, "{problem}\n  {remedy}")?,
        }
    }
    for one in &receiving {
        notify(to, &one.to_string())?;
    }
    for one in answers
        .iter()
        .filter(|one| one.status.is_ok() && one.metrics.0.is_empty())
    {
        let name = &one.name;
        notify(
            to,
            &format!(
                "{name} shows no metrics: its disks, network and certificates are not checked"
            ),
        )?;
    }
    let members = counted(members.len() as u64, "member");
    if findings.is_empty() {
        return notify(to, &format!("{members}: nothing was found"));
    }
    let findings = counted(findings.len() as u64, "finding");
    notify(to, &format!("{members}: {findings}"))?;
    Err(Failure::silent(failure::ERROR))
}

/// Asks every member that has started for its status, metrics and conditions.
async fn ask(client: &Client, members: &[Member]) -> Vec<MemberReport> {
    let questions = members.iter().filter_map(|member| {
        let url = member.client_ur_ls.first()?.clone();
        let (name, client) = (member_name(member), client.clone());
        let replacement = replacement(member);
        Some(async move {
            let status = client.status(&url).await;
            let began = SystemTime::now();
            let metrics = match &status {
                Ok(_) => client.metrics(&url).await.unwrap_or_default(),
                Err(_) => String::new(),
            };
            let (metrics, metrics_read) = (Metrics(metrics), (began, SystemTime::now()));
            let conditions = match &status {
                Ok(status) => conditions::of(&client, member, members, status, &metrics).await,
                Err(_) => Vec::new(),
            };
            MemberReport {
                name,
                conditions,
                replacement,
                url,
                status,
                metrics,
                metrics_read,
            }
        })
    });
    futures_util::future::join_all(questions).await
}

/// Looks up the hosts of all URLs that members and clients use.
async fn of_names(members: &[Member], findings: &mut Vec<Finding>) {
    let urls = members
        .iter()
        .flat_map(|member| member.peer_ur_ls.iter().chain(&member.client_ur_ls));
    let hosts: BTreeSet<String> = urls.filter_map(|url| host(url)).collect();
    for host in hosts {
        let lookup = tokio::time::timeout(PATIENCE, tokio::net::lookup_host(&host)).await;
        if !lookup.is_ok_and(|result| result.is_ok_and(|mut addresses| addresses.next().is_some()))
        {
            findings.push(Finding {
                problem: format!("the name {host} is not found from here"),
                remedy:
                    "Check the name server, or change the member's URLs with `kvctl member update`."
                        .into(),
            });
        }
    }
}

/// Returns `host:port` of a URL.
fn host(url: &str) -> Option<String> {
    Endpoint::parse(url).ok()?;
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.contains(':')
        .then(|| rest.trim_end_matches('/').to_owned())
}

fn of_quorum(members: &[Member], examined: &[MemberReport], findings: &mut Vec<Finding>) {
    for member in members
        .iter()
        .filter(|member| member.client_ur_ls.is_empty())
    {
        findings.push(Finding {
            problem: format!("member {} ({}) was added but never started", member_name(member), member.peer_ur_ls.join(", ")),
            remedy: "Start it with --initial-cluster-state=existing, or remove it with `kvctl member remove`.".into(),
        });
    }
    for one in examined {
        if let Err(error) = &one.status {
            findings.push(Finding {
                problem: format!(
                    "member {} at {} does not answer: {}",
                    one.name,
                    one.url,
                    failure::text(error)
                ),
                remedy: format!(
                    "Start it again. If its disk is lost, replace it: {}.",
                    one.replacement
                )
                .into(),
            });
        }
    }
    let voters = members.iter().filter(|member| !member.is_learner).count();
    let alive = examined
        .iter()
        .filter(|one| matches!(&one.status, Ok(status) if !status.is_learner))
        .count();
    let quorum = voters / 2 + 1;
    if alive < quorum {
        findings.push(Finding {
            problem: format!("{alive} of {voters} voting members answer, {quorum} are needed: nothing can be written"),
            remedy: "Start the missing members. If they are lost for good, start one that is left once with --force-new-cluster, and add members to it. If its last start had that flag, start it once without it first.".into(),
        });
    } else if voters > 2 && alive == quorum {
        findings.push(Finding {
            problem: format!(
                "{alive} of {voters} voting members answer: one more failure stops all writes"
            ),
            remedy: "Bring the missing members back before you restart others.".into(),
        });
    }
    if voters > 1 && voters % 2 == 0 {
        findings.push(Finding {
            problem: format!(
                "{voters} members vote: as many may fail as with {}",
                voters - 1
            ),
            remedy: "Add or remove one, so that the number is odd.".into(),
        });
    }
}

/// Adds the bad conditions. Those of the whole cluster, which each member reports, are added once.
fn of_conditions(members: &[MemberReport], findings: &mut Vec<Finding>) {
    let mut seen = BTreeSet::new();
    for Condition { cause, remedy, .. } in members
        .iter()
        .flat_map(|one| &one.conditions)
        .filter(|it| it.state() == State::Bad)
    {
        if seen.insert(cause) {
            findings.push(Finding {
                problem: cause.clone(),
                remedy: remedy.clone().into(),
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
                let condition = Value::from_iter(condition.fields());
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

fn of_cluster(members: &[MemberReport], findings: &mut Vec<Finding>) {
    let answers = || {
        members
            .iter()
            .filter_map(|one| Some((&one.name, one.status.as_ref().ok()?)))
    };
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
            replacement: String::new(),
            conditions: Vec::new(),
            url: String::new(),
            status: Err(Error::DeadlineExceeded),
            metrics: Metrics(metrics),
            metrics_read: (now, now + Duration::from_millis(200)),
        }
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
