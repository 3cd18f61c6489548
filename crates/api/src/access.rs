//! Describes key ranges and a user's permissions in plain English, for kvctl, kvd's HTTP API and the log.
//!
//! The error `etcdserver: permission denied` must not change, because clients compare its text. An
//! explanation is therefore shown beside it. For example, if the user alice requests the key `app`:
//!
//! ```text
//! alice may read and write the key "/app". "app" differs from the permitted "/app" only by a slash
//! ```

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kvd_base::escape::shell_word;
use kvd_base::go::quote::quote;

use crate::folders::prefix_end;
use crate::pb::authpb::Permission;
use crate::pb::authpb::permission::Type;

/// Maximum number of ranges that an explanation lists for each kind of access.
const LISTED_RANGES_MAX: usize = 8;

/// The key range of a permission or a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    /// The exclusive end of the range. It is empty for a single key, and a zero byte for a range without an
    /// end.
    pub end: Bytes,
}

impl KeyRange {
    /// The range that contains every key.
    pub const ALL: KeyRange =
        KeyRange { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") };

    /// Returns the range that contains only `key`.
    pub fn single(key: impl Into<Bytes>) -> KeyRange {
        KeyRange { key: key.into(), end: Bytes::new() }
    }

    /// Returns the range of the keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> KeyRange {
        let key = prefix.into();
        if key.is_empty() {
            return KeyRange::ALL;
        }
        KeyRange { end: prefix_end(&key), key }
    }

    /// Describes the range, such as `prefix "a/"`. Keys are truncated to `bytes_max` bytes.
    pub fn describe(&self, bytes_max: usize) -> String {
        let show = |key: &[u8]| match key.get(..bytes_max) {
            Some(start) if start.len() < key.len() => format!("{} (truncated)", quote(start)),
            _ => quote(key),
        };
        let key = show(&self.key);
        match &self.end[..] {
            _ if *self == KeyRange::ALL => "all keys".to_owned(),
            b"" => format!("key {key}"),
            b"\0" => format!("all keys from {key}"),
            _ if self.is_prefix() => format!("prefix {key}"),
            end => format!("range [{key}, {})", show(end)),
        }
    }

    fn is_prefix(&self) -> bool {
        self.end == prefix_end(&self.key)
    }

    fn contains(&self, other: &KeyRange) -> bool {
        match &self.end[..] {
            b"" => self == other,
            b"\0" => self.key <= other.key,
            _ if other.end == b"\0"[..] => false,
            _ => self.key <= other.key && other.key < self.end && other.end <= self.end,
        }
    }

    /// Returns the keys or prefixes that differ from this one by a leading or a trailing slash, or by both.
    fn slash_variants(&self) -> Vec<KeyRange> {
        let with_key: fn(Vec<u8>) -> KeyRange = match &self.end[..] {
            b"" => KeyRange::single,
            _ if self.is_prefix() => KeyRange::prefix,
            _ => return Vec::new(),
        };
        let toggle_first = |key: &[u8]| match key.strip_prefix(b"/") {
            Some(rest) => rest.to_vec(),
            None => [b"/", key].concat(),
        };
        let last_toggled = match self.key.strip_suffix(b"/") {
            Some(rest) => rest.to_vec(),
            None => [&self.key[..], b"/"].concat(),
        };
        let both_toggled = toggle_first(&last_toggled);
        let keys = [last_toggled, toggle_first(&self.key), both_toggled];
        keys.into_iter().filter(|key| !key.is_empty()).map(with_key).collect()
    }
}

/// Writes `key "a"`, `prefix "a/"`, `range ["a", "c")`, `all keys from "a"` or `all keys`.
impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(usize::MAX))
    }
}

/// A user's combined permissions from all of their roles.
#[derive(Clone, Debug)]
pub struct Grants {
    user: String,
    ranges: BTreeMap<KeyRange, Type>,
}

impl Grants {
    /// Combines the permissions of the roles of `user`. As in etcd, an unknown type permits nothing.
    pub fn new(user: &str, permissions: impl IntoIterator<Item = Permission>) -> Grants {
        let mut ranges = BTreeMap::new();
        for Permission { perm_type, key, range_end } in permissions {
            let Ok(access) = Type::try_from(perm_type) else {
                continue;
            };
            let combined = ranges.entry(KeyRange { key, end: range_end }).or_insert(access);
            if *combined != access {
                *combined = Type::Readwrite;
            }
        }
        Grants { user: user.to_owned(), ranges }
    }

    /// Describes the user's permissions. Adds a hint if one of the `requested` ranges differs from a
    /// permitted one only by a slash. The text has no final full stop.
    pub fn explain(&self, access: Type, requested: &[KeyRange]) -> String {
        match requested.iter().find_map(|range| self.slash_mismatch_hint(access, range)) {
            Some(hint) => format!("{self}. {hint}"),
            None => self.to_string(),
        }
    }

    /// Returns a hint if the user lacks `access` to `requested`, but would have it if a slash were added or
    /// removed.
    pub fn slash_mismatch_hint(&self, access: Type, requested: &KeyRange) -> Option<String> {
        if self.covers(access, requested) {
            return None;
        }
        let permitted =
            requested.slash_variants().into_iter().find(|range| self.covers(access, range))?;
        Some(format!(
            "{} differs from the permitted {} only by a slash",
            quote(&requested.key),
            quote(&permitted.key)
        ))
    }

    fn covers(&self, access: Type, range: &KeyRange) -> bool {
        if access == Type::Readwrite {
            return self.covers(Type::Read, range) && self.covers(Type::Write, range);
        }
        self.ranges.iter().any(|(keys, granted)| {
            [access, Type::Readwrite].contains(granted) && keys.contains(range)
        })
    }

    /// Lists the ranges that have exactly this access. Returns `None` if there are none.
    fn describe_ranges(&self, access: Type) -> Option<String> {
        let ranges = self.ranges.iter().filter(|(_, granted)| **granted == access);
        let count = ranges.clone().count();
        let mut names = Vec::from_iter(ranges.take(LISTED_RANGES_MAX).map(|(range, _)| {
            if range.end == b"\0"[..] { range.to_string() } else { format!("the {range}") }
        }));
        if count > LISTED_RANGES_MAX {
            names.push(format!("{} more", count - LISTED_RANGES_MAX));
        }
        let last = names.pop()?;
        Some(if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) })
    }
}

/// Writes a sentence such as `alice may read and write the prefix "app/", and may read the key "version"`.
impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = shell_word(&self.user);
        let kinds =
            [(Type::Readwrite, "read and write"), (Type::Read, "read"), (Type::Write, "write")];
        let clauses: Vec<String> = kinds
            .into_iter()
            .filter_map(|(access, verb)| {
                Some(format!("may {verb} {}", self.describe_ranges(access)?))
            })
            .collect();
        if clauses.is_empty() {
            return write!(f, "{user} has no role that permits any key");
        }
        write!(f, "{user} {}", clauses.join(", and "))
    }
}
