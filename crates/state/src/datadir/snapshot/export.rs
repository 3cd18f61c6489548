//! Exports the store as a snapshot file in etcd's database format.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::Member;
use kvd_bbolt::{Planner, Writer};
use kvd_mvcc::{Content, Table};
use prost::Message;
use sha2::{Digest, Sha256};

use super::{BUCKETS, Entries, member};
use crate::apply::{STORAGE_VERSION, is_partial_copy};
use crate::auth::unlock_tables;
use crate::error::{Error, Result};

/// The value that etcd stores for each ID in its `members_removed` bucket.
const REMOVED: &[u8] = b"removed";

type Pairs = Vec<(Bytes, Bytes)>;

/// The bbolt bucket in which etcd stores all revisions of all keys.
const RECORDS: &str = "key";

/// Generates a snapshot file from the store, chunk by chunk. It needs no disk space, and holds only the small
/// tables, such as leases and users, in memory.
///
/// Compaction removes no records while this exists. The methods block on the disk.
pub struct Export {
    content: Content,
    /// The buckets that sort after the `key` bucket, and are therefore written after the records.
    later_buckets: Vec<(&'static str, Pairs)>,
    /// `None` once the last page has been written.
    writer: Option<Writer>,
    /// The running hash of the file. `None` once it has been emitted as the last chunk.
    hash: Option<Sha256>,
    database_bytes: u64,
}

impl Export {
    /// Computes the file's layout from the lengths of the records.
    ///
    /// Fails if `is_wanted` returns false along the way, if the initial copy from a source cluster is
    /// unfinished, or if the store cannot be read.
    pub fn plan(mut content: Content, is_wanted: impl Fn() -> bool) -> Result<Export> {
        if is_partial_copy(content.tables()) {
            return Err(Error::Backup(
                "cannot take a snapshot while this member is still copying the source cluster (--follow): \
                 let it finish, or use a backup"
                    .to_owned(),
            ));
        }
        let mut tables = content.tables().to_vec();
        // A standby cluster that cannot fetch current users locks clients out by emptying its user table, so
        // put the saved users back. If none of them has the role `root`, export the tables anyway: the
        // restore then turns authentication off.
        unlock_tables(&mut tables);
        let mut planner = Planner::default();
        let mut buckets = Vec::new();
        for bucket in BUCKETS {
            let pairs = pairs(bucket, &content, &tables)?;
            if bucket.starts_with("kvd") && pairs.is_empty() {
                continue;
            }
            planner.bucket(bucket.as_bytes())?;
            for (key, value) in &pairs {
                planner.put(key, value.len())?;
            }
            if bucket == RECORDS {
                let mut planned = Ok(());
                content = content.visit_lengths(|key, length| {
                    planned = if is_wanted() {
                        planner.put(key.as_bytes(), length).map_err(Error::from)
                    } else {
                        Err(Error::Backup("the client went away".to_owned()))
                    };
                    planned.is_ok()
                })?;
                planned?;
            }
            buckets.push((bucket, pairs));
        }
        let layout = planner.finish()?;
        let mut writer = Writer::new(layout);
        let later_buckets = buckets.split_off(buckets.partition_point(|it| it.0 <= RECORDS));
        write_buckets(&mut writer, &buckets)?;
        Ok(Export {
            content,
            later_buckets,
            writer: Some(writer),
            hash: Some(Sha256::new()),
            database_bytes: layout.bytes(),
        })
    }

    /// The length of the snapshot file in bytes, excluding the hash at its end.
    pub fn database_bytes(&self) -> u64 {
        self.database_bytes
    }

    /// Returns the next chunk of at most a few MiB, or `None` at the end. The last chunk contains only the
    /// hash.
    ///
    /// Fails if the store cannot be read, in which case the chunks so far must be discarded.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        let Some(pages) = self.next_pages()? else {
            return Ok(self.hash.take().map(|hash| Bytes::copy_from_slice(&hash.finalize())));
        };
        if let Some(hash) = &mut self.hash {
            hash.update(&pages);
        }
        Ok(Some(pages.into()))
    }

    fn next_pages(&mut self) -> Result<Option<Vec<u8>>> {
        while let Some(writer) = &mut self.writer {
            let pages = writer.take_pages();
            if !pages.is_empty() {
                return Ok(Some(pages));
            }
            let records = self.content.next_records()?;
            if records.is_empty() {
                write_buckets(writer, &self.later_buckets)?;
                break;
            }
            for (key, value) in records {
                writer.put(key.as_bytes(), &value)?;
            }
        }
        Ok(self.writer.take().map(Writer::finish).transpose()?)
    }
}

fn write_buckets(writer: &mut Writer, buckets: &[(&str, Pairs)]) -> Result<()> {
    for (bucket, pairs) in buckets {
        writer.bucket(bucket.as_bytes())?;
        for (key, value) in pairs {
            writer.put(key, value)?;
        }
    }
    Ok(())
}

/// Returns a bucket's entries in key order. The `key` bucket comes back empty, because it is streamed
/// separately.
fn pairs(bucket: &str, content: &Content, tables: &Entries) -> Result<Pairs> {
    let table = |wanted: Table| -> Pairs {
        tables
            .iter()
            .filter(|(table, ..)| *table == wanted)
            .map(|(_, key, value)| (key.clone(), value.clone()))
            .collect()
    };
    let mut pairs = match bucket {
        "alarm" => table(Table::Alarm),
        "auth" => table(Table::Auth),
        "authRoles" => table(Table::AuthRoles),
        "authUsers" => table(Table::AuthUsers),
        "cluster" => table(Table::Cluster),
        RECORDS => Vec::new(),
        "kvdQuotas" => table(Table::Quotas),
        "kvdRateLimits" => table(Table::RateLimits),
        "lease" => table(Table::Lease),
        "members" => members(&table(Table::Members))?,
        "members_removed" => removed(&table(Table::MembersRemoved))?,
        "meta" => meta(content, table(Table::Meta))?,
        other => {
            return Err(Error::Internal(format!("an etcd snapshot has no bucket named {other}")));
        }
    };
    pairs.sort();
    Ok(pairs)
}

fn members(entries: &Pairs) -> Result<Pairs> {
    entries
        .iter()
        .map(|(_, record)| {
            let stored = Member::decode(record.clone()).map_err(|error| {
                Error::Internal(format!("a stored member record is damaged: {error}"))
            })?;
            let value = member::value(&stored).map_err(unwritable)?;
            Ok((member::key(stored.id).into(), value.into()))
        })
        .collect()
}

fn removed(entries: &Pairs) -> Result<Pairs> {
    entries
        .iter()
        .map(|(key, _)| {
            let id = key
                .first_chunk()
                .map(|id| u64::from_be_bytes(*id))
                .ok_or_else(|| Error::Internal("a record of a removed member has no ID".into()))?;
            Ok((member::key(id).into(), Bytes::from_static(REMOVED)))
        })
        .collect()
}

fn meta(content: &Content, mut pairs: Pairs) -> Result<Pairs> {
    let position = kvd_raft::read_position(content.position().bytes.clone())?;
    let ids = |voter: bool| {
        position
            .members
            .iter()
            .filter(|member| member.voter == voter)
            .map(|member| member.id.0)
            .collect()
    };
    let conf_state = member::conf_state(ids(true), ids(false)).map_err(unwritable)?;
    pairs.push(("confState".into(), conf_state.into()));
    let index = Bytes::copy_from_slice(&position.index.0.to_be_bytes());
    pairs.push(("consistent_index".into(), index));
    pairs.push(("storageVersion".into(), storage_version(content)));
    let term = Bytes::copy_from_slice(&position.term.0.to_be_bytes());
    pairs.push(("term".into(), term));
    Ok(pairs)
}

/// Returns the etcd storage version to write into the snapshot. It follows the same rule as
/// [`storage_version`](crate::apply::storage_version).
fn storage_version(content: &Content) -> Bytes {
    content
        .tables()
        .iter()
        .find(|(table, key, _)| *table == Table::Cluster && key == "clusterVersion")
        .map_or_else(|| Bytes::from_static(STORAGE_VERSION.as_bytes()), |(.., value)| value.clone())
}

fn unwritable(error: serde_json::Error) -> Error {
    Error::Internal(format!("a member record cannot be encoded as JSON: {error}"))
}
