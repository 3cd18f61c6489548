//! Restores a data directory from one point in time of the continuous backup.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::AlarmMember;
use kvd_api::pb::kvdcommandpb::LeaseRecord;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_backup::{Entry, History, Pages, Plan, Replay, Repository, Restored, Tables, Target};
use kvd_mvcc::{Builder, HashKv, RevKey, Table};
use prost::Message;
use tokio::runtime::Handle;

use super::access_changes;
use super::compacted::CompactedRecords;
use super::replayed_tables::{ReplayedTables, is_time_row};
use crate::apply::RESTORED_FROM;
use crate::datadir::snapshot::{
    Copied, Entries, Restore, SCHEDULED, Source, TIME, check, decode_pair,
};
use crate::error::{Error, Result};

/// The TTL in seconds for a lease that a restored key refers to, but whose record is not in the backup.
const UNKNOWN_TTL: i64 = 10;

/// Restores a continuous backup to the point in time `target`, creating the data directory that `restore`
/// describes. Blocks, using `runtime` to download. The result contains the restored metadata, except for
/// leases and revision times.
///
/// Fails with the errors of [`History::restore`] and [`Restore::run_from`].
pub fn restore(
    history: &History,
    target: Target,
    restore: &Restore,
    runtime: &Handle,
) -> Result<Restored<Tables>> {
    restore_chosen(history, target, restore, runtime, "", 0)
}

/// Like [`restore`], with two additions. The command-line flags that selected the restore point (`choice`)
/// are saved in the new store. If a revision bump is requested, it is added to the larger of the restored
/// revision and `highest`.
pub fn restore_chosen(
    history: &History,
    target: Target,
    restore: &Restore,
    runtime: &Handle,
    choice: &str,
    highest: i64,
) -> Result<Restored<Tables>> {
    let mut warnings = Vec::new();
    let mut restored = history.restore(target, runtime, cause, |plan| {
        let mut point = Point::new(&history.repository, &history.name, &plan, runtime.clone());
        choice.clone_into(&mut point.choice);
        let mut restore = restore.clone();
        if restore.bump_revision > 0 {
            let lost = u64::try_from(highest - plan.revision).unwrap_or(0);
            restore.bump_revision = restore.bump_revision.saturating_add(lost);
        }
        restore.run_from(|_, _| Ok(()), || Ok(&mut point))?;
        warnings = point.warnings();
        Ok(point.replay.tables.others)
    })?;
    restored.warnings.append(&mut warnings);
    Ok(with_access_changes(restored, history, target, runtime))
}

fn with_access_changes(
    mut restored: Restored<Tables>,
    history: &History,
    target: Target,
    runtime: &Handle,
) -> Restored<Tables> {
    if target != Target::Newest {
        restored.warnings.extend(access_changes::notes(history, &restored.output, runtime));
    }
    restored
}

/// Performs a dry run of [`restore`]: downloads and decodes everything that it needs, but writes nothing.
/// Blocks.
pub fn dry_run(history: &History, target: Target, runtime: &Handle) -> Result<Restored<Tables>> {
    let restored = history.restore(target, runtime, cause, |plan| {
        let mut point = Point::new(&history.repository, &history.name, &plan, runtime.clone());
        while let Some(page) = runtime.block_on(point.pages.next())? {
            for (key, value) in page.into_iter().filter_map(|it| point.replay.apply(it)) {
                decode_pair(RevKey::decode(&key)?, &value)?;
            }
        }
        point.add_tables(&mut Copied::default(), |_, _, _| {})?;
        Ok(point.replay.tables.others)
    })?;
    Ok(with_access_changes(restored, history, target, runtime))
}

fn cause(error: &Error) -> Option<&kvd_backup::Error> {
    match error {
        Error::Repository(error) => Some(error),
        _ => None,
    }
}

/// Reads the data that a continuous backup holds for one point in time. It downloads the data page by page,
/// to restore or hash it.
pub struct Point {
    history: String,
    choice: String,
    /// Reads the backup a first time, only to find out which records were compacted and can be skipped.
    /// `pages` then reads it again for the data.
    preview: Pages,
    pages: Pages,
    /// Called for each page, so that a running member can abort the read when it is short of memory.
    check_memory: Box<dyn Fn() -> Result<()>>,
    runtime: Handle,
    revision: i64,
    /// Collects the metadata, such as leases and users, and tracks progress while the backup is read.
    pub replay: Replay<ReplayedTables>,
    /// Number of leases that had to be recreated, because restored keys refer to them but the backup had no
    /// record of them at this point.
    added_leases: usize,
}

impl Point {
    /// Prepares to read the backup files listed in `plan`. `runtime` runs the downloads.
    pub fn new(repository: &Repository, history: &str, plan: &Plan, runtime: Handle) -> Point {
        Point {
            history: history.to_owned(),
            choice: String::new(),
            preview: Pages::new(repository, history, plan.segments.clone()),
            check_memory: Box::new(|| Ok(())),
            pages: Pages::new(repository, history, plan.segments.clone()),
            runtime,
            revision: plan.revision,
            replay: Replay::new(plan),
            added_leases: 0,
        }
    }

    /// Like [`Point::new`], but limits its memory use so that it can run inside a member that is serving
    /// clients.
    pub fn in_member(
        repository: &Repository,
        history: &str,
        plan: &Plan,
        runtime: Handle,
        check_memory: Box<dyn Fn() -> Result<()>>,
    ) -> Point {
        Point {
            preview: Pages::in_member(repository, history, &plan.segments),
            pages: Pages::in_member(repository, history, &plan.segments),
            check_memory,
            ..Point::new(repository, history, plan, runtime)
        }
    }

    /// Makes a first pass over the backup to find the records that were already compacted at this point.
    /// Those that a compaction at `assumed_revision` would remove also count as compacted.
    fn find_compacted(&mut self, assumed_revision: i64) -> Result<CompactedRecords> {
        let mut replay = self.replay.clone();
        let mut records = CompactedRecords::default();
        let scheduled = (Table::Meta as u8, Bytes::from(SCHEDULED));
        while let Some(page) = self.runtime.block_on(self.preview.next())? {
            (self.check_memory)()?;
            let needed = page
                .into_iter()
                .filter(|it| !matches!(it, Entry::Edit { key, .. } if *key != scheduled.1));
            for (key, value) in needed.filter_map(|entry| replay.apply(entry)) {
                let key = RevKey::decode(&key)?;
                records.add(key, &decode_pair(key, &value)?.key);
            }
            records.compact(assumed_revision);
            if let Some(revision) = replay.tables.others.get(&scheduled) {
                records.compact(RevKey::decode(revision)?.revision().main);
            }
        }
        Ok(records)
    }

    /// Computes the `HashKV` that a store restored from this point would have, without writing anything. The
    /// caller compares it with the running member's hash, `own`. Returns `None` if the backup and the member
    /// are compacted at different revisions.
    ///
    /// Records above the compacted revision are always hashed. Of the older records, only each key's latest
    /// put as of a cutoff is hashed. The cutoff is the restored revision if `own.has_keys` is set, and
    /// otherwise the compacted revision. A key that was deleted and put again in the cutoff revision itself
    /// is skipped.
    pub fn hash(&mut self, own: HashKv) -> Result<Option<u32>> {
        let compacted = own.compact_revision;
        // If nothing was ever compacted, every record is hashed. Skip the search for compacted records then,
        // because it reads the whole backup and needs memory for every key.
        let records = if compacted > 0 {
            self.find_compacted(if own.has_keys { i64::MAX } else { compacted })?
        } else {
            CompactedRecords::default()
        };
        let deciding = if own.has_keys { self.revision } else { compacted };
        let mut removed = records.finish().into_iter();
        let mut deleted = BTreeSet::new();
        let mut hash = crc32c::crc32c(b"key");
        while let Some(page) = self.runtime.block_on(self.pages.next())? {
            (self.check_memory)()?;
            // A verification does not compare the times of revisions.
            let needed = page.into_iter().filter(
                |it| !matches!(it, Entry::Edit { table, key, .. } if is_time_row(*table, key)),
            );
            for (key, value) in needed.filter_map(|it| self.replay.apply(it)) {
                let key = RevKey::decode(&key)?;
                let revision = key.revision().main;
                let mut is_visible = removed.next() == Some(false) && !key.is_tombstone();
                if revision == deciding && revision <= compacted {
                    let name = decode_pair(key, &value)?.key.to_vec();
                    is_visible &= !deleted.contains(&name);
                    deleted.extend(key.is_tombstone().then_some(name));
                }
                if is_visible || revision > compacted {
                    hash = crc32c::crc32c_append(hash, key.as_bytes());
                    hash = crc32c::crc32c_append(hash, &value);
                }
            }
        }
        let mut copied = Copied::default();
        self.add_tables(&mut copied, |_, _, _| {})?;
        Ok((copied.scheduled.max(copied.finished).unwrap_or(-1) == compacted).then_some(hash))
    }

    fn warnings(&self) -> Vec<String> {
        let tables = self.replay.tables_revision.map(|revision| {
            format!("leases, users and roles are those of revision {revision}, the closest one recorded in the backup")
        });
        let leases = (self.added_leases > 0).then(|| {
            format!(
                "some restored keys use leases that the backup lacks at this revision, so the restore \
                recreates those leases (number granted again: {})",
                self.added_leases
            )
        });
        let alarms = self
            .replay
            .tables.others
            .keys()
            .filter(|(table, _)| *table == Table::Alarm as u8)
            .filter_map(|(_, key)| AlarmMember::decode(key.clone()).ok())
            .map(|alarm| {
                let kind = alarm.alarm().as_str_name();
                let member = alarm.member_id;
                format!(
                    "the backup records a {kind} alarm of member {member:x}; alarms are not restored"
                )
            });
        tables.into_iter().chain(leases).chain(alarms).collect()
    }

    /// Passes to `add` the table entries that carry over to a restored cluster, such as leases and
    /// users. Members, alarms and cluster settings are left out.
    fn add_tables(
        &self,
        copied: &mut Copied,
        mut add: impl FnMut(Table, Bytes, Bytes),
    ) -> Result<()> {
        for (table, key, value) in self.replay.tables.entries() {
            let table = Table::from_number(table).ok_or_else(|| {
                Error::Backup(format!(
                    "the backup contains table {table}, which this release does not know: use a newer release"
                ))
            })?;
            let is_restored = match table {
                Table::Meta => {
                    !copied.take(&key, &value)?
                        && (self.is_past_time(&key) || key.starts_with(RESTORED_FROM))
                }
                Table::Members | Table::MembersRemoved | Table::Cluster | Table::Alarm => false,
                _ => {
                    check(table, &key, &value)?;
                    true
                }
            };
            if is_restored {
                add(table, key, value);
            }
        }
        let origin = [RESTORED_FROM, self.history.as_bytes()].concat();
        add(Table::Meta, origin.into(), self.choice.clone().into());
        Ok(())
    }

    /// Returns true if `key` stores the timestamp of a revision at or before the restore point.
    fn is_past_time(&self, key: &[u8]) -> bool {
        key.strip_prefix(TIME).is_some_and(|revision| revision <= &self.revision.to_be_bytes()[..])
    }

    /// Recreates any of `leases` that are missing from the restored tables. Otherwise their keys would never
    /// expire.
    fn add_leases(&mut self, leases: BTreeSet<i64>, entries: &mut Entries) {
        for id in leases {
            if self.replay.tables.lease(id).is_some() {
                continue;
            }
            let unknown = LeaseRecord { id, ttl: UNKNOWN_TTL, remaining_ttl: 0 };
            let later = self.replay.later_tables.lease(id);
            entries.push((
                Table::Lease,
                Bytes::copy_from_slice(&id.to_be_bytes()),
                later.unwrap_or_else(|| unknown.encode_to_vec().into()),
            ));
            self.added_leases += 1;
        }
    }
}

impl Source for &mut Point {
    fn copy(&mut self, builder: &mut Builder, entries: &mut Entries) -> Result<Copied> {
        let mut copied = Copied::default();
        let mut leases_by_key: HashMap<Vec<u8>, i64> = HashMap::new();
        let mut is_compacted = self.find_compacted(0)?.finish().into_iter();
        while let Some(page) = self.runtime.block_on(self.pages.next())? {
            for (key, value) in page.into_iter().filter_map(|entry| self.replay.apply(entry)) {
                if is_compacted.next() == Some(true) {
                    continue;
                }
                let key = RevKey::decode(&key)?;
                // A tombstone has lease 0, so deleted keys are removed from the map too.
                match decode_pair(key, &value)? {
                    KeyValue { key, lease: 0, .. } => leases_by_key.remove(&key[..]),
                    KeyValue { key, lease, .. } => leases_by_key.insert(key.to_vec(), lease),
                };
                builder.record(key, &value)?;
                copied.newest = key.revision().main;
            }
        }
        self.add_leases(leases_by_key.into_values().collect(), entries);
        // Leave room for the few entries that the restore adds, so that the list is never copied.
        entries.reserve_exact(self.replay.tables.entries().count() + 16);
        self.add_tables(&mut copied, |table, key, value| entries.push((table, key, value)))?;
        Ok(copied)
    }
}
