//! The load of Kubernetes' storage layer: each client creates and updates objects of its own by
//! transaction, and eight watchers get every change with the value before.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    Compare, PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use kvd_api::wire::WatchResponse;
use kvd_tests::requests;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Streaming;

use crate::secure::Connection;
use crate::servers::Cluster;

/// Watchers, as of the caches of API servers.
const WATCHERS: usize = 8;
/// Objects of each client.
const OBJECTS: usize = 20;
/// Bytes of an object.
const OBJECT: usize = 2048;

/// Watches a prefix from member `number`. The watch ends with the returned future.
pub async fn watch(
    cluster: &Cluster,
    number: usize,
    prefix: &str,
) -> Result<impl Future<Output = ()> + Send + use<>> {
    let mut responses = open_watch(cluster, number, prefix).await?;
    Ok(async move { while let Ok(Some(_)) = responses.message().await {} })
}

/// Returns the events of a prefix from member `number`, each with the value before.
pub async fn open_watch(
    cluster: &Cluster,
    number: usize,
    prefix: &str,
) -> Result<Streaming<WatchResponse>> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: Bytes::copy_from_slice(prefix.as_bytes()),
            range_end: prefix_end(prefix)?,
            prev_kv: true,
            ..WatchCreateRequest::default()
        })),
    };
    let requests = tokio_stream::iter([create]).chain(tokio_stream::pending());
    let mut client =
        WatchClient::new(cluster.connect(number).await?).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await?.into_inner();
    responses.message().await?.context("the stream ended")?;
    Ok(responses)
}

/// Returns the end of the range of keys that start with `prefix`.
///
/// # Errors
/// When the prefix is empty.
pub fn prefix_end(prefix: &str) -> Result<Bytes> {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().context("a prefix")? += 1;
    Ok(end.into())
}

/// Watches all objects until the result is dropped.
pub async fn watch_all(cluster: &Cluster) -> Result<JoinSet<()>> {
    let mut watchers = JoinSet::new();
    for number in 0..WATCHERS {
        watchers.spawn(watch(cluster, number, "key/registry/").await?);
    }
    Ok(watchers)
}

/// The objects of one client.
pub struct Objects {
    client: u64,
    /// The revision of each object, or 0 before it is created.
    revisions: [i64; OBJECTS],
}

impl Objects {
    /// Names the objects of a client.
    pub fn new(client: u64) -> Objects {
        Objects { client, revisions: [0; OBJECTS] }
    }

    /// Creates or updates an object, if nobody else has.
    ///
    /// # Errors
    /// When the request fails, or somebody else has changed the object.
    pub async fn update(&mut self, kv: &mut KvClient<Connection>, number: usize) -> Result<()> {
        let object = number % OBJECTS;
        let key = Bytes::from(format!("key/registry/pods/default/pod-{}-{object:04}", self.client));
        let put = PutRequest {
            key: key.clone(),
            value: Bytes::from(vec![b'v'; OBJECT]),
            ..PutRequest::default()
        };
        let request = replace(&key, self.revisions[object], Op::RequestPut(put));
        let reply = kv.txn(request).await?.into_inner();
        ensure!(reply.succeeded, "somebody else changed {key:?}");
        self.revisions[object] = reply.header.context("a header")?.revision;
        Ok(())
    }
}

/// Changes an object if it still has `revision`, else reads it.
pub fn replace(key: &Bytes, revision: i64, change: Op) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    let read = requests::get(key.clone());
    let op = |request| vec![RequestOp { request: Some(request) }];
    TxnRequest { compare: vec![compare], success: op(change), failure: op(Op::RequestRange(read)) }
}
