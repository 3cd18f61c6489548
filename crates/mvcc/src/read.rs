//! Reads ranges of keys at a revision.
//!
//! The index returns the revisions, and the records are read after its lock is released. A
//! compaction may remove one of them in between. The range is then read again. Either the compacted
//! revision is then above the requested one, or there is a newer state to return.

use bytes::{BufMut, Bytes, BytesMut};
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::error::{Error, Result};
use crate::index::key_index::KeyState;
use crate::index::{Index, KeyRange, Place, RevisionFilter, VisitLimits, Visited};
use crate::revision::Revision;
use crate::storage::records::Records;

/// Number of tries to read a range if compaction removes records at the same time.
const ATTEMPTS: usize = 8;
/// Number of tries to visit the current state if compactions overtake the visit. The last one holds
/// the lock of the index all the time.
const VISITS: usize = 4;

/// Maximum number of pairs of a range that are added to the value cache. More would evict what is read
/// often.
const CACHED_MAX: usize = 64;

/// Options for reading a range of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeOptions {
    /// The revision to read at. 0 or less means the current one.
    pub revision: i64,
    /// Maximum number of returned pairs. 0 means no limit.
    pub limit: usize,
    /// Returns only the number of pairs.
    pub count_only: bool,
    /// Returns pairs without values. This reads only the index, except for the leases of pairs that
    /// have changed since the revision.
    pub keys_only: bool,
    /// Number of keys after which counting stops, once the limit is reached. 0 counts all keys. It
    /// limits the work for a truncated range. If [`RangeResult::count`] is at least this number, it
    /// is a lower bound.
    pub count_max: usize,
    /// Maximum size of all pairs, in bytes. A longer range is not read, and fails with
    /// [`Error::TooLong`]. Zero means no maximum.
    pub bytes_max: usize,
    /// The pairs that are read. The others count for the limit and for [`RangeResult::count`]. A
    /// transaction that writes ignores it.
    pub filter: RevisionFilter,
}

impl RangeOptions {
    pub(crate) fn most(&self) -> VisitLimits {
        VisitLimits {
            visited: (self.limit > 0).then_some(self.limit),
            counted: (self.count_max > 0).then_some(self.count_max),
        }
    }
}

/// The result of reading a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// Encoded `mvccpb.KeyValue`s, in byte order of key.
    pub kvs: Vec<Bytes>,
    /// Number of keys in the range. The limit does not affect it.
    pub count: i64,
    /// The store's current revision.
    pub revision: i64,
}

/// The source of a range's records.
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

/// The state of the index to read.
#[derive(Clone, Copy, Debug)]
pub(crate) enum View {
    /// The state at a revision. 0 or less means the current one.
    At(i64),
    /// The current state with all of the writer's changes, which have this revision.
    Pending(i64),
    /// The state that a [`Pin`](crate::Pin) keeps.
    Pinned(Place),
}

impl View {
    /// Visits the range's keys. `each` adds each key to the returned state, up to the limits in
    /// `most`.
    pub(crate) fn visit<T: Default>(
        self,
        index: &Index,
        range: KeyRange<'_>,
        most: VisitLimits,
        each: impl Fn(&mut T, &[u8], KeyState, Option<i64>),
    ) -> Result<(T, Visited)> {
        let mut state = T::default();
        let at = match self {
            View::At(revision) => revision,
            View::Pinned(place) => {
                let visited = index.visit_pinned(range, place, most, |key, key_state, lease| {
                    each(&mut state, key, key_state, lease)
                })?;
                return Ok((state, visited));
            }
            View::Pending(current) => {
                let count = index.visit_latest(range, most.visited, |key, key_state, lease| {
                    each(&mut state, key, key_state, Some(lease))
                });
                return Ok((state, Visited { count, current }));
            }
        };
        for _ in 1..VISITS {
            match index.visit(range, at, most, false, |key, key_state, lease| {
                each(&mut state, key, key_state, lease)
            }) {
                Err(Error::Compacted { .. }) if at <= 0 => state = T::default(),
                visited => return visited.map(|visited| (state, visited)),
            }
        }
        let visited = index.visit(range, at, most, true, |key, key_state, lease| {
            each(&mut state, key, key_state, lease)
        })?;
        Ok((state, visited))
    }
}

/// Reads `range` from `records`.
///
/// Errors: [`Error::Compacted`], [`Error::FutureRevision`], [`Error::TooLong`], and those of
/// `records`.
pub(crate) fn range(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    options: &RangeOptions,
    records: &impl Fetch,
) -> Result<RangeResult> {
    let mut most = options.most();
    let range = range.filtered(&options.filter);
    if options.count_only {
        most.visited = Some(0);
        let ((), visited) = view.visit(index, range, most, |(), _, _, _| {})?;
        let Visited { count, current } = visited;
        return Ok(RangeResult { kvs: Vec::new(), count, revision: current });
    }
    retry_if_compacted(|| {
        if options.keys_only {
            keys_only(index, view, range, most, records)
        } else {
            pairs(index, view, range, most, options.bytes_max, records)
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
    Err(Error::corrupt(place, "the segments do not have it, but the index does"))
}

/// The result of a range, or the revision of a record that a compaction has just removed.
pub(crate) type Attempt<T> = std::result::Result<T, Revision>;

/// The pairs of a range, before they are read.
#[derive(Default)]
pub(crate) struct Pairs {
    /// Their revisions, in order of key.
    pub(crate) revisions: Vec<Revision>,
    /// The length of each encoded pair.
    pub(crate) lengths: Vec<u32>,
}

impl Pairs {
    /// Total size of the encoded pairs.
    pub(crate) fn bytes(&self) -> u64 {
        self.lengths.iter().map(|length| u64::from(*length)).sum()
    }
}

/// Returns the revisions of the pairs in `range`.
pub(crate) fn revisions(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    most: VisitLimits,
) -> Result<(Pairs, Visited)> {
    view.visit(index, range, most, |pairs: &mut Pairs, _, key_state, _| {
        pairs.revisions.push(key_state.modified);
        pairs.lengths.push(key_state.length);
    })
}

fn pairs(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    most: VisitLimits,
    bytes_max: usize,
    records: &impl Fetch,
) -> Result<Attempt<RangeResult>> {
    let (pairs, visited) = revisions(index, view, range, most)?;
    if bytes_max > 0 && pairs.bytes() > bytes_max as u64 {
        return Err(Error::TooLong);
    }
    fetch(pairs, visited, records)
}

/// Reads the pairs from `records`.
pub(crate) fn fetch(
    Pairs { revisions, .. }: Pairs,
    Visited { count, current }: Visited,
    records: &impl Fetch,
) -> Result<Attempt<RangeResult>> {
    // Collecting reuses the memory of the records' vector.
    let encoded_pairs = records.all(&revisions)?.into_iter().zip(revisions);
    let kvs: Attempt<_> = encoded_pairs.map(|(kv, at)| kv.ok_or(at)).collect();
    Ok(kvs.map(|kvs| RangeResult { kvs, count, revision: current }))
}

fn keys_only(
    index: &Index,
    view: View,
    range: KeyRange<'_>,
    most: VisitLimits,
    records: &impl Fetch,
) -> Result<Attempt<RangeResult>> {
    let ((buffer, ends), Visited { count, current }) = view.visit(
        index,
        range,
        most,
        |(buffer, ends): &mut (BytesMut, Vec<_>), key, key_state, lease| {
            encode_key(key, key_state, buffer);
            encode_lease(lease.unwrap_or_default(), buffer);
            ends.push((buffer.len(), lease.is_none().then_some(key_state.modified)));
        },
    )?;
    let buffer = buffer.freeze();
    let mut kvs = Vec::with_capacity(ends.len());
    let mut start = 0;
    // The index has only the current lease of each key. Older ones are in the records.
    let older: Vec<Revision> = ends.iter().filter_map(|(_, revision)| *revision).collect();
    let mut leases = match leases_at(&older, records)? {
        Ok(leases) => leases.into_iter(),
        Err(compacted) => return Ok(Err(compacted)),
    };
    for (end, older_revision) in ends {
        let mut kv = buffer.slice(start..end);
        start = end;
        if let Some(lease) = older_revision.and_then(|_| leases.next()) {
            let mut whole = BytesMut::from(kv);
            encode_lease(lease, &mut whole);
            kv = whole.freeze();
        }
        kvs.push(kv);
    }
    Ok(Ok(RangeResult { kvs, count, revision: current }))
}

/// Returns the leases of the pairs that were put at `revisions`.
fn leases_at(revisions: &[Revision], records: &impl Fetch) -> Result<Attempt<Vec<i64>>> {
    /// Number of overlapping reads. Their values are in memory together.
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
