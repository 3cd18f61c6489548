//! The table of flags. Parsing, environment variables, `--help` and `docs/flags.md` use it, so a
//! new flag needs one row here and one line in `settings`.
//!
//! Names, defaults and meanings are those of etcd 3.7 (`server/embed/config.go`,
//! `server/etcdmain`). Names of 3.4 and 3.5 that 3.7 dropped come last, so that an old command line
//! either works or fails with a clear reason.

pub use super::flag::{Flag, Group, Kind, Status};

/// Finds a flag by its name without dashes.
pub fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

/// Returns the default of the flag `name`.
pub fn default_of(name: &str) -> &'static str {
    find(name).map_or("", |flag| flag.default)
}

/// Returns every flag, the current ones first.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    super::rows::FLAGS.iter().chain(super::legacy::FLAGS)
}
