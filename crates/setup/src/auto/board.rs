//! Shows the state of a process until it is a member: its identity, and the reason why it waits.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_autopilot::bootstrap::{PeerIdentity, Round};
use kvd_autopilot::status::{Phase, Seen, Status};
use kvd_gateway::{AutopilotPeer, Waiting};
use kvd_server::features::autopilot::DesiredReading;
use parking_lot::Mutex;

use super::early::{BootstrapServer, Ports};

/// The responses for the ports, written by the search for a cluster.
#[derive(Debug, Default)]
pub struct StatusBoard {
    answers: Mutex<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    identity: PeerIdentity,
    status: Status,
}

impl StatusBoard {
    /// Makes a board with this identity and state.
    pub fn new(identity: PeerIdentity, status: Status) -> Arc<StatusBoard> {
        Arc::new(StatusBoard { answers: Mutex::new(Answers { identity, status }) })
    }

    /// Serves the responses on all ports.
    ///
    /// Fails like [`BootstrapServer::start`].
    pub fn serve(self: &Arc<Self>, ports: &Ports<'_>) -> anyhow::Result<BootstrapServer> {
        let peers = kvd_gateway::waiting_peer_router(self.clone());
        BootstrapServer::start(peers, kvd_gateway::waiting_router(self.clone()), ports)
    }

    /// Changes the identity.
    pub fn set_answer(&self, change: impl FnOnce(&mut PeerIdentity)) {
        change(&mut self.answers.lock().identity);
    }

    /// Sets the phase and its reason, and logs them if they changed.
    pub fn set_phase(&self, phase: Phase, reason: &str) {
        let mut answers = self.answers.lock();
        let status = &mut answers.status;
        if status.reason == reason && status.phase == phase {
            return;
        }
        status.phase = phase;
        reason.clone_into(&mut status.reason);
        drop(answers);
        match phase {
            Phase::Refused => tracing::warn!(reason, "autopilot cannot continue"),
            _ => tracing::info!(?phase, reason, "autopilot is waiting"),
        }
    }

    /// Sets the addresses that were asked, and the wanted number of members.
    pub fn set_seen(&self, seen: Vec<Seen>, reading: &DesiredReading) {
        let status = &mut self.answers.lock().status;
        status.seen = seen;
        status.desired_replicas = reading.count;
        status.desired_error = reading.error.clone().unwrap_or_default();
    }

    /// Notes if a member in `round` has auth enabled. This process cannot check a login, so from then on
    /// only its log has the details.
    pub fn note_auth(&self, round: &Round) {
        let mut members = round.answers.iter().filter_map(|(_, it)| it.started.as_ref());
        self.answers.lock().status.auth_enabled |= members.any(|member| member.auth_enabled);
    }

    fn json(value: &impl serde::Serialize) -> String {
        serde_json::to_string(value).unwrap_or_else(|error| {
            // Texts and numbers always become JSON, so this does not happen.
            tracing::error!(%error, "a response cannot be encoded");
            "{}".to_owned()
        })
    }
}

impl Waiting for StatusBoard {
    fn status(&self) -> String {
        StatusBoard::json(&self.answers.lock().status)
    }

    fn reason(&self) -> String {
        let status = &self.answers.lock().status;
        let reason =
            if status.auth_enabled { "see its log for the reason" } else { &status.reason };
        format!("this process is not a member yet: {reason}")
    }
}

impl AutopilotPeer for StatusBoard {
    fn identity(&self) -> String {
        StatusBoard::json(&self.answers.lock().identity)
    }

    fn join(&self, _request: Bytes) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async { Err("this process is not a member yet".to_owned()) })
    }

    fn status(&self) -> String {
        StatusBoard::json(&self.answers.lock().status)
    }
}
