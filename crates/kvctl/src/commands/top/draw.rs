//! Draws an overview of the cluster, for a terminal or as text.

use kvd_health::LoadRow;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, Widget};

use super::super::daily::{counted, size};
use super::cluster::{MemberRow, Overview};

/// Size of the text without a terminal.
const WIDTH: u16 = 120;
const ROWS_MAX: usize = 10;

/// Draws into `area`.
pub(super) fn draw(overview: &Overview, area: Rect, buffer: &mut Buffer) {
    let tables = [
        Constraint::Length(2),
        fit_rows(overview.members.len()),
        fit_rows(overview.load.prefixes.len().clamp(1, ROWS_MAX)),
        fit_rows(overview.load.addresses.len().clamp(1, ROWS_MAX)),
        fit_rows(overview.load.users.len().clamp(1, ROWS_MAX)),
    ];
    let [head, members, prefixes, addresses, users] = Layout::vertical(tables).areas(area);
    summary(overview).render(head, buffer);
    of_members(&overview.members).render(members, buffer);
    let sides = Layout::horizontal([Constraint::Length(28), Constraint::Fill(1)]);
    // The calls are as many as the other tables together.
    let [calls, prefixes] = sides.areas(prefixes);
    let calls = Rect {
        height: area.bottom().saturating_sub(calls.y),
        ..calls
    };
    of_calls(&overview.calls).render(calls, buffer);
    of_loads("PREFIX", &overview.load.prefixes).render(prefixes, buffer);
    let [_, addresses] = sides.areas(addresses);
    of_loads("CLIENT", &overview.load.addresses).render(addresses, buffer);
    let [_, users] = sides.areas(users);
    of_loads("USER", &overview.load.users).render(users, buffer);
}

fn fit_rows(count: usize) -> Constraint {
    Constraint::Length(u16::try_from(count + 2).unwrap_or(u16::MAX))
}

/// Returns the overview as lines of text.
pub(super) fn text(overview: &Overview) -> String {
    let loads = [
        &overview.load.prefixes,
        &overview.load.addresses,
        &overview.load.users,
    ]
    .map(|rows| rows.len().clamp(1, ROWS_MAX) + 2);
    let right: usize = loads.iter().sum();
    let height = 2 + overview.members.len() + 2 + right.max(overview.calls.len() + 2);
    let area = Rect::new(0, 0, WIDTH, u16::try_from(height).unwrap_or(u16::MAX));
    let mut buffer = Buffer::empty(area);
    draw(overview, area, &mut buffer);
    let lines = (0..area.height).map(|y| {
        let cells = (0..area.width).map(|x| buffer[(x, y)].symbol());
        let line: String = cells.collect();
        format!("{}\n", line.trim_end())
    });
    let text: String = lines.collect();
    format!("{}\n", text.trim_end())
}

fn summary(overview: &Overview) -> Line<'_> {
    let answering = overview.members.iter().filter(|it| it.role != "unknown");
    let leader = overview.leader.as_deref().unwrap_or("none");
    Line::from(format!(
        "{} of {} members answer, leader {leader}, revision {}, {}, {}",
        answering.count(),
        overview.members.len(),
        overview.revision,
        counted(overview.keys, "key"),
        counted(overview.watchers, "watcher"),
    ))
}

fn head<const N: usize>(names: [&'static str; N]) -> Row<'static> {
    Row::new(names).style(Style::new().add_modifier(Modifier::BOLD))
}

fn of_members(members: &[MemberRow]) -> Table<'_> {
    let rows = members.iter().map(|member| {
        let bad = Style::new().fg(Color::Red);
        if member.role == "unknown" {
            let mut cells = [const { String::new() }; 7];
            cells[0].clone_from(&member.name);
            cells[1].push_str("no answer");
            cells[6] = member.problem.clone().unwrap_or_default();
            return Row::new(cells).style(bad);
        }
        let store = size(member.store_bytes.unsigned_abs());
        // etcd 3.4 does not tell its quota.
        let usage = match member.quota_bytes {
            0 => store,
            quota => format!("{store} of {}", size(quota.unsigned_abs())),
        };
        let problem = member.problem.clone().unwrap_or_default();
        let style = if problem.is_empty() {
            Style::new()
        } else {
            bad
        };
        Row::new([
            member.name.clone(),
            member.role.to_owned(),
            usage,
            member.lag.to_string(),
            rate(member.calls),
            rate(member.events),
            problem,
        ])
        .style(style)
    });
    let widths = [16, 10, 22, 8, 9, 9]
        .map(Constraint::Length)
        .into_iter()
        .chain([Constraint::Fill(1)]);
    Table::new(rows, widths).header(head([
        "MEMBER", "ROLE", "STORE", "LAG", "CALLS/S", "EVENTS/S", "",
    ]))
}

fn of_calls(calls: &[(String, f64)]) -> Table<'_> {
    let rows = calls
        .iter()
        .map(|(name, calls)| Row::new([name.clone(), rate(*calls)]));
    let widths = [Constraint::Length(18), Constraint::Length(8)];
    Table::new(rows, widths).header(head(["CALL", "/S"]))
}

fn of_loads<'r>(kind: &'static str, loads: &'r [LoadRow]) -> Table<'r> {
    let rows = loads.iter().take(ROWS_MAX).map(|load| {
        let name = match &load.name[..] {
            "" => "-".to_owned(),
            name => name.to_owned(),
        };
        let bytes = size(load.bytes as u64);
        Row::new([
            name,
            rate(load.reads),
            rate(load.writes),
            rate(load.events),
            bytes,
            load.latency_ms.map_or_else(|| "-".to_owned(), rate),
            rate(load.errors),
        ])
    });
    let numbers = [8, 9, 9, 10, 6, 8].map(Constraint::Length);
    let widths = [Constraint::Fill(1)].into_iter().chain(numbers);
    Table::new(rows, widths).header(head([
        kind, "READS/S", "WRITES/S", "EVENTS/S", "BYTES/S", "MS", "ERRORS/S",
    ]))
}

/// Returns a number for a column: one digit after the point below ten.
fn rate(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        small if small < 9.95 => format!("{small:.1}"),
        large => format!("{large:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use kvd_health::Load;

    use super::*;

    #[test]
    fn a_picture_is_drawn_as_text() {
        let load = |name: &str, reads| LoadRow {
            name: name.to_owned(),
            reads,
            bytes: 2048.0,
            latency_ms: Some(2.5),
            ..LoadRow::default()
        };
        let overview = Overview {
            leader: Some("m0".to_owned()),
            revision: 7,
            keys: 1,
            watchers: 2,
            members: vec![
                MemberRow {
                    name: "m0".to_owned(),
                    role: "leader",
                    store_bytes: 1 << 20,
                    quota_bytes: 2 << 30,
                    calls: 12.0,
                    ..MemberRow::default()
                },
                MemberRow {
                    name: "m1".to_owned(),
                    role: "unknown",
                    problem: Some("connection refused".to_owned()),
                    ..MemberRow::default()
                },
            ],
            calls: vec![("Range".to_owned(), 12.0)],
            load: Load {
                prefixes: vec![load("/registry/pods/", 12.0)],
                users: vec![load("", 12.0)],
                addresses: vec![load("10.0.0.7", 1.5)],
            },
        };
        assert_eq!(text(&overview), include_str!("picture.txt"));
    }
}
