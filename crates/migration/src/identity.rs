//! Makes sure that requests reach the source cluster, and no other one.
//!
//! An endpoint of `--follow` may belong to another cluster, or be a load balancer that leads back to this
//! cluster. So the cluster ID behind each connection is checked before the connection is used. That is not
//! enough, because clusters with default flags share an ID. Each request therefore carries the migration's
//! random ID, and this cluster rejects any request that carries its own migration ID. [`duplicate_ids`]
//! detects third clusters that share the source's ID.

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
use crate::source::{RESPONSE_TIMEOUT, fetch_header};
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
    /// Receives the replicated migration state. `None` until [`Identity::bind`] is called.
    state_updates: Mutex<Option<watch::Receiver<FollowState>>>,
    /// Why each rejected endpoint is skipped.
    skip_reasons: Mutex<BTreeMap<String, String>>,
    /// The cluster ID in each endpoint's last answer, if that was not the source's ID.
    other_cluster_ids: Mutex<BTreeMap<String, u64>>,
}

impl Identity {
    /// Subscribes to the replicated state, which contains the source's cluster ID and the migration's ID.
    pub(crate) fn bind(&self, state_updates: watch::Receiver<FollowState>) {
        *self.state_updates.lock() = Some(state_updates);
    }

    /// Configures `builder` to check the cluster ID of each connection, and to tag requests with the
    /// migration's ID. If `revision_probes` (one client per endpoint) is given, the check also compares the
    /// endpoints' revisions.
    pub(crate) fn install_checks(
        self: &Arc<Self>,
        builder: Builder,
        revision_probes: Option<Arc<[Client]>>,
    ) -> Builder {
        let request_identity = Arc::clone(self);
        let connection_identity = Arc::clone(self);
        builder
            .metadata(move |metadata| request_identity.add_migration_id(metadata))
            .verify_connections(move |endpoint, channel| {
                let endpoint = endpoint.as_str().to_owned();
                Arc::clone(&connection_identity).verify(endpoint, channel, revision_probes.clone())
            })
    }

    /// Returns a message for each endpoint that is being skipped, with the reason.
    pub(crate) fn skipped_endpoints(&self) -> Vec<String> {
        self.skip_reasons
            .lock()
            .iter()
            .map(|(endpoint, reason)| format!("{endpoint} {reason}"))
            .collect()
    }

    /// Returns one ID for each endpoint whose last answer came from a cluster with another ID.
    pub(crate) fn other_cluster_ids(&self) -> Vec<u64> {
        self.other_cluster_ids.lock().values().copied().collect()
    }

    /// Forgets which endpoints have answered with another cluster ID. Their connections were rejected, so the
    /// next request to each of them finds that out again.
    pub(crate) fn forget_other_clusters(&self) {
        self.other_cluster_ids.lock().clear();
    }

    /// Returns the source's cluster ID and the migration's ID, or `None` if the migration has not started.
    fn ids(&self) -> Option<(u64, u64)> {
        let state_updates = self.state_updates.lock();
        let state = state_updates.as_ref()?.borrow();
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
        let Some((expected_id, _)) = self.ids() else {
            return Err(io::Error::other("the initial copy from the source has not started"));
        };
        let reason = match self.fetch_cluster_id(channel).await {
            // A proxy may not reveal the ID. In that case, each response's header is checked later.
            Ok(id) if id == expected_id || id == 0 => {
                self.other_cluster_ids.lock().remove(&endpoint);
                let Some(revision_probes) = revision_probes else {
                    return Ok(());
                };
                match duplicate_ids::identify(&revision_probes, &endpoint).await {
                    EndpointCluster::Source => {
                        self.skip_reasons.lock().remove(&endpoint);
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
            Ok(id) => {
                self.other_cluster_ids.lock().insert(endpoint.clone(), id);
                format!("belongs to another cluster, {id:x} instead of {expected_id:x}")
            }
            Err(status) if status.message() == LOOP_MESSAGE => {
                self.other_cluster_ids.lock().remove(&endpoint);
                "leads back to this cluster, in a loop".to_owned()
            }
            Err(status) => return Err(io::Error::other(status.message())),
        };
        let previous_reason = self.skip_reasons.lock().insert(endpoint.clone(), reason.clone());
        if previous_reason.as_ref() != Some(&reason) {
            tracing::warn!(endpoint, reason, "skipping an endpoint of --follow");
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
    }

    /// Fetches the cluster ID anonymously, so that the password is never sent to the wrong cluster. Returns 0
    /// if the server does not reveal it.
    async fn fetch_cluster_id(&self, channel: Channel) -> Result<u64, Status> {
        let mut cluster = ClusterClient::new(channel.clone());
        match cluster.member_list(self.request(MemberListRequest::default())).await {
            Ok(members) => return Ok(members.into_inner().header.unwrap_or_default().cluster_id),
            Err(status) if needs_login(status.code()) => {}
            Err(status) => return Err(status),
        }
        // Listing members requires a login, so open a watch instead. The server refuses that too, but its
        // response has a header with the cluster ID.
        let create_request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::default())),
        };
        let requests = self.request(stream::iter([create_request]).chain(stream::pending()));
        let first_watch_response =
            async { WatchClient::new(channel).watch(requests).await?.into_inner().message().await };
        match first_watch_response.await {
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

/// Returns the migration ID in a request's headers, or `None` if there is no valid ID. Only a cluster that
/// runs with `--follow` sends this header.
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
pub(crate) async fn choose_cluster(unverified_clients: &[Client]) -> Result<u64> {
    let answers = tasks::join_all(unverified_clients.iter().map(fetch_header)).await;
    let ids: Vec<u64> = answers.iter().flatten().map(|it| it.cluster_id).collect();
    let most_common_id =
        ids.iter().min_by_key(|id| Reverse(ids.iter().filter(|other| other == id).count()));
    if let Some(id) = most_common_id {
        return Ok(*id);
    }
    if tasks::join_all(unverified_clients.iter().map(is_still_copying)).await.contains(&true) {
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

/// Returns true if `client` is connected to a kvd that is itself following a cluster, and has not finished
/// its initial copy.
async fn is_still_copying(client: &Client) -> bool {
    // Probe with a write, because the client would keep retrying a read. The write is harmless, because no
    // lease has the ID 0.
    let answer = client.with_timeout(RESPONSE_TIMEOUT).with_token(None).lease_revoke(0).await;
    answer.is_err_and(|error| error.wire() == Some(WireError::StillCopying))
}
