//! The commands that export keys to JSON, and import them.

pub(crate) mod export;
pub(crate) mod import;
mod records;
