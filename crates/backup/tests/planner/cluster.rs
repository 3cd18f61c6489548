//! A model of a cluster: a log of puts and changes of leases, and the segments that a member makes of it.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kvd_backup::{Entry, KeyId, Kind, Segment, Tables};

const LEASES: u8 = 6;

/// A command, with the state after it.
pub struct Command {
    pub revision: i64,
    /// The true time, and the one that its member's clock had.
    pub time: i64,
    pub claimed: i64,
    /// The lease that it has granted or revoked. `None` for a put.
    lease: Option<Bytes>,
    pub tables: Tables,
}

/// A segment that has not reached the destination.
pub struct Upload {
    pub segment: Segment,
    pub entries: Vec<Entry>,
}

pub struct Cluster {
    /// The commands, by log index.
    pub log: Vec<Command>,
    pub compacted: i64,
    /// The last segment that the log has accepted.
    pub head: Segment,
    /// The log index at which the uploading member has restarted.
    pub restarted: u64,
    /// The revisions of the deltas that begin after a restart. They have all tables instead of their changes.
    pub blurred: Vec<RangeInclusive<i64>>,
}

/// Returns the encoded revision and the value of a record.
pub fn record(revision: i64) -> (Bytes, Bytes) {
    (Bytes::copy_from_slice(&revision.to_be_bytes()), format!("value {revision}").into())
}

impl Cluster {
    pub fn new(time: i64) -> Cluster {
        let first =
            Command { revision: 1, time, claimed: time, lease: None, tables: Tables::new() };
        Cluster {
            log: vec![first],
            compacted: 0,
            head: Segment {
                kind: Kind::Full,
                index: 0,
                revision: 0,
                since: 0,
                seconds: 0,
                parent: 0,
                id: 0,
            },
            restarted: 0,
            blurred: Vec::new(),
        }
    }

    pub fn index(&self) -> u64 {
        self.log.len() as u64 - 1
    }

    pub fn last(&self) -> &Command {
        self.log.last().unwrap()
    }

    /// Appends a command that changes nothing, such as the note of an upload.
    pub fn apply_note(&mut self) {
        let last = self.last();
        self.log.push(Command { lease: None, tables: last.tables.clone(), ..*last });
    }

    /// Appends a put, or grants or revokes a lease.
    pub fn apply(&mut self, lease: Option<u8>, time: i64, claimed: i64) {
        let lease = lease.map(|id| Bytes::from(vec![id]));
        let mut tables = self.last().tables.clone();
        if let Some(key) = &lease
            && tables.remove(&(LEASES, key.clone())).is_none()
        {
            tables.insert((LEASES, key.clone()), time.to_string().into());
        }
        let revision = self.last().revision + i64::from(lease.is_none());
        self.log.push(Command { revision, time, claimed, lease, tables });
    }

    /// Returns the commands that have led to states of a revision. The first one is its put.
    pub fn at(&self, revision: i64) -> &[Command] {
        let first = self.log.partition_point(|command| command.revision < revision);
        &self.log[first..self.log.partition_point(|command| command.revision <= revision)]
    }

    pub fn revision_at(&self, time: i64) -> i64 {
        let past = self.log.partition_point(|command| command.time <= time);
        self.log[..past].last().map_or(0, |command| command.revision)
    }

    /// Reads a full backup, or the changes after the head.
    pub fn read(&self, kind: Kind, key: KeyId) -> Upload {
        let index = self.index();
        let revision = self.last().revision;
        let (since, first) = match kind {
            Kind::Full => (self.compacted, self.compacted.max(1)),
            Kind::Delta => (self.head.revision, self.head.revision + 1),
        };
        let records = (first..=revision).map(record);
        let mut entries: Vec<Entry> =
            records.map(|(key, value)| Entry::Record { key, value }).collect();
        let edit = |index: u64, key: &Bytes| {
            let command = &self.log[index as usize];
            let value = command.tables.get(&(LEASES, key.clone())).cloned();
            Entry::Edit {
                index,
                revision: command.revision,
                table: LEASES,
                key: key.clone(),
                value,
            }
        };
        if kind == Kind::Full || self.restarted > self.head.index {
            entries.push(Entry::AllTables { index, revision });
            entries.extend(self.last().tables.keys().map(|(_, key)| edit(index, key)));
        } else {
            let changed = |index: u64| Some(edit(index, self.log[index as usize].lease.as_ref()?));
            entries.extend((self.head.index + 1..=index).filter_map(changed));
        }
        let time = |revision: i64| self.at(revision)[0].claimed;
        entries.extend(
            (first..=revision).map(|revision| Entry::Time { revision, seconds: time(revision) }),
        );
        let segment = Segment {
            kind,
            index,
            revision,
            since,
            seconds: time(revision),
            parent: self.head.id,
            id: 0,
        };
        Upload { segment: segment.with_new_id(key), entries }
    }
}
