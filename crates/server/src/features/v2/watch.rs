//! A watch of the v2 tree. It returns past events from the history first, and then new ones.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Event};
use kvd_api::pb::mvccpb;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_member::admission::ClientId;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{Delivery, RangeOptions, Store, WatchOptions, WatchStream};
use kvd_state::apply::v2::{self, History};
use kvd_state::auth::{Caller, Held, ROOT_USER};
use prost::Message;

use crate::error::{Error, Result};

/// etcd's v2 error code for a watch that starts before the oldest event in the history.
const EVENT_INDEX_CLEARED: u32 = 401;

#[derive(Clone, Debug)]
pub struct WatchParams {
    /// The path to watch. It is normalized when the watch starts.
    pub path: Bytes,
    /// Includes all nodes below the path.
    pub recursive: bool,
    /// The v2 index of the first event to return. 0 means the next event.
    pub since: u64,
    /// True if the client has logged in as root, which is required while authentication is on.
    pub as_root: bool,
}

/// A running v2 watch. It is included in the watcher count of `/v2/stats/store` until it is dropped.
pub struct Watch {
    member: Arc<MemberContext>,
    /// The caller, whose permission is checked again before each event.
    held: Held,
    params: WatchParams,
    /// Store keys of past events that have not been matched against the path yet, oldest first.
    kept: VecDeque<Bytes>,
    /// The revision at which past events are read.
    at: i64,
    live: WatchStream,
    /// New events that have not been matched against the path yet.
    arrived: VecDeque<V2Event>,
}

/// Starts a watch, and returns it with the current v2 index. The inner error has code 401 if the history does
/// not reach back to `since`. Fails if the caller is not permitted or the store cannot be read.
pub(super) async fn start(
    member: Arc<MemberContext>,
    mut params: WatchParams,
) -> Result<(Result<Watch, V2Error>, u64)> {
    params.path = v2::clean(&params.path);
    let caller = params.as_root.then(|| Caller::lasting(ROOT_USER.into()));
    let held = Held::new(&member.auth, caller)?;
    let since = i64::try_from(params.since).unwrap_or(i64::MAX);
    let mut live = member.store.watch_stream();
    let (key, range_end) = v2::ring();
    let current = member.store.current_revision();
    let options = WatchOptions {
        key,
        range_end,
        start_revision: since.max(current.saturating_add(1)),
        ..WatchOptions::default()
    };
    live.watch(options)
        .map_err(|error| Error::Internal(format!("cannot watch the v2 event history: {error}")))?;
    let index = u64::try_from(current).unwrap_or(0);
    let kept = match since {
        0 => VecDeque::new(),
        since if since > current => VecDeque::new(),
        since => match read_off_thread(&member.store, ClientId::default(), move |store| {
            kept(store, current, since)
        })
        .await?
        {
            History::Kept(events) => events.into_iter().map(|(_, key)| key).collect(),
            History::Cleared(oldest) => {
                let cause =
                    format!("the requested history has been cleared [{oldest}/{since}]").into();
                let code = EVENT_INDEX_CLEARED;
                return Ok((Err(V2Error { code, cause }), index));
            }
        },
    };
    member.metrics.v2.adjust_watcher_count(1);
    let watch = Watch { member, held, params, kept, at: current, live, arrived: VecDeque::new() };
    Ok((Ok(watch), index))
}

/// Looks up the stored v2 events from index `since` on, as of revision `current`. If that revision has been
/// compacted meanwhile, reports the events as cleared.
fn kept(store: &Store, current: i64, since: i64) -> Result<History> {
    match v2::history(store, current, since) {
        Err(kvd_mvcc::Error::Compacted { compacted, .. }) => Ok(History::Cleared(compacted)),
        history => Ok(history?),
    }
}

impl Watch {
    /// Waits for the next event of the watch. Returns `None` if the member stops, if the client was
    /// so slow that its next event is gone, or if the caller has lost the permission.
    ///
    /// Fails if the store cannot be read.
    pub async fn next(&mut self) -> Result<Option<V2Event>> {
        let event = self.find().await?;
        let (key, range_end) = v2::ring();
        let may_see = self.held.check(&self.member.auth, &key, &range_end).is_ok();
        Ok(if may_see { event } else { None })
    }

    async fn find(&mut self) -> Result<Option<V2Event>> {
        if !self.kept.is_empty() {
            let keys = std::mem::take(&mut self.kept);
            let params = self.params.clone();
            let at = self.at;
            let (event, rest) =
                match read_off_thread(&self.member.store, ClientId::default(), move |store| {
                    next_kept(store, &params, at, keys)
                })
                .await
                {
                    // The client was so slow that its next events are gone.
                    Err(Error::Store(kvd_mvcc::Error::Compacted { .. })) => return Ok(None),
                    next => next?,
                };
            self.kept = rest;
            if event.is_some() {
                return Ok(event);
            }
        }
        loop {
            while let Some(event) = self.arrived.pop_front() {
                if matches_watch(&self.member.store, &event, &self.params) {
                    return Ok(Some(event));
                }
            }
            match self.live.next().await {
                Some(Delivery::Events { events, .. }) => {
                    for event in events.iter() {
                        let event = mvccpb::Event::decode(event.encoded()).map_err(|error| {
                            Error::Internal(format!("cannot decode an event: {error}"))
                        })?;
                        if let Some(pair) = event.kv {
                            self.arrived.push_back(v2::decode_event(&pair)?);
                        }
                    }
                }
                Some(Delivery::Progress { .. }) => {}
                // The live stream cannot deliver these events, so close the watch. The client then watches
                // again, and reads them from the stored v2 event history.
                Some(Delivery::Compacted { .. } | Delivery::Stored { .. }) | None => {
                    return Ok(None);
                }
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.member.metrics.v2.adjust_watcher_count(-1);
    }
}

/// Reads the stored v2 events whose keys are in `kept` until one matches the watch. Returns that event and
/// the unread keys. Skips events that are no longer stored.
fn next_kept(
    store: &Store,
    params: &WatchParams,
    at: i64,
    mut kept: VecDeque<Bytes>,
) -> Result<(Option<V2Event>, VecDeque<Bytes>)> {
    while let Some(key) = kept.pop_front() {
        let options = RangeOptions { revision: at, ..RangeOptions::default() };
        let result = store.range(&key, &[], &options)?;
        let Some(pair) = result.kvs.first() else {
            continue;
        };
        let pair = KeyValue::decode(pair.clone())
            .map_err(|error| Error::Internal(format!("cannot decode a stored event: {error}")))?;
        let event = v2::decode_event(&pair)?;
        if matches_watch(store, &event, params) {
            return Ok((Some(event), kept));
        }
    }
    Ok((None, kept))
}

/// Returns true if an event belongs to a watch:
/// - it is at the watched path;
/// - it is below the path, the watch is recursive, and no element in between is hidden;
/// - it removed a directory above the path, together with the watched node.
fn matches_watch(store: &Store, event: &V2Event, params: &WatchParams) -> bool {
    let node = match &event.node {
        Some(node) if !event.refresh => node,
        _ => return false,
    };
    if node.key == params.path {
        return true;
    }
    if let Some(below) = below(&node.key, &params.path) {
        return params.recursive && !below.windows(2).any(|bytes| bytes == b"/_");
    }
    let is_removal = matches!(&event.action[..], "delete" | "expire");
    let was_directory = event.prev_node.as_ref().is_some_and(|node| node.dir);
    is_removal && was_directory && below(&params.path, &node.key).is_some() && {
        let before = i64::try_from(node.modified_index).unwrap_or(1) - 1;
        // If that revision is compacted, assume that the node existed.
        v2::existed(store, &params.path, before).unwrap_or(true)
    }
}

/// Returns the rest of `path` after `directory`, with the slash, or `None` if it is not below it.
fn below<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(directory).filter(|below| below.first() == Some(&b'/'))
}
