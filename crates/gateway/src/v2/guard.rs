//! Decides who may use the v2 API while authentication is on.
//!
//! kvd's v2 API has no users of its own. It would bypass the permissions of v3, so only root may
//! use it, with its password as HTTP basic authentication.

use http::HeaderMap;
use kvd_api::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};

use super::context::Api;
use crate::login::{AUTHENTICATE, basic_credentials};
use crate::{audit, call};

/// The identity of an admitted caller.
pub(super) enum Caller {
    /// Authentication is off, so every caller is admitted.
    Anybody,
    /// Root, with a token for the gRPC services.
    Root(String),
}

/// Decides about one request. Every v2 request that needs permission is checked here. Returns
/// `None` if it is refused.
pub(super) async fn admit(api: &Api, headers: &HeaderMap) -> Option<Caller> {
    api.member.opened().await;
    if !api.member.auth_enabled() {
        return Some(Caller::Anybody);
    }
    let (name, password) = basic_credentials(headers)?;
    if name != "root" {
        return None;
    }
    let request = AuthenticateRequest { name, password };
    match call::ask::<AuthenticateResponse>(&api.rpcs, AUTHENTICATE, None, &request).await {
        Ok(reply) => {
            audit::note_root();
            Some(Caller::Root(reply.token))
        }
        Err(status) => {
            tracing::warn!(
                reason = status.message(),
                "refused a v2 request: the client's login as root failed"
            );
            None
        }
    }
}
