//! The limits of the state, with etcd's default where etcd has one.

use std::time::Duration;

/// Bytes by which a gRPC message may exceed the largest request, for its framing.
pub const REQUEST_OVERHEAD_BYTES: usize = 512 * 1024;
/// Default quota of the store in bytes. Above it, writes are refused. etcd:
/// `--quota-backend-bytes`.
pub const QUOTA_BYTES: i64 = 2 * 1024 * 1024 * 1024;
/// Size of one file of the write-ahead log, in bytes.
pub const WAL_SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
/// Most keys that a request visits on the thread that it arrives on, deleted ones included. A larger request
/// leaves the thread.
pub const INLINE_RANGE_KEYS: usize = 2_000;
/// Most bytes of pairs that a request reads on that thread.
pub const INLINE_RANGE_BYTES: usize = 1024 * 1024;
/// Most events for watchers that a command may cause on the thread of consensus.
pub const INLINE_DELIVERIES: usize = 100_000;
/// Size of the pieces in which a long answer is sent, in bytes.
pub const PIECE_BYTES: usize = 4 * 1024 * 1024;
/// Memory of a busy member besides its index, in bytes.
pub const MEMORY_WITHOUT_INDEX: u64 = 128 << 20;
/// Longest TTL of a lease, in seconds. etcd: `MaxLeaseTTL`.
pub const LEASE_TTL_MAX_SECONDS: u64 = 9_000_000_000;
/// Time for which the clock of leases runs after a winding. The rest of a stall does not count.
pub const LEASE_CLOCK_RUN: Duration = Duration::from_millis(250);
/// Shortest stall that is logged, and that the TTLs of the v2 tree make up for.
pub const LEASE_STALL_LONG: Duration = Duration::from_secs(1);
/// Time after which the leader tries again to revoke an expired lease. etcd: 3 s.
pub const LEASE_EXPIRY_RETRY: Duration = Duration::from_secs(3);
/// Most leases that expire in one second under a new leader. etcd: three quarters of the rate.
pub const LEASE_EXPIRIES_AFTER_ELECTION: usize = 750;
/// Time between two checkpoints of a lease. etcd: 5 minutes.
pub const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// Most learners in the cluster. etcd: `--max-learners`.
pub const LEARNERS_MAX: usize = 1;
/// Most watchers of one stream (`--max-watches-per-stream`). etcd has no limit.
pub const WATCHERS_PER_STREAM_MAX: usize = 250_000;
/// Time between the progress notifications of a watcher. etcd:
/// `--watch-progress-notify-interval`.
pub const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// Time for which a client may save up its rate, and then use it at once.
pub const RATE_BURST: Duration = Duration::from_secs(1);
/// Time limit of a request, in addition to two election timeouts. etcd: 5 s.
pub const REQUEST_TIMEOUT_BASE: Duration = Duration::from_secs(5);
