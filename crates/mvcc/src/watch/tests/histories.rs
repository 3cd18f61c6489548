//! Compares watchers with a model. Each must get the events of its keys from its start revision on,
//! whatever happens.

use super::*;

/// A change in the model.
#[derive(Clone, Debug, PartialEq)]
struct Change {
    revision: i64,
    key: Bytes,
    value: Option<Bytes>,
    prev: Option<Bytes>,
}

struct Model {
    live: BTreeMap<Bytes, Bytes>,
    history: Vec<Change>,
}

/// A watcher of the test, and the events that it got.
struct Follower {
    options: WatchOptions,
    first: i64,
    changes: Vec<Change>,
    /// True if it gets no more events, because it was cancelled or its revision is compacted.
    over: bool,
}

/// A stream and its watchers.
type Client = (WatchStream, BTreeMap<i64, Follower>);

impl Follower {
    fn wants(&self, change: &Change) -> bool {
        let inside = match &self.options.range_end[..] {
            [] => change.key == self.options.key,
            [0] => change.key >= self.options.key,
            end => change.key >= self.options.key && change.key[..] < *end,
        };
        let filtered = match change.value {
            Some(_) => self.options.no_put,
            None => self.options.no_delete,
        };
        inside && !filtered && change.revision >= self.first
    }
}

fn random_txn(rng: &mut StdRng, writer: &mut Writer, model: &mut Model) {
    let before = model.live.clone();
    let mut txn = writer.txn();
    let revision = txn.main();
    let mut touched = std::collections::BTreeSet::new();
    for _ in 0..rng.random_range(1..4) {
        let key = Bytes::from(format!("k{}", rng.random_range(0..12)));
        if !touched.insert(key.clone()) {
            continue;
        }
        if rng.random_bool(0.7) {
            let value = Bytes::from(vec![b'v'; rng.random_range(0..200)]);
            txn.put(key.clone(), value.clone(), 0).expect("a put");
            model.live.insert(key.clone(), value.clone());
            let prev = before.get(&key).cloned();
            model.history.push(Change { revision, key, value: Some(value), prev });
        } else {
            let (deleted, _) = txn.delete_range(&key, b"", false).expect("a deletion");
            assert_eq!(deleted > 0, model.live.remove(&key).is_some());
            if deleted > 0 {
                let prev = before.get(&key).cloned();
                model.history.push(Change { revision, key, value: None, prev });
            }
        }
    }
    txn.end();
}

fn random_watch(rng: &mut StdRng, current: i64) -> WatchOptions {
    let key = Bytes::from(format!("k{}", rng.random_range(0..12)));
    let range_end = match rng.random_range(0..4) {
        0 => Bytes::new(),
        1 => Bytes::from_static(b"\0"),
        _ => Bytes::from(format!("k{}~", rng.random_range(0..12))),
    };
    WatchOptions {
        key,
        range_end,
        start_revision: rng.random_range(0..current + 10),
        id: 0,
        no_put: rng.random_bool(0.1),
        no_delete: rng.random_bool(0.1),
    }
}

fn take(
    store: &Store,
    stream: &WatchStream,
    followers: &mut BTreeMap<i64, Follower>,
    model: &Model,
    compacted: i64,
) -> bool {
    let polled = block(async {
        tokio::select! {
            biased;
            delivery = stream.next() => delivery,
            () = std::future::ready(()) => None,
        }
    });
    let Some(delivery) = polled else { return false };
    match delivery {
        Delivery::Events { id, events, .. } => {
            let follower = followers.get_mut(&id).expect("a known watcher");
            for event in events.iter() {
                let encoded =
                    store.event_with_short_prev(event, usize::MAX).expect("the previous value");
                let event = mvccpb::Event::decode(encoded).expect("an event");
                let kv: KeyValue = event.kv.expect("a pair");
                let deleted = event.r#type == EventType::Delete as i32;
                follower.changes.push(Change {
                    revision: kv.mod_revision,
                    key: kv.key,
                    value: (!deleted).then_some(kv.value),
                    prev: event.prev_kv.map(|kv| kv.value),
                });
            }
        }
        Delivery::Stored { .. } => unreachable!("the revisions are small"),
        Delivery::Compacted { id, compact_revision } => {
            let follower = followers.get_mut(&id).expect("a known watcher");
            assert!(compact_revision <= compacted && follower.first < compact_revision);
            follower.over = true;
        }
        Delivery::Progress { revision, .. } => {
            for follower in followers.values().filter(|follower| !follower.over) {
                assert!(follower.options.start_revision <= revision);
                let is_due =
                    |change: &&Change| follower.wants(change) && change.revision <= revision;
                assert_eq!(follower.changes.len(), model.history.iter().filter(is_due).count());
            }
        }
    }
    true
}

/// Creates a watcher, and notes the revision from which the client gets events.
fn begin(rng: &mut StdRng, store: &Store, (stream, followers): &mut Client) {
    let options = random_watch(rng, store.current_revision());
    let Ok(made) = stream.watch(options.clone()) else {
        return;
    };
    let first = match options.start_revision {
        0 => made.revision + 1,
        start => start,
    };
    let follower = Follower { options, first, changes: Vec::new(), over: false };
    followers.insert(made.id, follower);
}

/// Cancels a watcher. Any later event for it is an error.
fn cancel(rng: &mut StdRng, (stream, followers): &mut Client) {
    let count = followers.len().max(1);
    if let Some((id, follower)) = followers.iter_mut().nth(rng.random_range(0..count))
        && !follower.over
    {
        assert!(stream.cancel(*id));
        follower.over = true;
    }
}

/// Simulates a broken connection or a restarted member. The client opens another stream, and each
/// watcher continues after the last revision that it got.
fn reconnect(store: &Store, (stream, followers): &mut Client) {
    *stream = store.watch_stream();
    for (_, mut follower) in std::mem::take(followers) {
        let next = follower.changes.last().map_or(0, |change| change.revision + 1);
        let options = WatchOptions {
            start_revision: next.max(follower.first),
            id: 0,
            ..follower.options.clone()
        };
        if follower.over {
            // It gets no more events. It is only compared at the end.
            let id = -1 - i64::try_from(followers.len()).expect("few");
            followers.insert(id, follower);
            continue;
        }
        let made = stream.watch(options.clone()).expect("watches again");
        follower.options = options;
        followers.insert(made.id, follower);
    }
}

/// Runs random histories with puts, deletions, compactions, cancelled watchers and reconnecting
/// clients. Each watcher must get exactly the events of the model. A watcher that was cancelled, or
/// lost its history to a compaction, must have got a prefix of them.
#[test]
fn any_history_gives_each_watcher_the_models_events() {
    for seed in (kvd_base::seed::seed()..).take(20) {
        println!("seed {seed}");
        one_history(seed, EngineKind::Memory);
    }
}

/// The same with members that restart.
#[test]
fn any_history_with_restarts_gives_each_watcher_the_models_events() {
    for seed in (kvd_base::seed::seed()..).take(4) {
        println!("seed {seed}");
        one_history(seed, EngineKind::Redb);
    }
}

fn one_history(seed: u64, engine: EngineKind) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().expect("a directory");
    let (mut store, mut writer) = open(&dir, engine);
    let mut model = Model { live: BTreeMap::new(), history: Vec::new() };
    let mut streams: Vec<Client> =
        (0..3).map(|_| (store.watch_stream(), BTreeMap::new())).collect();
    let mut compacted = 0;
    for step in 1..1500 {
        match rng.random_range(0..100) {
            0..70 => random_txn(rng, &mut writer, &mut model),
            70..73 => {
                let client = rng.random_range(0..3);
                begin(rng, &store, &mut streams[client]);
            }
            73 => {
                let at = rng.random_range(compacted..=store.current_revision());
                if writer.compact(at).is_ok() {
                    compacted = at;
                }
            }
            74..78 => streams[rng.random_range(0..3)].0.request_progress_all(),
            78..80 => writer.commit(Position { index: step, bytes: Bytes::new() }),
            80 => {
                let client = rng.random_range(0..3);
                cancel(rng, &mut streams[client]);
            }
            81 if rng.random_bool(0.3) => {
                reconnect(&store, &mut streams[rng.random_range(0..3)]);
            }
            _ => {
                let (stream, followers) = &mut streams[rng.random_range(0..2)];
                take(&store, stream, followers, &model, compacted);
            }
        }
        if engine != EngineKind::Memory && step % 400 == 0 {
            let bytes = Bytes::new();
            writer.commit(Position { index: step, bytes });
            store.flush().expect("flushes");
            // The streams are dropped first, because the store's files are closed with its last
            // handle.
            let clients = std::mem::take(&mut streams);
            let followers: Vec<_> = clients.into_iter().map(|(_, followers)| followers).collect();
            drop((store, writer));
            (store, writer) = open(&dir, engine);
            streams.extend(followers.into_iter().map(|followers| {
                let mut client = (store.watch_stream(), followers);
                reconnect(&store, &mut client);
                client
            }));
        }
    }
    writer.commit(Position { index: 1500, bytes: Bytes::new() });
    for (stream, followers) in &mut streams {
        drain(&store, stream, followers, &model, compacted);
    }
}

/// Reads until every watcher has all its events.
fn drain(
    store: &Store,
    stream: &WatchStream,
    followers: &mut BTreeMap<i64, Follower>,
    model: &Model,
    compacted: i64,
) {
    let deadline = std::time::Instant::now() + DEADLINE;
    let expected = |follower: &Follower| -> Vec<Change> {
        model.history.iter().filter(|change| follower.wants(change)).cloned().collect()
    };
    loop {
        while take(store, stream, followers, model, compacted) {}
        let done = followers.values().all(|f| f.over || f.changes.len() >= expected(f).len());
        if done || std::time::Instant::now() > deadline {
            break;
        }
        std::thread::yield_now();
    }
    for follower in followers.values() {
        let mut expected = expected(follower);
        if follower.over {
            expected.truncate(follower.changes.len());
        }
        assert_eq!(
            follower.changes.len(),
            expected.len(),
            "of {} revisions",
            store.current_revision()
        );
        for (change, expected) in follower.changes.iter().zip(&expected) {
            let mut expected = expected.clone();
            if expected.prev.is_some() && change.prev.is_none() {
                assert!(expected.revision - 1 < compacted, "{change:?} lost the pair before");
                expected.prev = None;
            }
            assert_eq!(*change, expected);
        }
    }
}
