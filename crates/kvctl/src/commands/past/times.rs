//! Converts times to revisions, so that `--from=10m` means the state of ten minutes ago.
//!
//! The recorded times never decrease. After one write with a clock that was ahead, all later revisions have
//! that write's time until it has passed, so a time in the future says nothing about the revisions from there
//! on.

use chrono::{DateTime, Local, Utc};
use kvd_backup::TIME_FORMS;
use kvd_base::clock::{CLOCK_SKEW_SECONDS_MAX, unix_seconds};
use kvd_client::{Client, Error, GetOptions};

use super::replay::{key_or_prefix_span, read_past_events};
use crate::args;
use crate::failure::Failure;

/// The revision of a new store, before its first write.
const EMPTY_STORE_REVISION: i64 = 1;
/// The text shown when the user asks for a time before the server's oldest retained revision.
const TIME_BEFORE_HISTORY_MESSAGE: &str = "the history begins later";

/// Sorted `(revision, Unix time in seconds)` pairs that say when revisions were written. kvd keeps one-second
/// resolution for a day. etcd records no such times, so the list is empty for etcd.
pub(crate) struct RevisionTimes(Vec<(i64, i64)>);

impl RevisionTimes {
    /// Accepts `(revision, seconds)` pairs in any order.
    pub(crate) fn new(mut times: Vec<(i64, i64)>) -> RevisionTimes {
        times.sort_unstable();
        times.dedup();
        RevisionTimes(times)
    }

    /// Fetches the times from the server. They are empty for etcd, and after an error.
    pub(crate) async fn fetch(client: &Client) -> RevisionTimes {
        RevisionTimes(client.revision_times().await.unwrap_or_default())
    }

    /// Returns the time when a revision was written, as `2026-05-04T12:00:00Z`.
    pub(crate) fn formatted_time_of(&self, revision: i64) -> Option<String> {
        self.unix_time_of(revision).map(kvd_backup::time)
    }

    /// Returns when a revision was written, in seconds since 1970.
    fn unix_time_of(&self, revision: i64) -> Option<i64> {
        let next = self.0.partition_point(|(recorded, _)| *recorded <= revision);
        let (_, seconds) = self.0.get(next.checked_sub(1)?)?;
        Some(*seconds)
    }

    /// Returns the revision that was current at `unix_time`, or 0 if that is the latest revision.
    /// Returns `None` if `unix_time` precedes the first recorded time.
    ///
    /// Fails if the result depends on a recorded time that lies in the future.
    pub(crate) fn revision_at(&self, unix_time: i64) -> Result<Option<i64>, Failure> {
        let next = self.0.partition_point(|(_, recorded)| *recorded <= unix_time);
        let now = unix_seconds();
        match (next, self.0.get(next)) {
            (_, Some(&(revision, recorded))) if recorded > now + CLOCK_SKEW_SECONDS_MAX => {
                Err(Failure::error(format!(
                    "cannot tell which revision was current at {}: revision {revision} is dated {}, but \
                     this machine's clock shows {}. Either a member's clock was ahead, or this clock is \
                     behind. Specify a revision instead: {} is the last one with a trustworthy time, and \
                     `kvctl history KEY` shows the revisions of a key. Add --from-backup=URL to see the \
                     times that a continuous backup has recorded, which are usually right",
                    kvd_backup::time(unix_time),
                    kvd_backup::time(recorded),
                    kvd_backup::time(now),
                    revision - 1
                )))
            }
            (0, _) => Ok(None),
            (_, Some((revision, _))) => Ok(Some(revision - 1)),
            (_, None) => Ok(Some(0)),
        }
    }
}

/// Returns the sentence that lets the user check which revision a time has selected.
pub(crate) fn describe_choice(revision: i64, written_at: i64) -> String {
    format!("Revision {revision} was written at {}.", kvd_backup::time(written_at))
}

/// Like [`describe_choice`], for the server's `revision` that the argument `text` has selected. Returns
/// `None` if `text` is a revision, if `revision` is 0 for the current one, or if the server knows no time.
pub(crate) async fn describe_server_choice(
    client: &Client,
    text: &str,
    revision: i64,
) -> Option<String> {
    if revision == 0 || !is_time(text) {
        return None;
    }
    Some(describe_choice(revision, RevisionTimes::fetch(client).await.unix_time_of(revision)?))
}

/// Timestamps for watch events: the recorded time for replayed events, and the current time for live ones.
pub(crate) struct EventTimes {
    past: RevisionTimes,
    until: i64,
}

impl EventTimes {
    /// Fetches the server's recorded times for the revisions up to `until`. Events after that revision are
    /// live, and get the current time. Pass 0 if all events are live.
    pub(crate) async fn fetch_up_to_revision(until: i64, client: &Client) -> EventTimes {
        let past = match until {
            0 => RevisionTimes(Vec::new()),
            _ => RevisionTimes::fetch(client).await,
        };
        EventTimes { past, until }
    }

    /// Formats an event's time in the local time zone, with the date unless it is today.
    pub(crate) fn format_time(&self, revision: i64) -> String {
        let now = Local::now();
        if revision > self.until {
            return now.format("%H:%M:%S").to_string();
        }
        let seconds = self.past.unix_time_of(revision);
        let Some(time) = seconds.and_then(|seconds| DateTime::from_timestamp(seconds, 0)) else {
            return "--:--:--".to_owned();
        };
        let time = time.with_timezone(&Local);
        let form =
            if time.date_naive() == now.date_naive() { "%H:%M:%S" } else { "%Y-%m-%d %H:%M:%S" };
        time.format(form).to_string()
    }
}

/// A revision or a time, as the user specified it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HistoryPoint {
    /// A revision; 0 is the current one.
    Revision(i64),
    Time(DateTime<Utc>),
}

impl HistoryPoint {
    /// Parses a command-line argument.
    pub(crate) fn from_argument(text: &str) -> Result<HistoryPoint, Failure> {
        HistoryPoint::parse(text, Local::now())
            .map_err(|why| Failure::bad_args(format!("{text}: {why}")))
    }

    /// Returns a sentence that shows the user how the time argument `text` was interpreted, such as "10m
    /// means 2026-05-04 12:00:00 +02:00." Returns `None` if `text` is a revision. `revision` is the revision
    /// at that time.
    pub(crate) fn explain_time_argument(&self, text: &str, revision: i64) -> Option<String> {
        let HistoryPoint::Time(time) = self else {
            return None;
        };
        let time = time.with_timezone(&Local).format("%Y-%m-%d %H:%M:%S %:z");
        let emptiness = if revision <= EMPTY_STORE_REVISION {
            " That is before the store's first revision, so it had no keys."
        } else {
            ""
        };
        Some(format!("{text} means {time}.{emptiness}"))
    }

    /// Parses a revision, a duration before `now`, a time of day within the last 24 hours, or a date and
    /// time.
    fn parse(text: &str, now: DateTime<Local>) -> Result<HistoryPoint, String> {
        if text.parse::<i64>().is_ok() {
            return args::parse_revision(text).map(HistoryPoint::Revision);
        }
        if text.starts_with('-') {
            return Err("a duration counts back from now: omit the minus sign".to_owned());
        }
        let time = kvd_backup::read_time(text, now.into())
            .and_then(|seconds| DateTime::from_timestamp(seconds, 0))
            .ok_or_else(|| format!("this is neither a revision nor a time: use {TIME_FORMS}"))?;
        if time > now {
            Err("this time is in the future".to_owned())
        } else {
            Ok(HistoryPoint::Time(time))
        }
    }
}

/// Returns true if `text` is a time rather than a revision.
pub(crate) fn is_time(text: &str) -> bool {
    matches!(HistoryPoint::from_argument(text), Ok(HistoryPoint::Time(_)))
}

/// The result of looking up a user's revision or time argument in the server's history.
enum ResolvedRevision {
    /// A revision; 0 is the current one.
    At(i64),
    /// The requested time precedes the server's history. Contains the oldest readable revision, and a
    /// description of that revision for messages.
    Before(i64, String),
}

/// Finds the revision that `text`, a revision or a time, refers to. `key` is any key that the user may read;
/// it is needed for the requests that fetch the current and the compacted revision.
async fn locate_in_history(
    client: &Client,
    key: &[u8],
    text: &str,
) -> Result<ResolvedRevision, Failure> {
    let time = match HistoryPoint::from_argument(text)? {
        HistoryPoint::Revision(revision) => return Ok(ResolvedRevision::At(revision)),
        HistoryPoint::Time(_) if text == "now" => return Ok(ResolvedRevision::At(0)),
        HistoryPoint::Time(time) => time,
    };
    let times = RevisionTimes::fetch(client).await;
    if let Some(revision) = times.revision_at(time.timestamp())? {
        return Ok(ResolvedRevision::At(revision));
    }
    // No revision time is known that early. That also happens if the server is unreachable or the store is
    // empty, so read the current revision to detect those cases.
    if current_revision(client, key).await? <= EMPTY_STORE_REVISION {
        return Ok(ResolvedRevision::At(EMPTY_STORE_REVISION));
    }
    let Some((first, _)) = times.0.first() else {
        let message =
            "this server does not record the time of each revision: specify a revision instead";
        return Err(Failure::error(message));
    };
    let oldest = match oldest_readable_revision(client, key_or_smallest_key(key)).await {
        // The server knows the time of its very first write, and the requested time is earlier. The store was
        // therefore still empty.
        None if *first <= EMPTY_STORE_REVISION + 1 => {
            return Ok(ResolvedRevision::At(EMPTY_STORE_REVISION));
        }
        compacted => compacted.unwrap_or(*first),
    };
    // The oldest revision may have no recorded time, for example in a restored store.
    let since = times.formatted_time_of(oldest).map(|time| format!(" of {time}"));
    Ok(ResolvedRevision::Before(oldest, format!("revision {oldest}{}", since.unwrap_or_default())))
}

/// Replaces the empty prefix with the smallest key, because requests cannot have an empty key.
fn key_or_smallest_key(key: &[u8]) -> &[u8] {
    if key.is_empty() { b"\0" } else { key }
}

pub(crate) async fn current_revision(client: &Client, key: &[u8]) -> Result<i64, Failure> {
    let response = client.get(key_or_smallest_key(key), GetOptions::new().keys_only()).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

/// Resolves `text`, a revision or a time, to a revision, where 0 means the current one. `key` is any key or
/// prefix that the user may read.
pub(crate) async fn resolve_revision(
    client: &Client,
    key: &[u8],
    text: &str,
) -> Result<i64, Failure> {
    match locate_in_history(client, key, text).await? {
        ResolvedRevision::At(revision) => Ok(revision),
        ResolvedRevision::Before(_, oldest) => Err(Failure {
            is_before_history: true,
            ..Failure::error(format!(
                "{text}: {TIME_BEFORE_HISTORY_MESSAGE}, with {oldest}: specify that revision or a later one"
            ))
        }),
    }
}

/// Resolves `text`, a revision or a time, to a positive revision number. Fails if `text` is `0`, which would
/// mean the current revision rather than a past one.
pub(crate) async fn resolve_past_revision(
    client: &Client,
    key: &[u8],
    text: &str,
) -> Result<i64, Failure> {
    if text.parse::<i64>() == Ok(0) {
        return Err(Failure::bad_args(
            "0 means the current revision: specify an earlier revision, or a time such as 10m",
        ));
    }
    match resolve_revision(client, key, text).await? {
        0 => current_revision(client, key).await,
        revision => Ok(revision),
    }
}

/// Resolves the `--from` argument of `diff` to a revision. If it is a time before the retained history,
/// returns the oldest readable revision instead, with a message that tells the user so.
pub(crate) async fn resolve_diff_start(
    client: &Client,
    key: &[u8],
    text: &str,
) -> Result<(i64, Option<String>), Failure> {
    if !is_time(text) {
        return Ok((resolve_past_revision(client, key, text).await?, None));
    }
    let (first, name) = match locate_in_history(client, key, text).await? {
        ResolvedRevision::Before(first, name) => (first, name),
        ResolvedRevision::At(0) => return Ok((current_revision(client, key).await?, None)),
        // The server may have compacted a revision whose time it still knows, so check that the revision is
        // readable.
        ResolvedRevision::At(revision) => {
            match oldest_readable_revision(client, key_or_smallest_key(key)).await {
                Some(first) if first > revision => (first, format!("revision {first}")),
                _ => return Ok((revision, None)),
            }
        }
    };
    let remark = format!(
        "{text}: {TIME_BEFORE_HISTORY_MESSAGE}, so these are only the changes since the oldest {name}"
    );
    Ok((first, Some(remark)))
}

/// Returns the revision that was current at `time`, or `None` if `time` precedes the server's history.
pub(crate) async fn revision_to_compact(
    client: &Client,
    time: &str,
) -> Result<Option<i64>, Failure> {
    Ok(match locate_in_history(client, b"", time).await? {
        ResolvedRevision::At(0) => Some(current_revision(client, b"").await?),
        ResolvedRevision::At(revision) => Some(revision),
        ResolvedRevision::Before(..) => None,
    })
}

/// Returns the compacted revision, which is the oldest that can be read. Returns `None` if the store was
/// never compacted, or if the revision cannot be determined.
async fn oldest_readable_revision(client: &Client, key: &[u8]) -> Option<i64> {
    let first = GetOptions::new().keys_only().revision(EMPTY_STORE_REVISION);
    client.get(key, first).await.err()?;
    match read_past_events(client, key, key_or_prefix_span(key), EMPTY_STORE_REVISION).await {
        Err(Error::WatchCanceled { compact_revision, .. }) if compact_revision > 0 => {
            Some(compact_revision)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use chrono::TimeZone;

    use super::*;

    #[test]
    fn times_and_revisions_are_translated() {
        let times = RevisionTimes(vec![(5, 1000), (9, 1020)]);
        assert_eq!(times.revision_at(999).ok(), Some(None));
        assert_eq!(times.revision_at(1000).ok(), Some(Some(8)));
        assert_eq!(times.revision_at(1019).ok(), Some(Some(8)));
        assert_eq!(times.revision_at(1020).ok(), Some(Some(0)));
        assert_eq!(times.formatted_time_of(4), None);
        assert_eq!(times.formatted_time_of(8).as_deref(), Some("1970-01-01T00:16:40Z"));
    }

    #[test]
    fn old_events_have_the_time_of_their_revision() {
        let times = EventTimes { past: RevisionTimes(vec![(5, 1000), (9, 1020)]), until: 9 };
        let old = DateTime::from_timestamp(1000, 0)
            .expect("a time")
            .with_timezone(&Local)
            .format("%Y-%m-%d %H:%M:%S");
        assert_eq!(times.format_time(8), old.to_string());
        assert_eq!(times.format_time(4), "--:--:--");
        assert_eq!(times.format_time(10).len(), "07:00:00".len());
    }

    #[test]
    fn points_are_revisions_durations_and_times() {
        let now = Local.with_ymd_and_hms(2026, 5, 4, 12, 0, 0).unwrap();
        let read = |text| HistoryPoint::parse(text, now);
        let local = |day, hour| {
            let time = Local.with_ymd_and_hms(2026, 5, day, hour, 0, 0).unwrap();
            Ok(HistoryPoint::Time(time.to_utc()))
        };
        assert_eq!(read("0"), Ok(HistoryPoint::Revision(0)));
        assert_eq!(read("12"), Ok(HistoryPoint::Revision(12)));
        assert_eq!(read("2h"), local(4, 10));
        assert_eq!(read("2h ago"), local(4, 10));
        assert_eq!(read("3d"), local(1, 12));
        assert_eq!(read("now"), local(4, 12));
        assert_eq!(read("07:00"), local(4, 7));
        assert_eq!(read("23:00:00"), local(3, 23));
        let utc = Utc.with_ymd_and_hms(2026, 5, 1, 6, 0, 0).unwrap();
        for text in [
            "2026-05-01T06:00:00",
            "2026-05-01T06:00:00Z",
            "2026-05-01 06:00:00",
            "2026-05-01T08:00:00+02:00",
        ] {
            assert_eq!(read(text), Ok(HistoryPoint::Time(utc)), "{text}");
        }
        for text in ["-1", "-10m", "2099-01-01T00:00:00", "yesterday", ""] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
