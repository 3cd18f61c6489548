//! Reads past events from a watch.
//!
//! A watch does not mark the end of its historical events. kvd and recent etcd versions answer a progress
//! request only once the watch has caught up, which serves as that mark. Older etcd versions answer at once,
//! so for them the end is inferred from the batch sizes.

use std::ops::RangeInclusive;
use std::time::Duration;

use kvd_client::{Client, Code, Error, Event, GetOptions, Span, Watch, WatchOptions, WatchStream};
use tokio::time::{Instant, timeout};

use crate::commands::keys::batches;

/// Interval at which the progress request is repeated, because a server ignores it until the watch has caught
/// up.
const PROGRESS_REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// etcd sends past events to a watch in batches of this many revisions (`watchBatchMaxRevs`). Only the last
/// batch is smaller.
const ETCD_REVISIONS_PER_BATCH: usize = 1000;
/// How long to wait for etcd's next batch of past events. etcd serves lagging watches every 100 ms.
const NEXT_BATCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns a prefix span if `key` ends in `/`, and otherwise a span for that key alone.
pub(crate) fn key_or_prefix_span(key: &[u8]) -> Span {
    if key.ends_with(b"/") { Span::Prefix } else { Span::Key }
}

/// Returns the events of a key or prefix from the revision `from` up to the current one.
pub(crate) async fn read_past_events(
    client: &Client,
    key: &[u8],
    span: Span,
    from: i64,
) -> kvd_client::Result<Vec<Event>> {
    read_matching_events(client, key, span, from..=i64::MAX, &|_| true).await
}

/// Returns the events that `is_wanted` selects, without holding the others in memory. Stops reading soon
/// after the end of `revisions`, or at the current revision.
pub(super) async fn read_matching_events(
    client: &Client,
    key: &[u8],
    span: Span,
    revisions: RangeInclusive<i64>,
    is_wanted: &dyn Fn(&Event) -> bool,
) -> kvd_client::Result<Vec<Event>> {
    let (from, until) = revisions.into_inner();
    let (first_key, _) = span.clone().bounds(key.to_vec().into());
    let current = client.get(&first_key, GetOptions::new().keys_only()).await?;
    let end = current.header.map_or(0, |header| header.revision).min(until);
    if from > end {
        return Ok(Vec::new());
    }
    let is_progress_early = reports_progress_early(client).await?;
    let stream = client.watch_stream();
    let options = WatchOptions::new().span(span).revision(from);
    let watch = stream.watch(key, options).await?;
    if is_progress_early {
        read_until_last_batch(client, &first_key, watch, end, is_wanted).await
    } else {
        read_until_progress_notify(client, &stream, watch, end, is_wanted).await
    }
}

/// Returns true if the server's answer to a progress request may overtake events.
pub(crate) async fn reports_progress_early(client: &Client) -> kvd_client::Result<bool> {
    match client.any_status().await {
        Ok(status) => Ok(has_early_progress_bug(&status.version)),
        // Only newer server versions deny the Status RPC. They send a progress notification only
        // after all past events.
        Err(error) if error.code() == Some(Code::PermissionDenied) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns true for the etcd versions that may report progress before they have sent all events.
fn has_early_progress_bug(version: &str) -> bool {
    let numbers = version.split(['.', '-']).map_while(|part| part.parse().ok());
    matches!(numbers.collect::<Vec<u32>>()[..], [3, ..=3, ..] | [3, 4, ..31, ..] | [3, 5, ..13, ..])
}

/// Reads past events from an older etcd, which sends them in fixed-size batches. Stops at the first partial
/// batch, or after a timeout, because etcd sends no empty batch to mark the end.
async fn read_until_last_batch(
    client: &Client,
    key: &[u8],
    mut watch: Watch,
    end: i64,
    is_wanted: &dyn Fn(&Event) -> bool,
) -> kvd_client::Result<Vec<Event>> {
    let mut events = Vec::new();
    loop {
        let mut next = timeout(NEXT_BATCH_TIMEOUT, watch.next()).await;
        if next.is_err() {
            // etcd may still be reading a large batch of events, which blocks the creation of watches. Create
            // a throwaway watch to wait until that read has finished.
            drop(client.watch(key, WatchOptions::new()).await?);
            next = timeout(NEXT_BATCH_TIMEOUT, watch.next()).await;
        }
        let Ok(response) = next else {
            return Ok(events);
        };
        let response = response?;
        let revisions = response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)).count();
        let is_last =
            (1..ETCD_REVISIONS_PER_BATCH).contains(&revisions) && response.header.revision >= end;
        let has_end = response.events.last().is_some_and(|last| revision_of(last) >= end);
        events.extend(response.events.into_iter().filter(is_wanted).map(detach));
        if is_last || has_end {
            return Ok(events);
        }
    }
}

fn detach(event: Event) -> Event {
    Event { kv: event.kv.map(batches::detach), ..event }
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Reads events until the server reports progress up to the revision `end`, or sends a later event.
async fn read_until_progress_notify(
    client: &Client,
    stream: &WatchStream,
    mut watch: Watch,
    end: i64,
    is_wanted: &dyn Fn(&Event) -> bool,
) -> kvd_client::Result<Vec<Event>> {
    let mut events = Vec::new();
    let mut last_response_at = Instant::now();
    loop {
        // The progress response arrives after all earlier events.
        stream.request_progress().await?;
        while let Ok(response) = timeout(PROGRESS_REQUEST_INTERVAL, watch.next()).await {
            let response = response?;
            last_response_at = Instant::now();
            let is_done = response.is_progress_notify() && response.header.revision >= end
                || response.events.last().is_some_and(|last| revision_of(last) > end);
            events.extend(response.events.into_iter().filter(is_wanted).map(detach));
            if is_done {
                return Ok(events);
            }
        }
        if last_response_at.elapsed() > client.request_timeout() {
            return Err(Error::DeadlineExceeded);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_of_an_older_etcd_is_not_trusted() {
        for version in ["3.3.27", "3.4.23", "3.5.0-rc.1", "3.5.12"] {
            assert!(has_early_progress_bug(version), "{version}");
        }
        for version in ["3.4.31", "3.5.13", "3.6.0", "3.7.0"] {
            assert!(!has_early_progress_bug(version), "{version}");
        }
    }
}
