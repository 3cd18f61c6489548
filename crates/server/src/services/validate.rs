//! Validates KV requests before they are proposed or read.
//!
//! The rules, their order and the errors are etcd's. Clients recognise errors by their text, and
//! scripts rely on the order if a request has two mistakes.
//!
//! A transaction is checked in two passes. The first checks keys, options and size. The second finds keys
//! that one execution would write twice; it is expensive, but the first pass bounds its work.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/key.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kvd_state::apply::{has_revision_filters, is_default_order, v2};

/// Maximum nesting depth of transactions, including the outermost.
///
/// Every member must decode the log entry, and the decoder rejects messages nested more than 100 deep. Each
/// transaction level uses two of those, so this limit ensures that every accepted transaction can be applied.
///
/// Differs from etcd, where only `max-txn-ops` limits the nesting.
pub const TXN_DEPTH_MAX: usize = 32;

/// Rejects an empty key, and unknown values for the sort order or target.
pub fn range(request: &RangeRequest) -> Result<(), WireError> {
    if request.key.is_empty() {
        return Err(WireError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(WireError::InvalidSortOption);
    }
    Ok(())
}

/// Like [`range`], but also rejects sorting and revision filters, because results are streamed in key order.
pub fn range_stream(request: &RangeRequest) -> Result<(), WireError> {
    range(request)?;
    if !is_default_order(request) {
        return Err(WireError::RangeStreamSort);
    }
    if has_revision_filters(request) {
        return Err(WireError::RangeStreamFilter);
    }
    Ok(())
}

/// Rejects an empty key, a key reserved for the v2 API, and a value or lease that the request also asks to
/// ignore.
pub fn put(request: &PutRequest) -> Result<(), WireError> {
    if request.key.is_empty() {
        return Err(WireError::EmptyKey);
    }
    if v2::is_reserved(&request.key) {
        return Err(WireError::ReservedKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(WireError::ValueIsProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(WireError::LeaseIsProvided);
    }
    Ok(())
}

pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), WireError> {
    if request.key.is_empty() {
        return Err(WireError::EmptyKey);
    }
    Ok(())
}

/// Checks a transaction and all operations in it.
///
/// `ops_max` limits the compares and the operations of each branch. For a nested transaction it is
/// reduced by the length of its parent's longest list.
///
/// Fails if there are too many operations, the nesting exceeds [`TXN_DEPTH_MAX`], an operation is empty or
/// invalid, or one execution would write a key twice.
pub fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), WireError> {
    txn_ops(request, ops_max, TXN_DEPTH_MAX)?;
    writes(&request.success)?;
    writes(&request.failure)?;
    Ok(())
}

fn txn_ops(request: &TxnRequest, ops_max: usize, depth_left: usize) -> Result<(), WireError> {
    let largest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(ops_left) = ops_max.checked_sub(largest) else {
        return Err(WireError::TooManyOps);
    };
    let Some(depth_left) = depth_left.checked_sub(1) else {
        return Err(WireError::TxnTooDeep);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(WireError::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(inner)) => range(inner)?,
            Some(Request::RequestPut(inner)) => put(inner)?,
            Some(Request::RequestDeleteRange(inner)) => delete_range(inner)?,
            Some(Request::RequestTxn(inner)) => txn_ops(inner, ops_left, depth_left)?,
            // This error is misleading for an empty operation, but it is what etcd returns.
            None => return Err(WireError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a list of operations writes, nested transactions included.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: RangeSet<'a>,
}

impl<'a> Writes<'a> {
    /// Records a put, and fails if its key is already put or deleted. Keys in `excused` may repeat, because
    /// they come from the other branch of the same nested transaction.
    fn add_put(&mut self, key: &'a [u8], excused: &BTreeSet<&[u8]>) -> Result<(), WireError> {
        let is_duplicate = !self.puts.insert(key) && !excused.contains(key);
        if is_duplicate || self.deletes.contains(key) {
            return Err(WireError::DuplicateKey);
        }
        Ok(())
    }
}

/// Collects the writes of `ops`. Fails if one execution would put a key twice, or both put and delete it.
///
/// A delete directly in `ops` conflicts with a put of its key in any nested transaction. Between nested
/// transactions the order matters, as in etcd: a put after a sibling's delete is refused, but one before it
/// passes.
fn writes(ops: &[RequestOp]) -> Result<Writes<'_>, WireError> {
    let mut writes = Writes::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            writes.deletes.insert(&delete.key, &delete.range_end);
        }
    }
    let nobody = BTreeSet::new();
    for op in ops {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            let success = self::writes(&txn.success)?;
            let failure = self::writes(&txn.failure)?;
            for key in &success.puts {
                writes.add_put(key, &nobody)?;
            }
            for key in &failure.puts {
                writes.add_put(key, &success.puts)?;
            }
            writes.deletes.append(success.deletes);
            writes.deletes.append(failure.deletes);
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            writes.add_put(&put.key, &nobody)?;
        }
    }
    Ok(writes)
}

/// A set of disjoint half-open key ranges, indexed by their first key.
#[derive(Default)]
struct RangeSet<'a>(BTreeMap<&'a [u8], End<'a>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End<'a> {
    /// The range holds only its first key.
    OneKey,
    /// The range ends before this key.
    Before(&'a [u8]),
}

impl<'a> RangeSet<'a> {
    /// Adds `[key, range_end)`. An empty `range_end` means `key` alone.
    ///
    /// A range that ends before it starts is empty. Elsewhere, the end `\0` means all keys from `key` on, but
    /// etcd's check treats it as an ordinary end, so such a delete never conflicts with a put.
    fn insert(&mut self, key: &'a [u8], range_end: &'a [u8]) {
        if range_end.is_empty() {
            if !self.contains(key) {
                self.0.insert(key, End::OneKey);
            }
            return;
        }
        if range_end <= key {
            return;
        }
        let mut begin = key;
        let mut end = range_end;
        if let Some((&before, &End::Before(before_end))) = self.last_at_or_before(key)
            && before_end >= key
        {
            begin = before;
            end = end.max(before_end);
        }
        let swallowed: Vec<&[u8]> = self
            .0
            .range::<[u8], _>((Bound::Included(begin), Bound::Excluded(end)))
            .map(|(&begin, &inner)| {
                if let End::Before(inner_end) = inner {
                    end = end.max(inner_end);
                }
                begin
            })
            .collect();
        for key in swallowed {
            self.0.remove(key);
        }
        self.0.insert(begin, End::Before(end));
    }

    fn append(&mut self, other: RangeSet<'a>) {
        for (begin, end) in other.0 {
            match end {
                End::OneKey => self.insert(begin, &[]),
                End::Before(end) => self.insert(begin, end),
            }
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        match self.last_at_or_before(key) {
            Some((&begin, End::OneKey)) => begin == key,
            Some((_, End::Before(end))) => key < *end,
            None => false,
        }
    }

    fn last_at_or_before(&self, key: &[u8]) -> Option<(&&'a [u8], &End<'a>)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

#[cfg(test)]
mod tests;
