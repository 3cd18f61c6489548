//! Makes sure that requests reach the source cluster, and no other one.
//!
//! An endpoint of `--follow` may belong to another cluster, or be a load balancer that leads back to this
//! one. So each connection must tell its cluster's ID before it is used. Clusters with default flags have
//! equal IDs, so each request also carries the random ID of the migration, which this cluster refuses.
//! [`duplicate_ids`] tells other clusters with the same ID apart.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use http::HeaderMap;
use kvd_api::pb::etcdserverpb::cluster_client::ClusterClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{MemberListRequest, WatchCreateRequest, WatchRequest};
use kvd_api::pb::kvdcommandpb::FollowState;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_base::tasks;
use kvd_client::{Builder, Client, WireError};
use kvd_state::error::Result;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::Migration;
use crate::duplicate_ids::{self, EndpointCluster};
use crate::source::{RESPONSE_TIMEOUT, header_of};
use crate::steps::{failed, source_error};

/// The gRPC metadata key that carries the migration's ID.
const MIGRATION_ID_HEADER: &str = "kvd-migration";
/// The error for a request that came from this cluster itself. Members of other releases match this exact
/// text.
const LOOP_MESSAGE: &str =
    "kvd: --follow leads back to this cluster: give it the addresses of the old members";

/// Verifies that connections lead to the source cluster, and remembers the endpoints that do not.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    /// `None` until the member is open.
    states: Mutex<Option<watch::Receiver<FollowState>>>,
    /// Why each rejected endpoint is skipped.
    skipped: Mutex<BTreeMap<String, String>>,
}

impl Identity {
    /// Subscribes to the replicated state, which contains the source's cluster ID and the migration's ID.
    pub(crate) fn bind(&self, states: watch::Receiver<FollowState>) {
        *self.states.lock() = Some(states);
    }

    /// Configures `builder` to verify each connection, and to tag requests with the migration's ID. With
    /// `revision_probes`, one client per endpoint, it compares revisions as well as cluster IDs.
    pub(crate) fn guard(
        self: &Arc<Self>,
        builder: Builder,
        revision_probes: Option<Arc<[Client]>>,
    ) -> Builder {
        let for_requests = Arc::clone(self);
        let for_connections = Arc::clone(self);
        builder
            .metadata(move |metadata| for_requests.add_migration_id(metadata))
            .verify_connections(move |endpoint, channel| {
                let endpoint = endpoint.as_str().to_owned();
                Arc::clone(&for_connections).verify(endpoint, channel, revision_probes.clone())
            })
    }

    /// Returns a sentence about each endpoint that does not lead to the source cluster.
    pub(crate) fn skipped_endpoints(&self) -> Vec<String> {
        self.skipped
            .lock()
            .iter()
            .map(|(endpoint, reason)| format!("{endpoint} {reason}"))
            .collect()
    }

    /// Returns the IDs of the source cluster and of the migration, or `None` before that has begun.
    fn ids(&self) -> Option<(u64, u64)> {
        let states = self.states.lock();
        let state = states.as_ref()?.borrow();
        (state.phase() != Phase::None).then_some((state.cluster_id, state.id))
    }

    fn add_migration_id(&self, metadata: &mut MetadataMap) {
        if let Some((_, id @ 1..)) = self.ids() {
            metadata.insert(MIGRATION_ID_HEADER, id.into());
        }
    }

    async fn verify(
        self: Arc<Self>,
        endpoint: String,
        channel: Channel,
        revision_probes: Option<Arc<[Client]>>,
    ) -> io::Result<()> {
        let Some((expected, _)) = self.ids() else {
            return Err(io::Error::other("the initial copy from the source has not started"));
        };
        let reason = match self.ask_cluster_id(channel).await {
            // A proxy may not reveal the ID. In that case, each response's header is checked later.
            Ok(id) if id == expected || id == 0 => {
                let Some(revision_probes) = revision_probes else {
                    return Ok(());
                };
                match duplicate_ids::identify(&revision_probes, &endpoint).await {
                    EndpointCluster::Source => {
                        self.skipped.lock().remove(&endpoint);
                        return Ok(());
                    }
                    EndpointCluster::Other => {
                        "belongs to another cluster with the same ID: its revision differs"
                    }
                    EndpointCluster::Undecided => {
                        "reports a different revision than another endpoint, and the others do not answer"
                    }
                }
                .to_owned()
            }
            Ok(id) => format!("belongs to another cluster, {id:x} instead of {expected:x}"),
            Err(status) if status.message() == LOOP_MESSAGE => {
                "leads back to this cluster, in a loop".to_owned()
            }
            Err(status) => return Err(io::Error::other(status.message())),
        };
        let previous_reason = self.skipped.lock().insert(endpoint.clone(), reason.clone());
        if previous_reason.as_ref() != Some(&reason) {
            tracing::warn!(endpoint, reason, "skipping an endpoint of --follow");
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
    }

    /// Fetches the cluster ID anonymously, so that the password is never sent to the wrong cluster. Returns 0
    /// if the server does not reveal it.
    async fn ask_cluster_id(&self, channel: Channel) -> Result<u64, Status> {
        let mut cluster = ClusterClient::new(channel.clone());
        match cluster.member_list(self.request(MemberListRequest::default())).await {
            Ok(members) => return Ok(members.into_inner().header.unwrap_or_default().cluster_id),
            Err(status) if needs_login(status.code()) => {}
            Err(status) => return Err(status),
        }
        // Listing members requires a login. A watch is refused too, but with a response whose header contains
        // the ID.
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::default())),
        };
        let requests = self.request(stream::iter([create]).chain(stream::pending()));
        let watching =
            async { WatchClient::new(channel).watch(requests).await?.into_inner().message().await };
        match watching.await {
            Ok(answer) => Ok(answer.and_then(|it| it.header).unwrap_or_default().cluster_id),
            Err(status) if needs_login(status.code()) => Ok(0),
            Err(status) => Err(status),
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.add_migration_id(request.metadata_mut());
        request
    }
}

/// Returns true for the status codes with which servers reject an anonymous request.
pub(crate) fn needs_login(code: Code) -> bool {
    use Code::{InvalidArgument, PermissionDenied, Unauthenticated};
    matches!(code, InvalidArgument | PermissionDenied | Unauthenticated)
}

/// Returns the ID of the migration whose cluster has sent a request.
pub fn migration_id_from(headers: &HeaderMap) -> Option<u64> {
    headers.get(MIGRATION_ID_HEADER)?.to_str().ok()?.parse().ok()
}

impl Migration {
    /// Rejects a request that this cluster has forwarded to itself, which is recognised by the migration's
    /// ID.
    ///
    /// Fails with [`kvd_state::error::Error::Refused`].
    pub fn refuse_loop(&self, id: u64) -> Result<()> {
        if id == self.following.state().id { Err(failed(LOOP_MESSAGE)) } else { Ok(()) }
    }
}

/// Returns the ID of the cluster that most endpoints belong to. In a tie, the earliest endpoint wins.
///
/// Fails if no endpoint answers.
pub(crate) async fn choose_cluster(unverified: &[Client]) -> Result<u64> {
    let answers = tasks::join_all(unverified.iter().map(header_of)).await;
    let ids: Vec<u64> = answers.iter().flatten().map(|it| it.cluster_id).collect();
    let most_common =
        ids.iter().min_by_key(|id| Reverse(ids.iter().filter(|other| other == id).count()));
    if let Some(id) = most_common {
        return Ok(*id);
    }
    if tasks::join_all(unverified.iter().map(has_no_copy)).await.contains(&true) {
        return Err(failed(
            "an endpoint of --follow is a kvd member that also uses --follow and has not copied \
             anything yet: if it leads back to this cluster, in a loop, give --follow the addresses of \
             the old members",
        ));
    }
    // Prefer to report a permanent error, which is more informative than an unreachable endpoint.
    let error =
        answers.into_iter().filter_map(Result::err).min_by_key(kvd_client::Error::is_temporary);
    Err(source_error(error.unwrap_or(kvd_client::Error::NoEndpoints)))
}

/// Returns true if the server behind `client` is a kvd that waits for its own source cluster.
async fn has_no_copy(client: &Client) -> bool {
    // Probe with a write, because the client would keep retrying a read. It is harmless, because no lease has
    // the ID 0.
    let answer = client.with_timeout(RESPONSE_TIMEOUT).with_token(None).lease_revoke(0).await;
    answer.is_err_and(|error| error.wire() == Some(WireError::StillCopying))
}
