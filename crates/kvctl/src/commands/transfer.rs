//! The commands that export keys to JSON, and write keys from files.

pub(crate) mod apply;
mod directory;
pub(crate) mod export;
pub(crate) mod import;
mod input_limits;
mod records;
mod source;
pub(crate) mod txn_limits;
mod undo_scope;
