//! Makes sure that requests reach the source cluster, and no other one.
//!
//! An endpoint of `--follow` may belong to another cluster, or be a load balancer that leads back to this
//! one. So each connection must tell its cluster's ID before it is used. Clusters with default flags have
//! equal IDs, so each request also carries the random ID of the migration, which this cluster refuses.
//! [`twins`] tells other clusters with the same ID apart.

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
use crate::source::{ANSWER_WAIT, header_of};
use crate::steps::{failed, source_error};
use crate::twins::{self, Kin};

/// Name of the metadata with the ID of the migration.
const ID: &str = "kvd-migration";
/// The response to a request that this cluster has sent itself.
const LOOP: &str =
    "kvd: --follow leads back to this cluster: give it the addresses of the old members";

/// The identity that connections must have, and the endpoints that have another one.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    /// `None` until the member is open.
    states: Mutex<Option<watch::Receiver<FollowState>>>,
    /// The reasons, by endpoint.
    skipped: Mutex<BTreeMap<String, String>>,
}

impl Identity {
    /// Takes the IDs from the replicated state.
    pub(crate) fn bind(&self, states: watch::Receiver<FollowState>) {
        *self.states.lock() = Some(states);
    }

    /// Makes the clients of `builder` verify their connections and mark their requests. Without `witnesses`,
    /// a client of each endpoint, they only compare the cluster's ID.
    pub(crate) fn guard(
        self: &Arc<Self>,
        builder: Builder,
        witnesses: Option<Arc<[Client]>>,
    ) -> Builder {
        let marking = Arc::clone(self);
        let verifying = Arc::clone(self);
        builder.metadata(move |metadata| marking.mark(metadata)).verify_connections(
            move |endpoint, channel| {
                let endpoint = endpoint.as_str().to_owned();
                Arc::clone(&verifying).verify(endpoint, channel, witnesses.clone())
            },
        )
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

    fn mark(&self, metadata: &mut MetadataMap) {
        if let Some((_, id @ 1..)) = self.ids() {
            metadata.insert(ID, id.into());
        }
    }

    async fn verify(
        self: Arc<Self>,
        endpoint: String,
        channel: Channel,
        witnesses: Option<Arc<[Client]>>,
    ) -> io::Result<()> {
        let Some((expected, _)) = self.ids() else {
            return Err(io::Error::other("the initial copy from the source has not started"));
        };
        let reason = match self.ask_cluster_id(channel).await {
            // A proxy may hide the ID. Its answers are checked afterwards.
            Ok(id) if id == expected || id == 0 => {
                let Some(witnesses) = witnesses else {
                    return Ok(());
                };
                match twins::identify(&witnesses, &endpoint).await {
                    Kin::Source => {
                        self.skipped.lock().remove(&endpoint);
                        return Ok(());
                    }
                    Kin::Twin => {
                        "belongs to another cluster with the same ID: its revision differs"
                    }
                    Kin::Undecided => {
                        "reports a different revision than another endpoint, and the others do not answer"
                    }
                }
                .to_owned()
            }
            Ok(id) => format!("belongs to another cluster, {id:x} instead of {expected:x}"),
            Err(status) if status.message() == LOOP => {
                "leads back to this cluster, in a loop".to_owned()
            }
            Err(status) => return Err(io::Error::other(status.message())),
        };
        let before = self.skipped.lock().insert(endpoint.clone(), reason.clone());
        if before.as_ref() != Some(&reason) {
            tracing::warn!(endpoint, reason, "skipping an endpoint of --follow");
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
    }

    /// Asks without a login, so that another cluster does not get the password. Returns 0 if the server does
    /// not tell.
    async fn ask_cluster_id(&self, channel: Channel) -> Result<u64, Status> {
        let mut cluster = ClusterClient::new(channel.clone());
        match cluster.member_list(self.request(MemberListRequest::default())).await {
            Ok(members) => return Ok(members.into_inner().header.unwrap_or_default().cluster_id),
            Err(status) if needs_login(status.code()) => {}
            Err(status) => return Err(status),
        }
        // The refusal of a watch is a message, and has a header.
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
        self.mark(request.metadata_mut());
        request
    }
}

/// Returns true if a server refuses a request without a token in this way.
pub(crate) fn needs_login(code: Code) -> bool {
    use Code::{InvalidArgument, PermissionDenied, Unauthenticated};
    matches!(code, InvalidArgument | PermissionDenied | Unauthenticated)
}

/// Returns the ID of the migration whose cluster has sent a request.
pub fn id_in(headers: &HeaderMap) -> Option<u64> {
    headers.get(ID)?.to_str().ok()?.parse().ok()
}

impl Migration {
    /// Refuses a request with the ID of this migration.
    ///
    /// Fails with [`kvd_state::error::Error::Refused`].
    pub fn refuse_loop(&self, id: u64) -> Result<()> {
        if id == self.following.state().id { Err(failed(LOOP)) } else { Ok(()) }
    }
}

/// Returns the ID of the cluster to follow: the one that most endpoints belong to, or the first of them.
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
    // A refusal says more than an endpoint that is down.
    let error =
        answers.into_iter().filter_map(Result::err).min_by_key(kvd_client::Error::is_temporary);
    Err(source_error(error.unwrap_or(kvd_client::Error::NoEndpoints)))
}

/// Returns true if the server behind `client` is a kvd that waits for its own source cluster.
async fn has_no_copy(client: &Client) -> bool {
    // Unlike a read, a write is not repeated. No lease has the ID 0.
    let answer = client.with_timeout(ANSWER_WAIT).with_token(None).lease_revoke(0).await;
    answer.is_err_and(|error| error.wire() == Some(WireError::StillCopying))
}
