//! mirror run, mirror go-back: keeps an etcd in step with kvd, and hands the clients over to it.
//!
//! ```text
//!   kvd ── watch ──▶ mirror run ── one transaction per revision, leases, compactions ──▶ etcd
//!    ▲                                                                                    ▲
//!    └──── fences ──── mirror go-back ──── waits until both have the same revisions ──────┘
//! ```
//!
//! Only `mirror run` writes keys to etcd, so the two commands never race. Neither keeps local state: the
//! position of the mirror is etcd's revision, and the progress of a handover is in kvd's alarms.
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
