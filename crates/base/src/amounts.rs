//! Reads and writes sizes and counts for people.

/// Returns a size as people read it: `1.4 MiB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    let mut size = bytes as f64;
    let mut unit = None;
    for next in UNITS {
        if size < 1024.0 {
            break;
        }
        size /= 1024.0;
        unit = Some(next);
    }
    unit.map_or_else(|| format!("{bytes} B"), |unit| format!("{size:.1} {unit}"))
}

/// The remedy for a text that [`parse_size`] refuses.
pub const SIZE_ADVICE: &str = "give a size such as 4096, 500kB, 200MB or 1.5GiB";

/// Reads bytes, or a number with a decimal or binary unit. Returns `None` for any other text.
pub fn parse_size(text: &str) -> Option<u64> {
    let end = text.find(|it: char| !it.is_ascii_digit() && it != '.');
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    let unit = unit.trim_start().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let (letter, base) = match unit.strip_suffix('i') {
        Some(letter) if !letter.is_empty() => (letter, 1024_f64),
        _ => (unit, 1000.0),
    };
    let power = (0..).zip(["", "k", "m", "g", "t"]).find(|(_, it)| *it == letter);
    let bytes = number.parse::<f64>().ok()? * base.powi(power?.0);
    let is_valid = (bytes == 0.0 || bytes >= 1.0) && bytes < i64::MAX as f64;
    is_valid.then_some(bytes.round() as u64)
}

/// Returns `1 key` or `3 keys`.
pub fn counted(count: u64, thing: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {thing}{plural}")
}
