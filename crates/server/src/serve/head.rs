//! The facts about an RPC, and about the calls to it that have the same headers.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use kvd_api::call::{PeerInfo, parse_timeout};
use kvd_api::error::unsupported_encoding;
use kvd_member::admission::ClientId;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::raft_view::RaftView;
use kvd_state::auth::{Auth, Credentials, Rule};
use kvd_telemetry::metrics::{Method, Metrics};
use kvd_telemetry::traces::Tracer;
use prometheus::IntCounter;
use tokio::time::Instant;
use tonic::Status;
use tonic::codec::CompressionEncoding;

use crate::features::Features;
use crate::services::leader_check;

/// The member that answers the calls.
pub(super) struct Host {
    pub(super) member: Arc<MemberContext>,
    pub(super) features: Arc<Features>,
    /// Exports a span for each call that is sampled.
    pub(super) tracer: Option<Tracer>,
}

/// The members that answer an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum On {
    /// All members.
    All,
    /// Members that vote. Learners refuse it.
    Voters,
}

/// The state of the data in which members answer an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    /// Also during a tie, in which the data of members differs and none has a majority.
    Always,
    /// Not during a tie, because the answer depends on keys.
    Agreed,
}

/// The facts about an RPC.
pub(super) struct Rpc {
    /// `/pkg.Service/Method`.
    pub(super) path: &'static str,
    pub(super) rule: Rule,
    pub(super) on: On,
    pub(super) when: When,
    pub(super) counters: Arc<Method>,
}

/// The facts about the calls with the same headers.
pub(super) struct Head {
    pub(super) rpc: Arc<Rpc>,
    pub(super) token: Option<Arc<str>>,
    /// Time for the answer. `None` also if it cannot be read, because most clients give up by themselves.
    pub(super) timeout: Option<Duration>,
    pub(super) wants_leader: bool,
    /// The ID of the migration whose cluster makes the call.
    pub(super) migration_id: Option<u64>,
    /// The compression of the messages in both directions, as in gRPC for Go.
    pub(super) encoding: Option<CompressionEncoding>,
    /// The answer to a compression that kvd does not know.
    unsupported: Option<Status>,
    pub(super) traceparent: Option<HeaderValue>,
    /// Counts the requests of clients with this API version.
    pub(super) requests: IntCounter,
}

impl Head {
    /// Reads the headers of a call to `rpc`.
    pub(super) fn new(metrics: &Metrics, rpc: &Arc<Rpc>, headers: &HeaderMap) -> Head {
        let version = headers.get("client-api-version").and_then(|version| version.to_str().ok());
        let timeout = headers.get("grpc-timeout");
        let (encoding, unsupported) = match headers.get("grpc-encoding").map(HeaderValue::as_bytes)
        {
            None | Some(b"identity") => (None, None),
            Some(b"gzip") => (Some(CompressionEncoding::Gzip), None),
            Some(other) => (None, Some(unsupported_encoding(other))),
        };
        Head {
            rpc: Arc::clone(rpc),
            token: Credentials::token(headers),
            timeout: timeout.and_then(|timeout| parse_timeout(timeout.as_bytes())),
            wants_leader: leader_check::is_wanted(headers),
            migration_id: kvd_migration::id_in(headers),
            encoding,
            unsupported,
            traceparent: headers.get("traceparent").cloned(),
            requests: metrics.client_requests(rpc.path, version),
        }
    }

    /// Returns the end of a call that begins now. A time outside of the clock's range never comes.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let timeout = self.timeout?;
        Instant::now().checked_add(timeout)
    }

    /// Returns the name under which a call takes its turns before it is admitted. A user that is not known
    /// here at once counts by its connection.
    pub(super) fn client(&self, auth: &Auth, raft: &RaftView, peer: &PeerInfo) -> ClientId {
        let caller = (self.token.is_some() && auth.is_enabled())
            .then(|| {
                let credentials = Credentials { token: self.token.clone(), common_name: None };
                auth.identify(&credentials, raft.applied_index()).ok()?
            })
            .flatten();
        ClientId::new(caller.as_ref().map(|caller| &*caller.user), peer)
    }

    /// Refuses a call whose messages cannot be read.
    pub(super) fn check_encoding(&self) -> Result<(), Status> {
        self.unsupported.clone().map_or(Ok(()), Err)
    }
}
