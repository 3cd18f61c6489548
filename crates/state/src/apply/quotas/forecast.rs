//! Computes how a transaction would change the usage of each prefix that has a quota.
//!
//! Nested transactions can contain thousands of writes, so no step may compare every write with every other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use kvd_api::folders::prefix_end;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
use kvd_mvcc::{Store, Usage, Writer};

use crate::apply::v2;

/// An operation that changes keys.
#[derive(Clone, Copy, Debug)]
pub(in crate::apply) enum Write<'a> {
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
}

/// A half-open key range, `[start, end)`. For a single key, `end` is that key followed by a zero byte.
type Span = (Vec<u8>, Vec<u8>);

/// Returns the range of keys that a deletion covers, or `None` if that range is empty.
fn span(delete: &DeleteRangeRequest) -> Option<Span> {
    let end = match &delete.range_end[..] {
        [] => [&delete.key[..], &[0]].concat(),
        // A `range_end` of `\0` means no upper bound. Stop where the v2 API's keys begin: no quota covers
        // them.
        [0] => v2::PREFIX.to_vec(),
        end => end.to_vec(),
    };
    (delete.key < end).then(|| (delete.key.to_vec(), end))
}

/// A put, with the combined size of key and value in bytes before and after it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Put<'a> {
    pub(super) key: &'a [u8],
    /// The size of the key and its old value in bytes, or `None` if the put creates the key.
    pub(super) size_before: Option<u64>,
    pub(super) size: u64,
}

/// Predicts how many keys and bytes one prefix will hold after a transaction, for checking its quota.
#[derive(Debug)]
pub(super) struct Forecast<'a> {
    pub(super) before: Usage,
    /// The number of keys under the prefix after the transaction. `bytes` is their total size.
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) puts: Vec<Put<'a>>,
}

/// Predicts the key count and size after `writes` for each prefix whose size is tracked for a quota. Omits
/// prefixes that receive no put.
pub(super) fn forecast<'a>(
    writer: &Writer,
    store: &Store,
    writes: &[Write<'a>],
) -> BTreeMap<Bytes, Forecast<'a>> {
    let mut forecasts = BTreeMap::new();
    for write in writes {
        let Write::Put(request) = write else { continue };
        for (prefix, before) in store.usages_over(&request.key) {
            let forecast = forecasts.entry(prefix).or_insert(Forecast {
                before,
                keys: before.keys,
                bytes: before.bytes,
                puts: Vec::new(),
            });
            forecast.puts.push(measure(writer, request));
        }
    }
    if forecasts.is_empty() {
        return forecasts;
    }
    let (surviving, deleted) = net_writes(writes);
    for (prefix, forecast) in &mut forecasts {
        // If a key is put several times, collecting into a map keeps only the last put.
        let puts: BTreeMap<_, _> = forecast.puts.iter().map(|put| (put.key, put)).collect();
        for put in puts.values() {
            let size = surviving.contains(put.key).then_some(put.size);
            forecast.keys =
                forecast.keys + u64::from(size.is_some()) - u64::from(put.size_before.is_some());
            forecast.bytes = forecast.bytes + size.unwrap_or(0) - put.size_before.unwrap_or(0);
        }
        let prefix_end = prefix_end(prefix);
        for (start, end) in &deleted {
            let start = start.as_slice().max(prefix);
            let end = end.as_slice().min(&prefix_end);
            if start < end {
                writer.visit_sizes(start, end, |key, size| {
                    if !puts.contains_key(key) {
                        forecast.keys -= 1;
                        forecast.bytes -= size;
                    }
                });
            }
        }
    }
    forecasts
}

/// Reduces a transaction's `writes` to their net effect. Returns the keys that are put and not deleted
/// afterwards, and the deleted ranges, merged so that they do not overlap.
fn net_writes<'a>(writes: &[Write<'a>]) -> (BTreeSet<&'a [u8]>, Vec<Span>) {
    let mut surviving = BTreeSet::<&[u8]>::new();
    let mut deleted = Vec::new();
    for write in writes {
        match write {
            Write::Put(put) => _ = surviving.insert(&put.key),
            Write::Delete(delete) => {
                let Some((start, end)) = span(delete) else {
                    continue;
                };
                let bounds = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
                while let Some(key) = surviving.range::<[u8], _>(bounds).next().copied() {
                    surviving.remove(key);
                }
                deleted.push((start, end));
            }
        }
    }
    deleted.sort();
    deleted.dedup_by(|(start, end), (_, earlier_end)| {
        let overlaps = start <= earlier_end;
        if overlaps && end > earlier_end {
            std::mem::swap(end, earlier_end);
        }
        overlaps
    });
    (surviving, deleted)
}

fn measure<'a>(writer: &Writer, request: &'a PutRequest) -> Put<'a> {
    let mut size_before = None;
    writer.visit_sizes(&request.key, &[], |_, size| size_before = Some(size));
    let given = (request.key.len() + request.value.len()) as u64;
    Put {
        key: &request.key,
        size_before,
        size: match size_before {
            Some(size) if request.ignore_value => size,
            _ => given,
        },
    }
}

#[cfg(test)]
mod tests {
    use kvd_mvcc::{EngineKind, Options};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20))]

        #[test]
        fn a_forecast_is_the_usage_after_the_writes(
            txns in prop::collection::vec(
                prop::collection::vec((0..3_u8, "[ab]{1,4}", "[ab]{0,3}|\\x00"), 1..6),
                30,
            ),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let options = Options { engine: EngineKind::Memory, ..Options::default() };
            let (store, mut writer) = kvd_mvcc::open(dir.path(), options).unwrap();
            prop_assert!(writer.count_prefix(b"a") && writer.count_prefix(b"ab"));
            for ops in txns {
                let requests = ops.into_iter().map(|(kind, key, other)| {
                    let (key, other) = (Bytes::from(key), Bytes::from(other));
                    match kind {
                        0 => Err(DeleteRangeRequest { key, range_end: other, prev_kv: false }),
                        _ => Ok(PutRequest { key, value: other, ..PutRequest::default() }),
                    }
                });
                let requests: Vec<_> = requests.collect();
                let writes = requests.iter().map(|it| it.as_ref().map_or_else(Write::Delete, Write::Put));
                let forecasts = forecast(&writer, &store, &writes.collect::<Vec<_>>());
                let mut txn = writer.txn();
                for request in requests.clone() {
                    match request {
                        Ok(put) => drop(txn.put(put.key, put.value, 0).unwrap()),
                        Err(it) => drop(txn.delete_range(&it.key, &it.range_end, false).unwrap()),
                    }
                }
                txn.end();
                for (prefix, forecast) in forecasts {
                    let usage = store.usage(&prefix).unwrap();
                    prop_assert_eq!((forecast.keys, forecast.bytes), (usage.keys, usage.bytes));
                }
            }
        }
    }
}
