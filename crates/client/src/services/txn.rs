//! Transactions: conditions and two lists of operations, one of which runs as one revision.
//!
//! Source: etcd `KV.Txn`; `client/v3/txn.go`, `compare.go`.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{
    Compare as PbCompare, DeleteRangeResponse, PutResponse, RequestOp, TxnRequest, TxnResponse,
};
use tonic::Code;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::retry::Rule;
use crate::services::kv::{DeleteOptions, GetOptions, GetResponse, PutOptions, copied};

/// A condition on a key, or with [`Compare::range_end`] on every key of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a condition does nothing outside of a transaction"]
pub struct Compare {
    compare: PbCompare,
}

/// The left-hand side of a [`Compare`].
#[derive(Clone, Debug)]
#[must_use = "a comparison lacks its right-hand side"]
pub struct CompareBuilder<T> {
    key: Bytes,
    target: CompareTarget,
    union: fn(T) -> TargetUnion,
}

impl Compare {
    /// Compares the number of changes since the key was created. It is 0 if the key does not exist.
    pub fn version(key: impl AsRef<[u8]>) -> CompareBuilder<i64> {
        Self::on(key, CompareTarget::Version, TargetUnion::Version)
    }

    /// Compares the revision that created the key. It is 0 if the key does not exist.
    pub fn create_revision(key: impl AsRef<[u8]>) -> CompareBuilder<i64> {
        Self::on(key, CompareTarget::Create, TargetUnion::CreateRevision)
    }

    /// Compares the revision that last changed the key. It is 0 if the key does not exist.
    pub fn mod_revision(key: impl AsRef<[u8]>) -> CompareBuilder<i64> {
        Self::on(key, CompareTarget::Mod, TargetUnion::ModRevision)
    }

    /// Compares the value byte by byte. The condition is false if the key does not exist.
    pub fn value(key: impl AsRef<[u8]>) -> CompareBuilder<Bytes> {
        Self::on(key, CompareTarget::Value, TargetUnion::Value)
    }

    /// Compares the ID of the lease. It is 0 if the key has none.
    pub fn lease(key: impl AsRef<[u8]>) -> CompareBuilder<i64> {
        Self::on(key, CompareTarget::Lease, TargetUnion::Lease)
    }

    fn on<T>(
        key: impl AsRef<[u8]>,
        target: CompareTarget,
        union: fn(T) -> TargetUnion,
    ) -> CompareBuilder<T> {
        CompareBuilder { key: copied(key), target, union }
    }

    /// Extends the condition to every key in `[key, end)`.
    pub fn range_end(mut self, end: impl AsRef<[u8]>) -> Self {
        self.compare.range_end = copied(end);
        self
    }
}

impl<T> CompareBuilder<T> {
    /// Is true if the left side is equal to `right`.
    pub fn equal(self, right: impl Into<T>) -> Compare {
        self.with(CompareResult::Equal, right)
    }

    /// Is true if the left side differs from `right`.
    pub fn not_equal(self, right: impl Into<T>) -> Compare {
        self.with(CompareResult::NotEqual, right)
    }

    /// Is true if the left side is greater than `right`.
    pub fn greater(self, right: impl Into<T>) -> Compare {
        self.with(CompareResult::Greater, right)
    }

    /// Is true if the left side is less than `right`.
    pub fn less(self, right: impl Into<T>) -> Compare {
        self.with(CompareResult::Less, right)
    }

    /// Is true if the left side has the relation `result` to `right`.
    pub fn with(self, result: CompareResult, right: impl Into<T>) -> Compare {
        Compare {
            compare: PbCompare {
                result: result.into(),
                target: self.target.into(),
                key: self.key,
                range_end: Bytes::new(),
                target_union: Some((self.union)(right.into())),
            },
        }
    }
}

/// An operation, for a transaction or for [`Client::run`].
#[derive(Clone, Debug, PartialEq)]
#[must_use = "an operation does nothing until it is sent"]
pub struct Op {
    request: Request,
}

impl Op {
    /// Returns a get.
    pub fn get(key: impl AsRef<[u8]>, options: GetOptions) -> Self {
        Op { request: Request::RequestRange(options.into_request(key)) }
    }

    /// Returns a put.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, options: PutOptions) -> Self {
        Op { request: Request::RequestPut(options.into_request(key, value)) }
    }

    /// Returns a delete.
    pub fn delete(key: impl AsRef<[u8]>, options: DeleteOptions) -> Self {
        Op { request: Request::RequestDeleteRange(options.into_request(key)) }
    }

    /// Returns a nested transaction.
    pub fn txn(txn: Txn) -> Self {
        Op { request: Request::RequestTxn(txn.into_request()) }
    }
}

/// The response of [`Client::run`].
#[derive(Clone, Debug, PartialEq)]
pub enum OpResponse {
    /// The response to [`Op::get`].
    Get(GetResponse),
    /// The response to [`Op::put`].
    Put(PutResponse),
    /// The response to [`Op::delete`].
    Delete(DeleteRangeResponse),
    /// The response to [`Op::txn`].
    Txn(TxnResponse),
}

/// A transaction. It runs the first list of operations if all conditions are true, otherwise the
/// second.
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use = "a transaction does nothing until it is sent"]
pub struct Txn {
    when: Vec<Compare>,
    then: Vec<Op>,
    otherwise: Vec<Op>,
}

impl Txn {
    /// Returns a transaction without conditions, which succeeds, and without operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds conditions.
    pub fn when(mut self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.when.extend(conditions);
        self
    }

    /// Adds operations for the case that all conditions are true.
    pub fn and_then(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.then.extend(ops);
        self
    }

    /// Adds operations for the case that a condition is false.
    pub fn or_else(mut self, ops: impl IntoIterator<Item = Op>) -> Self {
        self.otherwise.extend(ops);
        self
    }

    /// Converts the transaction into etcd's message.
    pub fn into_request(self) -> TxnRequest {
        TxnRequest {
            compare: self.when.into_iter().map(|one| one.compare).collect(),
            success: wrap_ops(self.then),
            failure: wrap_ops(self.otherwise),
        }
    }

    /// Returns the rule for sending it again: a transaction without writes may be repeated.
    fn rule(&self) -> Rule {
        if self
            .then
            .iter()
            .chain(&self.otherwise)
            .all(|op| matches!(op.request, Request::RequestRange(_)))
        {
            Rule::Repeatable
        } else {
            Rule::AtMostOnce
        }
    }
}

fn wrap_ops(list: Vec<Op>) -> Vec<RequestOp> {
    list.into_iter().map(|op| RequestOp { request: Some(op.request) }).collect()
}

impl From<TxnRequest> for Txn {
    /// Takes over etcd's message. Leaves out empty operations.
    fn from(request: TxnRequest) -> Txn {
        let compares = request.compare.into_iter();
        Txn {
            when: compares.map(|compare| Compare { compare }).collect(),
            then: unwrap_ops(request.success),
            otherwise: unwrap_ops(request.failure),
        }
    }
}

fn unwrap_ops(list: Vec<RequestOp>) -> Vec<Op> {
    list.into_iter().filter_map(|op| op.request).map(|request| Op { request }).collect()
}

impl Client {
    /// Runs a transaction. Its writes are on disk on a majority when this returns.
    ///
    /// Source: etcd `KV.Txn`.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse> {
        let rule = txn.rule();
        self.txn_under(rule, txn).await
    }

    /// Runs a transaction that may safely arrive twice or late.
    pub(crate) async fn txn_repeatably(&self, txn: Txn) -> Result<TxnResponse> {
        self.txn_under(Rule::Repeatable, txn).await
    }

    async fn txn_under(&self, rule: Rule, txn: Txn) -> Result<TxnResponse> {
        let mut request = txn.into_request();
        if !self.space().is_whole() {
            self.space().enter_txn(&mut request);
        }
        let mut response = self
            .unary(rule, request, |channel, request| {
                let mut stub = self.kv_stub(channel);
                async move { stub.txn(request).await }
            })
            .await?;
        if !self.space().is_whole() {
            self.space().leave_txn(&mut response)?;
        }
        Ok(response)
    }

    /// Runs one operation as a transaction of its own.
    pub async fn run(&self, op: Op) -> Result<OpResponse> {
        // All kinds take the same path, also within a namespace.
        let answer = self.txn(Txn::new().and_then([op])).await?;
        let header = answer.header;
        let response = answer.responses.into_iter().next();
        Ok(match response.and_then(|one| one.response) {
            Some(Response::ResponseRange(mut range)) => {
                range.header = range.header.or(header);
                OpResponse::Get(range.try_into()?)
            }
            Some(Response::ResponsePut(mut put)) => {
                put.header = put.header.or(header);
                OpResponse::Put(put)
            }
            Some(Response::ResponseDeleteRange(mut delete)) => {
                delete.header = delete.header.or(header);
                OpResponse::Delete(delete)
            }
            Some(Response::ResponseTxn(mut txn)) => {
                txn.header = txn.header.or(header);
                OpResponse::Txn(txn)
            }
            None => {
                return Err(Error::Etcd {
                    code: Code::Internal,
                    message: "the server's transaction response contains no result".to_owned(),
                });
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_transaction_without_writes_may_be_repeated() {
        let get = || Op::get("a", GetOptions::new());
        let put = || Op::put("a", "1", PutOptions::new());
        assert_eq!(Txn::new().and_then([get()]).or_else([get()]).rule(), Rule::Repeatable);
        assert_eq!(Txn::new().and_then([get()]).or_else([put()]).rule(), Rule::AtMostOnce);
        let nested = Op::txn(Txn::new().and_then([put()]));
        assert_eq!(Txn::new().and_then([nested]).rule(), Rule::AtMostOnce);
    }

    #[test]
    fn compares_become_etcds_message() {
        let request = Txn::new()
            .when([Compare::value("a").not_equal("x"), Compare::lease("b").less(7).range_end("c")])
            .into_request();
        let value = &request.compare[0];
        assert_eq!(value.result(), CompareResult::NotEqual);
        assert_eq!(value.target(), CompareTarget::Value);
        assert_eq!(value.target_union, Some(TargetUnion::Value("x".into())));
        let lease = &request.compare[1];
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(7)));
        assert_eq!(&lease.range_end[..], b"c");
    }
}
