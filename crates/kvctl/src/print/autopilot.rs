//! Formats autopilot's status as lines of text and as table rows.

use kvd_autopilot::status::{MemberStatus, Phase, Status};

use super::Streams;
use crate::failure::Outcome;

pub(super) const MEMBER_TABLE_HEADER: [&str; 9] =
    ["NAME", "ID", "ROLE", "HEALTHY", "LAST CONTACT", "LAG", "STABLE", "DESIRED", "PEER ADDRS"];

/// Returns one row for each member.
pub(super) fn member_rows(status: &Status) -> Vec<Vec<String>> {
    status.members.iter().map(member_row).collect()
}

fn member_row(member: &MemberStatus) -> Vec<String> {
    vec![
        member.name.clone(),
        member.id.clone(),
        member.role.clone(),
        member.healthy.to_string(),
        or_unknown(member.last_contact_ms.map(format_duration)),
        or_unknown(member.lag.map(|lag| lag.to_string())),
        format_duration(member.stable_ms),
        or_unknown(member.desired.map(|desired| desired.to_string())),
        member.peer_urls.join(","),
    ]
}

fn or_unknown(text: Option<String>) -> String {
    text.unwrap_or_else(|| "unknown".to_owned())
}

fn format_duration(millis: u64) -> String {
    match millis {
        0..10_000 => format!("{millis}ms"),
        _ => format!("{}s", millis / 1_000),
    }
}

/// Prints the lines above the table of members.
pub(super) fn print_summary(to: &mut Streams<'_>, status: &Status) -> Outcome {
    let phase = match status.phase {
        Phase::Waiting => "waiting to begin or find a cluster",
        Phase::Joining => "joining",
        Phase::Refused => "refused",
        Phase::Member => "member",
    };
    writeln!(to.out, "{}: {phase}", status.name)?;
    if !status.reason.is_empty() {
        writeln!(to.out, "reason: {}", status.reason)?;
    }
    for process in &status.seen {
        let name = if process.name.is_empty() { "-" } else { &process.name };
        writeln!(to.out, "seen: {} ({name}): {}", process.address, process.state)?;
    }
    if status.phase == Phase::Member {
        writeln!(to.out, "acts by itself: {}", status.enabled)?;
        if status.from_leader {
            writeln!(
                to.out,
                "healthy: {}, voters: {}, failure tolerance: {}",
                status.healthy, status.voters, status.failure_tolerance
            )?
        } else {
            writeln!(to.out, "healthy: unknown, no leader tells")?
        }
    }
    if !status.desired_source.is_empty() {
        let desired =
            status.desired_replicas.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
        writeln!(to.out, "desired replicas: {desired}, by {}", status.desired_source)?;
    }
    if !status.desired_error.is_empty() {
        writeln!(to.out, "desired replicas cannot be read: {}", status.desired_error)?;
    }
    if let Some(next) = &status.next {
        writeln!(to.out, "next: {} {}: {}", next.action, next.member, next.reason)?;
    }
    for held in &status.held {
        writeln!(to.out, "waits: {}: {}", held.member, held.reason)?;
    }
    print_actions(to, status)
}

fn print_actions(to: &mut Streams<'_>, status: &Status) -> Outcome {
    for done in &status.actions {
        let outcome = match done.error.as_str() {
            "" => String::new(),
            error => format!(" (failed: {error})"),
        };
        writeln!(
            to.out,
            "{} ago: {} {}: {}{outcome}",
            format_duration(done.age_ms),
            done.action,
            done.member,
            done.reason
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvd_autopilot::status::{Held, Next};

    use super::super::printer;
    use super::*;

    fn render(format: &str, status: &Status) -> String {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut to = Streams { out: &mut out, err: &mut err };
        let printer = printer(format, false).expect("a format");
        printer.autopilot_status(&mut to, status).expect("printed");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn what_is_done_and_what_is_not_is_said_above_the_members() {
        let status = Status {
            enabled: true,
            name: "db-0".into(),
            phase: Phase::Member,
            from_leader: true,
            healthy: true,
            voters: 3,
            failure_tolerance: 1,
            desired_replicas: Some(4),
            desired_source: "statefulset db".into(),
            next: Some(Next {
                action: "promote".into(),
                member: "db-3".into(),
                reason: "it has caught up".into(),
            }),
            held: vec![Held { member: "db-4".into(), reason: "one after the other".into() }],
            members: vec![MemberStatus {
                id: "a1".into(),
                name: "db-0".into(),
                role: "leader".into(),
                healthy: true,
                last_contact_ms: Some(0),
                lag: Some(0),
                stable_ms: 61_000,
                peer_urls: vec!["http://db-0.db:2380".into()],
                ..MemberStatus::default()
            }],
            ..Status::default()
        };
        let expected = "db-0: member\nacts by itself: true\n\
            healthy: true, voters: 3, failure tolerance: 1\n\
            desired replicas: 4, by statefulset db\n\
            next: promote db-3: it has caught up\nwaits: db-4: one after the other\n\
            db-0, a1, leader, true, 0ms, 0, 61s, unknown, http://db-0.db:2380\n";
        assert_eq!(render("simple", &status), expected);
        let table = render("table", &status);
        assert!(table.contains("LAST CONTACT") && table.contains("next: promote"), "{table}");
        let back: Status = serde_json::from_str(&render("json", &status)).expect("JSON");
        assert_eq!(back, status);
    }

    #[test]
    fn a_process_that_waits_says_for_what() {
        let status = Status {
            name: "db-1".into(),
            reason: "waits for db-0 of 3 to answer".into(),
            ..Status::default()
        };
        let text = render("simple", &status);
        assert_eq!(
            text,
            "db-1: waiting to begin or find a cluster\nreason: waits for db-0 of 3 to answer\n"
        );
    }
}
