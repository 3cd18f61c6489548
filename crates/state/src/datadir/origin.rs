//! The file `member/origin`: a hash of the state that a member was restored from.
//!
//! A restore runs separately for each member. As in etcd, the IDs depend only on the URLs and the token, and
//! all logs start identically. Members restored from different data would therefore form one cluster unless
//! they compared this hash.
//!
//! A founding member that starts empty has a fixed origin. A member that joins has none, because it receives
//! its data from the others.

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
/// The origin hash of a founding member that started empty, rather than from a restore.
const EMPTY: u64 = 0;

/// Returns the hash of the data that this member started from, or `None` if it is unknown. Computes and
/// records it at the first start of an empty member, or of one restored by an older kvutl. `founders` is set
/// if this start creates the cluster.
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
        tasks::spawn_blocking(move || hash(&store)).await.map_err(|error| {
            Error::Internal(format!("cannot hash the restored store: {error}"))
        })??
    } else if founders.is_some_and(|founders| founders.len() > 1)
        && !log_location::has_begun(config)
    {
        EMPTY
    } else {
        return Ok(None);
    };
    write(&member_dir, origin).map(|()| Some(origin))
}

/// Hashes a freshly restored store, and saves the result in `member/origin`.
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
            // Hash only the keys of these tables, because etcd's members differ in remaining TTLs and
            // password salts.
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

/// Reads the hash in `member/origin`, or returns `None` if the file does not exist. Fails if it is damaged.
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
