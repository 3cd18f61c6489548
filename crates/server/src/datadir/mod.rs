//! The data directory: identity, location of the log, free space and snapshot files.

pub mod directories;
pub mod forced;
pub mod identity;
pub mod log_location;
pub(crate) mod origin;
pub mod snapshot;
pub mod space;
