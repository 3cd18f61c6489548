//! Tests the events of watchers, case by case. [`histories`] has random ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use kvd_api::pb::mvccpb::{self, KeyValue, event::EventType};
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::watcher::{End, Keys, Watcher};
use super::*;
use crate::revision::Revision;
use crate::{EngineKind, Options, Position, Store, Writer};

mod histories;
mod large;

const DEADLINE: Duration = Duration::from_secs(30);

pub(super) fn store() -> (tempfile::TempDir, Store, Writer) {
    let dir = tempfile::tempdir().expect("a directory");
    let (store, writer) = open(&dir, EngineKind::Memory);
    (dir, store, writer)
}

fn open(dir: &tempfile::TempDir, engine: EngineKind) -> (Store, Writer) {
    let options = Options {
        engine,
        flush_interval: Duration::from_millis(1),
        compaction_sleep: Duration::ZERO,
        ..Options::default()
    };
    crate::open(&dir.path().join("store"), options).expect("opens")
}

fn block<T>(future: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    runtime.block_on(async {
        let answer = tokio::time::timeout(DEADLINE, future).await;
        answer.expect("an answer before the deadline")
    })
}

pub(super) fn put(writer: &mut Writer, key: &str, value: &str) -> i64 {
    let mut txn = writer.txn();
    txn.put(Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()), 0)
        .expect("a put");
    txn.end()
}

fn one(key: &str, start_revision: i64) -> WatchOptions {
    WatchOptions {
        key: Bytes::copy_from_slice(key.as_bytes()),
        start_revision,
        ..WatchOptions::default()
    }
}

fn range(key: &str, end: &str, start_revision: i64) -> WatchOptions {
    WatchOptions { range_end: Bytes::copy_from_slice(end.as_bytes()), ..one(key, start_revision) }
}

/// Returns (revision, key, deleted) of the next events.
fn next_events(stream: &WatchStream) -> (i64, Vec<(i64, String, bool)>) {
    match block(stream.next()).expect("open") {
        Delivery::Events { id, events, .. } => (id, events.iter().map(|e| short(e)).collect()),
        other => panic!("events expected, not {other:?}"),
    }
}

fn short(event: &Event) -> (i64, String, bool) {
    let key = String::from_utf8_lossy(&event.key()).into_owned();
    (event.mod_revision(), key, event.is_delete())
}

#[test]
fn live_events_come_by_whole_revisions() {
    let (_dir, store, mut writer) = store();
    let mut stream = store.watch_stream();
    let made = stream.watch(range("a", "c", 0)).expect("watches");
    assert_eq!(made, Watching { id: 0, revision: 1 });
    put(&mut writer, "a", "1");
    put(&mut writer, "c", "outside");
    let mut txn = writer.txn();
    txn.put("b".into(), "2".into(), 0).expect("a put");
    txn.delete_range(b"a", b"", false).expect("a deletion");
    txn.end();
    assert_eq!(next_events(&stream), (0, vec![(2, "a".into(), false)]));
    let both = vec![(4, "b".into(), false), (4, "a".into(), true)];
    assert_eq!(next_events(&stream), (0, both));
}

#[test]
fn ids_and_ranges_are_checked_as_etcd_does() {
    let (_dir, store, _writer) = store();
    let mut stream = store.watch_stream();
    let mut id = |options| stream.watch(options).map(|made| made.id);
    assert_eq!(id(WatchOptions { id: 1, ..one("k", 0) }), Ok(1));
    assert_eq!(id(one("k", 0)), Ok(0));
    assert_eq!(id(one("k", 0)), Ok(2));
    let twice = WatchOptions { id: 2, ..one("k", 0) };
    assert_eq!(id(twice), Err(WatchError::DuplicateId));
    assert_eq!(id(range("b", "b", 0)), Err(WatchError::EmptyRange));
    assert_eq!(id(range("b", "a", 0)), Err(WatchError::EmptyRange));
    assert_eq!(id(range("b", "\0", 0)), Ok(3));
    assert!(stream.cancel(1) && !stream.cancel(1) && !stream.cancel(77));
    assert_eq!(store.watch_stats().watchers, 3);
    drop(stream);
    assert_eq!(store.watch_stats(), WatchStats::default());
}

#[test]
fn past_events_come_before_new_ones() {
    let (_dir, store, mut writer) = store();
    for revision in 2..=2500 {
        assert_eq!(put(&mut writer, "k", "v"), revision);
    }
    let mut stream = store.watch_stream();
    stream.watch(one("k", 3)).expect("watches");
    let mut expected = 3;
    while expected <= 2500 {
        let (_, events) = next_events(&stream);
        assert!(events.len() <= 1000);
        for (revision, _, _) in events {
            assert_eq!(revision, expected);
            expected += 1;
        }
    }
    put(&mut writer, "k", "v");
    assert_eq!(next_events(&stream).1, [(2501, "k".into(), false)]);
}

#[test]
fn a_revision_with_thousands_of_changes_is_told_whole() {
    let (_dir, store, mut writer) = store();
    let keys = || (0..2_500).map(|number| format!("k{number:04}"));
    let mut txn = writer.txn();
    for key in keys() {
        txn.put(key.into(), "v".into(), 0).expect("a put");
    }
    txn.end();
    let mut txn = writer.txn();
    txn.delete_range(b"k", b"l", false).expect("a deletion");
    txn.end();
    put(&mut writer, "k", "v");
    let mut stream = store.watch_stream();
    stream.watch(range("k", "l", 2)).expect("watches");
    let mut events = Vec::new();
    while events.last().is_none_or(|(revision, _, _)| *revision < 4) {
        events.extend(next_events(&stream).1);
    }
    let puts = keys().map(|key| (2, key, false));
    let deletions = keys().map(|key| (3, key, true));
    let last = (4, "k".to_owned(), false);
    let expected: Vec<_> = puts.chain(deletions).chain([last]).collect();
    assert!(events == expected, "{} events, or in another order", events.len());
}

/// More than a client's queue can hold.
#[test]
fn watchers_of_one_stream_that_catch_up_together_miss_nothing() {
    let (_dir, store, mut writer) = store();
    put(&mut writer, "k", "v");
    let mut stream = store.watch_stream();
    let ids = 0..2_500;
    for id in ids.clone() {
        assert_eq!(stream.watch(one("k", 2)).expect("watches").id, id);
    }
    let mut watch_ids: Vec<i64> = ids.clone().map(|_| next_events(&stream).0).collect();
    watch_ids.sort_unstable();
    assert!(watch_ids.into_iter().eq(ids), "each is told once");
}

/// Readers see a revision a moment before the hub hands it out.
#[test]
fn a_new_watcher_hears_nothing_of_a_revision_that_is_on_its_way() {
    for keys in [1, 2] {
        let hub = Hub::new(5);
        let outbox = hub.open_outbox();
        let (watcher, revision) = hub.register(
            || 6,
            0,
            |serial, next| {
                let all = Keys::Range(Bytes::new(), End::Unbounded);
                let outbox = Arc::clone(&outbox);
                Watcher::new(serial, all, next, outbox)
            },
        );
        assert_eq!((revision, watcher.next()), (6, 7));
        for main in [6, 7] {
            let records = (0..keys).map(|sub| {
                let record = KeyValue {
                    key: format!("k{sub}").into(),
                    mod_revision: main,
                    ..KeyValue::default()
                };
                let key = Revision::new(main, sub).key();
                (key, record.encode_to_vec().into())
            });
            hub.publish(main, Some(records.collect()));
        }
        let mut context = Context::from_waker(Waker::noop());
        let mut revisions = Vec::new();
        while let Poll::Ready(Some((item, _))) = outbox.poll_pop(&mut context) {
            let Delivery::Events { events, .. } = item.delivery else {
                panic!("events expected");
            };
            revisions.extend(events.iter().map(|event| event.mod_revision()));
        }
        assert_eq!(revisions, vec![7; keys as usize]);
    }
}

#[test]
fn a_future_start_is_silent_until_then() {
    let (_dir, store, mut writer) = store();
    let mut stream = store.watch_stream();
    stream.watch(one("k", 4)).expect("watches");
    stream.request_progress(0);
    stream.request_progress_all();
    for _ in 2..=4 {
        put(&mut writer, "k", "v");
    }
    stream.request_progress_all();
    assert_eq!(next_events(&stream).1, [(4, "k".into(), false)]);
    let progress = block(stream.next()).expect("open");
    assert!(matches!(progress, Delivery::Progress { id: None, revision: 4 }));
}

#[test]
fn progress_is_reported_before_the_first_event() {
    let (_dir, store, _writer) = store();
    let mut stream = store.watch_stream();
    stream.request_progress_all();
    stream.watch(one("k", 0)).expect("watches");
    stream.request_progress(0);
    stream.request_progress_all();
    for expected in [Some(0), None] {
        let progress = block(stream.next()).expect("open");
        assert!(matches!(progress, Delivery::Progress { id, revision: 1 } if id == expected));
    }
}

#[test]
fn a_watcher_that_starts_in_compacted_history_is_ended() {
    let (_dir, store, mut writer) = store();
    for _ in 2..=9 {
        put(&mut writer, "k", "v");
    }
    writer.compact(6).expect("compacts");
    writer.commit(Position { index: 1, bytes: Bytes::new() });
    store.wait_compacted(6);
    let mut stream = store.watch_stream();
    stream.watch(one("k", 5)).expect("watches");
    let ended = block(stream.next()).expect("open");
    assert!(matches!(ended, Delivery::Compacted { id: 0, compact_revision: 6 }));
    stream.watch(one("k", 6)).expect("watches");
    let (id, events) = next_events(&stream);
    let revisions: Vec<i64> = events.iter().map(|event| event.0).collect();
    assert_eq!((id, revisions), (1, vec![6, 7, 8, 9]));
    assert_eq!(store.watch_stats().watchers, 1);
}

#[test]
fn a_client_that_does_not_read_falls_behind_and_loses_nothing() {
    const PUTS: i64 = 5000;
    let (_dir, store, mut writer) = store();
    let mut slow = store.watch_stream();
    let mut quick = store.watch_stream();
    slow.watch(one("k", 0)).expect("watches");
    quick.watch(one("k", 0)).expect("watches");
    for revision in 2..2 + PUTS {
        put(&mut writer, "k", "v");
        assert_eq!(next_events(&quick).1, [(revision, "k".into(), false)]);
    }
    let stats = store.watch_stats();
    assert_eq!(stats.slow, 1);
    assert!(stats.pending < PUTS, "{stats:?} is not bounded");
    let lag = store.watch_lag();
    assert_eq!(lag.max, PUTS);
    assert!(lag.watchers.iter().all(|(step, watchers)| *watchers == i64::from(PUTS >= *step)));
    let mut expected = 2;
    while expected < 2 + PUTS {
        for (revision, _, _) in next_events(&slow).1 {
            assert_eq!(revision, expected);
            expected += 1;
        }
    }
    put(&mut writer, "k", "v");
    assert_eq!(next_events(&slow).1, [(2 + PUTS, "k".into(), false)]);
    assert_eq!(store.watch_stats().pending, 1, "what the quick one has not read");
    assert_eq!(store.watch_lag().max, 1);
}

/// A member that is far behind gets the whole store. Its watchers must continue from their
/// revision.
#[test]
fn an_installed_snapshot_loses_no_event() {
    let compactions = [None, Some(4), Some(7)];
    let cases = compactions.map(|compacted| [false, true].map(|caught_up| (compacted, caught_up)));
    for (compacted, caught_up) in cases.into_iter().flatten() {
        let (dir, from, mut writer) = store();
        for _ in 2..=9 {
            put(&mut writer, "k", "v");
        }
        if let Some(revision) = compacted {
            writer.compact(revision).expect("compacts");
        }
        let position = Position { index: 9, bytes: Bytes::new() };
        writer.commit(position.clone());
        from.wait_compacted(compacted.unwrap_or(-1));
        let file = dir.path().join("snapshot");
        let mut snapshot = from.snapshot().expect("a snapshot");
        let mut content = Vec::new();
        while let Some(chunk) = snapshot.next_chunk().expect("reads") {
            content.extend_from_slice(&chunk);
        }
        std::fs::write(&file, content).expect("writes");

        let (_dir, store, mut writer) = store();
        let mut stream = store.watch_stream();
        stream.watch(one("k", 0)).expect("watches");
        stream.watch(one("k", 11)).expect("watches");
        for _ in 2..=4 {
            put(&mut writer, "k", "v");
        }
        writer.install(&file, position).expect("installs");
        // Either way: the catch-up thread is still at it, or the hub has them again.
        while caught_up && store.watch_stats().slow > 0 {
            std::thread::yield_now();
        }
        put(&mut writer, "k", "v");
        put(&mut writer, "k", "v");
        let mut histories: [Vec<i64>; 2] = Default::default();
        let mut over = None;
        while histories[1].is_empty() || (over.is_none() && histories[0].last() != Some(&11)) {
            match block(stream.next()).expect("open") {
                Delivery::Events { id, events, .. } => {
                    let revisions = events.iter().map(|event| event.mod_revision());
                    histories[usize::from(id == 1)].extend(revisions);
                }
                Delivery::Compacted { id, compact_revision } => over = Some((id, compact_revision)),
                other => unreachable!("{other:?}"),
            }
        }
        assert_eq!(histories[1], [11]);
        if compacted == Some(7) {
            // It needed revision 5 next.
            assert_eq!((&histories[0][..], over), (&[2, 3, 4][..], Some((0, 7))));
        } else {
            assert_eq!((histories[0].clone(), over), ((2..=11).collect(), None));
        }
    }
}

#[test]
fn the_previous_pair_is_that_of_the_previous_revision() {
    let (_dir, store, mut writer) = store();
    let mut stream = store.watch_stream();
    stream.watch(one("k", 0)).expect("watches");
    put(&mut writer, "k", "1");
    put(&mut writer, "k", "2");
    writer.txn().delete_range(b"k", b"", false).expect("deletes");
    let mut before = Vec::new();
    for _ in 0..3 {
        let Some(Delivery::Events { events, .. }) = block(stream.next()) else {
            panic!("events expected");
        };
        let encoded =
            store.event_with_short_prev(&events[0], usize::MAX).expect("the previous value");
        let event = mvccpb::Event::decode(encoded).expect("an event");
        before.push(event.prev_kv.map(|kv| (kv.mod_revision, kv.value)));
    }
    assert_eq!(before, [None, Some((2, "1".into())), Some((3, "2".into()))]);
}

#[test]
fn a_previous_pair_is_not_listed_once_its_compaction_has_begun() {
    let (_dir, store, mut writer) = store();
    put(&mut writer, "k", "1");
    let mut stream = store.watch_stream();
    stream.watch(one("k", 0)).expect("watches");
    let revision = put(&mut writer, "k", "2");
    let Some(Delivery::Events { events, .. }) = block(stream.next()) else {
        panic!("events expected");
    };
    // Stops the compaction before it changes the index.
    let _gate = store.parts().keep_gate.lock();
    let pin = store.pin(revision - 1).expect("pins");
    writer.compact(revision).expect("is new");
    writer.commit(Position::default());
    assert_ne!(store.previous_pairs(&events).lengths, [0]);
    drop(pin);
    assert!(store.parts().index.holds.admit_compaction(revision));
    assert_eq!(store.previous_pairs(&events).lengths, [0]);
}

#[test]
fn nothing_of_a_cancelled_watcher_comes_after() {
    let (_dir, store, mut writer) = store();
    let mut stream = store.watch_stream();
    let id = |id| WatchOptions { id, ..one("k", 0) };
    stream.watch(id(7)).expect("watches");
    put(&mut writer, "k", "1");
    stream.cancel(7);
    stream.watch(id(7)).expect("watches");
    put(&mut writer, "k", "2");
    assert_eq!(next_events(&stream).1, [(3, "k".into(), false)]);
}

#[test]
fn a_stopped_store_ends_its_streams() {
    let (_dir, store, _writer) = store();
    let stream = store.watch_stream();
    store.stop_watches();
    assert!(block(stream.next()).is_none());
    assert!(block(store.watch_stream().next()).is_none());
}

#[test]
fn ranges_are_found_as_by_looking_at_all_of_them() {
    use super::intervals::Intervals;
    use super::watcher::End;
    let seed = kvd_base::seed::seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let key = |rng: &mut StdRng| Bytes::from(vec![rng.random_range(0..40u8)]);
    let mut ranges = Intervals::default();
    let mut model: BTreeMap<(Bytes, End), u32> = BTreeMap::new();
    for step in 0..3000 {
        let start = key(&mut rng);
        let end = if rng.random_bool(0.1) { End::Unbounded } else { End::Before(key(&mut rng)) };
        let is_there = model.contains_key(&(start.clone(), end.clone()));
        assert_eq!(ranges.get_mut(&start, &end).is_some(), is_there);
        if is_there {
            let removed = ranges.remove(&start, &end);
            assert_eq!(removed, model.remove(&(start, end)));
        } else {
            ranges.insert(start.clone(), end.clone(), step);
            model.insert((start, end), step);
        }
        let probe = key(&mut rng);
        let mut values = Vec::new();
        ranges.each_holding(&probe, &mut |value| values.push(*value));
        let holds = |(start, end): &(Bytes, End)| {
            *start <= probe
                && match end {
                    End::Unbounded => true,
                    End::Before(end) => probe < *end,
                }
        };
        let expected = model.iter().filter(|(range, _)| holds(range)).map(|(_, value)| *value);
        assert_eq!(values, expected.collect::<Vec<_>>());
    }
}
