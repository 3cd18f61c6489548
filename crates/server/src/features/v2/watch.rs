//! A watch of the v2 tree. It returns past events from the history first, and then new ones.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Event};
use kvd_api::pb::mvccpb;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::off_thread;
use kvd_mvcc::{Delivery, RangeOptions, Store, WatchOptions, WatchStream};
use kvd_state::apply::v2::{self, History};
use kvd_state::auth::{Caller, Held, ROOT_USER};
use prost::Message;

use crate::error::{Error, Result};

/// Error code of a watch whose first events are gone.
const EVENT_INDEX_CLEARED: u32 = 401;

/// A request to watch.
#[derive(Clone, Debug)]
pub struct Wish {
    /// The path. It need not be clean.
    pub path: Bytes,
    /// Includes all nodes below the path.
    pub recursive: bool,
    /// The index of the first wanted event. 0 means the next one.
    pub since: u64,
    /// True if the client has logged in as root. While auth is enabled, it must.
    pub as_root: bool,
}

/// A running watch. The statistics count it until it is dropped.
pub struct Watch {
    member: Arc<MemberContext>,
    /// The caller.
    held: Held,
    wish: Wish,
    /// Keys of past events that are not checked yet, oldest first.
    kept: VecDeque<Bytes>,
    /// The revision at which past events are read.
    at: i64,
    live: WatchStream,
    /// New events that are not checked yet.
    arrived: VecDeque<V2Event>,
}

/// Starts a watch. Returns code 401 if the history does not reach back to its first event.
///
/// Errors: faults of the store.
pub(super) async fn start(
    member: Arc<MemberContext>,
    mut wish: Wish,
) -> Result<(Result<Watch, V2Error>, u64)> {
    wish.path = v2::clean(&wish.path);
    let caller = wish.as_root.then(|| Caller::lasting(ROOT_USER.into()));
    let held = Held::new(&member.auth, caller)?;
    let since = i64::try_from(wish.since).unwrap_or(i64::MAX);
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
        .map_err(|error| Error::Internal(format!("the ring of v2 events: {error}")))?;
    let index = u64::try_from(current).unwrap_or(0);
    let kept = match since {
        0 => VecDeque::new(),
        since if since > current => VecDeque::new(),
        since => match off_thread(&member.store, move |store| kept(store, current, since)).await? {
            History::Kept(events) => events.into_iter().map(|(_, key)| key).collect(),
            History::Cleared(oldest) => {
                let cause =
                    format!("the requested history has been cleared [{oldest}/{since}]").into();
                let code = EVENT_INDEX_CLEARED;
                return Ok((Err(V2Error { code, cause }), index));
            }
        },
    };
    member.metrics.v2.watcher(1);
    let watch = Watch { member, held, wish, kept, at: current, live, arrived: VecDeque::new() };
    Ok((Ok(watch), index))
}

/// Reads the history at `current`. If that revision was compacted since, the history counts as
/// cleared.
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
    /// Errors: faults of the store.
    pub async fn next(&mut self) -> Result<Option<V2Event>> {
        let event = self.find().await?;
        let (key, range_end) = v2::ring();
        let may_see = self.held.check(&self.member.auth, &key, &range_end).is_ok();
        Ok(event.filter(|_| may_see))
    }

    async fn find(&mut self) -> Result<Option<V2Event>> {
        if !self.kept.is_empty() {
            let keys = std::mem::take(&mut self.kept);
            let wish = self.wish.clone();
            let at = self.at;
            let reading =
                off_thread(&self.member.store, move |store| next_kept(store, &wish, at, keys));
            let (event, rest) = match reading.await {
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
                if concerns(&self.member.store, &event, &self.wish) {
                    return Ok(Some(event));
                }
            }
            match self.live.next().await {
                Some(Delivery::Events { events, .. }) => {
                    for event in events.iter() {
                        let event = mvccpb::Event::decode(event.encoded())
                            .map_err(|error| Error::Internal(format!("an event: {error}")))?;
                        if let Some(pair) = event.kv {
                            self.arrived.push_back(v2::decode_event(&pair)?);
                        }
                    }
                }
                Some(Delivery::Progress { .. }) => {}
                // The client asks again, and then reads the history.
                Some(Delivery::Compacted { .. } | Delivery::Stored { .. }) | None => {
                    return Ok(None);
                }
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.member.metrics.v2.watcher(-1);
    }
}

/// Returns the first past event of the watch, and the keys after it. Skips events whose keys are
/// gone.
fn next_kept(
    store: &Store,
    wish: &Wish,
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
            .map_err(|error| Error::Internal(format!("a stored event: {error}")))?;
        let event = v2::decode_event(&pair)?;
        if concerns(store, &event, wish) {
            return Ok((Some(event), kept));
        }
    }
    Ok((None, kept))
}

/// Returns true if an event belongs to a watch:
/// - it is at the watched path;
/// - it is below the path, the watch is recursive, and no element in between is hidden;
/// - it removed a directory above the path, together with the watched node.
fn concerns(store: &Store, event: &V2Event, wish: &Wish) -> bool {
    let Some(node) = event.node.as_ref().filter(|_| !event.refresh) else {
        return false;
    };
    if node.key == wish.path {
        return true;
    }
    if let Some(below) = below(&node.key, &wish.path) {
        return wish.recursive && !below.windows(2).any(|bytes| bytes == b"/_");
    }
    let is_removal = matches!(&event.action[..], "delete" | "expire");
    let was_directory = event.prev_node.as_ref().is_some_and(|node| node.dir);
    is_removal && was_directory && below(&wish.path, &node.key).is_some() && {
        let before = i64::try_from(node.modified_index).unwrap_or(1) - 1;
        // If the revision is compacted, the node may have existed.
        v2::existed(store, &wish.path, before).unwrap_or(true)
    }
}

/// Returns the rest of `path` after `directory`, with the slash, or `None` if it is not below it.
fn below<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(directory).filter(|below| below.first() == Some(&b'/'))
}
