//! Publishes this process's identity, and what it is waiting for, until it becomes a cluster member.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_autopilot::bootstrap::{PeerIdentity, Round};
use kvd_autopilot::status::{Phase, Seen, Status};
use kvd_gateway::{AutopilotPeer, MemberError, Waiting};
use kvd_server::features::autopilot::DesiredReading;
use parking_lot::Mutex;

use super::early::{BootstrapServer, Ports};

const NOT_A_MEMBER_YET: &str = "this process is not a member yet";

/// The identity and status that the ports serve during the bootstrap. The bootstrapper updates them.
#[derive(Debug, Default)]
pub struct StatusBoard {
    published_state: Mutex<PublishedState>,
}

#[derive(Debug, Default)]
struct PublishedState {
    identity: PeerIdentity,
    status: Status,
}

impl StatusBoard {
    /// Creates a board with this identity and state.
    pub fn new(identity: PeerIdentity, status: Status) -> Arc<StatusBoard> {
        Arc::new(StatusBoard { published_state: Mutex::new(PublishedState { identity, status }) })
    }

    /// Starts a temporary server that serves this board's identity and status on the member's ports.
    ///
    /// Fails like [`BootstrapServer::start`].
    pub fn serve(self: &Arc<Self>, ports: &Ports<'_>) -> anyhow::Result<BootstrapServer> {
        let peer_router = kvd_gateway::waiting_peer_router(self.clone());
        BootstrapServer::start(peer_router, kvd_gateway::waiting_router(self.clone()), ports)
    }

    /// Updates the identity that is reported to peers.
    pub fn update_identity(&self, change: impl FnOnce(&mut PeerIdentity)) {
        change(&mut self.published_state.lock().identity);
    }

    /// Sets the phase and its reason, and logs them if they changed.
    pub fn set_phase(&self, phase: Phase, reason: &str) {
        let mut published_state = self.published_state.lock();
        let status = &mut published_state.status;
        if status.reason == reason && status.phase == phase {
            return;
        }
        status.phase = phase;
        reason.clone_into(&mut status.reason);
        drop(published_state);
        match phase {
            Phase::Refused => tracing::warn!(reason, "autopilot cannot continue"),
            _ => tracing::info!(?phase, reason, "autopilot is waiting"),
        }
    }

    /// Publishes the result of polling each address, and the desired member count.
    pub fn set_seen(&self, seen: Vec<Seen>, reading: &DesiredReading) {
        let status = &mut self.published_state.lock().status;
        status.seen = seen;
        status.desired_replicas = reading.count;
        status.desired_error = reading.error.clone().unwrap_or_default();
    }

    /// Records whether any peer that answered in `round` has authentication on. If so, the status details are
    /// hidden from all HTTP callers, because this process cannot check logins yet.
    pub fn record_auth_enabled(&self, round: &Round) {
        let mut members = round.answers.iter().filter_map(|(_, it)| it.started.as_ref());
        self.published_state.lock().status.auth_enabled |=
            members.any(|member| member.auth_enabled);
    }

    fn to_json(value: &impl serde::Serialize) -> String {
        serde_json::to_string(value).unwrap_or_else(|error| {
            // Unreachable in practice, because these types always serialise.
            tracing::error!(%error, "a response cannot be encoded");
            "{}".to_owned()
        })
    }
}

impl Waiting for StatusBoard {
    fn status(&self) -> String {
        StatusBoard::to_json(&self.published_state.lock().status)
    }

    fn reason(&self) -> String {
        let status = &self.published_state.lock().status;
        let reason = if status.auth_enabled {
            "see its log for the reason"
        } else if status.desired_error.is_empty() {
            &status.reason
        } else {
            &format!("{} (reading the replica count: {})", status.reason, status.desired_error)
        };
        format!("{NOT_A_MEMBER_YET}: {reason}")
    }
}

impl AutopilotPeer for StatusBoard {
    fn identity(&self) -> String {
        StatusBoard::to_json(&self.published_state.lock().identity)
    }

    fn join(&self, _request: Bytes) -> BoxFuture<'_, Result<String, MemberError>> {
        Box::pin(async { Err(MemberError::new(NOT_A_MEMBER_YET)) })
    }

    fn status(&self) -> String {
        StatusBoard::to_json(&self.published_state.lock().status)
    }
}
