//! Tables and sizes, as etcd's tools print them.
//!
//! Source: github.com/olekukonko/tablewriter and github.com/dustin/go-humanize, `Bytes`.

/// Formats a size in powers of a thousand: `20 kB`, `2.1 GB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog(1000) as usize;
    let value = (bytes as f64 / 1000f64.powi(power as i32) * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS[power];
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

/// Draws a box around a table, with the header centred and the cells to the right.
pub fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let widths: Vec<usize> = header
        .iter()
        .enumerate()
        .map(|(column, title)| {
            let cells = rows.iter().filter_map(|row| row.get(column));
            let widest = cells.map(|cell| cell.chars().count()).max();
            widest.unwrap_or(0).max(title.chars().count())
        })
        .collect();

    let titles = header.iter().zip(&widths).map(|(title, width)| format!(" {title:^width$} "));
    let mut text = draw_rule(&widths, "┌", "┬", "┐") + &draw_row(titles.collect());
    if !rows.is_empty() {
        text += &draw_rule(&widths, "├", "┼", "┤");
    }
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!(" {cell:>width$} "));
        text += &draw_row(cells.collect());
    }
    text + &draw_rule(&widths, "└", "┴", "┘")
}

fn draw_rule(widths: &[usize], left: &str, middle: &str, right: &str) -> String {
    let lines: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
    format!("{left}{}{right}\n", lines.join(middle))
}

fn draw_row(cells: Vec<String>) -> String {
    format!("│{}│\n", cells.join("│"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_printed_as_in_etcdctl() {
        for (bytes, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (10, "10 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (16_384, "16 kB"),
            (20_480, "20 kB"),
            (2_147_483_648, "2.1 GB"),
            (9_990_000, "10 MB"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }
}
