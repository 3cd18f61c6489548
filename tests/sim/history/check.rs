//! Applies the rules to a finished history.

use std::collections::{HashMap, VecDeque};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};

use super::model::{Change, Model, Response};

/// The keys that only recorded calls write.
///
/// A write without a response must be recognizable by its events. So it puts a value that no other call
/// puts, or it deletes a single key.
pub const PREFIX: &str = "shared/";
/// The revision of an empty store.
pub const EMPTY: i64 = 1;

#[derive(Clone, Debug)]
pub struct Call {
    pub request: Request,
    /// The highest revision that any client had seen when the call began.
    pub known_revision: i64,
    /// The revision in the header, and the response. `None` after an error or a timeout.
    pub outcome: Option<(i64, Response)>,
}

/// The calls, sorted by the way in which they get their place in the history.
#[derive(Default)]
struct Index<'a> {
    /// By the revision whose state they must return.
    reads: HashMap<i64, Vec<&'a Call>>,
    writes: HashMap<i64, &'a Call>,
    /// The writes without a response, oldest first, by the value that they put or the key that they delete.
    unanswered: HashMap<Bytes, VecDeque<&'a Call>>,
}

/// Checks `calls`, which are in the order in which they began. `revisions` has the events of each revision
/// after [`EMPTY`].
pub fn check(calls: &[Call], revisions: &[Vec<Change>]) -> Result<()> {
    let mut index = Index::default();
    for call in calls {
        index.add(call, EMPTY + revisions.len() as i64).with_context(|| describe(call))?;
    }
    let mut model = Model::default();
    index.check_reads(&mut model, EMPTY)?;
    for (revision, changes) in (EMPTY + 1..).zip(revisions) {
        match index.take_write(revision, changes)? {
            Some(call) => {
                check_write(&mut model, call, revision, changes).with_context(|| describe(call))?
            }
            None => apply_unrecorded(&mut model, revision, changes)?,
        }
        index.check_reads(&mut model, revision)?;
    }
    Ok(())
}

impl<'a> Index<'a> {
    fn add(&mut self, call: &'a Call, last_revision: i64) -> Result<()> {
        let Some((revision, response)) = &call.outcome else {
            if let Some(mark) = mark_of(&call.request) {
                self.unanswered.entry(mark.clone()).or_default().push_back(call);
            }
            return Ok(());
        };
        ensure!((EMPTY..=last_revision).contains(revision), "there is no revision {revision}");
        if response.has_written() {
            ensure!(*revision > EMPTY, "a write has the revision of the empty store");
            if let Some(other) = self.writes.insert(*revision, call) {
                bail!("two writes have the revision {revision}; the other is {}", describe(other));
            }
            return Ok(());
        }
        let (is_serializable, past_revision) = match &call.request {
            Request::RequestRange(range) => (range.serializable, range.revision),
            Request::RequestTxn(txn) => (is_serializable(txn), 0),
            _ => (false, 0),
        };
        ensure!(is_serializable || *revision >= call.known_revision, "a stale read");
        ensure!(past_revision <= *revision, "a read of a future revision");
        let read_revision = if past_revision > 0 { past_revision } else { *revision };
        self.reads.entry(read_revision).or_default().push(call);
        Ok(())
    }

    /// Returns the call that has caused `changes`, or `None` if an unrecorded client may have.
    fn take_write(&mut self, revision: i64, changes: &[Change]) -> Result<Option<&'a Call>> {
        if let Some(call) = self.writes.remove(&revision) {
            return Ok(Some(call));
        }
        if !changes.iter().any(|it| it.key().starts_with(PREFIX.as_bytes())) {
            return Ok(None);
        }
        let value = changes.iter().find_map(|change| match change {
            Change::Put(pair) => Some(&pair.value),
            Change::Delete(_) => None,
        });
        let calls = self.unanswered.get_mut(value.unwrap_or(changes[0].key()));
        let call = calls.and_then(VecDeque::pop_front);
        call.map(Some).with_context(|| format!("no call explains revision {revision}: {changes:?}"))
    }

    fn check_reads(&self, model: &mut Model, revision: i64) -> Result<()> {
        for call in self.reads.get(&revision).into_iter().flatten() {
            let (expected, _) = model.execute(&call.request, revision + 1);
            check_response(call, &expected).with_context(|| describe(call))?;
        }
        Ok(())
    }
}

/// A transaction may be stale only if it is empty, or if it has operations and all are serializable ranges.
fn is_serializable(txn: &TxnRequest) -> bool {
    if txn.success.is_empty() && txn.failure.is_empty() {
        return txn.compare.is_empty();
    }
    let mut requests = txn.success.iter().chain(&txn.failure).map(|it| &it.request);
    requests.all(|it| matches!(it, Some(Request::RequestRange(range)) if range.serializable))
}

/// Returns the first value that a request puts, or the key of a plain delete.
fn mark_of(request: &Request) -> Option<&Bytes> {
    match request {
        Request::RequestRange(_) => None,
        Request::RequestPut(put) => Some(&put.value),
        Request::RequestDeleteRange(delete) => Some(&delete.key),
        Request::RequestTxn(txn) => {
            let requests = txn.success.iter().chain(&txn.failure).flat_map(|it| &it.request);
            requests.filter(|it| !matches!(it, Request::RequestDeleteRange(_))).find_map(mark_of)
        }
    }
}

fn check_write(model: &mut Model, call: &Call, revision: i64, changes: &[Change]) -> Result<()> {
    ensure!(revision > call.known_revision, "a write has the revision {revision} from its past");
    let (response, expected) = model.execute(&call.request, revision);
    check_response(call, &response)?;
    ensure!(
        changes == expected,
        "revision {revision} has the events {changes:?}, not {expected:?}"
    );
    Ok(())
}

fn check_response(call: &Call, expected: &Response) -> Result<()> {
    let is_equal = call.outcome.as_ref().is_none_or(|(_, response)| response == expected);
    ensure!(is_equal, "the response differs from the state, which gives {expected:?}");
    Ok(())
}

/// Applies the events of a client that records no calls, or of a lease that ends.
fn apply_unrecorded(model: &mut Model, revision: i64, changes: &[Change]) -> Result<()> {
    for change in changes {
        let key = change.key().clone();
        let request = match change {
            Change::Put(pair) => Request::RequestPut(PutRequest {
                key,
                value: pair.value.clone(),
                lease: pair.lease,
                ..PutRequest::default()
            }),
            Change::Delete(_) => {
                Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
            }
        };
        let (_, expected) = model.execute(&request, revision);
        ensure!(
            expected == std::slice::from_ref(change),
            "revision {revision} has the event {change:?}, not {expected:?}"
        );
    }
    Ok(())
}

/// Describes a call with its keys and values, which the `Debug` of a request hides.
fn describe(call: &Call) -> String {
    let Call { request, known_revision, outcome } = call;
    let mark = mark_of(request);
    format!("{request:?} ({mark:?}), begun after revision {known_revision}, returned {outcome:?}")
}
