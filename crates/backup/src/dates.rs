//! Reads and writes the dates of points in a history. Times are seconds since 1970.

use std::time::SystemTime;

use chrono::{DateTime, NaiveDate, NaiveDateTime, SecondsFormat};

/// Writes a time as `2026-12-24T11:59:00Z`.
pub fn time(seconds: i64) -> String {
    let time = DateTime::from_timestamp(seconds.max(0), 0).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Reads a date, with or without a time of day and seconds. It is in UTC unless it names another offset.
pub fn read_date(text: &str) -> Option<i64> {
    let text = text
        .trim()
        .to_uppercase()
        .replace("UTC", "Z")
        .replace('T', " ");
    let in_utc = text.trim_end_matches(['Z', ' ']);
    let with_time = ["%F %T%.f", "%F %R"].into_iter().find_map(|form| {
        let with_offset = DateTime::parse_from_str(&text, &format!("{form} %#z"));
        let utc = with_offset.map(|time| time.naive_utc());
        utc.or_else(|_| NaiveDateTime::parse_from_str(in_utc, form))
            .ok()
    });
    let midnight = || NaiveDate::parse_from_str(in_utc, "%F").ok().map(Into::into);
    let seconds = with_time.or_else(midnight)?.and_utc().timestamp();
    (seconds >= 0).then_some(seconds)
}

/// Reads a date, an age such as `10m ago`, or `@` and seconds since 1970.
pub fn read_time(text: &str, now: SystemTime) -> Option<i64> {
    if let Some(seconds) = text.strip_prefix('@') {
        return seconds
            .parse()
            .ok()
            .filter(|seconds| (0..1 << 40).contains(seconds));
    }
    let ago = || {
        let age = text.trim_end().trim_end_matches("ago").trim_end();
        let time = now.checked_sub(humantime::parse_duration(age).ok()?)?;
        i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs()).ok()
    };
    read_date(text).or_else(ago)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_read_as_people_and_programs_write_them() {
        for text in [
            "1970-01-02",
            "1970-01-02 00:00",
            "1970-01-02t00:00z",
            "1970-01-02 00:00:00 UTC",
            "1970-01-02T00:00:00.75Z",
            "1970-01-02T05:30:00+05:30",
            "1970-01-01 23:00 -0100",
            &time(86_400),
        ] {
            assert_eq!(read_date(text), Some(86_400), "{text}");
        }
        for text in [
            "",
            "11:59",
            "1969-01-01",
            "1970-02-30",
            "1970-01-02 00:00 CET",
        ] {
            assert_eq!(read_date(text), None, "{text}");
        }
    }
}
