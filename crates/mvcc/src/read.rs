//! Reads ranges of keys at a revision.
//!
//! The index returns the revisions, and the records are read after the index lock is released. If a
//! compaction removes one of them in between, the range is read again. The retry either fails because the
//! requested revision is compacted, or returns a newer state.

use bytes::{BufMut, Bytes, BytesMut};
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::error::{Error, Result};
use crate::index::key_index::KeyState;
use crate::index::top::{Selection, Top};
use crate::index::{HistoryPoint, Index, KeyRange, RevisionFilter, VisitLimits, Visited};
use crate::revision::Revision;
use crate::storage::records::Records;

/// Number of attempts to read a range while compaction is removing its records.
const ATTEMPTS: usize = 8;
/// Maximum attempts to scan the index at the current revision, which a concurrent compaction can make
/// unreadable. The last attempt holds the index lock throughout, so it cannot fail.
const VISITS: usize = 4;

/// A range with more key-value pairs than this bypasses the value cache, so that it cannot evict hot entries.
const CACHED_MAX: usize = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeOptions {
    /// The revision to read at. 0 or less means the current one.
    pub revision: i64,
    /// Maximum number of returned key-value pairs. 0 means no limit.
    pub limit: usize,
    /// Returns only the number of key-value pairs.
    pub count_only: bool,
    /// Returns key-value pairs without values. This reads only the index, except for the leases of pairs that
    /// have changed since the revision.
    pub keys_only: bool,
    /// Stops counting after this many keys once `limit` is reached, which bounds the work for a truncated
    /// range. 0 counts all keys. If [`RangeResult::count`] reaches this number, it is only a lower bound.
    pub count_max: usize,
    /// Maximum size of all key-value pairs, in bytes. A longer range is not read, and fails with
    /// [`Error::TooLong`]. Zero means no maximum.
    pub bytes_max: usize,
    /// Selects the key-value pairs to return. The others still count towards `limit` and
    /// [`RangeResult::count`]. It is ignored when a write transaction reads its own changes.
    pub filter: RevisionFilter,
    /// Returns only these of the pairs that pass the filter, still in key order.
    pub top: Option<Top>,
}

impl RangeOptions {
    pub(crate) fn limits(&self) -> VisitLimits {
        VisitLimits {
            visited: (self.limit > 0).then_some(self.limit),
            counted: (self.count_max > 0).then_some(self.count_max),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// Encoded `mvccpb.KeyValue`s, in byte order of key.
    pub kvs: Vec<Bytes>,
    /// Number of keys in the range. The limit does not affect it.
    pub count: i64,
    /// The store's current revision.
    pub revision: i64,
}

/// A source of stored key-value pairs by revision: the store, or a transaction that adds its own changes.
pub(crate) trait Fetch {
    /// Returns the records of `revisions`, in the same order, with `None` for a compacted one.
    fn all(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>>;
}

impl Fetch for Records {
    fn all(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>> {
        if revisions.len() > CACHED_MAX {
            return self.get_all(revisions);
        }
        self.get_and_cache(revisions)
    }
}

/// Which version of the key index a read sees.
#[derive(Clone, Copy, Debug)]
pub(crate) enum View {
    /// The state at a revision. 0 or less means the current one.
    At(i64),
    /// The newest state, including the open transaction's changes. The number is the revision to report.
    Pending(i64),
    /// The state that a [`Pin`](crate::Pin) keeps.
    Pinned(HistoryPoint),
}

impl View {
    /// Scans the keys in `range`, up to `limits`, and lets `each` accumulate them in a `T::default()`.
    /// Returns that value with the key count and the store's revision.
    pub(crate) fn visit<T: Default>(
        self,
        index: &Index,
        range: KeyRange<'_>,
        limits: VisitLimits,
        each: impl Fn(&mut T, &[u8], KeyState, Option<i64>),
    ) -> Result<(T, Visited)> {
        let mut state = T::default();
        let at = match self {
            View::At(revision) => revision,
            View::Pinned(point) => {
                let visited =
                    index.visit_pinned(range, point, limits, |key, key_state, lease| {
                        each(&mut state, key, key_state, lease)
                    })?;
                return Ok((state, visited));
            }
            View::Pending(current) => {
                let count = index.visit_latest(range, limits.visited, |key, key_state, lease| {
                    each(&mut state, key, key_state, Some(lease))
                });
                return Ok((state, Visited { count, current }));
            }
        };
        for _ in 1..VISITS {
            match index.visit(range, at, limits, false, |key, key_state, lease| {
                each(&mut state, key, key_state, lease)
            }) {
                Err(Error::Compacted { .. }) if at <= 0 => state = T::default(),
                visited => return visited.map(|visited| (state, visited)),
            }
        }
        let visited = index.visit(range, at, limits, true, |key, key_state, lease| {
            each(&mut state, key, key_state, lease)
        })?;
        Ok((state, visited))
    }

    /// Like [`visit`](View::visit), within the limits of `options`. `each` sees only the keys that
    /// `options.top` selects, and only their lengths, so that a selection need not copy them.
    pub(crate) fn visit_top<T: Default>(
        self,
        index: &Index,
        range: KeyRange<'_>,
        options: &RangeOptions,
        each: impl Fn(&mut T, usize, KeyState),
    ) -> Result<(T, Visited)> {
        let Some(top) = options.top else {
            return self.visit(index, range, options.limits(), |accumulator, key, state, _| {
                each(accumulator, key.len(), state)
            });
        };
        let (selection, visited) =
            self.select(index, range, options, top, |key, state, _| (key.len(), state))?;
        let mut accumulator = T::default();
        for (key_bytes, state) in selection.into_entries() {
            each(&mut accumulator, key_bytes, state);
        }
        Ok((accumulator, visited))
    }

    /// Selects the `top` keys of `range`, and keeps of each what `make_entry` returns.
    fn select<E>(
        self,
        index: &Index,
        range: KeyRange<'_>,
        options: &RangeOptions,
        top: Top,
        make_entry: impl Fn(&[u8], KeyState, Option<i64>) -> E,
    ) -> Result<(Selection<E>, Visited)> {
        self.visit(
            index,
            range,
            options.limits(),
            |selection: &mut Selection<E>, key, state, lease| {
                // A pending view does not apply the filter itself.
                if options.filter.passes(state.created, state.modified.main) {
                    selection.offer(top, state, || make_entry(key, state, lease));
                }
            },
        )
    }
}

/// Serves a range request: looks up the keys' revisions in `index`, and reads their values from `records`.
///
/// Fails with [`Error::Compacted`] or [`Error::FutureRevision`] if the revision cannot be read, with
/// [`Error::TooLong`] if the result is too large, or on a storage error.
pub(crate) fn range(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    options: &RangeOptions,
    records: &impl Fetch,
) -> Result<RangeResult> {
    let range = range.filtered(&options.filter);
    if options.count_only {
        let limits = VisitLimits { visited: Some(0), ..options.limits() };
        let ((), visited) = view.visit(index, range, limits, |(), _, _, _| {})?;
        return Ok(RangeResult {
            kvs: Vec::new(),
            count: visited.count,
            revision: visited.current,
        });
    }
    retry_if_compacted(|| {
        if options.keys_only {
            keys_only(index, view, range, options, records)
        } else {
            pairs(index, view, range, options, records)
        }
    })
}

/// Repeats a read if compaction removes a record during it.
pub(crate) fn retry_if_compacted<T>(mut read: impl FnMut() -> Result<Attempt<T>>) -> Result<T> {
    let mut missing = None;
    for _ in 0..ATTEMPTS {
        match read()? {
            Ok(result) => return Ok(result),
            Err(compacted) => missing = Some(compacted),
        }
    }
    let place = missing.map_or_else(String::new, |revision| format!("the record of {revision}"));
    Err(Error::corrupt(place, "the record is in the key index but missing from the data files"))
}

/// The result of one read attempt. `Err` holds the revision of a record that was compacted during the read.
pub(crate) type Attempt<T> = std::result::Result<T, Revision>;

/// The key-value pairs of a range as the index knows them, before their records are read.
#[derive(Default)]
pub(crate) struct Pairs {
    /// Their revisions, in order of key.
    pub(crate) revisions: Vec<Revision>,
    /// The length of each encoded key-value pair.
    pub(crate) lengths: Vec<u32>,
}

impl Pairs {
    pub(crate) fn bytes(&self) -> u64 {
        self.lengths.iter().map(|length| u64::from(*length)).sum()
    }
}

/// Returns the revisions of the key-value pairs in `range`.
pub(crate) fn revisions(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    options: &RangeOptions,
) -> Result<(Pairs, Visited)> {
    view.visit_top(index, range, options, |pairs: &mut Pairs, _, key_state| {
        pairs.revisions.push(key_state.modified);
        pairs.lengths.push(key_state.length);
    })
}

fn pairs(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    options: &RangeOptions,
    records: &impl Fetch,
) -> Result<Attempt<RangeResult>> {
    let (pairs, visited) = revisions(index, view, range, options)?;
    if options.bytes_max > 0 && pairs.bytes() > options.bytes_max as u64 {
        return Err(Error::TooLong);
    }
    fetch(pairs, visited, records)
}

/// Reads the values for the revisions that an index scan found. The inner result is `Err` if one of them has
/// been compacted since the scan.
pub(crate) fn fetch(
    Pairs { revisions, .. }: Pairs,
    Visited { count, current }: Visited,
    records: &impl Fetch,
) -> Result<Attempt<RangeResult>> {
    // `collect` reuses the allocation of the vector of records.
    let encoded_pairs = records.all(&revisions)?.into_iter().zip(revisions);
    let kvs: Attempt<_> = encoded_pairs.map(|(kv, at)| kv.ok_or(at)).collect();
    Ok(kvs.map(|kvs| RangeResult { kvs, count, revision: current }))
}

/// An encoded pair without its value, and its revision if its lease is unknown.
type EncodedKey = (Bytes, Option<Revision>);

/// Most bytes that such a pair needs beside its key.
const KEY_OVERHEAD_MAX: usize = 50;

/// Encodes a pair at the start of the empty `buffer`, and splits it off.
fn split_key(key: &[u8], state: KeyState, lease: Option<i64>, buffer: &mut BytesMut) -> EncodedKey {
    encode_key(key, state, buffer);
    encode_lease(lease.unwrap_or_default(), buffer);
    (buffer.split().freeze(), lease.is_none().then_some(state.modified))
}

/// The pairs of a keys-only read. They share blocks, because one growing buffer would need up to three times
/// the memory that is reserved for them.
#[derive(Default)]
struct EncodedKeys {
    /// The unused part of the last block.
    block: BytesMut,
    pairs: Vec<EncodedKey>,
}

impl EncodedKeys {
    fn push(&mut self, key: &[u8], key_state: KeyState, lease: Option<i64>) {
        const BLOCK_BYTES_MAX: usize = 64 << 10;
        let pair_bytes = key.len() + KEY_OVERHEAD_MAX;
        if self.block.capacity() < pair_bytes {
            let pairs = self.pairs.len().min(BLOCK_BYTES_MAX / pair_bytes).max(1);
            self.block = BytesMut::with_capacity(pairs * pair_bytes);
        }
        self.pairs.push(split_key(key, key_state, lease, &mut self.block));
    }
}

fn keys_only(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    options: &RangeOptions,
    records: &impl Fetch,
) -> Result<Attempt<RangeResult>> {
    let (pairs, Visited { count, current }) = match options.top {
        None => {
            let (keys, visited) = view.visit(index, range, options.limits(), EncodedKeys::push)?;
            (keys.pairs, visited)
        }
        Some(top) => {
            // These share no block, so a pair that is displaced frees its memory.
            let (selection, visited) =
                view.select(index, range, options, top, |key, state, lease| {
                    let mut buffer = BytesMut::with_capacity(key.len() + KEY_OVERHEAD_MAX);
                    split_key(key, state, lease, &mut buffer)
                })?;
            (selection.into_entries().collect(), visited)
        }
    };
    // The index has only the current lease of each key. Older ones are in the records.
    let older: Vec<Revision> = pairs.iter().filter_map(|(_, revision)| *revision).collect();
    let mut leases = match leases_at(&older, records)? {
        Ok(leases) => leases.into_iter(),
        Err(compacted) => return Ok(Err(compacted)),
    };
    let mut kvs = Vec::with_capacity(pairs.len());
    for (mut kv, older_revision) in pairs {
        if let Some(lease) = older_revision.and_then(|_| leases.next())
            && lease != 0
        {
            let mut whole = BytesMut::with_capacity(kv.len() + KEY_OVERHEAD_MAX);
            whole.put_slice(&kv);
            encode_lease(lease, &mut whole);
            kv = whole.freeze();
        }
        kvs.push(kv);
    }
    Ok(Ok(RangeResult { kvs, count, revision: current }))
}

/// Returns the leases of the key-value pairs that were put at `revisions`.
fn leases_at(revisions: &[Revision], records: &impl Fetch) -> Result<Attempt<Vec<i64>>> {
    /// Number of records that are read concurrently. All their values are in memory at the same time.
    const BATCH: usize = 8;
    let mut leases = Vec::with_capacity(revisions.len());
    for batch in revisions.chunks(BATCH) {
        for (record, revision) in records.all(batch)?.into_iter().zip(batch) {
            let Some(record) = record else {
                return Ok(Err(*revision));
            };
            let pair = KeyValue::decode(record).map_err(|error| {
                Error::corrupt(format!("the record of {revision}"), error.to_string())
            })?;
            leases.push(pair.lease);
        }
    }
    Ok(Ok(leases))
}

/// Writes a `KeyValue` without value and lease.
fn encode_key(key: &[u8], key_state: KeyState, buffer: &mut BytesMut) {
    encode_bytes(key, buffer);
    for (field, value) in
        [(2, key_state.created), (3, key_state.modified.main), (4, key_state.version)]
    {
        if value != 0 {
            buffer.put_u8(field << 3);
            encode_varint(value as u64, buffer);
        }
    }
}

/// Writes the lease of a `KeyValue`, which is its last field.
fn encode_lease(lease: i64, buffer: &mut BytesMut) {
    if lease != 0 {
        buffer.put_u8(6 << 3);
        encode_varint(lease as u64, buffer);
    }
}

fn encode_bytes(key: &[u8], buffer: &mut impl BufMut) {
    if !key.is_empty() {
        buffer.put_u8(1 << 3 | 2);
        encode_varint(key.len() as u64, buffer);
        buffer.put_slice(key);
    }
}

/// Returns the record of a deletion, which is a `KeyValue` with only a key.
pub(crate) fn encode_tombstone(key: &[u8]) -> Bytes {
    let mut buffer = Vec::with_capacity(1 + encoded_len_varint(key.len() as u64) + key.len());
    encode_bytes(key, &mut buffer);
    buffer.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hand_made_encodings_are_those_of_the_message() {
        let key = vec![b'k'; 300];
        let key_state =
            KeyState { modified: Revision::new(1 << 40, 2), created: 7, version: 300, length: 0 };
        let message = KeyValue {
            key: key.clone().into(),
            create_revision: 7,
            mod_revision: 1 << 40,
            version: 300,
            lease: -5,
            ..KeyValue::default()
        };
        let mut buffer = BytesMut::new();
        encode_key(&key, key_state, &mut buffer);
        encode_lease(-5, &mut buffer);
        assert_eq!(buffer, message.encode_to_vec());

        let message = KeyValue { key: key.clone().into(), ..KeyValue::default() };
        assert_eq!(encode_tombstone(&key), message.encode_to_vec());
    }
}
