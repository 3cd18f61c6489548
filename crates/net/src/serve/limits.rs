//! Derives the connection limits from the process's file descriptor limit.

use std::sync::Arc;

use thiserror::Error;
use tokio::sync::Semaphore;

/// Maximum number of peer connections. They do not count towards the limit for clients.
const PEER_CONNECTIONS: usize = 64;
/// Default limit on a port's pending connections, which have sent no data or are in a TLS handshake. A newer
/// one evicts the oldest. The client port may allow [more](clients_pending).
pub const PENDING_CONNECTIONS_MAX: usize = 1024;
/// Limit on the peer port's connections that have sent no request. The other half of the port's connections
/// stays available to members.
pub const PEERS_PENDING: usize = PEER_CONNECTIONS / 2;
/// Number of connections that are reserved for the metrics port, so that probes are answered even if clients
/// use all others.
const METRICS_CONNECTIONS: usize = 32;
/// Limit on the metrics port's connections that have sent no request. The rest of the port's connections
/// stays available to probes.
pub const METRICS_PENDING: usize = 24;
/// The client port allows one connection that is silent or in a TLS handshake per this many bytes of the
/// memory limit. An unfinished handshake can hold 80 KiB, and requires no login.
const BYTES_PER_PENDING_CONNECTION: u64 = 512 << 10;
/// Descriptors that clients cannot use: 150 for logs, a small store and [`METRICS_CONNECTIONS`] (as etcd's
/// `reservedInternalFDNum`), plus those for peers.
const RESERVED_DESCRIPTORS: u64 = 150 + PEER_CONNECTIONS as u64;
/// An eighth of the remaining descriptors, but at most this many, is left for the store's segment files.
const SEGMENT_DESCRIPTORS_MAX: u64 = 16_384;

/// The error for a file descriptor limit that leaves none for clients.
#[derive(Debug, Error)]
#[error(
    "file descriptor limit of {limit} is too low: more than {RESERVED_DESCRIPTORS} are needed; \
     raise it (ulimit -n, LimitNOFILE)"
)]
pub struct FileLimitTooLow {
    limit: u64,
}

/// One permit for each connection that may be open.
pub type Connections = Arc<Semaphore>;

/// Raises the soft file descriptor limit as far as possible, and returns a permit for each client connection
/// that it allows.
///
/// Fails if the limit leaves nothing for connections.
pub fn connections() -> Result<Connections, FileLimitTooLow> {
    let limit = kvd_os::raise_open_files_limit();
    let available = limit
        .checked_sub(RESERVED_DESCRIPTORS)
        .filter(|available| *available > 0)
        .ok_or(FileLimitTooLow { limit })?;
    let permits = usize::try_from(available - (available / 8).min(SEGMENT_DESCRIPTORS_MAX))
        .unwrap_or(usize::MAX)
        .min(Semaphore::MAX_PERMITS);
    Ok(Arc::new(Semaphore::new(permits)))
}

/// Returns how many client connections may be silent or in a TLS handshake at once. The limit is generous
/// because all clients reconnect together after a restart, and a handshake that is dropped must be repeated.
pub fn clients_pending(connections: &Connections, memory_limit: u64) -> usize {
    let by_memory =
        usize::try_from(memory_limit / BYTES_PER_PENDING_CONNECTION).unwrap_or(usize::MAX);
    by_memory.min(connections.available_permits() / 2).max(PENDING_CONNECTIONS_MAX)
}

/// Returns the permits for peer connections.
pub fn peer_connections() -> Connections {
    Arc::new(Semaphore::new(PEER_CONNECTIONS))
}

/// Returns the permits that are reserved for the metrics port.
pub fn metrics_connections() -> Connections {
    Arc::new(Semaphore::new(METRICS_CONNECTIONS))
}
