//! Builds the key index from the records when a store is opened.
//!
//! ```text
//!  reader thread   reads a page, takes long values off ─► pages ─► this thread: index
//! ```
//!
//! Long values are most of a store, and the index needs only their lengths. So no more than one page of
//! them is in memory at any time.

use std::sync::mpsc;
use std::thread;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;

use crate::backend::schema::Table;
use crate::error::{Error, Result};
use crate::index::IndexContent;
use crate::jobs::{self, FINISHED, Job, SCHEDULED};
use crate::key_index::KeyState;
use crate::ledger::Entries;
use crate::records::Records;
use crate::revision::{RevKey, Revision};
use crate::verify::RecordSink;

/// Maximum number of pages that wait for the thread that builds the index.
const PAGES_AHEAD: usize = 4;
/// Number of records in such a page. With shorter ones, the threads would meet more often.
const PAGE_RECORDS: usize = 4096;
/// Length of a record in bytes above which its value is taken off.
const LONG_RECORD: usize = 512;

/// Records for the index. Long ones have no value.
#[derive(Default)]
struct Page {
    records: Vec<(RevKey, Bytes)>,
    /// The former lengths of the first records. The others are whole.
    lengths: Vec<usize>,
}

/// Builds the index from the records of an open store. Returns it with the result of [`resume`].
pub(crate) fn restore(records: &Records, tables: &Entries) -> Result<(IndexContent, Option<Job>)> {
    let (mut state, ()) = build_index(|sink| {
        let mut next = Some(Revision::default());
        while let Some(from) = next {
            let page = records.scan_page(from, Revision::LAST, usize::MAX)?;
            next = page.last().and_then(|(key, _)| key.revision().next());
            sink(page)?;
        }
        Ok(())
    })?;
    let unfinished = resume(&mut state, tables)?;
    Ok((state, unfinished))
}

/// Gives a new index the revision of the last finished compaction, and its meters. Returns the unfinished
/// compaction that must run again, if any.
pub(crate) fn resume(state: &mut IndexContent, tables: &Entries) -> Result<Option<Job>> {
    let meta = |name: &[u8]| {
        let mut entries = tables.iter();
        let entry = entries.find(|(table, key, _)| *table == Table::Meta && key == name);
        jobs::decode_revision(entry.map(|(_, _, value)| value.clone()))
    };
    let (finished, scheduled) = (meta(FINISHED)?, meta(SCHEDULED)?);
    // All records up to the compacted revision may be removed, even the newest one of the store.
    state.raise_current(finished.unwrap_or(0).max(scheduled.unwrap_or(0)));
    if let Some(finished) = finished {
        state.set_compacted(finished);
    }
    for (_, prefix, _) in tables.iter().filter(|(table, ..)| *table == Table::Quotas) {
        while !state.count_prefix(prefix) {}
    }
    let unfinished = scheduled.filter(|scheduled| *scheduled > state.compacted());
    let previous = state.compacted();
    Ok(unfinished.map(|revision| Job {
        revision,
        previous,
        previous_finished: false,
    }))
}

/// Runs `read` in another thread, and builds the index from the records that it passes to its sink.
pub(crate) fn build_index<T: Send>(
    read: impl FnOnce(RecordSink<'_>) -> Result<T> + Send,
) -> Result<(IndexContent, T)> {
    let mut state = IndexContent::default();
    let result = thread::scope(|scope| {
        let (sender, pages) = mpsc::sync_channel(PAGES_AHEAD);
        let reader = scope.spawn(move || send_pages(read, &sender));
        for Page { records, lengths } in pages {
            for (place, (key, pair)) in records.into_iter().enumerate() {
                let length = lengths.get(place).copied().unwrap_or(pair.len());
                restore_record(&mut state, &key, pair, length)?;
            }
        }
        reader
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    Ok((state, result))
}

fn send_pages<T>(
    read: impl FnOnce(RecordSink<'_>) -> Result<T>,
    pages: &mpsc::SyncSender<Page>,
) -> Result<T> {
    // The receiver ends early only with an error of its own, which replaces this one.
    let send = |page| pages.send(page).map_err(|_| Error::Closed);
    let mut page = Page::default();
    let result = read(&mut |records| {
        page.add(records)?;
        match page.records.len() < PAGE_RECORDS {
            true => Ok(()),
            false => send(std::mem::take(&mut page)),
        }
    })?;
    send(page)?;
    Ok(result)
}

impl Page {
    /// Adds records, without the values of long ones.
    fn add(&mut self, mut records: Vec<(RevKey, Bytes)>) -> Result<()> {
        if records.iter().any(|(_, pair)| pair.len() > LONG_RECORD) {
            let before = self.records.iter().skip(self.lengths.len());
            self.lengths.extend(before.map(|(_, pair)| pair.len()));
            self.lengths
                .extend(records.iter().map(|(_, pair)| pair.len()));
            for (key, pair) in &mut records {
                if pair.len() > LONG_RECORD {
                    let whole = decode(key, std::mem::take(pair))?;
                    let value = Bytes::new();
                    *pair = KeyValue { value, ..whole }.encode_to_vec().into();
                }
            }
        }
        self.records.extend(records);
        Ok(())
    }
}

pub(crate) fn decode(key: &RevKey, pair: Bytes) -> Result<KeyValue> {
    let place = || format!("the record of {}", key.revision());
    KeyValue::decode(pair).map_err(|error| Error::corrupt(place(), error.to_string()))
}

/// Adds a record of `length` bytes. `pair` may lack the value.
pub(crate) fn restore_record(
    state: &mut IndexContent,
    key: &RevKey,
    pair: Bytes,
    length: usize,
) -> Result<()> {
    let (modified, pair) = (key.revision(), decode(key, pair)?);
    if key.is_tombstone() {
        state.restore_tombstone(&pair.key, modified);
        return Ok(());
    }
    let latest = KeyState {
        modified,
        created: pair.create_revision,
        version: pair.version,
        // A record is never longer than a message of the log.
        length: u32::try_from(length).unwrap_or(u32::MAX),
    };
    state.restore_put(&pair.key, latest, pair.lease);
    Ok(())
}
