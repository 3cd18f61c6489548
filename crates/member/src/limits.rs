//! All limits of the server, with etcd's default where etcd has one.

use std::time::Duration;

pub use kvd_state::limits::*;

/// Largest encoded request that is replicated, in bytes. etcd: `--max-request-bytes`.
pub const REQUEST_BYTES_MAX: usize = 1_572_864;
/// Most entries that are committed and not applied. Above it, writes are refused with
/// `too many requests`. etcd: `maxGapBetweenApplyAndCommitIndex`.
pub const APPLY_GAP_MAX: u64 = 5_000;
/// Most proposals that wait for the log on a member. Above it, writes are refused.
pub const PROPOSALS_MAX: usize = 65_536;
/// Number of those files above which the log is purged, however few entries they have.
pub const WAL_SEGMENTS_MAX: usize = 8;
/// Bytes of its store for which a peer gets another second to answer with their hash.
pub const HASHED_BYTES_PER_SECOND: u64 = 32 * 1024 * 1024;
/// Most commands in one log entry.
pub const BATCH_COMMANDS_MAX: usize = 1_024;
/// Most bytes of commands in one log entry, unless one command alone is larger.
pub const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Most entries of a member that are proposed and not applied.
pub const INFLIGHT_ENTRIES_MAX: usize = 16;
/// Largest request that needs no share of the memory, in bytes. It is also the most that a connection's
/// thread compresses at once.
pub const SHORT_REQUEST_BYTES: usize = 16 * 1024;
/// Largest answer that needs no share of the memory, in bytes.
pub const SHORT_ANSWER_BYTES: usize = 64 * 1024;
/// Most operations and comparisons of a transaction and all that are nested in it, relative to
/// `--max-txn-ops`.
pub const TXN_OPS_FACTOR: usize = 256;
/// Memory that a decoded operation of a transaction takes with its result, in bytes.
pub const TXN_OP_BYTES: u64 = 512;
/// Size of the pieces in which a long response to a watcher is sent, in bytes.
pub const EVENTS_PIECE_BYTES: usize = 256 * 1024;
/// Memory that a long range takes for each pair, in bytes.
pub const LONG_ANSWER_KEY_BYTES: u64 = 32;
/// Memory that a range in another order than that of its keys takes for each pair, in bytes, besides the
/// pair itself.
pub const SORTED_ANSWER_KEY_BYTES: u64 = 256;
/// Memory that an answer through the JSON gateway takes, relative to its message.
pub const JSON_ANSWER_FACTOR: u64 = 4;
/// Time for which a long request or answer waits for memory.
pub const MEMORY_WAIT: Duration = Duration::from_secs(30);
/// Part of the memory of the machine or the container that a member uses by default, in percent.
pub const MEMORY_PERCENT: u64 = 80;
/// Most hashes of the store that are computed at once.
pub const HASHES_AT_ONCE: u64 = 2;
/// Most times that a request is repeated because users or roles have changed under it.
pub const AUTH_RETRIES_MAX: u8 = 64;
/// Time between two looks of the leader for expired leases. etcd: 500 ms.
pub const LEASE_TICK: Duration = Duration::from_millis(500);
/// Time between two windings of the clock of leases.
pub const LEASE_CLOCK_TICK: Duration = Duration::from_millis(100);
/// Most expired leases that the leader revokes at each look. etcd: 1,000 a second.
pub const LEASE_EXPIRIES_PER_TICK: usize = 500;
/// Most revokes of expired leases at once. etcd: `maxPendingRevokes`.
pub const LEASE_EXPIRIES_IN_FLIGHT: usize = 16;
/// Most leases in one checkpoint. etcd: `maxLeaseCheckpointBatchSize`.
pub const LEASE_CHECKPOINT_BATCH: usize = 1_000;
/// Most checkpoints at each look of the leader.
pub const LEASE_CHECKPOINTS_PER_TICK: usize = 16;
/// Time for which a request about a lease waits until committed entries are applied. etcd: 1 s.
pub const LEASE_APPLIED_WAIT: Duration = Duration::from_secs(1);
/// Most pending renewals of one client. Members note all that wait together.
pub const RENEWALS_AT_ONCE: usize = 4_096;
/// Time limit for another member to note renewals or to return its notes.
pub const LEASE_NOTE_WAIT: Duration = Duration::from_secs(1);
/// Time after which a leader asks again if members can note renewals.
pub const LEASE_NOTE_RETRY: Duration = Duration::from_secs(10);
/// Largest answer of the leader about a lease, in bytes. It holds the keys of the lease.
pub const LEASE_REPLY_BYTES_MAX: usize = 1 << 30;
/// Time limit for another member to return its status.
pub const STANDING_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the status of all members is reused.
pub const STANDING_FRESH: Duration = Duration::from_millis(900);

/// Free space that each disk needs before NOSPACE is disarmed, in percent of its reserve.
pub(crate) const DISARM_RESERVE_PERCENT: u64 = 125;
/// Time for which the connection to a member must have been open before the member counts as
/// healthy in a change of the membership. etcd: `HealthInterval`.
pub const HEALTH_INTERVAL: Duration = Duration::from_secs(5);
/// Tolerance for [`HEALTH_INTERVAL`], because a probe notices a new connection with a delay.
pub const HEALTH_SLACK: Duration = Duration::from_millis(500);
/// Part of the leader's log that a learner must have before its promotion. etcd:
/// `readyPercentThreshold`.
pub const LEARNER_READY: f64 = 0.9;
/// Time between two tries of a change of the membership that must wait.
pub const CHANGE_PAUSE: Duration = Duration::from_millis(20);
/// Shortest time between the progress notifications of a watcher.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Time between two removals of expired tokens. etcd: 1 s.
pub const TOKEN_SWEEP: Duration = Duration::from_secs(1);
/// Time for which a request waits until its token is known here.
pub const TOKEN_APPLIED_WAIT: Duration = Duration::from_secs(1);
/// Time that requests get to finish when the member stops. After it, their connections are closed.
pub const DRAIN_DEADLINE: Duration = Duration::from_millis(1_500);
/// Time for which a command waits until the cluster has the protocol level that it needs.
pub const LEVEL_WAIT: Duration = Duration::from_secs(3);
/// Longest delay of a request by a rate limit.
pub const RATE_WAIT_MAX: Duration = Duration::from_secs(5);
/// Longest prefix of a quota, and longest user name of a rate limit, in bytes.
pub const LIMIT_NAME_BYTES_MAX: usize = 1_024;
