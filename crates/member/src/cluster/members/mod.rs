//! Changes of the membership, and the status of all members.
//!
//! ```text
//! services/cluster ──► change ──► peer port of the leader (service), or this member
//!                                        │
//!                                        ▼
//! leader: one change at a time ──► linearizable look at the members ──► rules ──► one log entry
//! ```
//!
//! [`rules`] holds etcd's conditions and errors. The entry changes Raft's membership and the member
//! records in one step (`state/apply/cluster.rs`), so a crash leaves both changed or neither.
//! Clients see a member that was added with a vote as a voter at once. Raft counts its vote when it
//! has caught up (`raft/keeper.rs`).
//!
//! [`standings`] asks every member for its status.

pub mod change;
mod leader;
pub(crate) mod rules;
mod service;
mod status;

pub use change::change;
pub use leader::{as_leader, as_leader_if};
pub use service::from_message;
pub use status::{ask_all, ask_until, histories, inspect, own_reply, standings};
