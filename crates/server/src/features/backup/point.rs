//! A point of the continuous backup, as the source of a restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_backup::{Entry, Pages, Plan, Repository};
use kvd_mvcc::{Builder, RevKey, Revision, Table};
use tokio::runtime::Handle;

use crate::datadir::snapshot::{Copied, Entries, Source, check, check_pair};
use crate::error::{Error, Result};

/// Prefix of the times of revisions in [`Table::Meta`].
const TIME: &[u8] = b"time";

/// The facts about a restored point that its user wants to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// The revision whose leases, users and roles were restored, if it is not the restored one.
    pub tables_of: Option<i64>,
}

/// A point that is read while it is restored.
pub struct Point<'a> {
    pages: Pages,
    plan: Plan,
    notes: &'a mut Notes,
    tables: BTreeMap<(Table, Bytes), Bytes>,
    /// The log index whose tables are complete.
    covered: u64,
    /// The log index of the block of all tables that is being read.
    block: Option<u64>,
    /// True from a block of all tables on that is newer than the restored revision.
    is_later: bool,
}

impl<'a> Point<'a> {
    /// Reads the segments of `plan`. `runtime` does the requests. Writes what the caller should know into
    /// `notes`.
    pub fn new(
        repository: &Repository,
        history: &str,
        plan: Plan,
        runtime: Handle,
        notes: &'a mut Notes,
    ) -> Point<'a> {
        Point {
            pages: Pages::new(repository, history, plan.segments.clone(), runtime),
            plan,
            notes,
            tables: BTreeMap::new(),
            covered: 0,
            block: None,
            is_later: false,
        }
    }

    /// Takes the beginning of a block with all tables.
    fn begin_tables(&mut self, index: u64, revision: i64) {
        let is_first = self.covered == 0;
        if revision <= self.plan.revision || is_first {
            self.tables.clear();
            (self.covered, self.block) = (index, Some(index));
        } else {
            self.is_later = true;
        }
        if revision > self.plan.revision {
            let mut segments = self.plan.segments.iter().map(|stored| stored.segment);
            let before = segments
                .find(|segment| segment.index == index)
                .map(|segment| segment.since);
            self.notes.tables_of = before.filter(|_| !is_first).or(Some(revision));
        }
    }

    fn edit(
        &mut self,
        index: u64,
        revision: i64,
        table: u8,
        key: Bytes,
        value: Option<Bytes>,
    ) -> Result<()> {
        let is_in_block = self.block == Some(index);
        let is_wanted = revision <= self.plan.revision && index >= self.covered;
        if self.is_later || !(is_in_block || is_wanted) {
            return Ok(());
        }
        let table = Table::from_number(table).ok_or_else(|| {
            Error::Backup(format!(
                "the backup has table {table}, which this release does not know"
            ))
        })?;
        match value {
            Some(value) => self.tables.insert((table, key), value),
            None => self.tables.remove(&(table, key)),
        };
        Ok(())
    }

    /// Adds the entries of the tables that belong to a restored cluster.
    fn take_tables(&mut self, copied: &mut Copied, entries: &mut Entries) -> Result<()> {
        for ((table, key), value) in std::mem::take(&mut self.tables) {
            let is_restored = match table {
                Table::Meta => !copied.take(&key, &value)? && key.starts_with(TIME),
                Table::Members | Table::MembersRemoved | Table::Cluster => false,
                _ => {
                    check(table, &key, &value)?;
                    true
                }
            };
            if is_restored {
                entries.push((table, key, value));
            }
        }
        Ok(())
    }
}

impl Source for Point<'_> {
    fn copy(&mut self, builder: &mut Builder, entries: &mut Entries) -> Result<Copied> {
        let (mut copied, mut last) = (Copied::default(), Revision::default());
        while let Some(page) = self.pages.next_page()? {
            for entry in page {
                match entry {
                    Entry::Record { key, value } => {
                        let key = RevKey::decode(&key)?;
                        let revision = key.revision();
                        // A delta may begin before the end of the full backup.
                        if revision.main > self.plan.revision || revision <= last {
                            continue;
                        }
                        check_pair(key, &value)?;
                        builder.record(key, &value)?;
                        last = revision;
                    }
                    Entry::AllTables { index, revision } => self.begin_tables(index, revision),
                    Entry::Edit {
                        index,
                        revision,
                        table,
                        key,
                        value,
                    } => self.edit(index, revision, table, key, value)?,
                    Entry::Time { .. } | Entry::Hash(_) => {}
                }
            }
        }
        copied.newest = last.main;
        self.take_tables(&mut copied, entries)?;
        Ok(copied)
    }
}
