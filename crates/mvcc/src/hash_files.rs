//! Hashes the history in a store's files without its index, which would take far more memory.
//!
//! Of the records up to the compacted revision, a hash counts only the last one of each key. So the first
//! pass finds those in the footers, and the second pass reads the records and hashes those that count.

use std::path::Path;

use crate::backend::Page;
use crate::digest::Summary;
use crate::error::Result;
use crate::hash::{HashKv, Hasher};
use crate::inspect::{lock_store, open_files};
use crate::jobs::{self, FINISHED, SCHEDULED};
use crate::revision::Revision;
use crate::segments::Segments;

/// Returns the hash of the store in `dir` up to `revision`. It is that of
/// [`Store::hash_history`](crate::Store::hash_history), but reads the values. It needs some 32 bytes of
/// memory for each record, however large the values are.
///
/// Errors: [`Locked`](crate::Error::Locked); [`Corrupt`](crate::Error::Corrupt) with the damaged record.
pub fn hash_files(dir: &Path, revision: i64) -> Result<HashKv> {
    let (mut directory, condition, options) = lock_store(dir)?;
    let (generation, tables) = open_files(&mut directory, condition, &options)?;
    let compacted =
        jobs::stored_revision(&tables, FINISHED)?.max(jobs::stored_revision(&tables, SCHEDULED)?);
    let compacted = compacted.unwrap_or(-1);
    let mut keep = kept(&generation.segments, revision)?;
    let has_keys = !keep.is_empty();
    if !has_keys {
        keep = kept(&generation.segments, compacted)?;
    }
    let mut hasher = Hasher::new(compacted, revision, &keep);
    let mut next = Some(Revision::default());
    while let Some(from) = next {
        let page = generation
            .segments
            .scan(from, Revision::LAST, Page::USUAL)?;
        next = page.last().and_then(|(key, _)| key.revision().next());
        for (key, pair) in page {
            hasher.write(Summary::of(key, &pair));
        }
    }
    generation.engine.close()?;
    Ok(hasher.finish(revision, has_keys))
}

/// Returns the last revision of each key that exists at `revision`, in order. As in the index, a key that
/// `revision` has deleted and put again does not count.
fn kept(segments: &Segments, revision: i64) -> Result<Vec<Revision>> {
    let (mut kept, mut key, mut is_kept) = (Vec::new(), Vec::new(), false);
    let mut is_deleted = false;
    segments.each_key(|change| {
        let changed = change.summary.key;
        if changed.revision().main > revision {
            return;
        }
        if is_kept && key == change.key {
            kept.pop();
        }
        is_deleted &= key == change.key;
        is_deleted |= changed.is_tombstone() && changed.revision().main == revision;
        change.key.clone_into(&mut key);
        is_kept = !changed.is_tombstone() && !is_deleted;
        kept.extend(is_kept.then(|| changed.revision()));
    })?;
    kept.sort_unstable();
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use crate::{Options, Position, hash_files, open};

    #[test]
    fn the_hash_of_the_files_is_that_of_the_store() {
        let dir = tempfile::tempdir().expect("tempdir");
        let (store, mut writer) = open(dir.path(), Options::default()).expect("open");
        for index in 1..=300_u64 {
            let mut txn = writer.txn();
            let key = format!("k{}", index * 7 % 23);
            match index % 5 {
                0 => drop(
                    txn.delete_range(key.as_bytes(), b"", false)
                        .expect("delete"),
                ),
                _ => drop(
                    txn.put(key.into(), index.to_string().into(), 0)
                        .expect("put"),
                ),
            }
            txn.delete_range(b"other", b"", false).expect("delete");
            txn.put("other".into(), "x".into(), 0).expect("put");
            txn.end();
            if index % 100 == 60 {
                writer.compact(index as i64 - 20).expect("is new");
            }
            writer.commit(Position {
                index,
                ..Position::default()
            });
        }
        let revision = store.current_revision();
        let hashes = [240, revision - 10, revision].map(|at| store.hash_history(at).expect("hash"));
        store.close();
        drop(writer);
        for expected in hashes {
            let hash = hash_files(dir.path(), expected.revision).expect("hash");
            assert_eq!(
                (hash.hash, hash.compact_revision),
                (expected.hash, expected.compact_revision)
            );
        }
    }
}
