//! The connection limits of each port.

use std::sync::Arc;

use kvd_member::resources::{PEER_CONNECTIONS_MAX, Plan};
use tokio::sync::Semaphore;

/// Default limit on a port's pending connections, which have sent no data or are in a TLS handshake. A newer
/// one evicts the oldest. The client port may allow [more](pending_client_connections_max).
pub const PENDING_CONNECTIONS_MAX: usize = 1024;
/// Maximum number of connections to the peer port that have sent no request. It is half of the port's limit,
/// so that silent connections cannot lock out the members.
pub const PENDING_PEER_CONNECTIONS_MAX: usize = PEER_CONNECTIONS_MAX / 2;
/// Number of connections that are reserved for the metrics port, so that probes are answered even if clients
/// use all others.
const RESERVED_METRICS_CONNECTIONS: usize = 32;
/// Maximum number of connections to the metrics port that have sent no request. It is below the port's
/// reserved connections, so that silent connections cannot lock out health probes.
pub const PENDING_METRICS_CONNECTIONS_MAX: usize = 24;
/// The client port allows `memory limit / this value` connections that are silent or in a TLS handshake. They
/// need a limit because anyone can start a handshake, and each can hold 80 KiB.
const MEMORY_BYTES_PER_PENDING_CONNECTION: u64 = 512 << 10;

/// One permit for each connection that may be open.
pub type ConnectionPermits = Arc<Semaphore>;

/// Returns a permit for each client connection that `plan` allows.
pub fn client_connection_permits(plan: &Plan) -> ConnectionPermits {
    let permits = usize::try_from(plan.client_connections).unwrap_or(usize::MAX);
    Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS)))
}

/// Returns how many client connections may be silent or in a TLS handshake at once. The limit is generous
/// because all clients reconnect together after a restart, and a handshake that is dropped must be repeated.
pub fn pending_client_connections_max(connections: &ConnectionPermits, memory_limit: u64) -> usize {
    let by_memory =
        usize::try_from(memory_limit / MEMORY_BYTES_PER_PENDING_CONNECTION).unwrap_or(usize::MAX);
    by_memory.min(connections.available_permits() / 2).max(PENDING_CONNECTIONS_MAX)
}

/// Returns the permits for peer connections.
pub fn peer_connection_permits() -> ConnectionPermits {
    Arc::new(Semaphore::new(PEER_CONNECTIONS_MAX))
}

/// Returns the permits that are reserved for the metrics port.
pub fn metrics_connection_permits() -> ConnectionPermits {
    Arc::new(Semaphore::new(RESERVED_METRICS_CONNECTIONS))
}
