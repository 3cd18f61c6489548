//! Reads a member's config file as a YAML document, so that `kvd` and `kvutl` see the same values.
//!
//! This crate handles encodings, merge keys and the spelling of scalars. `kvd-setup` defines the keys.
//! `kvctl` reads its own YAML files within the same limits.

mod document;
mod limits;
mod plain;

pub use document::{parse, read, top_level_text};
pub use limits::{documents, only_document};
pub use plain::{infer_type, parse_bool, yes_or_no};
