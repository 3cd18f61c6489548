//! The logs of the members. A committed entry must be the same in all of them, forever, and each command is
//! in one entry.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvd_raft::Payload;
use kvd_raft::disk::SimDisk;
use kvd_raft::wal::{self, Entry, LogId, Record};

/// The IDs of the cluster and the member that a log belongs to.
pub type Ids = (u64, u64);

/// The byte of the values that are made to be torn.
pub const TORN_BYTE: u8 = b't';

/// The entries that a torn write may have taken from a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tear {
    None,
    /// The beginning of the write is intact, and this was its last entry.
    UpTo(Option<LogId>),
    Unknown,
}

impl Tear {
    /// Compares a log before and after a power cut. `last` returns its last entry before.
    pub fn between(
        before: &SimDisk,
        after: &SimDisk,
        last: impl Fn() -> Result<Option<LogId>>,
    ) -> Tear {
        let left = after.files();
        let segments = before
            .files()
            .into_iter()
            .filter(|(path, _)| path.extension().is_some_and(|it| it == "wal"));
        let tears = segments.map(|(path, written)| match left.get(&path) {
            Some(kept) if *kept == written => Tear::None,
            Some(kept) if kept.len() == written.len() => {
                let intact = kept.iter().zip(&written).take_while(|(a, b)| a == b).count();
                if written[..=intact].ends_with(&[TORN_BYTE; 16]) {
                    last().map_or(Tear::Unknown, Tear::UpTo)
                } else {
                    Tear::Unknown
                }
            }
            _ => Tear::Unknown,
        });
        tears.max().unwrap_or(Tear::None)
    }
}

/// Visits the records of the log on `disk`. Copies it to files in `folder` for that.
pub fn inspect(
    disk: &SimDisk,
    (cluster, member): Ids,
    folder: &Path,
    mut visit: impl FnMut(&Record),
) -> Result<wal::Inspection> {
    std::fs::create_dir(folder)?;
    for (path, content) in disk.files() {
        let name = path.file_name().context("a file has a name")?;
        std::fs::write(folder.join(name), content)?;
    }
    std::fs::write(folder.join("LOCK"), "")?;
    let inspection = wal::inspect(folder, cluster, member, &mut |_, _, record| visit(record));
    std::fs::remove_dir_all(folder)?;
    Ok(inspection?)
}

/// Fails if the log on `disk` shows that its member has led in a term for which it was no candidate.
pub fn check_elections(disk: &SimDisk, ids: Ids, folder: &Path) -> Result<()> {
    let mut votes = Vec::new();
    inspect(disk, ids, folder, |record| {
        if let Record::Vote(vote) = record {
            votes.push(*vote);
        }
    })?;
    for (previous, vote) in votes.iter().zip(votes.iter().skip(1)) {
        let leads = vote.committed && vote.node == ids.1;
        ensure!(
            !leads || previous.term == vote.term,
            "it leads term {} without an election",
            vote.term
        );
    }
    Ok(())
}

/// Committed entries of all logs that were read.
#[derive(Default)]
pub struct Committed {
    entries: HashMap<u64, Entry>,
    /// The index of the entry that has each request ID.
    requests: HashMap<u64, u64>,
}

impl Committed {
    /// Reads the log on `disk`. Copies it to files in `folder` for that.
    ///
    /// Errors: a log that cannot be read, a committed entry that differs from the one in another
    /// log, or a command that was committed twice.
    pub fn read(&mut self, disk: &SimDisk, (cluster, member): Ids, folder: &Path) -> Result<()> {
        let mut entries: BTreeMap<u64, Entry> = BTreeMap::new();
        let read = inspect(disk, (cluster, member), folder, |record| match record {
            Record::Entry(entry) => {
                entries.insert(entry.id.index, entry.clone());
            }
            Record::Truncate(last) => {
                entries.split_off(&last.map_or(0, |last| last.index + 1));
            }
            // An installed snapshot also replaces entries that were never committed.
            Record::Purge(upto) => entries = entries.split_off(&(upto.index + 1)),
            _ => {}
        });
        let committed = read?.committed.map_or(0, |last| last.index);
        for (index, entry) in entries.range(..=committed) {
            let agreed = self.entries.entry(*index).or_insert_with(|| entry.clone());
            ensure!(
                agreed == entry,
                "member {member:x} has committed {entry:?}, and another one {agreed:?}"
            );
            if let Payload::Commands(commands) = kvd_raft::read_entry(entry.clone())? {
                for id in commands.request_ids() {
                    let first = *self.requests.entry(id).or_insert(*index);
                    ensure!(
                        first == *index,
                        "request {id:x} is applied twice, in the entries {first} and {index}"
                    );
                }
            }
        }
        Ok(())
    }

    /// Returns the number of known entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }
}
