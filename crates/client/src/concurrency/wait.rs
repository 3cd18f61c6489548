//! Waiting for the turn in a queue.

use std::time::Duration;

use bytes::Bytes;
use kvd_api::pb::mvccpb::event::EventType;
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::error::Result;
use crate::pause::jittered;
use crate::services::kv::{GetOptions, GetResponse, copied};
use crate::watch::{WatchOptions, WatchResponse, WatchStream, WatchUpdate};
use crate::{SortOrder, SortTarget};

/// Pause after a request that no server could answer.
const PAUSE: Duration = Duration::from_millis(250);
/// Time for which an unreliable watch is kept, so that a flapping connection causes few reads.
const REREAD_DELAY: Duration = Duration::from_secs(1);

/// Waits until there is no key with `prefix` that was created at `revision` or before. Watches only
/// the latest of them at a time. Waits during an outage, which the caller limits by its session.
pub(super) async fn for_turn(client: &Client, prefix: &Bytes, revision: i64) -> Result<()> {
    loop {
        let earlier = GetOptions::new()
            .prefix()
            .max_create_revision(revision)
            .sort(SortTarget::Create, SortOrder::Descend)
            .limit(1);
        let response = read(client, prefix, earlier).await?;
        // A slice would keep the whole response in memory during the wait.
        let Some(key) = response.kvs.into_iter().next().map(|kv| copied(kv.key)) else {
            return Ok(());
        };
        let seen_at = response.header.map_or(0, |header| header.revision);
        // A member without a leader ends this stream's watch, so the queue is read at another member.
        let stream = client.with_required_leader().watch_stream();
        match deleted(&stream, &key, seen_at).await {
            Ok(_) => {}
            // The revision was compacted before the watch began again, or no server can answer.
            Err(error) if error.is_compacted() || error.is_temporary() => {
                sleep(jittered(PAUSE)).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Waits for a deletion of `key` after the revision `seen_at`, and returns true. Returns false if the caller
/// must read the key again, because a restore or a compaction may have hidden the deletion from the watch.
pub(crate) async fn deleted(stream: &WatchStream, key: &Bytes, seen_at: i64) -> Result<bool> {
    let options = WatchOptions::new().revision(seen_at + 1).without_puts();
    let mut watch = stream.watch(key, options).await?;
    // A member that is behind the read either lags or has been restored.
    let mut is_reliable = watch.created().revision >= seen_at;
    while is_reliable {
        match watch.next_update().await? {
            WatchUpdate::Response(response) if has_deletion(&response) => return Ok(true),
            WatchUpdate::Response(_) | WatchUpdate::Interrupted(_) => {}
            WatchUpdate::Resumed => is_reliable = false,
        }
    }
    let deletion = async {
        while !has_deletion(&watch.next().await?) {}
        Ok(true)
    };
    timeout(jittered(REREAD_DELAY), deletion).await.unwrap_or(Ok(false))
}

fn has_deletion(response: &WatchResponse) -> bool {
    response.events.iter().any(|event| event.r#type() == EventType::Delete)
}

/// Repeats a read until a server can answer.
pub(super) async fn read(client: &Client, key: &Bytes, options: GetOptions) -> Result<GetResponse> {
    // A member that is cut off from its peers then refuses the read instead of letting it time out.
    let client = client.with_required_leader();
    loop {
        match client.get(key, options.clone()).await {
            Err(error) if error.is_temporary() => sleep(jittered(PAUSE)).await,
            response => return response,
        }
    }
}

/// Returns the options for reading the oldest key with a prefix, which holds the lock or leads.
pub(super) fn oldest() -> GetOptions {
    GetOptions::new().prefix().sort(SortTarget::Create, SortOrder::Ascend).limit(1)
}
