//! Builds a data directory from the [continuous backup](kvd_backup).

mod access_changes;
mod compacted;
pub mod point;
pub mod replayed_tables;
pub mod succession;
