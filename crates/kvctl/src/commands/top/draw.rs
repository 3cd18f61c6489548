//! Draws an overview of the cluster, for a terminal or as text.
//!
//! With at least 120 columns, the calls appear beside the busiest prefixes, clients and users. A narrower
//! terminal stacks the tables, and hides numeric columns before it truncates names.

use std::iter::once;

use kvd_base::amounts::{counted, size};
use kvd_health::LoadRow;
use ratatui::buffer::Buffer;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, Widget};

use super::cluster::{ClusterOverview, MemberRow};

/// The minimum terminal width for side-by-side tables. Output to a pipe or file also uses this width.
const WIDE_LAYOUT_COLUMNS: u16 = 120;
const LOAD_TABLE_ROWS_MAX: usize = 10;
/// Lines of a table besides its rows: the header and a blank line.
const TABLE_OVERHEAD_LINES: usize = 2;
/// The most width reserved for a prefix, client or user name, enough for an IPv6 address. A narrow terminal
/// hides numeric columns to provide it.
const NAME_WIDTH_MAX: usize = 40;
/// The titles and widths of the numeric columns in the prefix, client and user tables.
const LOAD_TABLE_COLUMNS: [(&str, u16); 6] =
    [("READS/S", 8), ("WRITES/S", 9), ("EVENTS/S", 9), ("BYTES/S", 10), ("MS", 6), ("ERRORS/S", 8)];
/// The columns that a narrow terminal may hide, the least important first.
const HIDEABLE_COLUMNS: [&str; 4] = ["BYTES/S", "EVENTS/S", "MS", "ERRORS/S"];

/// Draws the summary line and all tables into `area`.
pub(super) fn draw(overview: &ClusterOverview, area: Rect, buffer: &mut Buffer) {
    let [summary_area, members, rest] = Layout::vertical([
        Constraint::Length(2),
        table_height_constraint(overview.members.len()),
        Constraint::Fill(1),
    ])
    .areas(area);
    summary_line(overview).render(summary_area, buffer);
    members_table(&overview.members, area.width).render(members, buffer);
    let loads = [
        ("PREFIX", &overview.load.prefixes),
        ("CLIENT", &overview.load.addresses),
        ("USER", &overview.load.users),
    ];
    let [prefixes, addresses, users] =
        loads.map(|(_, rows)| rows.len().clamp(1, LOAD_TABLE_ROWS_MAX));
    let (calls, load_areas, hidden) = if area.width >= WIDE_LAYOUT_COLUMNS {
        let [calls, right] =
            Layout::horizontal([Constraint::Length(28), Constraint::Fill(1)]).areas(rest);
        (calls, split_area_among_tables([prefixes, addresses, users], right), &[][..])
    } else {
        let [load_areas @ .., calls] =
            split_area_among_tables([prefixes, addresses, users, overview.calls.len()], rest);
        let rows = loads.iter().flat_map(|(_, rows)| rows.iter().take(LOAD_TABLE_ROWS_MAX));
        (calls, load_areas, columns_to_hide(rows, area.width))
    };
    call_rates_table(&overview.calls).render(calls, buffer);
    for ((kind, rows), mut area) in loads.into_iter().zip(load_areas) {
        if usize::from(area.height) > TABLE_OVERHEAD_LINES {
            // Keep the blank line below a table even if its rows do not all fit.
            area.height -= 1;
        }
        build_load_table(kind, rows, hidden).render(area, buffer);
    }
}

/// Splits `area` vertically among tables whose row counts are `rows`. Shortens the longest table until all
/// fit.
fn split_area_among_tables<const N: usize>(mut rows: [usize; N], area: Rect) -> [Rect; N] {
    let room = usize::from(area.height).saturating_sub(N * TABLE_OVERHEAD_LINES);
    while rows.iter().sum::<usize>() > room
        && let Some(longest) = rows.iter_mut().max()
    {
        *longest -= 1;
    }
    Layout::vertical(rows.map(table_height_constraint)).areas(area)
}

fn table_height_constraint(row_count: usize) -> Constraint {
    length_constraint(row_count + TABLE_OVERHEAD_LINES)
}

fn length_constraint(cells: usize) -> Constraint {
    Constraint::Length(u16::try_from(cells).unwrap_or(u16::MAX))
}

/// Returns the columns to hide so that the names of `rows` fit into a table of this `width`.
fn columns_to_hide<'r>(
    rows: impl Iterator<Item = &'r LoadRow>,
    width: u16,
) -> &'static [&'static str] {
    let name_width = rows
        .map(|row| Line::raw(&row.name).width())
        .fold("PREFIX".len(), usize::max)
        .min(NAME_WIDTH_MAX);
    for count in 0..HIDEABLE_COLUMNS.len() {
        let hidden = &HIDEABLE_COLUMNS[..count];
        let figures_width: u16 = LOAD_TABLE_COLUMNS
            .iter()
            .filter(|(title, _)| !hidden.contains(title))
            .map(|(_, width)| width + 1)
            .sum();
        if name_width + usize::from(figures_width) <= usize::from(width) {
            return hidden;
        }
    }
    &HIDEABLE_COLUMNS
}

/// Returns the overview as lines of text.
pub(super) fn overview_text(overview: &ClusterOverview) -> String {
    let loads = [&overview.load.prefixes, &overview.load.addresses, &overview.load.users]
        .map(|rows| rows.len().clamp(1, LOAD_TABLE_ROWS_MAX) + TABLE_OVERHEAD_LINES);
    let right: usize = loads.iter().sum();
    let height = 2 + overview.members.len() + 2 + right.max(overview.calls.len() + 2);
    render_to_string(overview, WIDE_LAYOUT_COLUMNS, u16::try_from(height).unwrap_or(u16::MAX))
}

fn render_to_string(overview: &ClusterOverview, width: u16, height: u16) -> String {
    let area = Rect::new(0, 0, width, height);
    let mut buffer = Buffer::empty(area);
    draw(overview, area, &mut buffer);
    let lines = (0..area.height).map(|y| {
        let line: String = (0..area.width).map(|x| buffer[(x, y)].symbol()).collect();
        format!("{}\n", line.trim_end())
    });
    let text: String = lines.collect();
    format!("{}\n", text.trim_end())
}

fn summary_line(overview: &ClusterOverview) -> Line<'_> {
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

fn header_row(names: impl IntoIterator<Item = &'static str>) -> Row<'static> {
    Row::new(names).style(Style::new().add_modifier(Modifier::BOLD))
}

fn members_table(members: &[MemberRow], width: u16) -> Table<'_> {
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
        // etcd 3.4 does not report its quota.
        let usage = match member.quota_bytes {
            0 => store,
            quota => format!("{store} of {}", size(quota.unsigned_abs())),
        };
        let problem = member.problem.clone().unwrap_or_default();
        let style = if problem.is_empty() { Style::new() } else { bad };
        Row::new([
            member.name.clone(),
            member.role.to_owned(),
            usage,
            member.lag.to_string(),
            format_rate(member.calls),
            format_rate(member.events),
            problem,
        ])
        .style(style)
    });
    let widths = if width >= WIDE_LAYOUT_COLUMNS {
        [16, 10, 22, 8, 9, 9]
    } else {
        // Use narrower columns, to leave room for the description of a member's problem.
        let name_width = members.iter().map(|it| Line::raw(&it.name).width()).max();
        [name_width.unwrap_or(0).clamp(6, 16), 9, 22, 7, 7, 8]
    };
    let widths = widths.map(length_constraint).into_iter().chain([Constraint::Fill(1)]);
    Table::new(rows, widths)
        .header(header_row(["MEMBER", "ROLE", "STORE", "LAG", "CALLS/S", "EVENTS/S", ""]))
}

fn call_rates_table(calls: &[(String, f64)]) -> Table<'_> {
    let rows = calls.iter().map(|(name, calls)| Row::new([name.clone(), format_rate(*calls)]));
    let widths = [Constraint::Length(18), Constraint::Length(8)];
    Table::new(rows, widths).header(header_row(["CALL", "/S"]))
}

fn build_load_table<'r>(
    name_header: &'static str,
    loads: &'r [LoadRow],
    hidden: &[&str],
) -> Table<'r> {
    let rows = loads.iter().take(LOAD_TABLE_ROWS_MAX).map(|load| {
        let name = match &load.name[..] {
            "" => "-".to_owned(),
            name => name.to_owned(),
        };
        let bytes = size(load.bytes as u64);
        let figures = [
            format_rate(load.reads),
            format_rate(load.writes),
            format_rate(load.events),
            bytes,
            load.latency_ms.map_or_else(|| "-".to_owned(), format_rate),
            format_rate(load.errors),
        ];
        let shown = figures
            .into_iter()
            .zip(LOAD_TABLE_COLUMNS)
            .filter(|(_, (title, _))| !hidden.contains(title));
        Row::new(once(name).chain(shown.map(|(figure, _)| figure)))
    });
    let shown = LOAD_TABLE_COLUMNS.into_iter().filter(|(title, _)| !hidden.contains(title));
    let widths = shown.clone().map(|(_, width)| Constraint::Length(width));
    Table::new(rows, once(Constraint::Fill(1)).chain(widths))
        .header(header_row(once(name_header).chain(shown.map(|(title, _)| title))))
}

/// Formats a rate, with one decimal place if it is below ten.
fn format_rate(value: f64) -> String {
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
    fn the_overview_shows_names_as_text_and_in_narrow_terminals() {
        let load = |name: &str, reads| LoadRow {
            name: name.to_owned(),
            reads,
            bytes: 2048.0,
            latency_ms: Some(2.5),
            ..LoadRow::default()
        };
        let overview = ClusterOverview {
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
        assert_eq!(overview_text(&overview), include_str!("picture.txt"));

        let address = "2001:db8:1111:2222:3333:4444:5555:6666";
        let busy = ClusterOverview {
            calls: vec![("Range".to_owned(), 12.0); 20],
            load: Load {
                prefixes: vec![load("/registry/pods/", 12.0); 20],
                users: vec![load("alice", 12.0); 20],
                addresses: vec![load(address, 1.5); 20],
            },
            ..overview
        };
        for width in 60..WIDE_LAYOUT_COLUMNS {
            let screen = render_to_string(&busy, width, 24);
            for text in ["/registry/pods/", address, "alice", "Range", "WRITES/S"] {
                assert!(screen.contains(text), "{text} is missing:\n{screen}");
            }
        }
        assert!(render_to_string(&busy, 80, 24).contains("connection"));
        assert_eq!(render_to_string(&busy, 0, 0), "\n");
    }
}
