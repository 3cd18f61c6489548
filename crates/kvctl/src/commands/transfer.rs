//! The commands that export keys to JSON, and write keys from files.

pub(crate) mod apply;
pub(crate) mod export;
pub(crate) mod import;
mod records;
mod source;
mod txn_limits;
