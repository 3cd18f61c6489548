//! Changes of the membership, and the status of all members.
//!
//! ```text
//! services/cluster ──► change ──► peer port of the leader (service), or this member
//!                                        │
//!                                        ▼
//! leader: one change at a time ──► linearizable read of the members ──► rules ──► one log entry
//! ```
//!
//! [`rules`] holds etcd's preconditions and errors. One entry changes both Raft's membership and the member
//! records (`state/apply/cluster.rs`), so a crash leaves both changed or neither. A member added as a voter
//! is listed as one at once, but Raft may count its vote only after it has caught up
//! (`raft/membership/promoter.rs`).
//!
//! The member that receives a change checks it first. The leader checks it again, because only the leader is
//! sure to have seen all earlier changes, and commits it only if the membership is still the one that it
//! checked. A removed member learns of its removal from its peers, and exits.
//!
//! [`statuses`] asks every member for its status.

pub mod change;
mod leader;
pub(crate) mod rules;
mod service;
mod status;

pub use change::change;
pub use leader::{as_leader, as_leader_if};
pub use service::from_message;
pub(crate) use status::reply_of;
pub use status::{ask_all, ask_until, histories, inspect, own_reply, statuses};
