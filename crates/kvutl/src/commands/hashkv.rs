//! hashkv: prints the hash by which members compare their history, of a snapshot file or of a
//! stopped member's data directory.
//!
//! Differs from etcd: `etcdutl hashkv` changes the file that it reads, so that the file's own hash
//! no longer matches. kvutl reads the file into a store in the system's temporary directory.

use std::path::Path;
use std::time::Duration;

use kvd_bbolt::SnapshotFile;
use kvd_mvcc::{Access, EngineKind, Error, Position, Store};
use kvd_state::datadir::snapshot::Import;
use serde::Serialize;

use super::store;
use crate::failure::{Failure, Outcome};

/// The hash of a history, with the fields that etcdutl prints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HashKv {
    pub(crate) hash: u32,
    pub(crate) hash_revision: i64,
    pub(crate) compact_revision: i64,
}

pub(crate) fn hash(path: &Path, revision: i64, timeout: Duration) -> Outcome<HashKv> {
    if path.is_dir() {
        return hash_of(&*store::ReadStore::open(path, Access::Read, timeout)?, revision);
    }
    let file = SnapshotFile::open(path)?;
    let scratch = tempfile::tempdir()?;
    let dir = scratch.path().join("store");
    let import = Import { bump_revision: 0, engine: EngineKind::default() };
    import.run(&mut file.database()?, &dir, Vec::new(), Position::default())?;
    hash_of(&store::open(&dir, Access::Read, timeout)?, revision)
}

fn hash_of(store: &Store, revision: i64) -> Outcome<HashKv> {
    // The hash is combined from stored checksums, so the scrub compares those with the bytes.
    let hashed = store.scrub(&mut || true).and_then(|()| store.hash_kv(revision));
    match hashed {
        Ok(hash) => Ok(HashKv {
            hash: hash.hash,
            hash_revision: hash.revision,
            compact_revision: hash.compact_revision,
        }),
        Err(Error::Compacted { .. }) => {
            Err(Failure::new("mvcc: required revision has been compacted"))
        }
        Err(Error::FutureRevision { .. }) => {
            Err(Failure::new("mvcc: required revision is a future revision"))
        }
        Err(error) => Err(error.into()),
    }
}
