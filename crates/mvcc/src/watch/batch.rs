//! Groups the events of a set of records by the watchers that receive them.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;

use super::event::{Event, record_key};
use super::group::Group;
use super::outbox::{Delivery, EventBudget};
use super::stored::StoredEvents;
use super::watcher::Watcher;
use crate::revision::RevKey;

/// A watcher may keep this many events in memory even when the memory limit is reached. They take about as
/// much memory as the watcher itself.
const FEW_EVENTS: usize = 8;
/// A record above this size is never one of those few. Otherwise a revision would stay in memory as a whole
/// if each of its keys had a watcher.
const SMALL_RECORD_BYTES: usize = 4 << 10;

/// The events collected for several watchers, before they are queued for the clients.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// The watchers with their events.
    parts: Vec<(Arc<Watcher>, Part)>,
    /// The position in `parts` by the watcher's serial number.
    positions: HashMap<u64, usize>,
    last_position: usize,
    /// The memory that further events may take, or `None` if there is no limit.
    bytes_left: Option<usize>,
    /// The budget that counts the events' memory, if they are past events.
    budget: Option<Arc<EventBudget>>,
}

#[derive(Debug)]
enum Part {
    InMemory(Vec<Arc<Event>>),
    Stored(Box<StoredEvents>),
}

impl Batch {
    /// Creates a batch for a single revision, with a memory limit of `bytes`. A watcher whose events do
    /// not fit reads them from the store instead.
    pub(crate) fn within(bytes: usize) -> Batch {
        Batch { bytes_left: Some(bytes), ..Batch::default() }
    }

    /// Counts the memory of this batch's events in `budget`, as past events.
    pub(crate) fn charge_to(&mut self, budget: &Arc<EventBudget>) {
        self.budget = Some(Arc::clone(budget));
    }

    /// Adds each record as an event for every watcher in `group` that matches it and has not received it.
    pub(crate) fn add(&mut self, group: &Group, records: &[(RevKey, Bytes)]) {
        for (record, kv) in records {
            let mut event = None;
            group.each_watching(record_key(kv), |watcher| {
                if watcher.next() <= record.revision().main && watcher.wants(*record) {
                    self.add_for(watcher, *record, kv, &mut event);
                }
            });
        }
    }

    /// Returns the position of `watcher` in `parts`, and adds it if it is new.
    fn position_of(&mut self, watcher: &Arc<Watcher>) -> usize {
        // Neighbouring records mostly have the same watchers in the same order, which saves the lookup.
        let next = self.last_position + 1;
        if self.parts.get(next).is_some_and(|(other, _)| Arc::ptr_eq(other, watcher)) {
            return next;
        }
        *self.positions.entry(watcher.serial).or_insert_with(|| {
            self.parts.push((Arc::clone(watcher), Part::InMemory(Vec::new())));
            self.parts.len() - 1
        })
    }

    /// Adds one record for one watcher. `shared` caches the record's event, so that all watchers share it.
    fn add_for(
        &mut self,
        watcher: &Arc<Watcher>,
        record: RevKey,
        kv: &Bytes,
        shared: &mut Option<Arc<Event>>,
    ) {
        self.last_position = self.position_of(watcher);
        let (_, part) = &mut self.parts[self.last_position];
        if let Part::InMemory(events) = part
            && self.bytes_left == Some(0)
            && (events.len() >= FEW_EVENTS || (shared.is_none() && kv.len() > SMALL_RECORD_BYTES))
        {
            let first = events.first().map_or(record.revision(), |event| event.revision());
            let stored = StoredEvents::new(watcher, first, events.len());
            *part = Part::Stored(Box::new(stored));
        }
        match part {
            Part::Stored(events) => events.add(record.revision()),
            Part::InMemory(events) => {
                // Count each pointer twice, because a vector that doubles may be half empty.
                let mut bytes = 2 * size_of::<Arc<Event>>();
                let event = shared.get_or_insert_with(|| {
                    let mut event = Event::new(record, kv.clone());
                    if let Some(budget) = &self.budget {
                        event = event.charged_to(budget);
                    }
                    bytes += event.memory_bytes();
                    Arc::new(event)
                });
                events.push(Arc::clone(event));
                self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(bytes));
            }
        }
    }

    /// Returns each watcher, the message with its events up to `revision`, and that message's size in bytes.
    pub(crate) fn into_deliveries(
        self,
        revision: i64,
    ) -> impl Iterator<Item = (Arc<Watcher>, Delivery, usize)> {
        debug_assert_eq!(self.parts.len(), self.positions.len(), "a watcher has two parts");
        self.parts.into_iter().map(move |(watcher, part)| {
            let id = watcher.id;
            match part {
                Part::Stored(events) => (watcher, Delivery::Stored { id, events }, 0),
                Part::InMemory(events) => {
                    let bytes = events.iter().map(|event| event.as_bytes().len()).sum();
                    let delivery = Delivery::Events { id, revision, events: events.into() };
                    (watcher, delivery, bytes)
                }
            }
        })
    }
}
