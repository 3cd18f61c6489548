//! `--initial-cluster-state auto`: finds out whether this member starts a cluster, joins one, or
//! continues with its data.
//!
//! ```text
//!   lookup ─▶ exchange (GET /autopilot/identity) ─▶ kvd_autopilot::bootstrap::decide
//!     ▲                                                 │
//!     └── again, a few times a second ◀── Wait ─────────┤
//!                    disk: the promise, durable ◀───────┤
//!                    exchange (POST /autopilot/join) ◀──┴─▶ Start
//! ```
//!
//! Until the member starts, [`early`] serves its ports: peers can ask for its identity, and `/v1/autopilot`
//! shows the reason why it waits ([`board`]). [`desired`] and [`kubernetes`] read the desired member count.
//! [`find`] locates members, and [`report`] gets the status of the cluster from its leader.

pub mod board;
pub mod bootstrapper;
pub mod desired;
pub mod disk;
pub mod early;
pub mod exchange;
mod files;
pub mod find;
pub mod kubernetes;
pub mod lookup;
pub mod peer;
pub mod report;
pub mod start;
