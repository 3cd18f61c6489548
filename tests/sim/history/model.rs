//! A key-value store without history, which answers as etcd does. It shares no code with kvd's store.
//!
//! It supports the options that the clients of the simulation use.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, TargetUnion};
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest};
use kvd_api::pb::mvccpb::KeyValue;

/// A response without its header.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    Range { pairs: Vec<KeyValue>, count: i64, more: bool },
    Put { previous: Option<KeyValue> },
    Delete { count: i64, previous: Vec<KeyValue> },
    Txn { succeeded: bool, responses: Vec<Response> },
}

impl Response {
    /// Reports whether the request has created a revision.
    pub fn has_written(&self) -> bool {
        match self {
            Response::Range { .. } => false,
            Response::Put { .. } => true,
            Response::Delete { count, .. } => *count > 0,
            Response::Txn { responses, .. } => responses.iter().any(Response::has_written),
        }
    }
}

/// The event of one key.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    Put(KeyValue),
    Delete(Bytes),
}

impl Change {
    pub fn key(&self) -> &Bytes {
        match self {
            Change::Put(pair) => &pair.key,
            Change::Delete(key) => key,
        }
    }
}

#[derive(Default)]
pub struct Model {
    pairs: BTreeMap<Bytes, KeyValue>,
}

impl Model {
    /// Executes a request whose writes get `revision`. Returns its response and its events.
    pub fn execute(&mut self, request: &Request, revision: i64) -> (Response, Vec<Change>) {
        match request {
            Request::RequestRange(range) => (self.range(range), Vec::new()),
            Request::RequestPut(put) => self.put(put, revision),
            Request::RequestDeleteRange(delete) => self.delete(delete),
            Request::RequestTxn(txn) => {
                let succeeded = txn.compare.iter().all(|it| self.holds(it));
                let branch = if succeeded { &txn.success } else { &txn.failure };
                let requests = branch.iter().flat_map(|it| &it.request);
                let (responses, changes): (_, Vec<_>) =
                    requests.map(|it| self.execute(it, revision)).unzip();
                (Response::Txn { succeeded, responses }, changes.concat())
            }
        }
    }

    fn select(&self, key: &Bytes, end: &Bytes) -> Vec<KeyValue> {
        let end = match &end[..] {
            [] => Bound::Included(key),
            [0] => Bound::Unbounded,
            _ => Bound::Excluded(end),
        };
        let pairs = self.pairs.range::<Bytes, _>((Bound::Included(key), end));
        pairs.map(|(_, pair)| pair.clone()).collect()
    }

    fn range(&self, request: &RangeRequest) -> Response {
        let mut pairs = self.select(&request.key, &request.range_end);
        let count = pairs.len() as i64;
        if request.count_only {
            pairs.clear();
        }
        let more = request.limit > 0 && pairs.len() as i64 > request.limit;
        if more {
            pairs.truncate(request.limit as usize);
        }
        if request.keys_only {
            pairs.iter_mut().for_each(|pair| pair.value.clear());
        }
        Response::Range { pairs, count, more }
    }

    fn put(&mut self, request: &PutRequest, revision: i64) -> (Response, Vec<Change>) {
        let previous = self.pairs.remove(&request.key);
        let pair = KeyValue {
            key: request.key.clone(),
            value: request.value.clone(),
            lease: request.lease,
            create_revision: previous.as_ref().map_or(revision, |it| it.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(1, |it| it.version + 1),
        };
        self.pairs.insert(pair.key.clone(), pair.clone());
        (Response::Put { previous: previous.filter(|_| request.prev_kv) }, vec![Change::Put(pair)])
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> (Response, Vec<Change>) {
        let mut previous = self.select(&request.key, &request.range_end);
        let mut changes = Vec::new();
        for pair in &previous {
            self.pairs.remove(&pair.key);
            changes.push(Change::Delete(pair.key.clone()));
        }
        if !request.prev_kv {
            previous.clear();
        }
        (Response::Delete { count: changes.len() as i64, previous }, changes)
    }

    fn holds(&self, compare: &Compare) -> bool {
        let missing = KeyValue::default();
        let pair = self.pairs.get(&compare.key).unwrap_or(&missing);
        let order = match &compare.target_union {
            Some(TargetUnion::Version(version)) => pair.version.cmp(version),
            Some(TargetUnion::CreateRevision(revision)) => pair.create_revision.cmp(revision),
            Some(TargetUnion::ModRevision(revision)) => pair.mod_revision.cmp(revision),
            Some(TargetUnion::Lease(lease)) => pair.lease.cmp(lease),
            Some(TargetUnion::Value(value)) if pair.version > 0 => pair.value.cmp(value),
            // No comparison holds for the value of a missing key.
            _ => return false,
        };
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        }
    }
}
