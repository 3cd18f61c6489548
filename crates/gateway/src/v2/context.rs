//! The member's interface for the v2 API, and the state that the v2 handlers share.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::HeaderValue;
use kvd_api::call::PeerInfo;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Event, V2Reply, V2Request};
use kvd_base::ids::{LogIndex, MemberId, Term};

use crate::call::Rpcs;
use crate::login::token_cache::TokenCache;
use crate::member::{Member, MemberError};

/// The v2 key tree behind the endpoints. An error's message becomes the `cause` in the response.
pub trait V2: Send + Sync + 'static {
    /// Applies a write to the v2 key tree. The implementation fills in the request's time and lease.
    /// `as_root` is true if the client is logged in as root.
    fn write(
        &self,
        peer: &PeerInfo,
        request: V2Request,
        as_root: bool,
    ) -> BoxFuture<'_, Result<V2Reply, MemberError>>;

    /// Returns the size of the node at `path` in bytes, or 0 if there is none. Reads nothing from disk.
    fn node_bytes<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<u64, tonic::Status>>;

    /// Reads a node. If `quorum` is true, the read is linearizable.
    fn get(
        &self,
        peer: &PeerInfo,
        path: Bytes,
        recursive: bool,
        quorum: bool,
    ) -> BoxFuture<'_, Result<V2Reply, MemberError>>;

    /// Watches a path from the index `since` on, or from the next event if it is 0. `as_root` is
    /// true if the client is root.
    fn watch(
        &self,
        path: Bytes,
        recursive: bool,
        since: u64,
        as_root: bool,
    ) -> BoxFuture<'_, Result<V2Watching, MemberError>>;

    /// Waits until a request of `bytes` fits into the rate limits of its client.
    fn throttle(
        &self,
        peer: &PeerInfo,
        as_root: bool,
        bytes: u64,
    ) -> BoxFuture<'_, Result<(), MemberError>>;

    /// Waits until the client's rate limits allow a large read response of `bytes`, and counts those bytes
    /// against the limits.
    fn throttle_response(
        &self,
        peer: &PeerInfo,
        as_root: bool,
        bytes: u64,
    ) -> BoxFuture<'_, Result<(), MemberError>>;

    /// Charges a response to its client's rate limits without waiting.
    fn charge_response(&self, peer: &PeerInfo, as_root: bool, bytes: u64);

    /// The committed log index and the term.
    fn raft(&self) -> (LogIndex, Term);

    /// Returns true if a member was removed from the cluster.
    fn is_removed(&self, member_id: MemberId) -> bool;

    /// `/v2/stats/store`, as JSON.
    fn store_stats(&self) -> String;

    /// `/v2/stats/self`, as JSON.
    fn self_stats(&self) -> String;

    /// `/v2/stats/leader`, as JSON. Returns `None` unless this member leads.
    fn leader_stats(&self) -> Option<String>;
}

/// The result of a request to watch.
pub struct V2Watching {
    /// The store's index when the watch began.
    pub index: u64,
    /// The stream of events, or the error that prevented the watch from starting. The stream ends if the
    /// member stops or the client reads too slowly.
    pub events: Result<BoxStream<'static, V2Event>, V2Error>,
}

/// The context of the v2 handlers.
pub(super) struct Api {
    pub(super) tree: Arc<dyn V2>,
    pub(super) member: Arc<dyn Member>,
    pub(super) rpcs: Arc<dyn Rpcs>,
    pub(super) tokens: TokenCache,
}

impl Api {
    /// The value of `X-Etcd-Cluster-Id`.
    pub(super) fn cluster_id(&self) -> HeaderValue {
        // Hexadecimal digits are always a valid header value.
        HeaderValue::from_str(&format!("{:x}", self.member.cluster_id()))
            .unwrap_or(HeaderValue::from_static("0"))
    }
}
