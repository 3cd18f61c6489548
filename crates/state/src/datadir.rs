//! The data directory: identity, location of the log, free space, damage and snapshot files.

pub mod copied;
pub mod damage;
pub mod directories;
pub mod forced;
pub mod identity;
pub mod lock;
pub mod log_location;
pub mod origin;
pub mod outvoted;
pub mod recovered;
pub mod remedies;
mod sealed;
pub mod snapshot;
pub mod space;
pub mod spare;
