//! Checks every response against the state at its revision, in time linear in the history.
//!
//! A general check of linearizability must search for an order of the calls, so it can only handle one key
//! at a time. Here each response states its position in the order, which leaves nothing to search for.
//!
//! ```text
//!   clients  ── calls ───▶ ┐
//!                          ├ record ──▶ check: executes the calls on a model, one revision after another
//!   watchers ── events ──▶ ┘
//! ```
//!
//! The rules are:
//!
//! - All watchers receive the same events for a revision, and no revision is skipped.
//! - A response equals that of the [`model`] at its revision, and a write causes the model's events.
//! - Each change under [`PREFIX`] is the effect of exactly one call. A call without a response may take
//!   effect once, or never.
//! - Revisions follow real time. If any client had seen revision R when a call began, then a linearizable
//!   read returns at least R, and a write gets a revision above R.
//!
//! The record has the events of every revision, because [`History::compact`] fetches them first.

mod check;
mod model;
mod record;
#[cfg(test)]
mod tests;

pub use check::PREFIX;
pub use model::Response;
pub use record::{History, watch_all};
