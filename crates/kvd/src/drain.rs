//! Moves a stopping member's clients to the other members gradually.
//!
//! A client whose streams end reopens them elsewhere, often with a login for each. If thousands do that at
//! once, their renewals wait behind the logins until their leases expire. Without authentication there are no
//! logins, and a gradual drain would only prolong the downtime of clients that have no other endpoint.

use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;
use kvd_member::replica::context::MemberContext;
use kvd_net::serve::ServerHandle;
use kvd_server::Server;
use kvd_server::features::autopilot;
use tracing::info;

use crate::signals::Signals;

/// Up to this many connections are drained at once.
const FEW_CONNECTIONS: usize = 100;
const TIME_PER_CONNECTION: Duration = Duration::from_millis(3);
/// A client with no other endpoint waits for the rest of the drain and for the restart. To keep a 10 s lease,
/// it must succeed at gRPC's attempt to reconnect after about 5 s. The limit also leaves time for the
/// backup's last upload before Docker kills the member after 10 s.
const PERIOD_MAX: Duration = Duration::from_secs(3);
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns true if this member works, and the other members can serve its clients after it has stopped.
pub(crate) fn can_move_clients(member: &MemberContext) -> bool {
    let status = member.status();
    let others =
        status.voters.iter().filter(|id| **id != member.member_id && member.node.is_working(**id));
    status.running
        && !member.node.disk_hangs(member.member_id)
        && others.count() > status.voters.len() / 2
}

/// Drains the connections of `ports` a few at a time, if there are many and authentication is on. It may
/// return early, so the caller must drain the rest. Returns false if it had nothing to do.
pub(crate) async fn move_clients(
    server: &Server,
    ports: &[ServerHandle],
    signals: &mut Signals,
) -> bool {
    let connections: usize = ports.iter().map(ServerHandle::open_connection_count).sum();
    let member = server.member();
    if connections <= FEW_CONNECTIONS || !member.auth.is_enabled() || !can_move_clients(member) {
        return false;
    }
    let period = TIME_PER_CONNECTION.mul_f64(connections as f64).min(PERIOD_MAX);
    info!(connections, ?period, "draining client connections gradually; signal again to hurry");
    let features = server.features();
    // The member may be killed during the drain, so neither its upload nor its departure waits for that.
    let upload = async {
        features.backup.flush().await;
        pending().await
    };
    tokio::select! {
        _ = join_all(ports.iter().map(|port| port.drain_over(period))) => {}
        signal = signals.next() => info!(signal, "received another signal; draining all connections"),
        () = wait_until_clients_cannot_move(member) => {}
        true = autopilot::is_surplus(&features.autopilot) => {}
        () = upload => {}
    }
    true
}

async fn wait_until_clients_cannot_move(member: &MemberContext) {
    while can_move_clients(member) {
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
    }
}
