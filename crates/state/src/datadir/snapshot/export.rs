//! Exports the store as a snapshot file in etcd's database format.
//!
//! The layout of the bbolt database is computed from the record lengths, so its pages can be streamed without
//! a temporary file.

use std::collections::VecDeque;

use aws_lc_rs::digest;
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::Member;
use kvd_bbolt::{Planner, Writer};
use kvd_mvcc::{Content, Rows, Table, Tables};
use prost::Message;

use super::{BUCKETS, member};
use crate::apply::{STORAGE_VERSION, is_partial_copy};
use crate::auth::unlock_tables;
use crate::error::{Error, Result};

/// The value that etcd stores for each ID in its `members_removed` bucket.
const REMOVED: &[u8] = b"removed";

type Pairs = Vec<(Bytes, Bytes)>;

/// Number of table entries that are written for one chunk.
const ROWS_AT_ONCE: usize = 4096;

/// The bbolt bucket in which etcd stores all revisions of all keys.
const RECORDS: &str = "key";

/// Generates a snapshot file from the store, chunk by chunk. It needs no disk space, and little memory.
///
/// Compaction removes no records while this exists. The methods block on the disk.
pub struct Export {
    content: Content,
    /// The entries that are not written yet, by bucket. The first bucket has been begun.
    buckets: VecDeque<(&'static str, Rows)>,
    /// `None` once the last page has been written.
    writer: Option<Writer>,
    /// The running hash of the file. `None` once it has been emitted as the last chunk.
    hash: Option<digest::Context>,
    database_bytes: u64,
}

impl Export {
    /// Computes the file's layout from the lengths of the records.
    ///
    /// Fails if `is_wanted` returns false along the way, if the initial copy from a source cluster is
    /// unfinished, or if the store cannot be read.
    pub fn plan(mut content: Content, is_wanted: impl Fn() -> bool) -> Result<Export> {
        let small_tables = Table::ALL
            .into_iter()
            .filter(|it| !matches!(it, Table::Meta | Table::Lease | Table::Tokens));
        let mut entries = Vec::new();
        for table in small_tables {
            entries.extend(content.tables().rows(table).map(|(key, value)| (table, key, value)));
        }
        if is_partial_copy(&entries) {
            return Err(Error::Backup(
                "cannot take a snapshot while this member is still copying the source cluster (--follow): \
                 let it finish, or use a backup"
                    .to_owned(),
            ));
        }
        // A standby cluster that cannot fetch current users locks clients out by emptying its user table, so
        // put the saved users back. If none of them has the role `root`, export the tables anyway: the
        // restore then turns authentication off.
        unlock_tables(&mut entries);
        let tables = Tables::from_iter(entries);
        let mut planner = Planner::default();
        let mut buckets = VecDeque::new();
        for bucket in BUCKETS {
            let pairs = pairs(bucket, &content, &tables)?;
            if bucket.starts_with("kvd") && pairs.clone().next().is_none() {
                continue;
            }
            planner.bucket(bucket.as_bytes())?;
            for (key, value) in pairs.clone() {
                planner.put(&key, value.len())?;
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
            buckets.push_back((bucket, pairs));
        }
        let layout = planner.finish()?;
        let mut writer = Writer::new(layout);
        writer.bucket(BUCKETS[0].as_bytes())?;
        Ok(Export {
            content,
            buckets,
            writer: Some(writer),
            hash: Some(digest::Context::new(&digest::SHA256)),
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
            return Ok(self.hash.take().map(|hash| Bytes::copy_from_slice(hash.finish().as_ref())));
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
            let Some((bucket, rows)) = self.buckets.front_mut() else {
                break;
            };
            let records =
                if *bucket == RECORDS { self.content.next_records()? } else { Vec::new() };
            let rows = Pairs::from_iter(rows.take(ROWS_AT_ONCE));
            if records.is_empty() && rows.is_empty() {
                self.buckets.pop_front();
                if let Some((next, _)) = self.buckets.front() {
                    writer.bucket(next.as_bytes())?;
                }
            }
            for (key, value) in records {
                writer.put(key.as_bytes(), value)?;
            }
            for (key, value) in rows {
                writer.put(&key, value)?;
            }
        }
        Ok(self.writer.take().map(Writer::finish).transpose()?)
    }
}

/// Returns a bucket's entries in key order. The `key` bucket comes back empty, because it is streamed
/// separately.
fn pairs(bucket: &str, content: &Content, small_tables: &Tables) -> Result<Rows> {
    Ok(match bucket {
        "alarm" => small_tables.rows(Table::Alarm),
        "auth" => small_tables.rows(Table::Auth),
        "authRoles" => small_tables.rows(Table::AuthRoles),
        "authUsers" => small_tables.rows(Table::AuthUsers),
        "cluster" => small_tables.rows(Table::Cluster),
        RECORDS => Rows::default(),
        "kvdQuotas" => small_tables.rows(Table::Quotas),
        "kvdRateLimits" => small_tables.rows(Table::RateLimits),
        "lease" => content.tables().rows(Table::Lease),
        "members" => sorted(members(small_tables.rows(Table::Members))?),
        "members_removed" => sorted(removed(small_tables.rows(Table::MembersRemoved))?),
        "meta" => meta(content)?,
        other => {
            return Err(Error::Internal(format!("an etcd snapshot has no bucket named {other}")));
        }
    })
}

fn sorted(pairs: Pairs) -> Rows {
    let entries = pairs.into_iter().map(|(key, value)| (Table::Meta, key, value));
    Tables::from_iter(entries).rows(Table::Meta)
}

fn members(entries: Rows) -> Result<Pairs> {
    entries
        .map(|(_, record)| {
            let stored = Member::decode(record).map_err(|error| {
                Error::Internal(format!("a stored member record is damaged: {error}"))
            })?;
            let value = member::value(&stored).map_err(unwritable)?;
            Ok((member::key(stored.id).into(), value.into()))
        })
        .collect()
}

fn removed(entries: Rows) -> Result<Pairs> {
    entries
        .map(|(key, _)| {
            let id = key
                .first_chunk()
                .map(|id| u64::from_be_bytes(*id))
                .ok_or_else(|| Error::Internal("a record of a removed member has no ID".into()))?;
            Ok((member::key(id).into(), Bytes::from_static(REMOVED)))
        })
        .collect()
}

fn meta(content: &Content) -> Result<Rows> {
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
    let mut tables = content.tables().clone();
    for (key, value) in [
        ("confState", &Bytes::from(conf_state)[..]),
        ("consistent_index", &position.index.0.to_be_bytes()),
        ("storageVersion", &storage_version(content)),
        ("term", &position.term.0.to_be_bytes()),
    ] {
        tables.change(Table::Meta, key.as_bytes(), Some(value));
    }
    Ok(tables.rows(Table::Meta))
}

/// Returns the etcd storage version to write into the snapshot. It follows the same rule as
/// [`storage_version`](crate::apply::storage_version).
fn storage_version(content: &Content) -> Bytes {
    content
        .tables()
        .get(Table::Cluster, b"clusterVersion")
        .unwrap_or(Bytes::from_static(STORAGE_VERSION.as_bytes()))
}

fn unwritable(error: serde_json::Error) -> Error {
    Error::Internal(format!("a member record cannot be encoded as JSON: {error}"))
}
