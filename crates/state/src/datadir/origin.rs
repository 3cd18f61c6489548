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
use kvd_mvcc::{EngineKind, Options, Position, Store, Table};
use kvd_raft::Member;
use sha1::{Digest, Sha1};

use super::identity::{Identity, first_8_bytes, write_durably};
use super::log_location;
use crate::apply::restored_entry;
use crate::config::Config;
use crate::error::{Error, Result, StartError};

const FILE: &str = "origin";
/// The value in `member/origin` for a member that started empty. A restored member stores a hash of its data.
const EMPTY: u64 = 0;

/// Returns a hash of the data that this member first started with, or `None` if it is unknown. Members
/// compare these hashes to detect that they were restored from different data.
///
/// The hash is kept in `member/origin`. If that file is missing, it is created for a new, empty member, or
/// for one that an older kvutl restored. `founders` lists the initial members if this start creates the
/// cluster.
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
        && store.table_len(Table::Members) > 1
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

/// Hashes a freshly restored store, which is at `position`, into `member/origin` and into its incarnation.
/// Members can then check that they were all restored from the same data. Returns the hash.
pub(super) fn record(member_dir: &Path, engine: EngineKind, position: Position) -> Result<u64> {
    let options = Options { engine, ..Options::default() };
    let (store, mut writer) = kvd_mvcc::open(&member_dir.join("store"), options)?;
    let origin = hash(&store).and_then(|origin| {
        let (table, key, value) = restored_entry(origin);
        writer.table_put(table, key, value);
        writer.commit(position);
        store.flush()?;
        Ok(origin)
    });
    drop(writer);
    store.close();
    let origin = origin?;
    write(member_dir, origin).map(|()| origin)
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
        for (key, value) in store.table_rows(table) {
            // For leases and users, hash only the keys. Snapshots from different members of one etcd cluster
            // can differ in remaining TTLs and password salts.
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

/// Reads the hash of the member's initial data from `member/origin`. Returns `None` if the file does not
/// exist, and fails if it is damaged.
pub fn read(member_dir: &Path) -> Result<Option<u64>> {
    let path = member_dir.join(FILE);
    match kvd_base::directory::read_text(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Io { path, source }),
        Ok(text) => u64::from_str_radix(text.trim(), 16).map(Some).map_err(|_| {
            StartError::Identity {
                path,
                what: "the file is damaged: remove it if this member has served its cluster before. It \
                    only verifies that all members started from the same data"
                    .to_owned(),
            }
            .into()
        }),
    }
}
