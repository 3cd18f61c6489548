//! Computes the net change that the writes of a transaction make below each metered prefix.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
use kvd_mvcc::{Store, Usage, Writer};

use crate::state::apply::txn::covers;

/// An operation that changes keys.
#[derive(Clone, Copy, Debug)]
pub(in crate::state::apply) enum Write<'a> {
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
}

impl Write<'_> {
    fn deletes(&self, key: &[u8]) -> bool {
        matches!(self, Write::Delete(delete) if covers(&delete.key, &delete.range_end, key))
    }

    fn touches(&self, key: &[u8]) -> bool {
        self.deletes(key) || matches!(self, Write::Put(put) if put.key == key)
    }
}

/// A put, with the length of its key and value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Put<'a> {
    pub(super) key: &'a [u8],
    /// `None` if the key does not exist.
    pub(super) size_before: Option<u64>,
    pub(super) size: u64,
}

/// The effect of a transaction on one prefix.
#[derive(Debug)]
pub(super) struct Forecast<'a> {
    pub(super) before: Usage,
    /// The keys and bytes afterwards.
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) puts: Vec<Put<'a>>,
}

/// Returns the effect on each metered prefix that has a put.
pub(super) fn forecast<'a>(
    writer: &Writer,
    store: &Store,
    writes: &[Write<'a>],
) -> BTreeMap<Bytes, Forecast<'a>> {
    let mut forecasts = BTreeMap::new();
    for (place, write) in writes.iter().enumerate() {
        let Write::Put(request) = write else { continue };
        for (prefix, before) in store.usages_over(&request.key) {
            let forecast = forecasts.entry(prefix).or_insert(Forecast {
                before,
                keys: before.keys,
                bytes: before.bytes,
                puts: Vec::new(),
            });
            let put = measure(writer, request);
            forecast.puts.push(put);
            if !writes[place + 1..].iter().any(|it| it.touches(put.key)) {
                forecast.keys += 1;
                forecast.bytes += put.size;
            }
        }
    }
    if forecasts.is_empty() {
        return forecasts;
    }
    // The first write that touches an existing key removes its old pair.
    for (place, write) in writes.iter().enumerate() {
        let (key, range_end) = match write {
            Write::Put(put) => (&put.key, &[][..]),
            Write::Delete(delete) => (&delete.key, &delete.range_end[..]),
        };
        writer.visit_sizes(key, range_end, |key, size| {
            let mut over = forecasts
                .iter_mut()
                .filter(|(it, _)| key.starts_with(it))
                .peekable();
            if over.peek().is_some() && !writes[..place].iter().any(|it| it.touches(key)) {
                for (_, forecast) in over {
                    forecast.keys -= 1;
                    forecast.bytes -= size;
                }
            }
        });
    }
    forecasts
}

fn measure<'a>(writer: &Writer, request: &'a PutRequest) -> Put<'a> {
    let mut size_before = None;
    writer.visit_sizes(&request.key, &[], |_, size| size_before = Some(size));
    let given = (request.key.len() + request.value.len()) as u64;
    Put {
        key: &request.key,
        size_before,
        size: size_before
            .filter(|_| request.ignore_value)
            .unwrap_or(given),
    }
}
