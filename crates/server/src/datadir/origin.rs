//! The file `member/origin`: a hash of the state that a member was restored from.
//!
//! A restore runs once for each member. The IDs depend only on URLs and token, as in etcd, and all logs begin
//! alike. So members with different data would form one cluster, if they did not compare this hash.

use std::io::ErrorKind;
use std::path::Path;

use kvd_mvcc::{EngineKind, Options, Store, Table};
use sha1::{Digest, Sha1};

use super::identity::{first_8_bytes, write_durably};
use crate::error::{Error, Result};

const FILE: &str = "origin";

/// Hashes the restored store of a member, and writes the file.
///
/// Errors: those of the store; [`Error::Io`].
pub(super) fn record(member_dir: &Path, engine: EngineKind) -> Result<()> {
    let options = Options {
        engine,
        ..Options::default()
    };
    let (store, _) = kvd_mvcc::open(&member_dir.join("store"), options)?;
    let origin = hash(&store);
    store.close();
    write_durably(
        &member_dir.join(FILE),
        format!("{:016x}\n", origin?).as_bytes(),
    )
}

fn hash(store: &Store) -> Result<u64> {
    let history = store.hash_history(0)?;
    let mut hash = Sha1::new();
    hash.update(history.revision.to_be_bytes());
    hash.update(history.compact_revision.to_be_bytes());
    hash.update(history.hash.to_be_bytes());
    for table in [
        Table::Lease,
        Table::Auth,
        Table::AuthUsers,
        Table::AuthRoles,
    ] {
        for (key, value) in store.table_scan(table) {
            // The members of an etcd differ in the remaining times of leases and in the salts of passwords.
            let is_same_everywhere = matches!(table, Table::Auth | Table::AuthRoles);
            let value = if is_same_everywhere { &value[..] } else { &[] };
            for bytes in [&[table as u8], &key[..], value] {
                hash.update((bytes.len() as u64).to_be_bytes());
                hash.update(bytes);
            }
        }
    }
    Ok(first_8_bytes(&hash.finalize()))
}

/// Returns the hash, or `None` if the member was not restored together with others.
///
/// Errors: [`Error::Io`]; [`Error::Identity`] if the file is damaged.
pub(crate) fn read(member_dir: &Path) -> Result<Option<u64>> {
    let path = member_dir.join(FILE);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { path, source }),
        Ok(text) => u64::from_str_radix(text.trim(), 16)
            .map(Some)
            .map_err(|_| Error::Identity {
                path,
                what: "the file is damaged: remove it if this member has served its cluster before"
                    .to_owned(),
            }),
    }
}
