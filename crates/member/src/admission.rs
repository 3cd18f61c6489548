//! Divides a member's capacity fairly among its clients.
//!
//! Unless an operator has set a limit, admission only reorders work: it never delays, refuses or cancels work
//! while the resource is free. A request passes these gates in order:
//!
//! | Gate | Mechanism | Called by |
//! |---|---|---|
//! | a CPU for a TLS handshake | [`handshakes`] | `net/tls/handshake.rs` |
//! | memory for a stream and its buffers | [`budget`] | `http2/session/shedding.rs` |
//! | memory for a long request | [`budget`] | `server/serve/incoming.rs` |
//! | the client's rate limit | [`rate_limiter`] | `server/serve/rate_limits.rs` |
//! | a CPU to check a password | [`passwords`] | `server/services/auth.rs` |
//! | memory for a large response | [`budget`] | `server/services/responses/reads.rs` |
//! | the quota of the store | `replica/full.rs` | `replica/admit.rs` |
//! | a permit to write | [`FairSemaphore`], sized by `window` | `replica/admit.rs` |
//! | the quota of a prefix | `state/apply/quotas` | the applier |
//! | a turn to begin a large list | [`ListTurns`] | `server/services/responses/layout.rs` |
//! | a permit for each piece of a long read | [`FairSemaphore`] | `replica/off_thread.rs` |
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
