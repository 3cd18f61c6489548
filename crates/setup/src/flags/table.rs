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
    debug_assert_is_flag(name);
    find(name).map_or("", |flag| flag.default)
}

/// Panics in debug builds if `name` is not a flag. A typo would otherwise silently read as empty, 0 or false.
pub(super) fn debug_assert_is_flag(name: &str) {
    debug_assert!(find(name).is_some(), "there is no flag --{name}");
}

/// Returns every flag, the current ones first.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    super::rows::FLAGS.iter().chain(super::legacy::FLAGS)
}

/// Returns the current flags that `typed_name` may stand for: one with nearly the same spelling, or else the
/// shortest ones that contain all its words.
pub(crate) fn most_similar(typed_name: &str) -> Vec<&'static str> {
    const SUGGESTIONS_MAX: usize = 3;
    let typed_name = typed_name.to_lowercase();
    let normalized_name = strip_separators(&typed_name);
    let mut names = Vec::from_iter(super::rows::FLAGS.iter().map(|flag| flag.name).chain(["help"]));
    let nearest = names
        .iter()
        .map(|name| (strsim::osa_distance(&strip_separators(name), &normalized_name), *name))
        .min();
    if let Some((distance, name)) = nearest
        && distance <= (normalized_name.len() / 3).min(2)
    {
        return vec![name];
    }
    names.retain(|name| {
        let has_word = |word: &str| name.split('-').any(|it| it.starts_with(word));
        normalized_name.len() >= 3
            && (strip_separators(name).starts_with(&normalized_name)
                || typed_name.split(['-', '_']).all(has_word))
    });
    names.sort_by_key(|name| name.len());
    names.truncate(SUGGESTIONS_MAX);
    names
}

/// Removes the characters that separate the words of a name.
pub(crate) fn strip_separators(name: &str) -> String {
    name.replace(['-', '_', ' '], "")
}
