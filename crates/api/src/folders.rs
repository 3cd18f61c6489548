//! Keys as folders: the names of folders end at slashes.

use bytes::Bytes;

use crate::pb::etcdserverpb::RangeRequest;

/// A folder, or a key that is in none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Folder {
    /// The part that the names of its keys share, with the slash at its end. The whole name of a key that
    /// is in no folder.
    pub name: Vec<u8>,
    /// Number of keys.
    pub keys: u64,
    /// Size of the keys with their values, as they are stored.
    pub bytes: u64,
    /// The same with all older revisions that are not compacted.
    pub history_bytes: u64,
    /// Size of the value of a single key, if its store knows it. `None` for a folder.
    pub value_bytes: Option<u64>,
}

/// Folders in order of name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Folders {
    /// The folders.
    pub folders: Vec<Folder>,
    /// The revision at which the keys were counted.
    pub revision: i64,
    /// The key at which the next page begins. `None` after the last one.
    pub next: Option<Vec<u8>>,
}

/// The keys to count by folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderQuery {
    /// The first key.
    pub key: Bytes,
    /// The end of the range, as in a request of etcd.
    pub range_end: Bytes,
    /// The revision to count at. 0 or less means the current one.
    pub revision: i64,
    /// Length of the prefix that all keys share. Folders begin after it.
    pub skip: usize,
    /// Number of levels below the prefix. 0 returns every key by itself.
    pub depth: usize,
    /// Bytes that a key must contain to be counted.
    pub containing: Bytes,
    /// Maximum number of folders.
    pub most: usize,
}

/// One level of a key hierarchy.
#[derive(Clone, Debug)]
pub struct LevelQuery {
    /// The keys, the revision, and the maximum number of results.
    pub range: RangeRequest,
    /// Length of the prefix that all keys share. Folders begin after it.
    pub skip: usize,
    /// The bytes that end the name of a folder. Must not be empty.
    pub separator: Bytes,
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

/// Returns the folder of `key` that is `depth` levels below its first `skip` bytes, or the whole key. A
/// slash at the beginning of a level is part of its name. At depth 0 there are no folders.
pub fn folder(key: &[u8], skip: usize, depth: usize) -> &[u8] {
    let Some(further) = depth.checked_sub(1) else {
        return key;
    };
    let mut slashes = key
        .iter()
        .enumerate()
        .skip(skip + 1)
        .filter(|(_, byte)| **byte == b'/');
    match slashes.nth(further) {
        Some((end, _)) => &key[..=end],
        None => key,
    }
}

#[cfg(test)]
mod tests {
    use super::folder;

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
            let folder = folder(key.as_bytes(), prefix.len(), depth);
            assert_eq!(folder, name.as_bytes(), "{key} below {prefix:?}");
        }
    }
}
