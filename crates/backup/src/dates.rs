//! Parses and formats the times used for point-in-time recovery. Times are seconds since 1970.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat};
use kvd_base::go::parse_duration;

/// Formats a Unix time as `2026-12-24T11:59:00Z`.
pub fn time(seconds: i64) -> String {
    let time = DateTime::from_timestamp(seconds.max(0), 0).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Parses a date with an optional time of day into a Unix time. Assumes UTC unless `text` specifies an
/// offset.
fn parse_date(text: &str) -> Option<i64> {
    let text = text.trim().to_uppercase().replace("UTC", "Z").replace('T', " ");
    let text_without_zone = text.trim_end_matches(['Z', ' ']);
    let date_time = ["%F %T%.f", "%F %R"].into_iter().find_map(|time_format| {
        let zoned_time = DateTime::parse_from_str(&text, &format!("{time_format} %#z"));
        zoned_time
            .map(|time| time.naive_utc())
            .or_else(|_| NaiveDateTime::parse_from_str(text_without_zone, time_format))
            .ok()
    });
    let seconds = date_time
        .or_else(|| NaiveDate::parse_from_str(text_without_zone, "%F").ok().map(Into::into))?
        .and_utc()
        .timestamp();
    (seconds >= 0).then_some(seconds)
}

/// Describes the formats that [`read_time`] accepts, for error messages.
pub const TIME_FORMS: &str =
    "an age ('10m', '3d'), a local time ('07:00'), or a UTC date and time ('2026-12-24 11:59')";

/// Parses a time argument: `now`, an age such as `3d` or `10m ago`, a time of day such as
/// `07:00`, a date, or `@` and seconds since 1970.
pub fn read_time(text: &str, now: SystemTime) -> Option<i64> {
    let text = text.trim();
    if let Some(seconds) = text.strip_prefix('@') {
        return seconds.parse().ok().filter(|seconds| (0..1 << 40).contains(seconds));
    }
    parse_date(text)
        .or_else(|| parse_time_of_day(text, now.into()))
        .or_else(|| parse_time_ago(text, now))
}

fn parse_time_ago(text: &str, now: SystemTime) -> Option<i64> {
    let time = now.checked_sub(parse_age(text)?)?;
    i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs()).ok()
}

fn parse_age(text: &str) -> Option<Duration> {
    let age = match text.trim_end_matches("ago").trim_end() {
        "now" => return Some(Duration::ZERO),
        // A bare 0 is a revision number, although it would parse as a duration.
        "0" => return None,
        age => age,
    };
    match parse_duration(age) {
        Ok(nanos) => u64::try_from(nanos).ok().map(Duration::from_nanos),
        Err(_) => humantime::parse_duration(age).ok(),
    }
}

/// Parses `07:00` or `07:00:30` as the most recent occurrence of that local time.
fn parse_time_of_day(text: &str, now: DateTime<Local>) -> Option<i64> {
    let time = NaiveTime::parse_from_str(text, "%T")
        .or_else(|_| NaiveTime::parse_from_str(text, "%R"))
        .ok()?;
    [now.date_naive(), now.date_naive().pred_opt()?]
        .into_iter()
        .filter_map(|day| day.and_time(time).and_local_timezone(Local).earliest())
        .find(|moment| *moment <= now)
        .map(|moment| moment.timestamp())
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
            assert_eq!(parse_date(text), Some(86_400), "{text}");
        }
        for text in ["", "11:59", "1969-01-01", "1970-02-30", "1970-01-02 00:00 CET"] {
            assert_eq!(parse_date(text), None, "{text}");
        }
    }
}
