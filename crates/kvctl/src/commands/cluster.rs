//! The commands for members and their maintenance.

pub(crate) mod alarm;
pub(crate) mod autopilot;
pub(crate) mod backup;
pub(crate) mod endpoint;
pub(crate) mod maintenance;
pub(crate) mod member;
pub(crate) mod metrics;
pub(crate) mod migration;
pub(crate) mod replace;
pub(crate) mod roster;
pub(crate) mod snapshot_progress;
pub(crate) mod upgrade;
