//! The catch-up thread reads old changes from the store for watchers that are behind.
//!
//! It serves the watchers in turn. The next watcher whose client has room determines the start of a
//! slice of records. All other watchers that need a part of the slice get it from the same read. A
//! slice ends after 1,000 records or 4 MiB, at the end of a revision. When the slices come close to
//! the hub's revision, the last few revisions are read under the hub's lock, and the watchers move
//! to the hub.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;

use super::batch::Batch;
use super::group::Group;
use super::hub::SyncedWatchers;
use super::outbox::{Delivery, QueuedDelivery, WhenFull};
use super::watcher::{SyncState, Watcher};
use crate::error::{Error, Result, catch_panic};
use crate::lanes::Heaps;
use crate::parts::StoreParts;
use crate::revision::{RevKey, Revision};

/// Maximum number of records in a slice, unless one revision has more. Also the maximum number of
/// revisions in one response.
const SLICE_RECORDS: usize = 1000;
/// Maximum size of a slice, unless one revision is larger.
const SLICE_BYTES: usize = 4 << 20;
/// Maximum number of watchers that share a slice. It limits the time that the hub's lock is held
/// when they move.
const PARTY_MAX: usize = 2048;
/// Maximum number of revisions read under the hub's lock.
const LAST_REVISIONS: i64 = 32;
/// Number of slices for one group of watchers before it is the turn of others.
const ROUNDS: usize = 16;
/// The pause after a failed read.
const RETRY: Duration = Duration::from_millis(100);

/// Starts the thread. [`super::Hub::stop`] ends it.
pub(crate) fn spawn(parts: Arc<StoreParts>) -> Result<JoinHandle<()>> {
    let spawned = thread::Builder::new().name("mvcc-watch".into()).spawn(move || {
        let ended = catch_panic("watch", || {
            run(&parts);
            Ok(())
        });
        if let (Err(error), Some(on_fault)) = (ended, &parts.options.on_fault) {
            on_fault(&error);
        }
    });
    spawned.map_err(|source| Error::io("the watch thread", source))
}

fn run(parts: &StoreParts) {
    let mut behind = Vec::new();
    let mut busy = false;
    while parts.hub.wait(&mut behind, busy) {
        busy = match pass(parts, &mut behind) {
            Ok(busy) => busy,
            Err(error) => {
                tracing::warn!(%error, "cannot read old events for watchers: trying again");
                thread::sleep(RETRY);
                true
            }
        };
    }
}

/// Whole revisions in order, and the last revision that was read.
struct Slice {
    records: Vec<(RevKey, Bytes)>,
    end: i64,
    /// If the slice is a single large revision, the first of its records that is not read yet.
    rest: Option<Revision>,
}

impl Slice {
    fn whole(records: Vec<(RevKey, Bytes)>, end: i64) -> Slice {
        Slice { records, end, rest: None }
    }
}

/// Serves one group of watchers. Returns true if there may be more work.
fn pass(parts: &StoreParts, behind: &mut Vec<Arc<Watcher>>) -> Result<bool> {
    behind.retain(|watcher| watcher.place() == SyncState::Behind);
    let Some(first) = behind.iter().position(|watcher| watcher.outbox.has_room()) else {
        return Ok(false);
    };
    behind.rotate_left(first);
    let start = behind[0].next();
    let end = start.saturating_add(SLICE_RECORDS as i64);
    let mut group = Group::default();
    behind.retain(|watcher| {
        let joins = group.len() < PARTY_MAX
            && (start..end).contains(&watcher.next())
            && watcher.outbox.has_room();
        if joins {
            group.insert(Arc::clone(watcher));
        }
        !joins
    });
    let served = serve(parts, &mut group, start, behind);
    // Watchers that still need events go to the end of the queue.
    behind.extend(group.take_all());
    served.map(|()| true)
}

/// Sends events to the watchers of `group`. Watchers without room go back to `behind`, and those
/// that have caught up move to the hub.
fn serve(
    parts: &StoreParts,
    group: &mut Group,
    start: i64,
    behind: &mut Vec<Arc<Watcher>>,
) -> Result<()> {
    let mut from = start;
    for _ in 0..ROUNDS {
        if group.len() == 0 {
            return Ok(());
        }
        let to = parts.hub.revision();
        if from <= to {
            let slice = read_slice(parts, from, to)?;
            from = slice.end + 1;
            hand_out(parts, group, slice, behind, None)?;
        }
        let mut state = parts.hub.lock();
        if move_to_hub(parts, &mut state, group, from, behind)? {
            return Ok(());
        }
    }
    Ok(())
}

/// Moves the watchers, which have everything before `from`, to the hub. Returns false if too many
/// records are left to read under the hub's lock.
fn move_to_hub(
    parts: &StoreParts,
    state: &mut SyncedWatchers,
    group: &mut Group,
    from: i64,
    behind: &mut Vec<Arc<Watcher>>,
) -> Result<bool> {
    if from.saturating_add(LAST_REVISIONS) <= state.revision {
        return Ok(false);
    }
    let mut from = from;
    while from <= state.revision {
        let slice = read_slice(parts, from, state.revision)?;
        if slice.rest.is_some() {
            return Ok(false);
        }
        from = slice.end + 1;
        hand_out(parts, group, slice, behind, Some(state))?;
    }
    for watcher in group.take_all() {
        // A watcher of the group may start at a later revision.
        watcher.set_next(watcher.next().max(from));
        parts.hub.admit(state, watcher);
    }
    Ok(true)
}

/// Reads the revisions from `from` on, up to `to` at most.
fn read_slice(parts: &StoreParts, from: i64, to: i64) -> Result<Slice> {
    let last = Revision::new(to, i64::MAX);
    let mut records: Vec<(RevKey, Bytes)> = Vec::new();
    let mut bytes = 0;
    let bytes_max = SLICE_BYTES.min(parts.hub.room.for_each());
    let mut next = Revision::new(from, 0);
    loop {
        let limit = SLICE_RECORDS.saturating_sub(records.len()).max(1);
        let page = parts.records.scan_page(next, last, limit)?;
        let Some((key, _)) = page.last() else {
            return Ok(Slice::whole(records, to));
        };
        let after = key.revision().next();
        for (key, record) in page {
            bytes += record.len();
            records.push((key, record));
            if bytes >= bytes_max {
                break;
            }
        }
        if records.len() >= SLICE_RECORDS || bytes >= bytes_max {
            break;
        }
        let Some(after) = after else {
            return Ok(Slice::whole(records, to));
        };
        next = after;
    }
    finish_revision(parts, records, to)
}

/// Removes the records after the last complete revision. If there is only one revision, it reads
/// the rest of it, unless that is another slice's worth.
fn finish_revision(
    parts: &StoreParts,
    mut records: Vec<(RevKey, Bytes)>,
    to: i64,
) -> Result<Slice> {
    let Some(last) = records.last().map(|(key, _)| key.revision()) else {
        return Ok(Slice::whole(records, to));
    };
    let whole = records.partition_point(|(key, _)| key.revision().main < last.main);
    if whole > 0 {
        records.truncate(whole);
        return Ok(Slice::whole(records, last.main - 1));
    }
    let mut slice = Slice { records, end: last.main, rest: last.next() };
    let mut count = 0;
    let mut bytes = 0;
    while slice.rest.is_some() && count <= SLICE_RECORDS && bytes <= SLICE_BYTES {
        let page = next_page(parts, &mut slice.rest)?;
        count += page.len();
        bytes += page.iter().map(|(_, record)| record.len()).sum::<usize>();
        slice.records.extend(page);
    }
    Ok(slice)
}

/// Reads some records of one revision from `rest` on, and advances it. It is `None` after the last record.
fn next_page(parts: &StoreParts, rest: &mut Option<Revision>) -> Result<Vec<(RevKey, Bytes)>> {
    let Some(from) = *rest else {
        return Ok(Vec::new());
    };
    let end = Revision::new(from.main, i64::MAX);
    let page = parts.records.scan_page(from, end, SLICE_RECORDS)?;
    *rest = page.last().and_then(|(key, _)| key.revision().next());
    Ok(page)
}

/// Queues the slice's events for the watchers of `group`. Cancels the watchers whose next revision
/// is compacted. `state` is the hub's lock, if the caller has it.
fn hand_out(
    parts: &StoreParts,
    group: &mut Group,
    mut slice: Slice,
    behind: &mut Vec<Arc<Watcher>>,
    state: Option<&SyncedWatchers>,
) -> Result<()> {
    let mut batch = match slice.rest {
        Some(_) => Batch::within(parts.hub.room.for_revision()),
        None => Batch::default(),
    };
    batch.add(group, &slice.records);
    while slice.rest.is_some() {
        batch.add(group, &next_page(parts, &mut slice.rest)?);
    }
    // Records that the slice lacks because of a compaction are below this revision, because it is
    // read after them.
    let compacted = parts.index.compacted_after_install();
    let lost = group.filtered(|watcher| watcher.next() < compacted);
    for watcher in lost {
        group.remove(&watcher);
        cancel(parts, &watcher, compacted, behind, state);
    }
    let mut wakes = Heaps::default();
    for (watcher, delivery, bytes) in batch.into_deliveries(slice.end) {
        let is_lost = watcher.next() < compacted;
        if !is_lost && !parts.hub.deliver(&watcher, delivery, bytes, &mut wakes) {
            group.remove(&watcher);
            behind.push(watcher);
        }
    }
    let end = slice.end;
    group.each(|watcher| {
        if watcher.next() <= end {
            watcher.set_next(end + 1);
        }
    });
    Ok(())
}

/// Ends a watcher whose next revision is compacted.
fn cancel(
    parts: &StoreParts,
    watcher: &Arc<Watcher>,
    compact_revision: i64,
    behind: &mut Vec<Arc<Watcher>>,
    state: Option<&SyncedWatchers>,
) {
    if state.is_some() {
        // Removing it needs the hub's lock, so the next pass does it.
        behind.push(Arc::clone(watcher));
        return;
    }
    let serial = watcher.serial;
    let delivery = Delivery::Compacted { id: watcher.id, compact_revision };
    parts.hub.remove(watcher);
    let item = QueuedDelivery { serial, delivery };
    watcher.outbox.push_and_wake(item, 0, WhenFull::Accept);
}
