//! Members and clusters: starting, joining, leaving, catching up, and the data of other versions.
#![allow(missing_docs)]

mod autopilot;
mod cluster;
mod conditions;
mod conversion;
mod discovery;
mod docker;
mod follow;
mod follow_changes;
mod follow_checks;
mod follow_closed;
mod follow_deletes;
mod follow_faults;
mod follow_guards;
mod follow_last_copy;
mod follow_users;
mod hangs;
mod hashes;
mod hosts;
mod ipv6;
mod maintenance;
mod members;
mod mirror;
mod misspelled;
mod mistakes;
mod no_space;
mod quotas;
mod rate_limits;
mod real_etcd;
mod released;
mod single;
mod snapshots;
mod stalls;
mod start;
mod surroundings;
mod writers;
