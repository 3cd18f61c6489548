//! Makes a member's data directory from a snapshot file, or from another source of records.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::{AlarmMember, Member};
use kvd_api::pb::kvdcommandpb::{LeaseRecord, QuotaRecord};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_base::clock::unix_seconds;
use kvd_bbolt::{Reader, SnapshotFile};
use kvd_mvcc::{Builder, EngineKind, Position, RevKey, Revision, Table};
use prost::Message;

use crate::apply::{RESTORED_FROM, level_entry, restored_entry, store_position};
use crate::auth::{ENABLED, unlock_tables};
use crate::datadir::directories;
use crate::datadir::identity;
use crate::datadir::log_location;
use crate::datadir::{forced, origin, recovered, spare};
use crate::error::{Error, Result};

/// Size of the storage engine's cache during a restore.
const CACHE_BYTES: usize = 32 << 20;
pub(crate) const SCHEDULED: &str = "scheduledCompactRev";
const FINISHED: &str = "finishedCompactRev";
/// Key prefix in [`Table::Meta`] under which the timestamps of revisions are stored.
pub(crate) const TIME: &[u8] = b"time";
/// The snapshot buckets that are copied into a table unchanged.
const TABLES: [(&str, Table); 7] = [
    ("alarm", Table::Alarm),
    ("auth", Table::Auth),
    ("authRoles", Table::AuthRoles),
    ("authUsers", Table::AuthUsers),
    ("kvdQuotas", Table::Quotas),
    ("kvdRateLimits", Table::RateLimits),
    ("lease", Table::Lease),
];
/// The lowest cluster protocol level (kvd's feature version) that supports prefix quotas and rate limits.
const LIMITS_LEVEL: u32 = 3;

/// Entries of the store's small tables, such as leases and users, as (table, key, value).
pub type Entries = Vec<(Table, Bytes, Bytes)>;

/// Where a restore gets its data: a snapshot file or the continuous backup.
pub trait Source {
    /// Adds all records to `builder`, and the entries of the small tables to `entries`.
    ///
    /// Fails with [`Error::Backup`] if the data is damaged or incomplete.
    fn copy(&mut self, builder: &mut Builder, entries: &mut Entries) -> Result<Copied>;
}

/// The newest and the compacted revisions found in the restored data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    pub newest: i64,
    /// The revision of the last compaction that was requested.
    pub scheduled: Option<i64>,
    /// The revision of the last finished compaction.
    pub finished: Option<i64>,
}

/// The options of a restore. etcd: `etcdutl snapshot restore`.
#[derive(Clone, Debug)]
pub struct Restore {
    pub snapshot: PathBuf,
    /// Whether to skip verifying the hash at the end of the file. A database copied from a data directory has
    /// none.
    pub skip_hash_check: bool,
    /// The member's data directory. It must be missing or empty.
    pub data_dir: PathBuf,
    /// A separate directory for the write-ahead log. It must be missing or empty.
    pub wal_dir: Option<PathBuf>,
    pub name: String,
    /// The peer URLs of the members of the new cluster, by name.
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    /// The `--initial-cluster-token`, which gives different IDs to clusters with the same URLs.
    pub token: String,
    /// Number by which the revision is raised. All revisions up to the new one count as compacted,
    /// so watchers of the old cluster learn that they have missed events.
    pub bump_revision: u64,
    pub engine: EngineKind,
}

impl Restore {
    /// Creates the data directory from the snapshot file, and removes the incomplete data on failure.
    ///
    /// Fails if the file is damaged or is not a snapshot, if a directory is already in use, if the member
    /// list is invalid, or on an I/O error.
    pub fn run(&self) -> Result<()> {
        self.run_and(|_, _| Ok(()))
    }

    /// Like [`Restore::run`], but lets `finish` modify the restored store before a member can use it.
    /// `finish` receives the store's directory and the Raft log position that the store is at.
    pub fn run_and(&self, finish: impl FnOnce(&Path, &Position) -> Result<()>) -> Result<()> {
        self.run_from(finish, || {
            let file = SnapshotFile::open(&self.snapshot)?;
            if !self.skip_hash_check {
                file.verify_hash()?;
            }
            Ok(file.database()?)
        })
    }

    /// Like [`Restore::run_and`], but reads from the source that `open` returns instead of the snapshot file.
    /// `open` is called only after the settings and directories have been checked.
    pub fn run_from<S: Source>(
        &self,
        finish: impl FnOnce(&Path, &Position) -> Result<()>,
        open: impl FnOnce() -> Result<S>,
    ) -> Result<()> {
        let members = identity::first_members(&self.initial_cluster, &self.token)?;
        let own_identity = identity::of_name(&members, &self.name, &self.token)?;
        if !is_empty(&self.data_dir) {
            return Err(Error::Backup(format!(
                "data-dir {:?} not empty or could not be read",
                self.data_dir.display().to_string()
            )));
        }
        let own_wal = self.data_dir.join("member").join("wal");
        let wal_dir = match &self.wal_dir {
            Some(dir) if *dir != own_wal && !is_empty(dir) => {
                let dir = dir.display().to_string();
                return Err(Error::Backup(format!("wal-dir {dir:?} exists and is not empty")));
            }
            Some(dir) => dir,
            None => &own_wal,
        };
        let mut source = open()?;
        let had_wal_dir = wal_dir.exists();
        let result = self.make(&mut source, wal_dir, &members, own_identity, finish);
        if result.is_err() {
            // Clean up, so that a later start does not use the incomplete data.
            let dirs = [&self.data_dir.join("member"), wal_dir];
            for dir in dirs.into_iter().filter(|dir| dir.exists()) {
                let is_kept = had_wal_dir && dir == wal_dir;
                let removal = if is_kept { remove_files(dir) } else { fs::remove_dir_all(dir) };
                if let Err(error) = removal {
                    tracing::error!(%error, dir = %dir.display(), "cannot clean up after the failed restore: \
                        remove this directory");
                }
            }
        }
        result
    }

    /// Returns true if the snapshot file lists a member, current or removed, with an ID that this restore
    /// assigns. The restored cluster then has the IDs of the snapshot's cluster.
    ///
    /// Fails if the file cannot be read, or if the member list is invalid.
    pub fn reuses_member_ids(&self) -> Result<bool> {
        let members = identity::first_members(&self.initial_cluster, &self.token)?;
        let ids = Vec::from_iter(members.iter().map(|member| format!("{:x}", member.id)));
        let database = SnapshotFile::open(&self.snapshot)?.database()?;
        let mut is_reused = false;
        for bucket in ["members", "members_removed"] {
            each(&database, bucket, |key, _| {
                is_reused |= ids.iter().any(|id| key == id.as_bytes());
                Ok(())
            })?;
        }
        Ok(is_reused)
    }

    fn make(
        &self,
        source: &mut dyn Source,
        wal_dir: &Path,
        members: &[kvd_raft::Member],
        own_identity: identity::Identity,
        finish: impl FnOnce(&Path, &Position) -> Result<()>,
    ) -> Result<()> {
        let member_dir = self.data_dir.join("member");
        directories::create_durably(&[&self.data_dir, &member_dir, wal_dir])?;
        let position =
            kvd_raft::seed_log(wal_dir, own_identity.cluster_id, own_identity.member_id, members)?;
        for member in members {
            tracing::info!(
                cluster_id = format!("{:x}", own_identity.cluster_id),
                added_peer_id = format!("{:x}", member.id),
                added_peer_peer_urls = member.peer_urls.join(","),
                "added member"
            );
        }
        let import = Import { bump_revision: self.bump_revision, engine: self.engine };
        let position = store_position(position);
        let mut entries: Entries = members.iter().map(member_entry).collect();
        // Several members are restored separately and must agree, so they use a hash of the data instead.
        let drawn = (members.len() == 1).then(recovered::draw_number).transpose()?;
        entries.extend(drawn.map(restored_entry));
        let store_dir = member_dir.join("store");
        import.run(source, &store_dir, entries, position.clone())?;
        finish(&store_dir, &position)?;
        let restored = match drawn {
            Some(number) => number,
            None => origin::record(&member_dir, self.engine, position)?,
        };
        // Without this copy, an old member could repair a store that is damaged before the first start.
        let others = members.iter().filter(|member| member.id != own_identity.member_id);
        let peers = others.map(|peer| spare::Peer { id: peer.id.0, urls: peer.peer_urls.clone() });
        let incarnation = kvd_raft::Incarnation { restored, forced: 0 };
        spare::update(&member_dir, peers.collect(), Some(incarnation))?;
        recovered::record(&member_dir)?;
        forced::arm(&member_dir)?;
        log_location::record(&member_dir, self.wal_dir.as_deref())?;
        // Write the identity last, because its presence marks the directory as complete.
        identity::write(&member_dir.join("identity"), &own_identity)
    }
}

/// Builds a new store from a [`Source`], without the log and the other files of a data directory.
#[derive(Clone, Copy, Debug)]
pub struct Import {
    /// How much to raise the revision. See [`Restore::bump_revision`].
    pub bump_revision: u64,
    pub engine: EngineKind,
}

impl Import {
    /// Creates a store in `dir` from the keys, leases, alarms and users in `source`, plus the extra table
    /// rows in `entries`. The store records `position` as its last applied Raft log entry.
    ///
    /// Fails with [`Error::Backup`], which names the damaged part of `source`.
    pub fn run(
        &self,
        source: &mut dyn Source,
        dir: &Path,
        mut entries: Entries,
        position: Position,
    ) -> Result<()> {
        let mut builder = Builder::new(dir, self.engine, CACHE_BYTES)?;
        let Copied { mut newest, mut scheduled, finished } =
            source.copy(&mut builder, &mut entries)?;
        if !unlock_tables(&mut entries) {
            tracing::warn!(
                "the data comes from a locked standby (one that was refusing all clients) that had no \
                 root user, so authentication is \
                 off in the restored store: add root and run `kvctl auth enable` before clients \
                 reach it"
            );
            entries.retain(|(table, key, _)| *table != Table::Auth || key != ENABLED);
        }
        if self.bump_revision > 0 {
            newest = i64::try_from(self.bump_revision)
                .ok()
                .and_then(|bump| newest.max(scheduled.unwrap_or(0)).checked_add(bump))
                .ok_or_else(|| {
                    Error::Backup(format!(
                        "the revision cannot be raised by {}: the result would be too large",
                        self.bump_revision
                    ))
                })?;
            // As in etcd, a record with an empty key marks the new revision.
            builder.record(Revision::new(newest, 0).key(), &[])?;
            scheduled = Some(newest);
            entries.extend(time_entry(&entries, newest));
        }
        for (name, revision) in [(SCHEDULED, scheduled), (FINISHED, finished)] {
            if let Some(revision) = revision {
                let value = Bytes::copy_from_slice(Revision::new(revision, 0).key().as_bytes());
                entries.push((Table::Meta, name.into(), value));
            }
        }
        if entries.iter().any(|(table, ..)| matches!(table, Table::Quotas | Table::RateLimits)) {
            // Older kvd versions would ignore the restored quotas and rate limits, and apply writes that
            // other members reject. Store a protocol level (feature version) at which those versions refuse
            // to start.
            entries.push(level_entry(LIMITS_LEVEL));
        }
        Ok(builder.finish(&entries, position)?)
    }
}

/// Returns a table row that records the current time as the creation time of `revision`. Returns `None` if
/// `entries` has no revision timestamps, or if the latest one is not in the past.
fn time_entry(entries: &Entries, revision: i64) -> Option<(Table, Bytes, Bytes)> {
    let now = unix_seconds().to_be_bytes();
    let (.., last) =
        entries.iter().rfind(|(table, key, _)| *table == Table::Meta && key.starts_with(TIME))?;
    let key = [TIME, &revision.to_be_bytes()].concat();
    (last[..] < now[..]).then(|| (Table::Meta, key.into(), now.to_vec().into()))
}

/// Restores from the bbolt database in a snapshot file.
impl Source for Reader {
    fn copy(&mut self, builder: &mut Builder, entries: &mut Entries) -> Result<Copied> {
        let mut copied = Copied { newest: records(self, builder)?, ..Copied::default() };
        for (bucket, table) in TABLES {
            each(self, bucket, |key, value| {
                check(table, &key, &value)?;
                entries.push((table, key, value));
                Ok(())
            })?;
        }
        each(self, "meta", |key, value| {
            if !copied.take(&key, &value)? && key.starts_with(RESTORED_FROM) {
                entries.push((Table::Meta, key, value));
            }
            Ok(())
        })?;
        Ok(copied)
    }
}

impl Copied {
    /// If `key` is the metadata key for the scheduled or the finished compaction, saves the revision from
    /// `value` in `self` and returns true. Returns false for any other key.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<bool> {
        let slot = match key {
            _ if key == SCHEDULED.as_bytes() => &mut self.scheduled,
            _ if key == FINISHED.as_bytes() => &mut self.finished,
            _ => return Ok(false),
        };
        *slot = Some(RevKey::decode(value)?.revision().main);
        Ok(true)
    }
}

/// Copies every revision of every key from the snapshot into `builder`. Returns the newest revision.
fn records(source: &Reader, builder: &mut Builder) -> Result<i64> {
    let mut newest = 0;
    if source.bucket(b"key")?.is_none() {
        return Err(Error::Backup(
            "the database has no bucket \"key\", so it is not a snapshot of etcd".to_owned(),
        ));
    }
    each(source, "key", |key, value| {
        let key = RevKey::decode(&key)?;
        decode_pair(key, &value)?;
        newest = key.revision().main;
        Ok(builder.record(key, &value)?)
    })?;
    Ok(newest)
}

/// Decodes a record, so that damage is reported during the restore rather than when a member reads it.
pub(crate) fn decode_pair(key: RevKey, value: &Bytes) -> Result<KeyValue> {
    KeyValue::decode(value.clone())
        .map_err(|error| damaged(&format!("the record of {key:?}"), &error))
}

/// Calls `each` for every key and value in a bucket. A missing bucket is treated as empty.
fn each(
    source: &Reader,
    bucket: &str,
    mut each: impl FnMut(Bytes, Bytes) -> Result<()>,
) -> Result<()> {
    let Some(mut cursor) = source.bucket(bucket.as_bytes())? else {
        return Ok(());
    };
    while let Some((key, value)) = cursor.next_pair()? {
        each(key, value)?;
    }
    Ok(())
}

/// Checks that a table entry can be decoded, so that damage fails the restore rather than the first start.
pub fn check(table: Table, key: &Bytes, value: &Bytes) -> Result<()> {
    let result = match table {
        Table::Alarm => AlarmMember::decode(key.clone()).map(drop),
        Table::Lease => LeaseRecord::decode(value.clone()).map(drop),
        Table::AuthUsers => kvd_api::pb::authpb::User::decode(value.clone()).map(drop),
        Table::AuthRoles => kvd_api::pb::authpb::Role::decode(value.clone()).map(drop),
        Table::Quotas => QuotaRecord::decode(value.clone()).map(drop),
        Table::RateLimits => kvd_api::pb::kvdpb::RateLimit::decode(value.clone()).map(drop),
        _ => Ok(()),
    };
    result.map_err(|error| damaged(&format!("an entry of {table:?}"), &error))
}

fn damaged(what: &str, error: &prost::DecodeError) -> Error {
    Error::Backup(format!("{what} cannot be read: {error}"))
}

fn member_entry(member: &kvd_raft::Member) -> (Table, Bytes, Bytes) {
    let record = Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        is_learner: !member.voter,
        ..Member::default()
    };
    let key = Bytes::copy_from_slice(&member.id.0.to_be_bytes());
    (Table::Members, key, record.encode_to_vec().into())
}

/// The folder that a new file system has.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Returns true if a restore may use `dir`: it is missing, or contains at most [`LOST_AND_FOUND`].
pub fn is_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.all(|it| it.is_ok_and(|it| it.file_name() == LOST_AND_FOUND)),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Removes the files in `dir` but not `dir` itself, which may be a mount point.
fn remove_files(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_file() {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
