//! Clients that read, write and compact a few keys. The [`History`] checks their responses.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kvd_tests::requests;
use kvd_tests::workload::{SHORT_TIMEOUT, Way};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::history::{History, PREFIX};
use crate::watchers::Goal;

/// Number of keys. Their names have one digit.
const KEYS: u32 = 8;
/// A reader's timeout. It is longer than most pauses, so that the reader sees responses from before a pause.
const LONG_TIMEOUT: Duration = Duration::from_secs(8);
/// Most revisions by which a compaction, a read of the past or a comparison goes back.
const PAST: i64 = 60;

pub struct Caller {
    ways: Vec<Way>,
    random: StdRng,
    history: Arc<History>,
    goal: Arc<Goal>,
}

fn key(number: u32) -> Bytes {
    format!("{PREFIX}{number}").into()
}

fn operations(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect()
}

impl Caller {
    pub fn new(ways: &[Way], seed: u64, history: &Arc<History>, goal: &Arc<Goal>) -> Caller {
        Caller {
            ways: ways.to_vec(),
            random: StdRng::seed_from_u64(seed),
            history: Arc::clone(history),
            goal: Arc::clone(goal),
        }
    }

    /// Makes all kinds of calls until clients must stop.
    pub async fn read_and_write(self, pause: Duration) {
        self.repeat(Caller::draw_request, pause, SHORT_TIMEOUT).await;
    }

    /// Makes linearizable reads until clients must stop, and waits for a member that is paused or cut off.
    pub async fn read(self, pause: Duration) {
        self.repeat(Caller::draw_read, pause, LONG_TIMEOUT).await;
    }

    /// Stays with a member until a call fails.
    async fn repeat(
        mut self,
        draw: fn(&mut Caller) -> Request,
        pause: Duration,
        patience: Duration,
    ) {
        while let Some(channel) = self.connect().await {
            while !self.goal.is_over() {
                sleep(pause.mul_f64(self.random.random_range(0.0..2.0))).await;
                let request = draw(&mut self);
                if self.history.call(&channel, request, patience).await.is_none() {
                    break;
                }
            }
        }
    }

    /// Compacts until clients must stop. Then watches the compacted revision, whose events must remain even
    /// if they are deletions.
    pub async fn compact(mut self) {
        while let Some(channel) = self.connect().await {
            let revision = match self.history.last_deletion() {
                Some(revision) if self.random.random() => revision,
                _ => self.draw_past_revision().max(2),
            };
            let physical = self.random.random();
            let compaction = async {
                self.history.compact(&channel, revision, physical).await?;
                self.history.watch(&channel, revision - 1, revision).await
            };
            // Faults and earlier compactions make it fail. The history keeps any violation.
            drop(timeout(LONG_TIMEOUT, compaction).await);
            sleep(Duration::from_millis(self.random.random_range(0..3_000))).await;
        }
    }

    /// Connects to any member. Returns `None` if clients must stop.
    async fn connect(&mut self) -> Option<Channel> {
        while !self.goal.is_over() {
            let way = &self.ways[self.random.random_range(0..self.ways.len())];
            if let Ok(Ok(channel)) = timeout(SHORT_TIMEOUT, way()).await {
                return Some(channel);
            }
            sleep(Duration::from_millis(100)).await;
        }
        None
    }

    fn draw_read(&mut self) -> Request {
        if self.random.random_ratio(3, 4) {
            return Request::RequestRange(self.draw_range());
        }
        Request::RequestTxn(TxnRequest {
            compare: vec![self.draw_comparison()],
            ..Default::default()
        })
    }

    fn draw_request(&mut self) -> Request {
        let key = key(self.random.random_range(0..KEYS));
        let prev_kv = self.random.random();
        match self.random.random_range(0..20) {
            0..5 => Request::RequestPut(PutRequest {
                key,
                value: self.draw_value(),
                prev_kv,
                ..PutRequest::default()
            }),
            5..7 => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                prev_kv,
                ..Default::default()
            }),
            7..14 => Request::RequestTxn(self.draw_txn()),
            _ => Request::RequestRange(RangeRequest {
                serializable: self.random.random_ratio(1, 3),
                revision: if self.random.random() { self.draw_past_revision() } else { 0 },
                ..self.draw_range()
            }),
        }
    }

    /// Returns a value that no other call writes.
    fn draw_value(&mut self) -> Bytes {
        format!("{:016x}", self.random.random::<u64>()).into()
    }

    /// Prefers recent revisions, which are less often compacted.
    fn draw_past_revision(&mut self) -> i64 {
        let age = self.random.random::<f64>().powi(3) * PAST as f64;
        (self.history.known_revision() - age as i64).max(1)
    }

    fn draw_range(&mut self) -> RangeRequest {
        let first = self.random.random_range(0..KEYS);
        let range = match self.random.random_range(0..3) {
            0 => return requests::get(key(first)),
            1 => requests::range(key(first), key(self.random.random_range(first..KEYS) + 1)),
            _ => requests::range(key(0), key(KEYS)),
        };
        RangeRequest {
            limit: if self.random.random_ratio(1, 4) { self.random.random_range(1..5) } else { 0 },
            keys_only: self.random.random_ratio(1, 8),
            count_only: self.random.random_ratio(1, 8),
            ..range
        }
    }

    fn draw_txn(&mut self) -> TxnRequest {
        let value = self.draw_value();
        let comparisons = self.random.random_range(0..3);
        let mut txn = TxnRequest {
            compare: (0..comparisons).map(|_| self.draw_comparison()).collect(),
            success: operations([self.draw_txn_read(), self.draw_txn_read()]),
            failure: operations([self.draw_txn_read()]),
        };
        // The writes go between reads, which must see the state before and after them.
        if self.random.random_ratio(5, 6) {
            txn.success.splice(1..1, operations(self.draw_writes(&value)));
            if self.random.random() {
                txn.failure.splice(0..0, operations(self.draw_writes(&value)));
            }
        }
        txn
    }

    fn draw_txn_read(&mut self) -> Request {
        Request::RequestRange(RangeRequest {
            serializable: self.random.random(),
            ..self.draw_range()
        })
    }

    /// Returns puts of one or two keys, and sometimes the deletion of the keys between them.
    fn draw_writes(&mut self, value: &Bytes) -> Vec<Request> {
        let first = self.random.random_range(0..KEYS);
        let last = self.random.random_range(first..KEYS);
        let prev_kv = self.random.random();
        let put = |number| {
            let value = value.clone();
            Request::RequestPut(PutRequest {
                key: key(number),
                value,
                prev_kv,
                ..Default::default()
            })
        };
        let mut writes = vec![put(last)];
        if last > first + 1 && self.random.random() {
            let delete = DeleteRangeRequest { key: key(first + 1), range_end: key(last), prev_kv };
            writes.push(Request::RequestDeleteRange(delete));
        }
        writes.extend((first < last).then(|| put(first)));
        writes
    }

    fn draw_comparison(&mut self) -> Compare {
        let revision = self.draw_past_revision();
        let (target, operand) = match self.random.random_range(0..4) {
            0 => (CompareTarget::Mod, TargetUnion::ModRevision(revision)),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(revision)),
            2 => (CompareTarget::Version, TargetUnion::Version(self.random.random_range(0..3))),
            _ => (CompareTarget::Value, TargetUnion::Value(self.draw_value())),
        };
        let results = [
            CompareResult::Less,
            CompareResult::Greater,
            CompareResult::Equal,
            CompareResult::NotEqual,
        ];
        Compare {
            key: key(self.random.random_range(0..KEYS)),
            target: target.into(),
            target_union: Some(operand),
            result: results[self.random.random_range(0..results.len())].into(),
            ..Compare::default()
        }
    }
}
