//! Shows the state of a process until it is a member: its identity, and the reason why it waits.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_autopilot::bootstrap::{PeerIdentity, Round};
use kvd_autopilot::status::{Phase, Seen, Status};
use kvd_gateway::{AutopilotPeer, MemberError, Waiting};
use kvd_server::features::autopilot::DesiredReading;
use parking_lot::Mutex;

use super::early::{BootstrapServer, Ports};

/// The identity and status that the ports serve during the bootstrap, which keeps them up to date.
#[derive(Debug, Default)]
pub struct StatusBoard {
    published: Mutex<PublishedState>,
}

#[derive(Debug, Default)]
struct PublishedState {
    identity: PeerIdentity,
    status: Status,
}

impl StatusBoard {
    /// Creates a board with this identity and state.
    pub fn new(identity: PeerIdentity, status: Status) -> Arc<StatusBoard> {
        Arc::new(StatusBoard { published: Mutex::new(PublishedState { identity, status }) })
    }

    /// Serves the responses on all ports.
    ///
    /// Fails like [`BootstrapServer::start`].
    pub fn serve(self: &Arc<Self>, ports: &Ports<'_>) -> anyhow::Result<BootstrapServer> {
        let peers = kvd_gateway::waiting_peer_router(self.clone());
        BootstrapServer::start(peers, kvd_gateway::waiting_router(self.clone()), ports)
    }

    /// Changes the identity.
    pub fn update_identity(&self, change: impl FnOnce(&mut PeerIdentity)) {
        change(&mut self.published.lock().identity);
    }

    /// Sets the phase and its reason, and logs them if they changed.
    pub fn set_phase(&self, phase: Phase, reason: &str) {
        let mut published = self.published.lock();
        let status = &mut published.status;
        if status.reason == reason && status.phase == phase {
            return;
        }
        status.phase = phase;
        reason.clone_into(&mut status.reason);
        drop(published);
        match phase {
            Phase::Refused => tracing::warn!(reason, "autopilot cannot continue"),
            _ => tracing::info!(?phase, reason, "autopilot is waiting"),
        }
    }

    /// Sets the addresses that were asked, and the desired member count.
    pub fn set_seen(&self, seen: Vec<Seen>, reading: &DesiredReading) {
        let status = &mut self.published.lock().status;
        status.seen = seen;
        status.desired_replicas = reading.count;
        status.desired_error = reading.error.clone().unwrap_or_default();
    }

    /// Records whether any member in `round` has authentication on. This process cannot check logins, so it
    /// then hides the details from HTTP callers.
    pub fn record_auth_enabled(&self, round: &Round) {
        let mut members = round.answers.iter().filter_map(|(_, it)| it.started.as_ref());
        self.published.lock().status.auth_enabled |= members.any(|member| member.auth_enabled);
    }

    fn json(value: &impl serde::Serialize) -> String {
        serde_json::to_string(value).unwrap_or_else(|error| {
            // Unreachable in practice, because these types always serialise.
            tracing::error!(%error, "a response cannot be encoded");
            "{}".to_owned()
        })
    }
}

impl Waiting for StatusBoard {
    fn status(&self) -> String {
        StatusBoard::json(&self.published.lock().status)
    }

    fn reason(&self) -> String {
        let status = &self.published.lock().status;
        let reason =
            if status.auth_enabled { "see its log for the reason" } else { &status.reason };
        format!("this process is not a member yet: {reason}")
    }
}

impl AutopilotPeer for StatusBoard {
    fn identity(&self) -> String {
        StatusBoard::json(&self.published.lock().identity)
    }

    fn join(&self, _request: Bytes) -> BoxFuture<'_, Result<String, MemberError>> {
        Box::pin(async { Err(MemberError::new("this process is not a member yet")) })
    }

    fn status(&self) -> String {
        StatusBoard::json(&self.published.lock().status)
    }
}
