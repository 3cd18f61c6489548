//! doctor: looks for what is wrong with a cluster, or soon will be, and says what to do.
//!
//! Exit code 0: nothing was found.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kvd_client::pb::{AlarmType, Member, StatusResponse};
use kvd_client::{Client, Endpoint, Error};
use serde_json::json;

use super::super::receiving::receiving;
use super::metrics::Metrics;
use super::{Session, counted, say, size, wants_json};
use crate::args::Globals;
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

/// Time limit of each question unless one is given.
const PATIENCE: Duration = Duration::from_secs(3);
/// Share of the quota above which a store is nearly full.
const FULL: f64 = 0.8;
/// Share of a store's file above which unused space is worth to be freed, and the smallest such file.
const UNUSED: (f64, i64) = (0.5, 256 << 20);
/// Number of log entries that a healthy member may be behind.
const BEHIND_MAX: u64 = 5_000;
/// The 99th percentile of a sync above which a disk is too slow for the default timeouts.
const SYNC_MAX: f64 = 0.064;
/// The same for a message to another member and its answer.
const ROUND_TRIP_MAX: f64 = 0.256;
const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds";
/// Time before the expiry of a certificate at which it should be renewed.
const RENEWAL: i64 = 14 * 24 * 3600;
const CERTIFICATES: &str = "kvd_tls_certificate_not_after_seconds";
/// Difference of two clocks in seconds above which logs and the times of revisions are misleading.
const CLOCKS_MAX: f64 = 1.0;
/// Age in seconds of a change that is not in the backup, above which the backup does not work.
const BACKUP_AGE_MAX: f64 = 300.0;
const CLOCK: &str = "kvd_clock_milliseconds";
/// Number of revisions by which a slow watcher lags. The metric counts watchers by powers of ten.
const LAG: &str = "10000";
const WATCHERS: &str = "kvd_watch_lagging_watchers";
const ROUND_TRIPS: &str = "etcd_network_peer_round_trip_time_seconds";

/// A finding and its remedy.
struct Finding {
    problem: String,
    /// Says what to do, with the command. No package holds the manual.
    remedy: Cow<'static, str>,
}

/// A member, with its answer if it was reached.
struct Examined {
    name: String,
    /// The commands that replace it, if its disk is lost.
    replacement: String,
    url: String,
    status: Result<StatusResponse, Error>,
    metrics: Metrics,
    /// Time when the metrics were asked for, and when they came.
    metrics_read: (SystemTime, SystemTime),
}

pub(in super::super) async fn doctor(globals: &Globals, to: &mut Streams<'_>) -> Outcome {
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
    for one in &answers {
        if let Ok(status) = &one.status {
            of_member(one, status, &mut findings);
        }
        of_certificates(one, &mut findings);
        of_following(one, &mut findings);
    }
    of_clocks(&answers, &mut findings);
    of_backup(&answers, &mut findings);
    of_cluster(&answers, &mut findings);
    if let Ok(alarms) = client.alarm_list().await {
        of_alarms(&alarms.alarms, &members, &mut findings);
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
        say(to, &one.to_string())?;
    }
    for one in answers
        .iter()
        .filter(|one| one.status.is_ok() && one.metrics.0.is_empty())
    {
        let name = &one.name;
        say(
            to,
            &format!(
                "{name} shows no metrics: its disks, network and certificates are not checked"
            ),
        )?;
    }
    let members = counted(members.len() as u64, "member");
    if findings.is_empty() {
        return say(to, &format!("{members}: nothing was found"));
    }
    let findings = counted(findings.len() as u64, "finding");
    say(to, &format!("{members}: {findings}"))?;
    Err(Failure::silent(failure::ERROR))
}

/// Asks every member that has started for its status and metrics.
async fn ask(client: &Client, members: &[Member]) -> Vec<Examined> {
    let questions = members.iter().filter_map(|member| {
        let url = member.client_ur_ls.first()?.clone();
        let (name, client) = (name(member), client.clone());
        let replacement = replacement(member);
        Some(async move {
            let status = client.status(&url).await;
            let began = SystemTime::now();
            let metrics = match &status {
                Ok(_) => client.metrics(&url).await.unwrap_or_default(),
                Err(_) => String::new(),
            };
            Examined {
                name,
                replacement,
                url,
                status,
                metrics: Metrics(metrics),
                metrics_read: (began, SystemTime::now()),
            }
        })
    });
    futures_util::future::join_all(questions).await
}

/// Returns the steps that give a member a new disk.
fn replacement(member: &Member) -> String {
    let (id, name, urls) = (member.id, name(member), member.peer_ur_ls.join(","));
    format!(
        "`kvctl member remove {id:x}`, delete its data, `kvctl member add {name} --peer-urls={urls}`, and \
         start it with --initial-cluster-state=existing"
    )
}

fn name(member: &Member) -> String {
    match &member.name[..] {
        "" => format!("{:x}", member.id),
        name => name.to_owned(),
    }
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

fn of_quorum(members: &[Member], examined: &[Examined], findings: &mut Vec<Finding>) {
    for member in members
        .iter()
        .filter(|member| member.client_ur_ls.is_empty())
    {
        findings.push(Finding {
            problem: format!("member {} ({}) was added but never started", name(member), member.peer_ur_ls.join(", ")),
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
            remedy: "Start the missing members. If they are lost for good, start one that is left once with --force-new-cluster, and add members to it.".into(),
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

fn of_member(one: &Examined, status: &StatusResponse, findings: &mut Vec<Finding>) {
    let name = &one.name;
    let mut find = |problem: String, remedy: &'static str| {
        findings.push(Finding {
            problem,
            remedy: remedy.into(),
        });
    };
    if status.leader == 0 {
        find(
            format!("member {name} has no leader"),
            "Check the network between the members, and their logs.",
        );
    }
    let lagging = one.metrics.by(WATCHERS, "revisions");
    if let Some(lagging) = lagging.get(LAG).filter(|lagging| **lagging > 0.0) {
        let watchers = counted(*lagging as u64, "watcher");
        find(
            format!("{watchers} of {name} lag by {LAG} revisions or more"),
            "A client reads too slowly: find it with `kvctl top`, or let it watch fewer keys.",
        );
    }
    let (used, quota) = (status.db_size_in_use, status.db_size_quota);
    if quota > 0 && used as f64 > FULL * quota as f64 {
        let (used, quota) = (size(used.unsigned_abs()), size(quota.unsigned_abs()));
        find(
            format!("the store of {name} is nearly full: {used} of {quota}"),
            "Find what fills it with `kvctl tree --by=size`, delete or compact, or raise --quota-backend-bytes.",
        );
    }
    let unused = status.db_size - used;
    if status.db_size >= UNUSED.1 && unused as f64 > UNUSED.0 * status.db_size as f64 {
        let unused = size(unused.unsigned_abs());
        find(
            format!("{unused} of the store of {name} are unused"),
            "Free them with `kvctl defrag`, one member at a time.",
        );
    }
    if let Some(took) = one
        .metrics
        .percentile(SYNCS)
        .filter(|took| *took > SYNC_MAX)
    {
        find(
            format!(
                "the disk of {name} is slow: 1 of 100 syncs takes {:.0} ms or more",
                took * 1000.0
            ),
            "Use a faster disk, or one that the member does not share.",
        );
    }
    if let Some(took) = one
        .metrics
        .percentile(ROUND_TRIPS)
        .filter(|took| *took > ROUND_TRIP_MAX)
    {
        find(
            format!(
                "the network of {name} is slow: 1 of 100 answers takes {:.0} ms or more",
                took * 1000.0
            ),
            "Set --heartbeat-interval to the round trip, and --election-timeout to ten times as much.",
        );
    }
}

/// Looks at the continuous backup, which all members know alike. A member without one has no such metric.
fn of_backup(answers: &[Examined], findings: &mut Vec<Finding>) {
    let with_backup = |one: &&Examined| one.metrics.sum("kvd_backup_enabled") > 0.0;
    let Some(one) = answers.iter().find(with_backup) else {
        return;
    };
    let mut find = |problem: String| {
        findings.push(Finding {
            problem,
            remedy: "`kvctl backup status` on each member tells the last failure. Check credentials, space \
                     and network of the destination in --backup-to."
                .into(),
        });
    };
    let age = one.metrics.sum("kvd_backup_age_seconds");
    if age > BACKUP_AGE_MAX {
        find(format!(
            "the backup lacks the changes of the last {age:.0} s"
        ));
    }
    let proved = one.metrics.sum("kvd_backup_last_proof_timestamp_seconds");
    if proved > 0.0 && one.metrics.sum("kvd_backup_last_proof_ok") == 0.0 {
        find(
            "the last verification of the backup failed: some moments may not come back".to_owned(),
        );
    }
}

fn of_following(one: &Examined, findings: &mut Vec<Finding>) {
    if one.metrics.sum("kvd_follow_trouble") > 0.0 {
        let name = &one.name;
        findings.push(Finding {
            problem: format!("{name} cannot copy the cluster in --follow, or the two differ"),
            remedy: "`kvctl follow status` tells the reason.".into(),
        });
    }
}

fn of_certificates(one: &Examined, findings: &mut Vec<Finding>) {
    let (now, _) = one.metrics_read;
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    for (port, end) in one.metrics.by(CERTIFICATES, "port") {
        let left = end as i64 - now;
        if left < RENEWAL {
            let when = match left {
                ..=0 => "has expired".to_owned(),
                _ => format!("expires in {}", span(left.unsigned_abs())),
            };
            findings.push(Finding {
                problem: format!("a certificate on the {port} port of {} {when}", one.name),
                remedy: "Write the new one over its file. The member reads it without a restart."
                    .into(),
            });
        }
    }
}

/// Returns a time in days, or if it is short in hours.
fn span(seconds: u64) -> String {
    match seconds / 86_400 {
        0 | 1 => counted(seconds / 3600, "hour"),
        days => counted(days, "day"),
    }
}

/// Compares the clocks of the members. A clock was read at some time during its question.
fn of_clocks(members: &[Examined], findings: &mut Vec<Finding>) {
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

fn of_cluster(members: &[Examined], findings: &mut Vec<Finding>) {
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

fn of_alarms(
    alarms: &[kvd_client::pb::AlarmMember],
    members: &[Member],
    findings: &mut Vec<Finding>,
) {
    for alarm in alarms {
        let member = members.iter().find(|member| member.id == alarm.member_id);
        let called = member.map_or_else(|| format!("{:x}", alarm.member_id), name);
        let (problem, remedy): (_, Cow<'static, str>) = match alarm.alarm() {
            AlarmType::None => continue,
            AlarmType::Nospace => (
                format!("{called} is out of space: the cluster takes no writes"),
                "Delete keys, then `kvctl compaction`, `kvctl defrag` and `kvctl alarm disarm`."
                    .into(),
            ),
            AlarmType::Corrupt => (
                format!("the data of {called} differs from that of the others"),
                match member {
                    Some(member) => {
                        format!("Stop it, and replace it: {}.", replacement(member)).into()
                    }
                    None => {
                        "Disarm the alarm of a member that is gone: `kvctl alarm disarm`.".into()
                    }
                },
            ),
        };
        findings.push(Finding { problem, remedy });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examined(name: &str, metrics: String) -> Examined {
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        Examined {
            name: name.to_owned(),
            replacement: String::new(),
            url: String::new(),
            status: Err(Error::DeadlineExceeded),
            metrics: Metrics(metrics),
            metrics_read: (now, now + Duration::from_millis(200)),
        }
    }

    #[test]
    fn clocks_differ_by_more_than_their_questions_took() {
        let clock = |name, milliseconds: u64| examined(name, format!("{CLOCK} {milliseconds}\n"));
        let find = |members: &[Examined]| {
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

    #[test]
    fn certificates_are_renewed_two_weeks_before_they_expire() {
        let expiry = |days: u64| {
            let end = 1_000_000_000 + days * 86_400;
            let line = format!("{CERTIFICATES}{{file=\"server\",port=\"client\"}} {end}\n");
            let mut findings = Vec::new();
            of_certificates(&examined("m0", line), &mut findings);
            findings.pop().map(|it| it.problem)
        };
        assert_eq!(expiry(15), None);
        let soon = "a certificate on the client port of m0 expires in 3 days";
        assert_eq!(expiry(3).as_deref(), Some(soon));
    }
}
