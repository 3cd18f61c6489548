//! The file `member/origin`: a hash of the state that a member was restored from.
//!
//! A restore runs once for each member. The IDs depend only on URLs and token, as in etcd, and all logs begin
//! alike. So members with different data would form one cluster, if they did not compare this hash.
//!
//! A first member that starts empty has a fixed origin. One that joins has none, because it gets its data
//! from the others.

use std::io::ErrorKind;
use std::path::Path;

use kvd_base::tasks;
use kvd_mvcc::{EngineKind, Options, Store, Table};
use kvd_raft::Member;
use sha1::{Digest, Sha1};

use super::identity::{Identity, first_8_bytes, write_durably};
use super::log_location;
use crate::config::Config;
use crate::error::{Error, Result, StartError};

const FILE: &str = "origin";
/// The origin of a first member that has started without data.
const EMPTY: u64 = 0;

/// Returns the origin of a starting member, or `None` if it is unknown. Records it at the first start of an
/// empty member, and of one that an older kvutl has restored. `founders` are the first members if this
/// start founds the cluster.
///
/// Errors: those of the store and of [`read`].
pub async fn resolve(
    config: &Config,
    store: &Store,
    identity: &Identity,
    founders: Option<&[Member]>,
) -> Result<Option<u64>> {
    let member_dir = config.member_dir();
    if let Some(origin) = read(&member_dir)? {
        return Ok(Some(origin));
    }
    let is_restored = identity.peers.is_empty()
        && store.table_scan(Table::Members).len() > 1
        && store.applied().is_some_and(|position| kvd_raft::is_seeded(position.bytes));
    let origin = if is_restored {
        let store = store.clone();
        let hashed = tasks::spawn_blocking(move || hash(&store)).await;
        hashed
            .map_err(|error| Error::Internal(format!("hashing the restored store: {error}")))??
    } else if founders.is_some_and(|founders| founders.len() > 1)
        && !log_location::has_begun(config)
    {
        EMPTY
    } else {
        return Ok(None);
    };
    write(&member_dir, origin).map(|()| Some(origin))
}

/// Hashes the restored store of a member, and writes the file.
///
/// Errors: those of the store; [`Error::Io`].
pub(super) fn record(member_dir: &Path, engine: EngineKind) -> Result<()> {
    let options = Options { engine, ..Options::default() };
    let (store, _) = kvd_mvcc::open(&member_dir.join("store"), options)?;
    let origin = hash(&store);
    store.close();
    write(member_dir, origin?)
}

fn write(member_dir: &Path, origin: u64) -> Result<()> {
    write_durably(&member_dir.join(FILE), format!("{origin:016x}\n").as_bytes())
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
        Table::Quotas,
        Table::RateLimits,
    ] {
        for (key, value) in store.table_scan(table) {
            // The members of an etcd differ in the remaining times of leases and in the salts of passwords.
            let is_same_everywhere = !matches!(table, Table::Lease | Table::AuthUsers);
            let value = if is_same_everywhere { &value[..] } else { &[] };
            for bytes in [&[table as u8], &key[..], value] {
                hash.update((bytes.len() as u64).to_be_bytes());
                hash.update(bytes);
            }
        }
    }
    Ok(first_8_bytes(&hash.finalize()))
}

/// Returns the hash, or `None` if there is no file.
///
/// Errors: [`Error::Io`]; [`StartError::Identity`] if the file is damaged.
pub fn read(member_dir: &Path) -> Result<Option<u64>> {
    let path = member_dir.join(FILE);
    match kvd_base::directory::read_text(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { path, source }),
        Ok(text) => u64::from_str_radix(text.trim(), 16).map(Some).map_err(|_| {
            StartError::Identity {
                path,
                what: "the file is damaged: remove it if this member has served its cluster before"
                    .to_owned(),
            }
            .into()
        }),
    }
}
