//! Features on top of the core. No module below this folder imports them.

pub mod autopilot;
pub mod backup;
pub mod migration;
pub mod v2;
