//! Hashes the history in a store's files without its index, which would take far more memory.
//!
//! Of the records up to the compacted revision, a hash counts only the last one of each key. So the first
//! pass notes a hash of each record's key, and the second pass hashes the records that count.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::Path;

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;

use crate::backend::schema::{self, Table};
use crate::backend::{self, Backend};
use crate::directory::{self, Directory};
use crate::error::{Error, Result};
use crate::hash::{HashKv, Hasher};
use crate::jobs::{self, FINISHED, SCHEDULED};
use crate::revision::{RevKey, Revision};
use crate::verify;

const CACHE_BYTES: usize = 8 << 20;

/// Returns the hash of the store in `dir` up to `revision`. It is that of
/// [`Store::hash_history`](crate::Store::hash_history). It needs some 40 bytes of memory for each record,
/// however large the values are.
///
/// Errors: [`Error::Locked`]; [`Error::Corrupt`] with the damaged record.
pub fn hash_files(dir: &Path, revision: i64) -> Result<HashKv> {
    let engine = directory::engine_of(dir)?
        .ok_or_else(|| Error::corrupt(dir.display().to_string(), "the directory has no store"))?;
    let (directory, _) = Directory::open(dir, engine)?;
    let engine = backend::open(engine, &directory.generation_dir(), CACHE_BYTES)?;
    let compacted = compacted(&*engine)?;
    let kept = kept(&*engine, revision)?;
    let mut hasher = Hasher::new(compacted, revision, &kept);
    each(&*engine, revision, |key, value| {
        hasher.write(&key, &value);
        Ok(())
    })?;
    engine.close()?;
    Ok(hasher.finish(revision))
}

/// Returns the revision of the last compaction, finished or not, or -1.
fn compacted(engine: &dyn Backend) -> Result<i64> {
    let mut compacted = -1;
    for name in [FINISHED, SCHEDULED] {
        let key = schema::table_key(Table::Meta, name);
        if let Some(sealed) = engine.get(&key)? {
            let value = schema::unseal(&key, &sealed)?;
            compacted = compacted.max(jobs::decode_revision(Some(value))?.unwrap_or(-1));
        }
    }
    Ok(compacted)
}

/// Returns the last revision of each key that exists at `revision`, in order.
fn kept(engine: &dyn Backend, revision: i64) -> Result<Vec<Revision>> {
    // A transaction has far fewer than 2^31 changes, so the mark of a tombstone fits beside them.
    let mut changes: Vec<(u64, i64, u32)> = Vec::new();
    each(engine, revision, |key, value| {
        let pair = KeyValue::decode(value)
            .map_err(|error| Error::corrupt(format!("the record of {key:?}"), error.to_string()))?;
        let mut hasher = DefaultHasher::new();
        pair.key.hash(&mut hasher);
        let Revision { main, sub } = key.revision();
        let sub = u32::try_from(sub).unwrap_or(u32::MAX >> 1) << 1;
        changes.push((hasher.finish(), main, sub | u32::from(key.is_tombstone())));
        Ok(())
    })?;
    changes.sort_unstable();
    let next = changes
        .iter()
        .skip(1)
        .map(|(key, ..)| Some(*key))
        .chain([None]);
    let last = changes
        .iter()
        .zip(next)
        .filter(|((key, ..), next)| *next != Some(*key));
    let alive = last.filter(|((.., sub), _)| sub & 1 == 0);
    let mut kept: Vec<Revision> = alive
        .map(|((_, main, sub), _)| Revision::new(*main, i64::from(sub >> 1)))
        .collect();
    kept.sort_unstable();
    Ok(kept)
}

/// Passes all records up to `revision` to `each`, in order, and checks the whole store.
fn each(
    engine: &dyn Backend,
    revision: i64,
    mut each: impl FnMut(RevKey, Bytes) -> Result<()>,
) -> Result<()> {
    let stored = verify::read_all(engine, false, &mut |records| {
        let mut wanted = records
            .into_iter()
            .filter(|(key, _)| key.revision().main <= revision);
        wanted.try_for_each(|(key, value)| each(key, value))
    });
    stored.map(drop)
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
        let hashes = [revision - 10, revision].map(|at| store.hash_history(at).expect("hash"));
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
