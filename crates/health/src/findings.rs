//! Lists the findings of a cluster: one for each cause, and those that stop writes first. A known cause of an
//! outage precedes the outage.

use std::collections::BTreeSet;
use std::time::Duration;

use kvd_api::alarm::ReportedAlarm;
use kvd_api::health::{Condition, ConditionName, Fault, State};
use kvd_api::pb::etcdserverpb::AlarmType;

use crate::{
    ClusterView, Finding, MemberView, differences, flood, links, moves, oversights, peer_tls,
    quorum, quotas, stability,
};

/// Time that a member has to check its backup.
pub const BACKUP_WAIT: Duration = Duration::from_secs(12);
/// Time in which the others reach a member that has started.
const RECONNECTION: Duration = Duration::from_secs(2);
const LET_IT_CATCH_UP: &str = "Start any stopped members, and check that they can reach each other. The \
    member then recovers its entries from the leader.";
/// Number of reports about bad links that findings quote.
const LINKS_SHOWN: usize = 4;
/// The conditions that a failing destination of the backup makes bad, one after the other.
const DESTINATION: [ConditionName; 3] =
    [ConditionName::BackupRestorable, ConditionName::BackupAge, ConditionName::BackupFull];

/// The result of [`judge`].
#[derive(Debug, Default)]
pub struct Judgement {
    /// The problems. A healthy cluster has none.
    pub findings: Vec<Finding>,
    /// Facts that may be of use, but need no action.
    pub notes: Vec<String>,
    /// Time in which a finding ends by itself, if its only cause is that a member has just started.
    pub patience: Duration,
}

/// Judges a cluster.
pub fn judge(view: &ClusterView) -> Judgement {
    let mut judgement = Judgement::default();
    let mut outage = quorum::outage(view);
    let mut broken_links = links::broken(view);
    let mut moved = moves::moved_members(view);
    let are_all_running = view.members.iter().all(|it| it.presence.is_running());
    let is_network_sound = broken_links.is_none() && moved.is_empty() && are_all_running;
    if let Some(outage) = &mut outage
        && let Some(links) = broken_links.take()
    {
        outage.absorb(&links);
    }
    let conditions = bad_conditions(view);
    let (alarms, mut others): (Vec<&Condition>, Vec<&Condition>) =
        conditions.iter().partition(|it| it.is(ConditionName::Alarms));
    let tls_failures = extract_tls_failures(&mut others, outage.as_mut());
    let suspects = if is_network_sound { slow_disks_without_leader(view) } else { Vec::new() };
    let mut disks = extract_stalled_disks(&mut others, &suspects);
    if outage.is_some() {
        others.retain(|it| !it.is(ConditionName::Leader));
    }
    if broken_links.is_some() || !moved.is_empty() {
        judgement.patience = RECONNECTION;
    }
    // The advice for a member without a leader is to check the network, which misleads if the cause is known.
    let known_cause = if is_network_sound { disks.first_mut() } else { moved.first_mut() };
    if let Some(cause) = known_cause {
        if let Some(outage) = outage.take_if(|_| are_all_running || view.reports_leader()) {
            cause.absorb(&outage);
        }
        absorb_missing_leaders(cause, &mut others);
    } else if let Some(links) = &mut broken_links {
        absorb_missing_leaders(links, &mut others);
    }
    let mut alarms = merge(&alarms);
    // A single kind of alarm is the one that the statuses name.
    if let [alarm] = &mut alarms[..]
        && is_out_of_space(view)
    {
        explain_no_space(alarm, &mut others);
    }
    // An alarm stands for the conditions that its remedy ends.
    others.retain(|it| alarms.iter().all(|alarm| alarm.remedy != it.remedy));
    let slow_links = extract_slow_links(&mut others, view);
    let findings = &mut judgement.findings;
    findings.extend(disks);
    findings.extend(moved);
    findings.extend(tls_failures);
    findings.extend(outage);
    findings.extend(alarms);
    findings.extend(quorum::of_members(view));
    findings.extend(broken_links);
    findings.extend(links::dropping_large_packets(view));
    findings.extend(slow_links);
    findings.extend(merge(&others));
    findings.extend(oversights::forgotten_learner(view));
    findings.extend(differences::of_members(&view.members));
    findings.extend(view.quotas.iter().filter_map(quotas::of_quota));
    judgement.notes.extend(view.members.iter().filter_map(oversights::local_client_url));
    judgement.notes.extend(stability::notes(view).into_iter().chain(backup_notes(view)));
    judgement.notes.extend(oversights::future_revisions(view));
    flood::of_load(&view.load, &view.rate_limits, &mut judgement);
    if judgement.findings.is_empty()
        && let Some(finding) = find_unchecked_backup(view)
    {
        judgement.findings.push(finding);
        judgement.patience = BACKUP_WAIT;
    }
    judgement
}

/// Returns what the members have noted about a future restore, without duplicates.
fn backup_notes(view: &ClusterView) -> BTreeSet<String> {
    let names = [ConditionName::BackupWriters, ConditionName::BackupPredecessor];
    (view.members.iter().flat_map(MemberView::conditions))
        .filter(|condition| condition.is_any(&names) && condition.is_good())
        .map(|condition| condition.cause.clone())
        .filter(|note| !note.is_empty())
        .collect()
}

fn absorb_missing_leaders(cause: &mut Finding, conditions: &mut Vec<&Condition>) {
    for leaderless in conditions.extract_if(.., |it| it.is(ConditionName::Leader)) {
        cause.add_symptom(&leaderless.cause);
    }
}

/// Returns the conditions about the slow disks of members that have no leader. Such a disk may be stalling
/// although its condition does not say so, because a report in JSON omits the kind of fault.
fn slow_disks_without_leader(view: &ClusterView) -> Vec<&Condition> {
    let leaderless = view
        .members
        .iter()
        .filter(|it| it.presence.status().is_some_and(|status| status.leader == 0));
    leaderless.flat_map(distinct_faults).filter(|it| it.is(ConditionName::DiskLatency)).collect()
}

/// Turns the conditions about disks that hang or stall at this moment, and the `suspects`, into findings.
fn extract_stalled_disks(
    conditions: &mut Vec<&Condition>,
    suspects: &[&Condition],
) -> Vec<Finding> {
    let mut disks = Vec::from_iter(conditions.extract_if(.., |it| it.is(ConditionName::DiskHang)));
    disks.extend(
        conditions.extract_if(.., |it| {
            it.reported_fault() == Fault::StalledDisk || suspects.contains(it)
        }),
    );
    merge(&disks)
}

/// Turns the conditions about peer TLS into findings, and makes them the remedy of an outage. A member that
/// fails a handshake is running, so a disaster recovery could lose its writes.
fn extract_tls_failures(
    conditions: &mut Vec<&Condition>,
    outage: Option<&mut Finding>,
) -> Vec<Finding> {
    let mut failures =
        Vec::from_iter(conditions.extract_if(.., |it| it.reported_fault() == Fault::PeerScheme));
    let remedy =
        if failures.is_empty() { peer_tls::FIX_TLS_FIRST } else { peer_tls::FIX_SCHEME_FIRST };
    failures.extend(conditions.extract_if(.., |it| it.reported_fault() == Fault::PeerTls));
    if let Some(outage) = outage.filter(|_| !failures.is_empty()) {
        outage.remedy = format!("Start any stopped members. {remedy}");
        outage.runbook = None;
    }
    merge(&failures)
}

/// Turns the conditions about links into findings that begin with the member that the links share.
fn extract_slow_links(conditions: &mut Vec<&Condition>, view: &ClusterView) -> Vec<Finding> {
    let links = conditions.extract_if(.., |it| {
        it.is_any(&[ConditionName::NetworkLatency, ConditionName::PeerContact])
    });
    let links = Vec::from_iter(links);
    let mut findings = merge(&links[..links.len().min(LINKS_SHOWN)]);
    if let Some(finding) = findings.last_mut().filter(|_| links.len() > LINKS_SHOWN) {
        let more = links.len() - LINKS_SHOWN;
        finding.add_symptom(&format!("`kvctl doctor --all` shows {more} more such reports"));
    }
    if let Some((finding, member)) = findings.first_mut().zip(links::shared_member(view)) {
        let cause = format!("the network of {member} is at fault, since all bad links involve it");
        finding.symptoms.insert(0, std::mem::replace(&mut finding.problem, cause));
    }
    if links.iter().any(|it| it.is(ConditionName::PeerContact))
        && let Some((finding, member)) = findings.last_mut().zip(links::oblivious_member(view))
    {
        finding.remedy += &format!(
            " Only the peers of {member} have noticed the outages, so also check whether its machine was \
             frozen or suspended, for example for a snapshot."
        );
    }
    findings
}

/// Returns the bad conditions of all members.
///
/// A member in doubt cannot see whether the cluster is serving, so its advice to restore or force a cluster
/// is replaced while another member is known to be alive, or while the settings explain why none can be
/// reached.
fn bad_conditions(view: &ClusterView) -> Vec<Condition> {
    let mut conditions: Vec<_> = view.members.iter().flat_map(distinct_faults).cloned().collect();
    if view.has_quorum
        || view.reports_leader()
        || !view.refusals().is_empty()
        || conditions.iter().any(|it| it.reported_fault() == Fault::PeerScheme)
    {
        for doubt in conditions.iter_mut().filter(|it| it.is(ConditionName::Log)) {
            doubt.remedy = LET_IT_CATCH_UP.to_owned();
        }
    }
    conditions
}

/// Returns a member's bad conditions, but not the stall of a disk that is also reported as hung.
fn distinct_faults(member: &MemberView) -> impl Iterator<Item = &Condition> {
    let faults = member.conditions().iter().filter(|it| it.is_bad());
    let is_hung = faults.clone().any(|it| it.is(ConditionName::DiskHang));
    faults.filter(move |it| !is_hung || it.reported_fault() != Fault::StalledDisk)
}

/// Moves the limits that were reached from `conditions` into the finding of the alarm NOSPACE, and puts their
/// remedies first.
fn explain_no_space(alarm: &mut Finding, conditions: &mut Vec<&Condition>) {
    if let Some(store) = conditions.iter().find(|it| it.is(ConditionName::Quota)) {
        alarm.add_symptom(&store.cause);
        alarm.remedy += " If all keys are needed, raise --quota-backend-bytes.";
    }
    let mut remedies = Vec::new();
    for limit in conditions
        .extract_if(.., |it| it.is_any(&[ConditionName::DiskSpace, ConditionName::Memory]))
    {
        alarm.add_symptom(&limit.cause);
        if !remedies.contains(&limit.remedy.as_str()) {
            remedies.push(&limit.remedy);
        }
    }
    if !remedies.is_empty() {
        alarm.remedy =
            format!("{} Or make the store smaller: {}", remedies.join(" "), alarm.remedy);
    }
    conditions.retain(|it| !it.is_any(&[ConditionName::Quota, ConditionName::Fragmentation]));
}

/// A destination that hangs fails no check, so a cluster is healthy only after a check has passed.
fn find_unchecked_backup(view: &ClusterView) -> Option<Finding> {
    let mut conditions = view.members.iter().flat_map(|it| it.conditions());
    let unchecked = conditions
        .find(|it| it.is(ConditionName::BackupRestorable) && it.state() == State::Unknown)?;
    Some(Finding {
        problem: format!("the backup may not be restorable: {}", unchecked.cause),
        symptoms: Vec::new(),
        remedy: "`kvctl backup now` uploads a full backup, or prints why it cannot.".to_owned(),
        runbook: Some(unchecked.runbook_link()),
    })
}

/// Returns true if the statuses name the alarm NOSPACE and no other. They have alarms in etcd's text format.
fn is_out_of_space(view: &ClusterView) -> bool {
    let statuses = view.members.iter().filter_map(|it| it.presence.status());
    let mut alarms = statuses.flat_map(|it| &it.errors).filter_map(|it| ReportedAlarm::parse(it));
    alarms.clone().any(|it| it.is(AlarmType::Nospace))
        && !alarms.any(|it| it.is(AlarmType::Corrupt))
}

/// Makes one finding of the conditions that have one cause. The first of them gives the remedy.
fn merge(conditions: &[&Condition]) -> Vec<Finding> {
    let mut findings: Vec<(&Condition, Finding)> = Vec::new();
    for condition in conditions {
        match findings.iter_mut().find(|(first, _)| have_one_cause(first, condition)) {
            Some((_, finding)) => finding.add_symptom(&condition.cause),
            None => {
                let finding = Finding::new(condition.cause.clone(), &condition.remedy);
                findings.push((condition, finding.with_runbook(condition.runbook_link())));
            }
        }
    }
    findings.into_iter().map(|(_, finding)| finding).collect()
}

fn have_one_cause(a: &Condition, b: &Condition) -> bool {
    a.name == b.name && (a.remedy == b.remedy || a.cause == b.cause)
        || [a, b].iter().all(|it| it.reported_fault() == Fault::UnreliableLink)
        || a.is_any(&DESTINATION) && b.is_any(&DESTINATION)
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::StatusResponse;
    use kvd_api::pb::kvdpb::Inspection;

    use super::*;

    fn judge_member(conditions: Vec<Condition>) -> Judgement {
        let inspection = Inspection { conditions, ..Inspection::default() };
        judge(&ClusterView {
            members: vec![MemberView::answering("m0", inspection)],
            has_quorum: true,
            ..ClusterView::default()
        })
    }

    #[test]
    fn an_unchecked_backup_is_a_provisional_finding() {
        let judgement =
            judge_member(vec![Condition::unknown(ConditionName::BackupRestorable, "no answer")]);
        assert!(judgement.patience == BACKUP_WAIT && judgement.findings.len() == 1);
    }

    #[test]
    fn a_member_in_doubt_gets_no_disaster_recovery_while_the_cluster_serves() {
        let doubt =
            Condition::bad(ConditionName::Log, "in doubt", kvd_api::health::LOST_ENTRIES_REMEDY);
        assert_eq!(judge_member(vec![doubt]).findings[0].remedy, LET_IT_CATCH_UP);
    }

    #[test]
    fn a_tie_is_one_finding() {
        let conditions = [ConditionName::Alarms, ConditionName::SameData]
            .map(|name| Condition::bad(name, format!("{name:?}"), "Decide."));
        assert_eq!(judge_member(conditions.into()).findings.len(), 1);
    }

    #[test]
    fn one_cause_is_one_finding_and_the_outage_is_first() {
        let members = ["m0", "m1", "m2"].map(|name| {
            let status = StatusResponse {
                errors: vec!["memberID:1 alarm:NOSPACE".to_owned()],
                ..StatusResponse::default()
            };
            let conditions = vec![
                Condition::bad(ConditionName::BackupAge, format!("{name} is stuck"), "Mount it."),
                Condition::bad(ConditionName::BackupFull, "overdue", "Upload."),
                Condition::bad(ConditionName::DiskSpace, "a disk is full", "Enlarge it."),
                Condition::bad(ConditionName::Quota, format!("{name} is full"), "Compact."),
                Condition::bad(ConditionName::Alarms, "no writes", format!("Compact at {name}.")),
            ];
            MemberView::answering(
                name,
                Inspection { status: Some(status), conditions, ..Inspection::default() },
            )
        });
        let view =
            ClusterView { members: members.into(), has_quorum: true, ..ClusterView::default() };
        let problems = Vec::from_iter(judge(&view).findings.into_iter().map(|it| it.summary()));
        assert_eq!(
            problems,
            [
                "no writes; m0 is full; a disk is full",
                "m0 is stuck; overdue; m1 is stuck; m2 is stuck"
            ]
        );
    }
}
