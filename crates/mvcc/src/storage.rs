//! The store's files, and the path that a record takes from memory to them.
//!
//! Records are stored in segments. The engine holds everything else: the log position, the small tables, and
//! a manifest of the segments and their dead records.
//!
//! | Operation | What it reads from disk |
//! |---|---|
//! | Startup | The engine, the segment footers (which contain the keys), and the open segment |
//! | The preload after startup | The newest segments that fit in memory, in the background |
//! | Compaction, `HashKV` | Nothing, because the checksums are in memory |
//! | A rewrite, which reclaims space | The live records of one sparse segment |
//! | A scrub | Everything, slowly |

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
