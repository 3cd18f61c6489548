//! The data directory: identity, location of the log, free space, damage and snapshot files.

pub(crate) mod copied;
pub mod damage;
pub mod directories;
pub mod forced;
pub mod identity;
pub mod log_location;
pub(crate) mod origin;
pub(crate) mod remedies;
mod sealed;
pub mod snapshot;
pub mod space;
pub mod spare;
