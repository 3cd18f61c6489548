//! The store's files, and the path that a record takes from memory to them.

pub(crate) mod cold;
pub(crate) mod convert;
pub(crate) mod directory;
pub(crate) mod disk_space;
pub(crate) mod flush;
pub(crate) mod generation;
pub(crate) mod ledger;
pub(crate) mod page_cache;
pub(crate) mod pipeline;
pub(crate) mod records;
pub(crate) mod rewrite;
pub(crate) mod segments;
pub(crate) mod tables;
pub(crate) mod tail;
