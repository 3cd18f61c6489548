//! Turns flags into settings by etcd's rules.
//!
//! [`resolve()`] is the entry. `reader` reads one flag as a type; `addresses`, `member`, `security`,
//! `discovery`, `autopilot`, `backup`, `follow` and `logs` each read a group of flags; `telemetry` reads the
//! variables of OpenTelemetry, `root_password` those of Bitnami's image; `bootstrap` checks a
//! member without data.

mod addresses;
mod auth;
mod autopilot;
mod backup;
mod bootstrap;
mod default_host;
mod discovery;
mod follow;
mod logs;
mod member;
mod metrics;
mod reader;
mod resolve;
pub(crate) mod root_password;
mod security;
pub(crate) mod telemetry;
mod types;

pub use autopilot::{Autopilot, DesiredFrom};
pub(crate) use bootstrap::check_same_addresses;
pub use bootstrap::{Resolve, SystemResolver};
pub use discovery::{Discovery, Registry, SrvDomain};
pub use resolve::resolve;
pub use types::{
    ClusterState, LogFormat, LogLevel, LogOutput, LogSettings, Monitoring, Rotation, Settings,
};
