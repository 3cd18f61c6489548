//! The commands for storage quotas and rate limits.

pub(crate) mod limit;
pub(crate) mod quota;
