//! Divides a member's capacity fairly among its clients.
//!
//! Unless an operator has set a limit, admission only reorders work: it never delays, refuses or cancels work
//! while the resource is free. A request passes those of these gates that apply to it, in this order:
//!
//! | Gate | Mechanism | Called by |
//! |---|---|---|
//! | a file descriptor for the connection | a semaphore | `net/serve/limits.rs` |
//! | a CPU for a TLS handshake | [`handshakes`] | `net/tls/handshake.rs` |
//! | a turn on the connection's thread, and upload windows | a time slice | `http2/session/throttle.rs` |
//! | memory for a stream and its buffers | [`budget`] | `http2/session/shedding.rs` |
//! | a get's turn to begin, before it is stale | a queue per connection | `http2/session/gets.rs` |
//! | memory for a long request | [`budget`] | `server/serve/incoming.rs`, `gateway` |
//! | memory for a decoded transaction | [`budget`] | `server/serve/unary.rs` |
//! | the client's rate limit | [`rate_limiter`] | `server/serve/rate_limits.rs` |
//! | a CPU to check a password | [`passwords`] | `server/services/auth.rs` |
//! | memory for a large response | [`budget`] | `server/services/responses/reads.rs` |
//! | memory for a large deletion | [`budget`] | `server/services/kv/deletions.rs` |
//! | the quota of the store | `replica/full.rs` | `replica/admit.rs` |
//! | a permit to write, before the deadline | [`FairSemaphore`], sized by `window` | `replica/admit.rs` |
//! | the lag of the applier | `APPLY_GAP_MAX` | `replica/context.rs` |
//! | room in the queue of proposals | `PROPOSALS_MAX` | `replica/context.rs` |
//! | a permit for a log entry in flight | a semaphore | `raft/proposal/batcher.rs` |
//! | the quota of a prefix | `state/apply/quotas` | the applier |
//! | a turn to begin a large list | [`ListTurns`] | `server/services/responses/layout.rs` |
//! | a thread for a short read from the disk | [`FairSemaphore`] | `replica/off_thread.rs` |
//! | a thread for transcoding, or for a piece of a long read | [`FairSemaphore`] | `replica/off_thread.rs` |
//! | a thread that waits for a flush or a compaction | [`FairSemaphore`] | `replica/off_thread.rs` |
//! | a permit to hash or defragment the store | [`FairSemaphore`] | `replica/context.rs` |
//! | a slot for a disk read | a window | `mvcc/storage/segments/window.rs` |
//! | memory for a watch response or a snapshot | [`budget`] | `server/services` |
//! | a turn to send | lanes | `http2/lanes.rs` |
//! | reclaiming from a slow client | [`reclaim`] | every stream that waits for its client |
//!
//! Rate limits and quotas are replicated, so they live in `state`.
//!
//! A client is identified by its user, else by its certificate, else by its address. Capacity is divided
//! among clients first, and then among each client's connections, so opening more connections gains nothing.

pub mod budget;
mod client;
pub mod draining;
mod flight_time;
pub mod handshakes;
pub mod passwords;
mod queue;
pub mod rate_limiter;
pub mod reclaim;
pub mod refusal;
mod semaphore;
mod turns;
pub(crate) mod window;
mod window_size;

pub use client::ClientId;
pub use queue::QueueId;
pub use semaphore::{FairSemaphore, Permit};
pub use turns::{ActiveList, ListTurns};
pub use window::WhenLate;
