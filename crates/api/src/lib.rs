//! The etcd v3 API as Rust types, and the errors that clients recognise.
//!
//! [`pb`] contains the code generated from `proto/`, under etcd's package names. [`wire`] contains
//! hand-written messages that carry key-value pairs and events without decoding them. [`error`] defines every
//! error that etcd's clients recognise by its text, and [`call`] describes a call's client and deadline.
//!
//! The other modules hold what the server and its tools share: [`folders`] groups keys at slashes, [`access`]
//! describes permissions in words, [`member_status`] is what members report about themselves, [`health`]
//! defines conditions and their remedies, and [`follow`] is the status of a migration. The `serde` feature
//! adds the `backup` and `busiest` reports.
//!
//! The `Debug` output of a message shows only the lengths of values, passwords and tokens.
//!
//! This crate has no other logic, and every other crate of the workspace may depend on it.

pub mod access;
pub mod alarm;
#[cfg(feature = "serde")]
pub mod backup;
#[cfg(feature = "serde")]
pub mod busiest;
pub mod call;
mod debug;
pub mod error;
pub mod folders;
pub mod follow;
#[cfg(feature = "server")]
pub mod hangup;
pub mod health;
#[cfg(feature = "server")]
pub mod interest;
pub mod member_status;
pub mod pb;
pub mod quota;
pub mod refusal;
#[cfg(feature = "server")]
pub mod unread;
pub mod wire;

/// The etcd release whose API this crate implements. The Status RPC and `/version` report it, because clients
/// use it to decide which features are available.
pub const ETCD_VERSION: &str = "3.7.4";

/// The highest protocol level (version of the log format and the peer protocol) that this build supports.
/// Each new command in the log, and each new message between members that older versions cannot ignore,
/// raises it.
///
/// | Level | Adds |
/// |---|---|
/// | 1 | the commands `SetProtocolLevel`, `SetBackupState` and `AmendFollowState` |
/// | 2 | the command `CopyLeases`, and the ID of a migration |
/// | 3 | the commands of quotas and rate limits |
/// | 4 | nothing: it marks a finalized upgrade from 0.2.0 |
/// | 5 | runs of deletions in `CopiedRecord` |
/// | 6 | simple tokens of the form `SECRET_INDEX` |
/// | 7 | stored tokens, and the commands `UseTokens` and `ExpireTokens` |
/// | 8 | the promise that a repeated `Lock` or `Campaign` rewrites its key |
pub const PROTOCOL_LEVEL: u32 = 8;

/// The [`PROTOCOL_LEVEL`] of the last release, the only one to which a cluster can be rolled back. Every
/// leader raises its cluster to this level at once. A higher level waits until the upgrade is finalized.
pub const PREVIOUS_PROTOCOL_LEVEL: u32 = 8;

/// The serialised descriptors of every public service, for reflection and the JSON gateway.
pub const ETCD_PROTO_DESCRIPTORS: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/etcd_descriptor.bin"));

/// The serialised descriptors of gRPC's health service and of kvd's own, for reflection.
pub const HEALTH_AND_KVD_DESCRIPTORS: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/other_descriptor.bin"));
