//! Reads past events from a watch.
//!
//! A watch does not say where the past ends. kvd and a recent etcd answer a progress request only when the
//! watch has caught up. An older etcd answers at once, so there the batches of events show the end.

use std::time::Duration;

use kvd_client::{Client, Code, Error, Event, GetOptions, Span, Watch, WatchOptions, WatchStream};
use tokio::time::{Instant, timeout};

/// Time after which progress is requested again. A server tells it only when the watch has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Number of revisions in a batch of etcd that is not the last one (`watchBatchMaxRevs`).
const ETCD_BATCH: usize = 1000;
/// Time in which an etcd begins to read a batch. It looks for watches that are behind every 100 ms.
const ETCD_PAUSE: Duration = Duration::from_millis(500);

/// Selects a key, or all keys of a folder.
pub(crate) fn span(key: &[u8]) -> Span {
    if key.ends_with(b"/") { Span::Prefix } else { Span::Key }
}

/// Returns the events of a key or folder from a revision up to the current one.
pub(crate) async fn replay(
    client: &Client,
    key: &[u8],
    from: i64,
) -> kvd_client::Result<Vec<Event>> {
    let current = client.get(key, GetOptions::new().keys_only()).await?;
    let end = current.header.map_or(0, |header| header.revision);
    if from > end {
        return Ok(Vec::new());
    }
    let is_progress_early = match client.any_status().await {
        Ok(status) => tells_progress_early(&status.version),
        // The older versions tell their status to every user.
        Err(error) if error.code() == Some(Code::PermissionDenied) => false,
        Err(error) => return Err(error),
    };
    let stream = client.watch_stream();
    let options = WatchOptions::new().span(span(key)).revision(from);
    let watch = stream.watch(key, options).await?;
    if is_progress_early {
        until_last_batch(client, key, watch, end).await
    } else {
        until_progress(client, &stream, watch, end).await
    }
}

/// Returns true for the versions of etcd whose progress may come before the events.
fn tells_progress_early(version: &str) -> bool {
    let numbers = version.split(['.', '-']).map_while(|part| part.parse().ok());
    matches!(numbers.collect::<Vec<u32>>()[..], [3, ..=3, ..] | [3, 4, ..31, ..] | [3, 5, ..13, ..])
}

/// Reads the events of an older etcd, up to a batch that is not full. It sends no empty batch, so only
/// silence shows that there is none.
async fn until_last_batch(
    client: &Client,
    key: &[u8],
    mut watch: Watch,
    end: i64,
) -> kvd_client::Result<Vec<Event>> {
    let mut events = Vec::new();
    loop {
        let mut next = timeout(ETCD_PAUSE, watch.next()).await;
        if next.is_err() {
            // Reading a batch may take long. An etcd creates no watch during it.
            drop(client.watch(key, WatchOptions::new()).await?);
            next = timeout(ETCD_PAUSE, watch.next()).await;
        }
        let Ok(response) = next else {
            return Ok(events);
        };
        let response = response?;
        let revisions = response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)).count();
        let is_last = (1..ETCD_BATCH).contains(&revisions) && response.header.revision >= end;
        events.extend(response.events);
        if is_last || events.last().is_some_and(|last| revision_of(last) >= end) {
            return Ok(events);
        }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Reads events until the server tells progress up to the revision `end`.
async fn until_progress(
    client: &Client,
    stream: &WatchStream,
    mut watch: Watch,
    end: i64,
) -> kvd_client::Result<Vec<Event>> {
    let mut events = Vec::new();
    let mut answered = Instant::now();
    loop {
        // The response to this comes after all events.
        stream.request_progress().await?;
        while let Ok(response) = timeout(PROGRESS_INTERVAL, watch.next()).await {
            let response = response?;
            answered = Instant::now();
            if response.is_progress_notify() && response.header.revision >= end {
                return Ok(events);
            }
            events.extend(response.events);
        }
        if answered.elapsed() > client.request_timeout() {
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
            assert!(tells_progress_early(version), "{version}");
        }
        for version in ["3.4.31", "3.5.13", "3.6.0", "3.7.0"] {
            assert!(!tells_progress_early(version), "{version}");
        }
    }
}
