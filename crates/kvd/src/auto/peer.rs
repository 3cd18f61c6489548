//! Answers other members' questions about autopilot.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_autopilot::bootstrap::JoinRequest;
use kvd_gateway::AutopilotPeer;
use kvd_server::features::autopilot;
use kvd_server::replica::context::MemberContext;

/// A running member on its peer port.
pub struct MemberPeer {
    member: Arc<MemberContext>,
}

impl MemberPeer {
    /// Answers for `member`.
    pub fn new(member: Arc<MemberContext>) -> MemberPeer {
        MemberPeer { member }
    }
}

fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|error| {
        tracing::error!(%error, "an answer cannot be encoded");
        "{}".to_owned()
    })
}

impl AutopilotPeer for MemberPeer {
    fn identity(&self) -> String {
        json(&autopilot::identity(&self.member))
    }

    fn join(&self, request: Bytes) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async move {
            let request: JoinRequest = serde_json::from_slice(&request)
                .map_err(|error| format!("the request cannot be read: {error}"))?;
            Ok(json(&autopilot::join(&self.member, &request).await))
        })
    }

    fn status(&self) -> String {
        json(&autopilot::report(&self.member))
    }
}
