//! Counts keys and bytes per folder, which is a common prefix of keys. Reads only the index.

use kvd_api::folders::{Folder, FolderQuery, Folders, folder_at_depth};

use crate::error::{Error, Result};
use crate::index::{Index, KeyRange};
use crate::store::Store;

/// Maximum number of attempts to count keys. An attempt fails if a compaction removes the revision that it
/// reads.
const ATTEMPTS: usize = 4;

impl Store {
    /// Counts keys per folder, which is a common key prefix. A folder whose keys are all deleted is listed
    /// until they are compacted.
    ///
    /// Fails if the revision is compacted or in the future.
    pub fn folders(&self, query: &FolderQuery) -> Result<Folders> {
        let mut tries = 1;
        loop {
            match count(&self.parts().index, query) {
                Err(Error::Compacted { .. }) if query.revision <= 0 && tries < ATTEMPTS => {
                    tries += 1;
                }
                counted => return counted,
            }
        }
    }
}

fn count(index: &Index, query: &FolderQuery) -> Result<Folders> {
    let range = KeyRange::new(&query.key, &query.range_end);
    let part = &query.containing;
    let mut counted = Folders::default();
    counted.revision = index.visit_histories(range, query.revision, |key, state, history| {
        if !part.is_empty() && !key.windows(part.len()).any(|window| window == part) {
            return true;
        }
        let name = folder_at_depth(key, query.skip, query.depth);
        // Keys arrive in order, so the keys of a folder are consecutive.
        if counted.folders.last().is_none_or(|last| last.name != name) {
            if counted.folders.len() == query.folders_max {
                counted.next = Some(key.to_vec().into());
                return false;
            }
            counted.folders.push(Folder { name: name.to_vec().into(), ..Folder::default() });
        }
        if let Some(folder) = counted.folders.last_mut() {
            folder.keys += u64::from(state.is_some());
            folder.bytes += state.map_or(0, |state| u64::from(state.length));
            folder.history_bytes += history.history_bytes();
            folder.value_bytes = match history.latest() {
                Some((latest, lease)) if Some(latest) == state && name == key => {
                    Some(latest.value_length(key, lease))
                }
                _ => None,
            };
        }
        true
    })?;
    Ok(counted)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::FolderQuery;
    use crate::{Options, open};

    #[test]
    fn folders_have_their_keys_and_the_bytes_of_all_revisions() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, mut writer) = open(dir.path(), Options::default()).expect("a new store");
        let mut txn = writer.txn();
        for (key, value) in [("a/1", "x"), ("a/2", "x"), ("b", "x"), ("c/1", "xyz")] {
            txn.put(key.into(), value.into(), 0).expect("a put");
        }
        txn.end();
        let mut txn = writer.txn();
        txn.put("a/1".into(), "long".into(), 0).expect("a put");
        txn.delete_range(b"c/1", b"", false).expect("a deletion");
        txn.end();
        let all = FolderQuery {
            key: "\0".into(),
            range_end: "\0".into(),
            depth: 1,
            folders_max: 2,
            ..FolderQuery::default()
        };
        let first = store.folders(&all).expect("a page");
        let summary = |page: &kvd_api::folders::Folders| -> Vec<(String, u64, u64)> {
            let folders = page.folders.iter();
            folders
                .map(|one| {
                    let name = String::from_utf8_lossy(&one.name).into_owned();
                    (name, one.keys, one.history_bytes - one.bytes)
                })
                .collect()
        };
        let pair = |length| kvd_pair(b"a/1", length);
        assert_eq!(summary(&first), [("a/".into(), 2, pair(1)), ("b".into(), 1, 0)]);
        assert_eq!((first.revision, first.next.as_deref()), (3, Some(&b"c/1"[..])));
        let rest = FolderQuery { key: "c/1".into(), ..all.clone() };
        let last = store.folders(&rest).expect("a page");
        assert_eq!(summary(&last), [("c/".into(), 0, pair(3))]);
        assert_eq!(last.next, None);
        let query = FolderQuery { revision: 2, ..rest };
        let before = store.folders(&query).expect("a page");
        assert_eq!(summary(&before), [("c/".into(), 1, 0)]);
        let containing = FolderQuery { depth: 0, containing: "/2".into(), ..all };
        let matching = store.folders(&containing).expect("a page");
        assert_eq!(summary(&matching), [("a/2".into(), 1, 0)]);
    }

    #[test]
    fn a_single_key_has_the_size_of_its_value() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (store, mut writer) = open(dir.path(), Options::default()).expect("a new store");
        let sizes = [0, 1, 127, 128, 16_383, 16_384, 16_385];
        for lease in [0, i64::MAX] {
            let mut txn = writer.txn();
            for size in sizes {
                let key = format!("{size:05}");
                txn.put(key.into(), vec![b'x'; size].into(), lease).expect("a put");
            }
            txn.end();
            let all = FolderQuery {
                key: "\0".into(),
                range_end: "\0".into(),
                depth: 1,
                folders_max: 9,
                ..FolderQuery::default()
            };
            let page = store.folders(&all).expect("a page");
            let lengths: Vec<_> = page.folders.iter().map(|one| one.value_bytes).collect();
            assert_eq!(lengths, sizes.map(|size| Some(size as u64)), "lease {lease}");
        }
    }

    /// Returns the length of an encoded key-value pair that revision 2 creates.
    fn kvd_pair(key: &[u8], value: usize) -> u64 {
        let pair = kvd_api::pb::mvccpb::KeyValue {
            key: Bytes::copy_from_slice(key),
            value: vec![0; value].into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 0,
        };
        prost::Message::encoded_len(&pair) as u64
    }
}
