//! Get, put, delete and compact.
//!
//! Source: etcd `KV` service; `client/v3/op.go` for the options.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeStreamResponse, ResponseHeader,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::namespace::prefix_end;
use crate::retry::{Rule, stream_error};
use crate::{SortOrder, SortTarget};

/// The keys of an operation, relative to its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Span {
    /// The key alone.
    #[default]
    Key,
    /// The keys from the key up to this one, exclusive. An empty end means the key alone.
    Range(Bytes),
    /// All keys that begin with the key. An empty key means all keys.
    Prefix,
    /// All keys from the key on. An empty key means all keys.
    FromKey,
}

impl Span {
    /// Returns the `key` and `range_end` of etcd's messages.
    pub fn bounds(&self, key: Bytes) -> (Bytes, Bytes) {
        const ZERO: Bytes = Bytes::from_static(&[0]);
        match self {
            Span::Key => (key, Bytes::new()),
            Span::Range(end) => (key, end.clone()),
            Span::Prefix | Span::FromKey if key.is_empty() => (ZERO, ZERO),
            Span::Prefix => {
                let end = prefix_end(&key);
                (key, end)
            }
            Span::FromKey => (key, ZERO),
        }
    }
}

/// Copies a key or value.
pub(crate) fn copied(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Options of a get. The default reads one key at the current revision, linearizable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetOptions {
    span: Span,
    request: RangeRequest,
}

impl GetOptions {
    /// Reads one key at the current revision, linearizable.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the keys.
    pub fn span(mut self, span: Span) -> Self {
        self.span = span;
        self
    }

    /// Selects all keys that begin with the key.
    pub fn prefix(self) -> Self {
        self.span(Span::Prefix)
    }

    /// Selects all keys from the key on.
    pub fn from_key(self) -> Self {
        self.span(Span::FromKey)
    }

    /// Selects the keys in `[key, end)`.
    pub fn range(self, end: impl AsRef<[u8]>) -> Self {
        self.span(Span::Range(copied(end)))
    }

    /// Limits the number of pairs. 0 means all.
    pub fn limit(mut self, pairs_max: i64) -> Self {
        self.request.limit = pairs_max;
        self
    }

    /// Reads at this revision. 0 means the current one.
    pub fn revision(mut self, revision: i64) -> Self {
        self.request.revision = revision;
        self
    }

    /// Sorts the pairs. Ascending by key is the order of the store and costs nothing.
    pub fn sort(mut self, target: SortTarget, order: SortOrder) -> Self {
        let natural = target == SortTarget::Key && order == SortOrder::Ascend;
        let order = if natural { SortOrder::None } else { order };
        self.request.sort_target = target.into();
        self.request.sort_order = order.into();
        self
    }

    /// Lets the member answer from its own state, which may be stale.
    pub fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    pub fn count_only(mut self) -> Self {
        self.request.count_only = true;
        self
    }

    /// Omits keys that were last changed before this revision.
    pub fn min_mod_revision(mut self, revision: i64) -> Self {
        self.request.min_mod_revision = revision;
        self
    }

    /// Omits keys that were last changed after this revision.
    pub fn max_mod_revision(mut self, revision: i64) -> Self {
        self.request.max_mod_revision = revision;
        self
    }

    /// Omits keys that were created before this revision.
    pub fn min_create_revision(mut self, revision: i64) -> Self {
        self.request.min_create_revision = revision;
        self
    }

    /// Omits keys that were created after this revision.
    pub fn max_create_revision(mut self, revision: i64) -> Self {
        self.request.max_create_revision = revision;
        self
    }

    /// Converts the options into etcd's message.
    pub fn into_request(self, key: impl AsRef<[u8]>) -> RangeRequest {
        let (key, range_end) = self.span.bounds(copied(key));
        RangeRequest { key, range_end, ..self.request }
    }
}

/// Options of a put.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    request: PutRequest,
}

impl PutOptions {
    /// Puts without a lease and without the previous pair in the response.
    pub fn new() -> Self {
        Self::default()
    }

    /// Attaches the key to a lease, by its ID.
    pub fn lease(mut self, lease_id: i64) -> Self {
        self.request.lease = lease_id;
        self
    }

    /// Returns the pair that was replaced.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Keeps the stored value. The given value must be empty.
    pub fn ignore_value(mut self) -> Self {
        self.request.ignore_value = true;
        self
    }

    /// Keeps the key's lease.
    pub fn ignore_lease(mut self) -> Self {
        self.request.ignore_lease = true;
        self
    }

    /// Converts the options into etcd's message.
    pub fn into_request(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PutRequest {
        PutRequest { key: copied(key), value: copied(value), ..self.request }
    }
}

/// Options of a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    span: Span,
    prev_kv: bool,
}

impl DeleteOptions {
    /// Deletes one key, without previous pairs in the response.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects the keys.
    pub fn span(mut self, span: Span) -> Self {
        self.span = span;
        self
    }

    /// Selects all keys that begin with the key.
    pub fn prefix(self) -> Self {
        self.span(Span::Prefix)
    }

    /// Selects all keys from the key on.
    pub fn from_key(self) -> Self {
        self.span(Span::FromKey)
    }

    /// Selects the keys in `[key, end)`.
    pub fn range(self, end: impl AsRef<[u8]>) -> Self {
        self.span(Span::Range(copied(end)))
    }

    /// Returns the pairs that were deleted.
    pub fn prev_kv(mut self) -> Self {
        self.prev_kv = true;
        self
    }

    /// Converts the options into etcd's message.
    pub fn into_request(self, key: impl AsRef<[u8]>) -> DeleteRangeRequest {
        let (key, range_end) = self.span.bounds(copied(key));
        DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv }
    }
}

/// The response to a get.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GetResponse {
    /// The member that answered, and the current revision of the store.
    pub header: Option<ResponseHeader>,
    /// The pairs in the requested order.
    pub kvs: Vec<KeyValue>,
    /// True if the limit cut pairs off.
    pub more: bool,
    /// The number of selected keys, regardless of the limit.
    pub count: i64,
}

impl TryFrom<RangeResponse> for GetResponse {
    type Error = Error;

    fn try_from(wire: RangeResponse) -> Result<Self> {
        let kvs = wire.decode_kvs()?;
        Ok(GetResponse { header: wire.header, kvs, more: wire.more, count: wire.count })
    }
}

impl Client {
    /// Returns the value of a key, or `None` if there is no such key.
    pub async fn value(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let response = self.get(key, GetOptions::new()).await?;
        Ok(response.kvs.into_iter().next().map(|kv| kv.value))
    }

    /// Stores a value as [`Client::put`] does, without options.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put(key, value, PutOptions::new()).await.map(drop)
    }

    /// Reads pairs.
    ///
    /// Source: etcd `KV.Range`.
    pub async fn get(&self, key: impl AsRef<[u8]>, options: GetOptions) -> Result<GetResponse> {
        self.range(options.into_request(key)).await?.try_into()
    }

    /// Reads pairs as [`Client::get`] does, but leaves them encoded.
    pub async fn range(&self, mut request: RangeRequest) -> Result<RangeResponse> {
        self.space().enter(&mut request.key, &mut request.range_end);
        let mut response = self
            .unary(Rule::Repeatable, request, |channel, request| {
                let mut stub = self.kv_stub(channel);
                async move { stub.range(request).await }
            })
            .await?;
        self.space().leave_range(&mut response)?;
        Ok(response)
    }

    /// Reads as [`Client::range`] does, but in pieces, for answers that are too large for one
    /// message. All pieces are read at one revision.
    ///
    /// Source: etcd `KV.RangeStream` (3.7).
    pub async fn range_streamed(&self, request: RangeRequest) -> Result<RangeResponse> {
        let deadline = self.deadline();
        let mut stream = self.range_stream(request).await?;
        let mut whole = RangeResponse::default();
        loop {
            let next = timeout_at(deadline, stream.message()).await;
            let piece = match next {
                Err(_) => return Err(Error::DeadlineExceeded),
                Ok(Err(status)) => {
                    let endpoints: Vec<&str> = self.endpoints().collect();
                    return Err(stream_error(status, &endpoints.join(","), deadline));
                }
                Ok(Ok(None)) => {
                    self.space().leave_range(&mut whole)?;
                    return Ok(whole);
                }
                Ok(Ok(Some(piece))) => piece,
            };
            let Some(part) = piece.range_response else {
                continue;
            };
            whole.kvs.extend(part.kvs);
            if part.header.is_some() {
                whole.header = part.header;
                whole.more = part.more;
                whole.count = part.count;
            }
        }
    }

    /// Opens a stream of pieces. The last one has the header, `more` and `count`. Keys include the
    /// prefix of the client's [namespace](Client::namespace).
    pub async fn range_stream(
        &self,
        mut request: RangeRequest,
    ) -> Result<Streaming<RangeStreamResponse>> {
        self.space().enter(&mut request.key, &mut request.range_end);
        self.unary(Rule::Repeatable, request, |channel, request| {
            let mut stub = self.kv_stub(channel);
            async move { stub.range_stream(request).await }
        })
        .await
    }

    /// Stores a value. It is on disk on a majority when this returns.
    ///
    /// Source: etcd `KV.Put`.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: PutOptions,
    ) -> Result<PutResponse> {
        self.put_request(options.into_request(key, value)).await
    }

    /// Stores a value as [`Client::put`] does.
    pub async fn put_request(&self, mut request: PutRequest) -> Result<PutResponse> {
        self.space().enter_key(&mut request.key);
        let mut response = self
            .unary(Rule::AtMostOnce, request, |channel, request| {
                let mut stub = self.kv_stub(channel);
                async move { stub.put(request).await }
            })
            .await?;
        self.space().leave_pairs(&mut response.prev_kv);
        Ok(response)
    }

    /// Deletes keys. The deletion is on disk on a majority when this returns.
    ///
    /// Source: etcd `KV.DeleteRange`.
    pub async fn delete(
        &self,
        key: impl AsRef<[u8]>,
        options: DeleteOptions,
    ) -> Result<DeleteRangeResponse> {
        self.delete_request(options.into_request(key)).await
    }

    /// Deletes keys as [`Client::delete`] does.
    pub async fn delete_request(
        &self,
        mut request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse> {
        self.space().enter(&mut request.key, &mut request.range_end);
        let mut response = self
            .unary(Rule::AtMostOnce, request, |channel, request| {
                let mut stub = self.kv_stub(channel);
                async move { stub.delete_range(request).await }
            })
            .await?;
        self.space().leave_pairs(&mut response.prev_kvs);
        Ok(response)
    }

    /// Removes the history below `revision`. With `physical` it waits until the member that answers
    /// has removed it from its disk.
    ///
    /// Source: etcd `KV.Compact`.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<CompactionResponse> {
        let request = CompactionRequest { revision, physical };
        self.unary(Rule::AtMostOnce, request, |channel, request| {
            let mut stub = self.kv_stub(channel);
            async move { stub.compact(request).await }
        })
        .await
    }

    /// Returns the deadline of a request that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_become_key_and_range_end() {
        let whole: (Bytes, Bytes) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        assert_eq!(Span::Prefix.bounds(Bytes::new()), whole);
        assert_eq!(Span::FromKey.bounds(Bytes::new()), whole);
        assert_eq!(Span::FromKey.bounds("a".into()), ("a".into(), Bytes::from_static(b"\0")));
        assert_eq!(Span::Range("b".into()).bounds("a".into()), ("a".into(), "b".into()));
        assert_eq!(Span::Key.bounds("a".into()), ("a".into(), Bytes::new()));
    }

    #[test]
    fn ascending_by_key_is_not_asked_for() {
        let request = GetOptions::new().sort(SortTarget::Key, SortOrder::Ascend).into_request("a");
        assert_eq!(request.sort_order(), SortOrder::None);
        let request = GetOptions::new().sort(SortTarget::Mod, SortOrder::Ascend).into_request("a");
        assert_eq!(request.sort_order(), SortOrder::Ascend);
    }
}
