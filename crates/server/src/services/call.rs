//! A call as the services see it.

use std::sync::Arc;

use futures_util::stream::BoxStream;
use kvd_api::call::PeerInfo;
use tonic::Status;

use crate::replica::context::MemberContext;
use crate::state::auth::{Caller, Credentials};

/// A call that was admitted.
#[derive(Clone)]
pub struct Call {
    /// The member that answers.
    pub member: Arc<MemberContext>,
    /// `/pkg.Service/Method`.
    pub rpc: &'static str,
    /// The user. `None` if auth is disabled, or if each message of the stream is checked by itself.
    pub caller: Option<Caller>,
    /// The credentials, for calls that take long enough to identify the caller again.
    pub credentials: Credentials,
    /// The client's connection.
    pub peer: PeerInfo,
    /// True if the client wants an error while there is no leader.
    pub wants_leader: bool,
}

/// The messages of a client that streams.
pub type Requests<T> = BoxStream<'static, Result<T, Status>>;
