//! Handles autopilot requests from other members.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_autopilot::bootstrap::JoinRequest;
use kvd_gateway::{AutopilotPeer, MemberError};
use kvd_server::features::autopilot::{self, Autopilot};

/// Serves a running member's autopilot endpoints on the peer port.
pub struct MemberPeer {
    autopilot: Arc<Autopilot>,
}

impl MemberPeer {
    /// Creates the handler for the member that `autopilot` belongs to.
    pub fn new(autopilot: Arc<Autopilot>) -> MemberPeer {
        MemberPeer { autopilot }
    }
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|error| {
        tracing::error!(%error, "a response cannot be encoded");
        "{}".to_owned()
    })
}

impl AutopilotPeer for MemberPeer {
    fn identity(&self) -> String {
        to_json(&autopilot::identity(&self.autopilot))
    }

    fn join(&self, request: Bytes) -> BoxFuture<'_, Result<String, MemberError>> {
        Box::pin(async move {
            let request: JoinRequest = serde_json::from_slice(&request)
                .map_err(|error| MemberError::new(format!("cannot parse the request: {error}")))?;
            Ok(to_json(&autopilot::join(&self.autopilot, &request).await))
        })
    }

    fn status(&self) -> String {
        to_json(&autopilot::report(&self.autopilot))
    }
}
