//! Clients and services: watches, leases, locks, API version 2, the gateway, kvctl, the page, and
//! requests that are wrong.
#![allow(missing_docs)]

mod bad_input;
mod bounds;
mod bulk;
mod cancelled;
mod client;
mod drain;
mod framing;
mod hogs;
mod http;
mod kvctl;
mod kvctl_accidents;
mod kvctl_apply;
mod kvctl_batches;
mod kvctl_daily;
mod kvctl_distance;
mod kvctl_hints;
mod kvctl_incidents;
mod kvctl_jobs;
mod kvctl_lock;
mod kvctl_outcomes;
mod kvctl_scripts;
mod kvctl_shells;
mod kvctl_text;
mod kvctl_undo;
mod lease;
mod lease_streams;
mod lists;
mod lock;
mod overload;
mod parity;
mod pipelining;
mod proxies;
mod services;
mod tls_surge;
mod ui;
mod v2;
mod v2_client;
mod v2_cluster;
mod watch;
mod watch_faults;
mod wire;
