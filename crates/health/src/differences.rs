//! Compares the clocks, timers, versions and logs of the members.

use std::collections::BTreeMap;

use kvd_api::pb::kvdpb::Timing;
use kvd_base::escape;

use crate::{Finding, MemberView};

/// Number of log entries that a healthy member may be behind.
const BEHIND_MAX: u64 = 5_000;
/// Difference of two clocks in seconds above which logs and the times of revisions are misleading.
const CLOCKS_MAX: f64 = 1.0;

pub(crate) fn of_members(members: &[MemberView]) -> impl Iterator<Item = Finding> {
    let election_timeouts = if is_only_minority_slower(members) {
        None
    } else {
        of_timer(members, "--election-timeout", |it| it.election_timeout_ms)
    };
    let findings = [
        of_clocks(members),
        of_timer(members, "--heartbeat-interval", |it| it.heartbeat_interval_ms),
        election_timeouts,
        of_versions(members, |it| Some(&it.inspection.kvd_version))
            .or_else(|| of_versions(members, |it| Some(&it.presence.status()?.version))),
    ];
    findings.into_iter().flatten().chain(of_logs(members))
}

/// Compares the clocks. Each was read at some time between the request and the response.
fn of_clocks(members: &[MemberView]) -> Option<Finding> {
    let offsets = members.iter().filter_map(|member| {
        let timing = member.inspection.timing.filter(|it| it.clock_ms > 0)?;
        let clock = timing.clock_ms as f64 / 1000.0;
        let least = clock - member.asked.end.as_secs_f64();
        let most = clock - member.asked.start.as_secs_f64();
        Some((least, most, member.name()))
    });
    let (_, most, slow) = offsets.clone().min_by(|a, b| a.1.total_cmp(&b.1))?;
    let (least, _, fast) = offsets.max_by(|a, b| a.0.total_cmp(&b.0))?;
    let ahead = least - most;
    (ahead > CLOCKS_MAX).then(|| {
        Finding::new(
            format!("the clock on {fast} is {ahead:.0} s ahead of the clock on {slow}"),
            "Synchronize the clocks with a time service such as chrony.",
        )
    })
}

/// Compares a timer. A follower with a shorter one takes a healthy leader for dead.
fn of_timer(members: &[MemberView], flag: &str, value: fn(Timing) -> u64) -> Option<Finding> {
    let values = members
        .iter()
        .filter_map(|it| Some((value(it.inspection.timing?), it.name())))
        .filter(|(milliseconds, _)| *milliseconds > 0);
    let (least, quick) = values.clone().min()?;
    let (most, slow) = values.max()?;
    (least != most).then(|| {
        Finding::new(
            format!("{flag} differs: {least} ms on {quick}, {most} ms on {slow}"),
            format!("Set the same {flag} on all members, and restart them one at a time."),
        )
    })
}

/// Returns true if only a minority of the voters has a longer election timeout than the rest. Operators set
/// that up on purpose, to keep small or distant members from leading.
fn is_only_minority_slower(members: &[MemberView]) -> bool {
    let voters = members.iter().filter(|it| !it.member.is_learner);
    let shortest = members.iter().filter_map(election_timeout).min();
    let slower = voters.clone().filter(|it| election_timeout(it) > shortest);
    2 * slower.count() < voters.count()
}

fn election_timeout(member: &MemberView) -> Option<u64> {
    Some(member.inspection.timing?.election_timeout_ms).filter(|it| *it > 0)
}

fn of_versions(
    members: &[MemberView],
    version: fn(&MemberView) -> Option<&String>,
) -> Option<Finding> {
    let mut names: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for member in members {
        if let Some(version) = version(member).filter(|it| !it.is_empty()) {
            names.entry(version).or_default().push(member.name());
        }
    }
    let versions: Vec<String> = names
        .iter()
        .map(|(version, names)| format!("{} ({})", escape::line(version), names.join(", ")))
        .collect();
    (versions.len() > 1).then(|| {
        Finding::new(
            format!("the members have different versions: {}", versions.join(", ")),
            "Finish the rolling upgrade, one member at a time.",
        )
    })
}

/// Returns true if `member` follows a leader, and is not far behind any of `members`.
pub(crate) fn has_caught_up(member: &MemberView, members: &[MemberView]) -> bool {
    let statuses = members.iter().filter_map(MemberView::serving_status);
    let newest = statuses.map(|it| it.raft_applied_index).max().unwrap_or(0);
    let status = member.serving_status();
    status.is_some_and(|it| it.leader != 0 && newest - it.raft_applied_index <= BEHIND_MAX)
}

/// Compares the logs. A member without a leader is behind for that reason, which has its own finding.
fn of_logs(members: &[MemberView]) -> impl Iterator<Item = Finding> {
    let applied = members
        .iter()
        .filter(|it| it.presence.status().is_some_and(|status| status.leader != 0))
        .filter_map(|it| Some((it.serving_status()?.raft_applied_index, it.name())));
    let newest = applied.clone().max().map_or(0, |(index, _)| index);
    applied.filter(move |(index, _)| newest - index > BEHIND_MAX).map(move |(index, name)| {
        let remedy = "It may be catching up. If the lag does not shrink, check its disk, \
                      CPU and network.";
        Finding::new(format!("member {name} is {} log entries behind", newest - index), remedy)
    })
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::kvdpb::Inspection;

    use super::*;

    /// Returns the problems of m0, m1 and m2 with these clocks and versions.
    fn problems(facts: [(u64, &str); 3]) -> Vec<String> {
        let members = facts.iter().zip(["m0", "m1", "m2"]).map(|(&(clock_ms, version), name)| {
            let inspection = Inspection {
                kvd_version: version.to_owned(),
                timing: Some(Timing { clock_ms, ..Timing::default() }),
                ..Inspection::default()
            };
            MemberView::answering(name, inspection)
        });
        of_members(&Vec::from_iter(members)).map(|it| it.problem).collect()
    }

    #[test]
    fn clocks_differ_by_more_than_their_questions_took() {
        assert_eq!(problems([(1_000_100, ""), (0, ""), (1_001_200, "")]), [""; 0]);
        assert_eq!(
            problems([(1_000_100, ""), (0, ""), (1_005_200, "")]),
            ["the clock on m2 is 5 s ahead of the clock on m0"]
        );
    }

    #[test]
    fn an_unfinished_upgrade_names_the_members_of_each_version() {
        assert_eq!(problems([(0, "2"), (0, ""), (0, "2")]), [""; 0]);
        assert_eq!(
            problems([(0, "2"), (0, "1"), (0, "2")]),
            ["the members have different versions: 1 (m1), 2 (m0, m2)"]
        );
    }
}
