//! Range requests on the store, on a pinned revision or inside a transaction.
//!
//! Key-value pairs are sent in their stored encoding. They are decoded only if the request sorts or filters
//! by something other than the key.
//!
//! Source: etcd `server/etcdserver/txn/range.go`.

use std::cmp::Ordering;

use bytes::{BufMut, Bytes, BytesMut};
use kvd_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use kvd_api::pb::etcdserverpb::{RangeRequest, ResponseHeader};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_mvcc::{
    Error, Pin, RangeOptions, RangeResult, RangeSize, Result, RevisionFilter, SortField, Store,
    Top, WriteTxn,
};
use prost::Message;

/// Largest limit for which the index selects the pairs of a sorted range. It takes about 100 bytes for each,
/// also while it only measures the range, and thus before any memory is reserved.
const TOP_COUNT_MAX: usize = 50_000;

/// Something that ranges can be read from: the store, a pinned revision or an open transaction.
pub trait View {
    /// Reads `[key, range_end)` in key order. Fails if the requested revision is compacted or in the future,
    /// or on a storage error.
    fn range(&self, key: &[u8], range_end: &[u8], options: &RangeOptions) -> Result<RangeResult>;
}

impl View for Store {
    fn range(&self, key: &[u8], range_end: &[u8], options: &RangeOptions) -> Result<RangeResult> {
        Store::range(self, key, range_end, options)
    }
}

/// Includes the writes that the transaction has made so far.
impl View for WriteTxn<'_> {
    fn range(&self, key: &[u8], range_end: &[u8], options: &RangeOptions) -> Result<RangeResult> {
        WriteTxn::range(self, key, range_end, options)
    }
}

/// Ignores the revision in `options`, because a `Pin` always reads the revision that it was created for.
impl View for Pin {
    fn range(&self, key: &[u8], range_end: &[u8], options: &RangeOptions) -> Result<RangeResult> {
        Pin::range(self, key, range_end, options)
    }
}

/// The store at one revision, for several reads that must be consistent.
pub struct Pinned<'a> {
    store: &'a Store,
    revision: i64,
}

impl<'a> Pinned<'a> {
    pub fn new(store: &'a Store) -> Pinned<'a> {
        Pinned { store, revision: store.current_revision() }
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }
}

impl View for Pinned<'_> {
    fn range(&self, key: &[u8], range_end: &[u8], options: &RangeOptions) -> Result<RangeResult> {
        let mut options = *options;
        if options.revision <= 0 {
            options.revision = self.revision;
        }
        if options.revision > self.revision {
            let requested = options.revision;
            return Err(Error::FutureRevision { requested, current: self.revision });
        }
        let mut result = self.store.range(key, range_end, &options)?;
        result.revision = self.revision;
        Ok(result)
    }
}

/// Executes a range request against `view`. The response header contains the view's current revision.
///
/// [`RangeResponse::count`] ignores the limit and the filters. If the request names a sort target
/// but no order, the limit applies before sorting, else after it.
///
/// Fails if the requested revision is compacted or in the future, or on a storage error.
///
/// Source: etcd `KV.Range`; `server/etcdserver/txn/range.go`, `executeRange`.
pub fn range(view: &(impl View + ?Sized), request: &RangeRequest) -> Result<RangeResponse> {
    range_within(view, request, RangeOptions::default())
}

/// Like [`range`], but fails with [`Error::TooLong`] if the result exceeds `bounds.bytes_max`. Keys beyond
/// the request's `limit` are counted only up to `bounds.count_max`. The other fields of `bounds` are ignored.
pub fn range_within(
    view: &(impl View + ?Sized),
    request: &RangeRequest,
    bounds: RangeOptions,
) -> Result<RangeResponse> {
    // A keys-only request that sorts by value must still read the values, and strip them after sorting.
    let strips_values = request.keys_only && request.sort_target == SortTarget::Value as i32;
    let options = RangeOptions {
        keys_only: request.keys_only && !strips_values,
        count_max: bounds.count_max,
        bytes_max: bounds.bytes_max,
        ..options_at_store(request)
    };
    let RangeResult { kvs, count, revision, .. } =
        view.range(&request.key, &request.range_end, &options)?;
    let mut kvs = arrange(kvs, request)?;
    let mut more = false;
    if let Ok(limit @ 1..) = usize::try_from(request.limit)
        && kvs.len() > limit
    {
        let is_small_part = kvs.len() / 4 >= limit;
        kvs.truncate(limit);
        if is_small_part {
            // The whole range was read. Without a copy, the response would keep its list and its buffers
            // alive, and a lock's waiters would each hold the whole queue.
            kvs = kvs.iter().map(|kv| Bytes::copy_from_slice(kv)).collect();
        }
        more = true;
    }
    if strips_values {
        for kv in &mut kvs {
            *kv = without_value(kv)?;
        }
    }
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    Ok(RangeResponse { header, kvs, more, count })
}

/// Returns true if the request's `limit` selects the first keys in ascending order, so that reading can stop
/// there.
///
/// That includes a request with a sort target but no sort order: like etcd, kvd then applies the limit first
/// and sorts afterwards.
pub fn is_default_order(request: &RangeRequest) -> bool {
    request.sort_order == SortOrder::None as i32
        || (request.sort_order == SortOrder::Ascend as i32
            && request.sort_target == SortTarget::Key as i32)
}

/// Returns true if the request filters pairs by create or mod revision.
pub fn has_revision_filters(request: &RangeRequest) -> bool {
    filter(request) != RevisionFilter::default()
}

fn filter(request: &RangeRequest) -> RevisionFilter {
    RevisionFilter {
        modified: (request.min_mod_revision, request.max_mod_revision),
        created: (request.min_create_revision, request.max_create_revision),
    }
}

pub fn options_at_store(request: &RangeRequest) -> RangeOptions {
    RangeOptions {
        revision: request.revision,
        limit: limit_at_store(request),
        count_only: request.count_only,
        filter: filter(request),
        top: top(request),
        ..RangeOptions::default()
    }
}

/// Returns true if the stored key-value pairs can be sent unchanged: in key order, unfiltered and with
/// values.
pub fn is_plain(request: &RangeRequest) -> bool {
    is_in_key_order(request)
        && !has_revision_filters(request)
        && !request.count_only
        && !request.keys_only
}

/// Returns true if the response lists its pairs in ascending key order.
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    is_default_order(request) && request.sort_target == SortTarget::Key as i32
}

/// Returns how many key-value pairs to read from the store, or 0 for all. Reading one more than the request's
/// limit reveals whether the response must set `more`.
fn limit_at_store(request: &RangeRequest) -> usize {
    if request.limit <= 0 || !is_default_order(request) || has_revision_filters(request) {
        return 0;
    }
    usize::try_from(request.limit).unwrap_or(usize::MAX).saturating_add(1)
}

/// Returns the pairs that the index can select for a request whose limit applies after sorting or filtering.
/// As in [`limit_at_store`], there is one more than the limit.
fn top(request: &RangeRequest) -> Option<Top> {
    let limit = usize::try_from(request.limit).ok()?;
    if !(1..=TOP_COUNT_MAX).contains(&limit) || limit_at_store(request) > 0 {
        return None;
    }
    let field = match request.sort_target() {
        SortTarget::Key => SortField::Key,
        SortTarget::Version => SortField::Version,
        SortTarget::Create => SortField::Created,
        SortTarget::Mod => SortField::Modified,
        SortTarget::Value => return None,
    };
    let is_descending = request.sort_order() == SortOrder::Descend;
    Some(Top { field, is_descending, count: limit + 1 })
}

/// Estimates how many bytes `request` reads. `size` gives the number and size of the key-value pairs in its
/// range. Values are left out if the request does not need them.
pub fn pair_bytes(request: &RangeRequest, size: RangeSize) -> u64 {
    /// Upper bound on the encoded size of a key-value pair's revisions, version and lease ID.
    const NUMBERS: u64 = 48;
    if request.keys_only && request.sort_target != SortTarget::Value as i32 {
        size.key_bytes + NUMBERS * size.pairs
    } else {
        size.bytes
    }
}

/// Decodes a key-value pair, and returns the smallest key that sorts after its key. The next page starts
/// there.
pub fn key_after(encoded: &Bytes) -> Result<Bytes> {
    let mut key = BytesMut::from(&decode(encoded)?.key[..]);
    key.put_u8(0);
    Ok(key.freeze())
}

/// Applies the request's revision filters and sort order to encoded key-value pairs, which arrive in key
/// order.
fn arrange(kvs: Vec<Bytes>, request: &RangeRequest) -> Result<Vec<Bytes>> {
    let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
    let order = match SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None) {
        SortOrder::None if target != SortTarget::Key => SortOrder::Ascend,
        order => order,
    };
    let is_sorted = target == SortTarget::Key && order != SortOrder::Descend;
    let is_filtered = has_revision_filters(request);
    if kvs.is_empty() || (is_sorted && !is_filtered) {
        return Ok(kvs);
    }
    let mut pairs = Vec::with_capacity(kvs.len());
    for encoded in kvs {
        let kv = decode(&encoded)?;
        if filter(request).passes(kv.create_revision, kv.mod_revision) {
            pairs.push((kv, encoded));
        }
    }
    // The sort is stable, so ties stay in ascending key order in both directions.
    match order {
        SortOrder::Descend => pairs.sort_by(|(a, _), (b, _)| compare(b, a, target)),
        SortOrder::Ascend | SortOrder::None if !is_sorted => {
            pairs.sort_by(|(a, _), (b, _)| compare(a, b, target));
        }
        SortOrder::Ascend | SortOrder::None => {}
    }
    Ok(pairs.into_iter().map(|(_, encoded)| encoded).collect())
}

fn compare(a: &KeyValue, b: &KeyValue, target: SortTarget) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

fn without_value(encoded: &Bytes) -> Result<Bytes> {
    let kv = KeyValue { value: Bytes::new(), ..decode(encoded)? };
    Ok(kv.encode_to_vec().into())
}

/// Decodes a stored key-value pair. Fails with [`Error::Corrupt`] if the bytes are invalid.
pub(super) fn decode(encoded: &Bytes) -> Result<KeyValue> {
    KeyValue::decode(encoded.clone()).map_err(|error| Error::Corrupt {
        place: "a stored key-value pair".to_owned(),
        problem: error.to_string(),
    })
}

#[cfg(test)]
mod tests;
