//! Converts flags to settings, following etcd's rules. The entry point is [`resolve()`].
//!
//! - `reader` parses typed flag values.
//! - `addresses`, `member`, `security`, `discovery`, `autopilot`, `backup`, `follow` and `logs` each read one
//!   group of flags.
//! - `telemetry` reads the OpenTelemetry environment variables.
//! - `root_password` reads the root password variables that Bitnami's image uses.
//! - `bootstrap` validates the settings for a member's first start.
//! - `image` checks that the data of a container is on a volume.

mod addresses;
mod auth;
mod autopilot;
mod backup;
mod bootstrap;
mod default_host;
mod discovery;
mod follow;
pub(crate) mod image;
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
