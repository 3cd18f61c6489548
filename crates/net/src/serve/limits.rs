//! Limits the number of open connections by the file descriptors of the process.

use std::sync::Arc;

use thiserror::Error;
use tokio::sync::Semaphore;

/// Maximum number of connections of peers. Clients cannot take them.
const PEERS: usize = 64;
/// Maximum number of connections of one kind of port that have sent no data or are in a TLS handshake. A
/// newer one evicts the oldest. The client port may have [more](clients_pending).
pub const PENDING: usize = 1024;
/// The same for the peer port, where connections count until their first request. The rest is for members.
pub const PEERS_PENDING: usize = PEERS / 2;
/// Number of connections that only the metrics port may take, so that probes are answered when clients have
/// taken all others.
const METRICS: usize = 32;
/// Maximum number of connections of the metrics port that have sent no request. The rest is for probes.
pub const METRICS_PENDING: usize = 24;
/// The part of the memory limit that is allowed per pending connection on the client port. An unfinished
/// handshake can hold 80 KiB, and needs no login.
const BYTES_PER_PENDING: u64 = 512 << 10;
/// Descriptors for logs, a small store and [`METRICS`] (etcd: `reservedInternalFDNum`, 150), and for peers.
const RESERVED: u64 = 150 + PEERS as u64;
/// The segments of the store get an eighth of the other descriptors, up to this number.
const SEGMENTS: u64 = 16_384;

/// There are too few descriptors to serve clients.
#[derive(Debug, Error)]
#[error(
    "file descriptor limit of {limit} is too low: more than {RESERVED} are needed; \
     raise it (ulimit -n, LimitNOFILE)"
)]
pub struct TooLow {
    limit: u64,
}

/// One permit for each connection that may be open.
pub type Connections = Arc<Semaphore>;

/// Raises the soft limit of descriptors as far as possible. Returns a permit for each client connection that
/// it allows.
///
/// Fails if the limit leaves nothing for connections.
pub fn connections() -> Result<Connections, TooLow> {
    let limit = kvd_os::raise_open_files_limit();
    let left = limit.checked_sub(RESERVED).filter(|left| *left > 0).ok_or(TooLow { limit })?;
    let permits = usize::try_from(left - (left / 8).min(SEGMENTS))
        .unwrap_or(usize::MAX)
        .min(Semaphore::MAX_PERMITS);
    Ok(Arc::new(Semaphore::new(permits)))
}

/// Returns how many connections of the client port may be pending. After a restart all clients reconnect at
/// once, and each handshake that is evicted must be computed again.
pub fn clients_pending(connections: &Connections, memory_limit: u64) -> usize {
    let by_memory = usize::try_from(memory_limit / BYTES_PER_PENDING).unwrap_or(usize::MAX);
    by_memory.min(connections.available_permits() / 2).max(PENDING)
}

/// The permits of the peers' connections.
pub fn peer_connections() -> Connections {
    Arc::new(Semaphore::new(PEERS))
}

/// The permits that only the metrics port takes.
pub fn metrics_connections() -> Connections {
    Arc::new(Semaphore::new(METRICS))
}
