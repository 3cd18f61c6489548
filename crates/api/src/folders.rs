//! Treats keys as paths, in which a slash ends a folder's name.

use bytes::Bytes;

pub use crate::pb::kvdpb::{Folder, Folders};

/// Maximum length in bytes of the separator, such as `/`, that a client chooses to group keys into folders.
/// The limit bounds the cost of searching each key for the separator.
pub const SEPARATOR_BYTES_MAX: usize = 32;

/// A query that counts the keys of a range, grouped by folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderQuery {
    /// The first key.
    pub key: Bytes,
    /// The end of the range, as in etcd's `RangeRequest`.
    pub range_end: Bytes,
    /// The revision to count at. 0 or less means the current one.
    pub revision: i64,
    /// Length of the prefix that all keys share. Folders begin after it.
    pub skip: usize,
    /// Number of folder levels below the prefix by which keys are grouped. With 0, each key is listed
    /// separately.
    pub depth: usize,
    /// Bytes that a key must contain to be counted.
    pub containing: Bytes,
    /// Maximum number of folders.
    pub folders_max: usize,
}

/// Returns the `key` and `range_end` that select the keys that begin with `prefix`, from `start_key` on.
pub fn prefix_range(prefix: &Bytes, start_key: &Bytes) -> (Bytes, Bytes) {
    // As in etcd, a zero byte stands for the smallest key.
    let smallest = Bytes::from_static(&[0]);
    (prefix.max(start_key).max(&smallest).clone(), prefix_end(prefix))
}

/// Returns the smallest key above all keys with this prefix. Returns `\0`, which means "no end", if
/// there is none.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte < 0xff) {
        None => Bytes::from_static(&[0]),
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        }
    }
}

/// Returns the folder of `key` that lies `depth` levels below its first `prefix_len` bytes, including the
/// trailing slash. Returns the whole key if it has fewer levels, or if `depth` is 0.
///
/// A leading slash belongs to the first level, so the folder of `/registry/pods/a` at depth 1 is
/// `/registry/`.
pub fn folder_at_depth(key: &[u8], prefix_len: usize, depth: usize) -> &[u8] {
    let Some(slashes_to_skip) = depth.checked_sub(1) else {
        return key;
    };
    let mut slashes =
        key.iter().enumerate().skip(prefix_len + 1).filter(|(_, byte)| **byte == b'/');
    match slashes.nth(slashes_to_skip) {
        Some((end, _)) => &key[..=end],
        None => key,
    }
}

#[cfg(test)]
mod tests {
    use super::folder_at_depth;

    #[test]
    fn folders_end_at_slashes() {
        for (key, prefix, depth, name) in [
            ("app/color", "", 1, "app/"),
            ("app/a/b", "", 2, "app/a/"),
            ("app/a/b", "app/", 1, "app/a/"),
            ("/registry/pods/a", "", 1, "/registry/"),
            ("/registry/pods/a", "/registry", 1, "/registry/pods/"),
            ("plain", "", 3, "plain"),
            ("a", "a", 1, "a"),
            ("a/b", "", 0, "a/b"),
        ] {
            let folder = folder_at_depth(key.as_bytes(), prefix.len(), depth);
            assert_eq!(folder, name.as_bytes(), "{key} below {prefix:?}");
        }
    }
}
