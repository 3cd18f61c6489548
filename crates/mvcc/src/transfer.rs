//! Moves the content of a store into a stream, or builds a store from one.

pub(crate) mod build;
pub(crate) mod content;
pub(crate) mod copied;
pub(crate) mod copy;
pub(crate) mod edits;
pub(crate) mod replace;
pub(crate) mod snapshot;
pub(crate) mod snapshot_file;
