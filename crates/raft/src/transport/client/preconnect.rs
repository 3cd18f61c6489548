//! Opens the connections for entries, forwarded requests and snapshots before they are needed.
//!
//! A firewall or an expired certificate may block new connections while established ones keep working. A
//! member that dialled only after its election would then reach its followers with heartbeats, but not with
//! entries. So whenever a peer responds on the control connection, each missing connection is opened with a
//! probe.
//!
//! If that keeps failing, the connection is *blocked*. A peer that cannot receive entries counts as
//! unreachable, and gets neither heartbeats nor vote requests. It then tells its clients that it has no
//! leader, instead of leaving their watches silent.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvd_api::pb::kvdpeerpb as pb;
use parking_lot::Mutex;

use super::Peer;
use crate::limits::Purpose;

/// Number of consecutive failures to open a connection after which it is considered blocked, for example by a
/// firewall. A single failure may be just a lost packet.
const FAILURES_MIN: u32 = 2;

/// Counts consecutive failures to open each kind of connection to a peer that does respond to probes on its
/// heartbeat connection.
#[derive(Default)]
pub(crate) struct ConnectFailures(Mutex<BTreeMap<Purpose, u32>>);

impl ConnectFailures {
    pub(crate) fn is_blocked(&self, purpose: Purpose) -> bool {
        self.0.lock().get(&purpose) >= Some(&FAILURES_MIN)
    }

    pub(crate) fn is_any_blocked(&self) -> bool {
        self.0.lock().values().any(|count| *count >= FAILURES_MIN)
    }

    /// Forgets all failures, so that they do not delay a peer that has restarted.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Returns the kinds of connection to `peer` that are not known to work, and must be opened.
pub(crate) fn missing(peer: &Peer) -> impl Iterator<Item = Purpose> {
    [Purpose::Append, Purpose::Forward, Purpose::Snapshot]
        .into_iter()
        .filter(|it| !peer.is_open(*it) || peer.failures.is_blocked(*it))
}

impl Peer {
    /// Returns true if the connection is open, and the peer has responded on it.
    pub(crate) fn is_open(&self, purpose: Purpose) -> bool {
        self.channel(purpose).is_verified()
    }

    /// Opens one connection by sending a probe on it. The probe has no timeout, because it may wait behind
    /// entries on a slow link. If the peer is silent, HTTP/2 pings close the connection.
    pub(crate) async fn open(&self, purpose: Purpose) -> Result<(), tonic::Status> {
        let channel = self.channel(purpose);
        let reply = channel.client().probe(self.request(pb::ProbeRequest::default())).await;
        reply.inspect_err(|status| channel.disconnect_if_refused(status))?;
        channel.mark_verified();
        Ok(())
    }
}

/// Opens one connection, and records whether it is blocked.
pub(crate) async fn open(peer: Arc<Peer>, purpose: Purpose) {
    match peer.open(purpose).await {
        Ok(()) => {
            peer.failures.0.lock().remove(&purpose);
        }
        Err(status) => {
            *peer.failures.0.lock().entry(purpose).or_default() += 1;
            if peer.failures.is_blocked(Purpose::Append) {
                peer.failed(&status);
                peer.connected(false);
            }
        }
    }
}
