//! Shares a member among its clients.
//!
//! Without a setting, a guard may reorder work. It never delays, refuses or ends work while the resource is
//! free. A request passes these gates in order:
//!
//! | Gate | Mechanism | Called by |
//! |---|---|---|
//! | memory for a stream and its buffers | [`budget`] | `http2/session/shedding.rs` |
//! | memory for a long request | [`budget`] | `server/serve/incoming.rs` |
//! | the client's rate limit | [`rate_limiter`] | `server/serve/rate_limits.rs` |
//! | a turn to check a password | [`Turns`] | `passwords` |
//! | memory for a long answer | [`budget`] | `server/services/answers/reads.rs` |
//! | the quota of the store | `replica/full.rs` | `replica/admit.rs` |
//! | a turn to write | [`Turns`], sized by `window` | `replica/admit.rs` |
//! | the quota of a prefix | `state/apply/quotas` | the applier |
//! | a turn for each piece of a long read | [`Turns`] | `replica/off_thread.rs` |
//! | taking back from a slow client | [`loans`] | every stream that waits for its client |
//!
//! Rate limits and quotas are replicated, so they live in `state`.
//!
//! A client is a user, else a certificate, else an address. Clients take turns, and so do the connections of
//! one client. More connections therefore gain nothing over other clients.

pub mod budget;
mod client;
pub mod loans;
pub mod passwords;
mod queue;
pub mod rate_limiter;
pub mod refusal;
mod turns;
pub(crate) mod window;

pub use client::ClientId;
pub use turns::{Turn, Turns};
