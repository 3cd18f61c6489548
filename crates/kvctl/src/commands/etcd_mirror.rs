//! `mirror run` continuously copies kvd's writes to an etcd cluster. `mirror go-back` performs the
//! *handover*: it *fences* kvd (makes it read-only with an alarm), and tells the operator to move the clients
//! to etcd.
//!
//! ```text
//!   kvd ── watch ──▶ mirror run ── one transaction per revision, leases, compactions ──▶ etcd
//!    ▲                                                                                    ▲
//!    └──── fences ──── mirror go-back ──── waits until both have the same revisions ──────┘
//! ```
//!
//! Only `mirror run` writes keys to etcd, so the two commands never race. Neither keeps local state: etcd's
//! revision shows how far the copying has got, and kvd's alarms record the stage of a handover.
//!
//! - `cluster`: one of the two clusters, and the errors of requests to it
//! - `history`: reads and compares revisions; `replay`: writes one revision to etcd
//! - `leases`, `users`, `fence`: the other state that a handover depends on
//! - `run`, `go_back`: the subcommands; `command`: their connections

mod cluster;
mod command;
mod fence;
mod go_back;
mod history;
mod leases;
mod replay;
mod run;
mod users;

pub(crate) use command::run;
