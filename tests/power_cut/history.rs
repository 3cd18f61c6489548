//! The requests and answers of the clients, and a model of the store that replays them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use prost::Message;
use serde::{Deserialize, Serialize};

/// One change of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// `id` and `length` determine the value.
    Put { key: u32, id: u64, length: usize },
    /// Removes the keys from `from` up to, but not including, `to`.
    Delete { from: u32, to: u32 },
}

/// An acknowledged write that has a revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Write {
    pub revision: i64,
    pub changes: Vec<Change>,
    /// Length of the trace when the client sent the request.
    pub sent_at: u64,
    pub answered_at: u64,
    /// The term in the answer.
    pub term: u64,
}

/// An acknowledged compaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Compaction {
    pub revision: i64,
    pub sent_at: u64,
    pub answered_at: u64,
}

/// A hash that the running member returned.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hash {
    pub revision: i64,
    pub compacted: i64,
    pub hash: u32,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// Writes in order of revision, from revision 2 on.
    pub writes: Vec<Write>,
    pub compactions: Vec<Compaction>,
    pub hashes: Vec<Hash>,
    /// Length of the trace when the first member began to serve.
    pub served: u64,
}

pub fn key_name(key: u32) -> Bytes {
    Bytes::from(format!("key/{key:04}"))
}

pub fn value_of(id: u64, length: usize) -> Bytes {
    let text = format!("value {id};");
    let mut value = Vec::with_capacity(length);
    while value.len() < length {
        // The value differs along its length, so that a misplaced block is noticed.
        let at = value.len() as u64;
        value.extend_from_slice(text.as_bytes());
        value.extend_from_slice(&(at ^ id.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes());
    }
    value.truncate(length);
    value.into()
}

impl History {
    /// Sorts the records of several clients.
    ///
    /// Fails if a revision is missing or occurs twice.
    pub fn finish(&mut self) -> Result<()> {
        self.writes.sort_by_key(|write| write.revision);
        for (index, write) in self.writes.iter().enumerate() {
            let expected = index as i64 + 2;
            ensure!(write.revision == expected, "revision {expected} was given to nobody");
        }
        Ok(())
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        Ok(fs::write(path, serde_json::to_vec(self)?)?)
    }

    pub fn load(path: &Path) -> Result<History> {
        let bytes = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
        Ok(serde_json::from_slice(&bytes)?)
    }
}

/// A record of the store.
struct Record {
    main: i64,
    sub: i64,
    tombstone: bool,
    pair: KeyValue,
}

/// A simple model of the store.
#[derive(Default)]
pub struct Model {
    records: Vec<Record>,
    /// The index of each live key's record.
    live: BTreeMap<Bytes, usize>,
    revision: i64,
}

impl Model {
    /// Returns the model after a replay of the history up to `revision`.
    pub fn at(history: &History, revision: i64) -> Model {
        let mut model = Model { revision: 1, ..Model::default() };
        for write in history.writes.iter().filter(|write| write.revision <= revision) {
            model.apply(&write.changes);
        }
        model
    }

    pub fn apply(&mut self, changes: &[Change]) {
        self.revision += 1;
        let mut sub = 0;
        for change in changes {
            match change {
                Change::Put { key, id, length } => {
                    let key = key_name(*key);
                    let value = value_of(*id, *length);
                    let before = self.live.get(&key).map(|at| &self.records[*at].pair);
                    let pair = KeyValue {
                        create_revision: before.map_or(self.revision, |pair| pair.create_revision),
                        mod_revision: self.revision,
                        version: before.map_or(1, |pair| pair.version + 1),
                        value,
                        lease: 0,
                        key: key.clone(),
                    };
                    self.live.insert(key, self.records.len());
                    self.record(&mut sub, false, pair);
                }
                Change::Delete { from, to } => {
                    let gone: Vec<Bytes> = self
                        .live
                        .range(key_name(*from)..key_name(*to))
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in gone {
                        self.live.remove(&key);
                        let pair = KeyValue { key, ..KeyValue::default() };
                        self.record(&mut sub, true, pair);
                    }
                }
            }
        }
    }

    fn record(&mut self, sub: &mut i64, tombstone: bool, pair: KeyValue) {
        self.records.push(Record { main: self.revision, sub: *sub, tombstone, pair });
        *sub += 1;
    }

    /// Returns the pairs that are live at `revision`.
    pub fn pairs(&self, revision: i64) -> BTreeMap<Bytes, &KeyValue> {
        let mut pairs = BTreeMap::new();
        for record in self.records.iter().take_while(|record| record.main <= revision) {
            if record.tombstone {
                pairs.remove(&record.pair.key);
            } else {
                pairs.insert(record.pair.key.clone(), &record.pair);
            }
        }
        pairs
    }

    /// Returns `HashKV` at the model's revision, after a compaction at `compacted` (-1 or 0 for
    /// none). Of the records that the compaction may have removed, only live ones count.
    ///
    /// Source: etcd `server/storage/mvcc/hash.go`.
    pub fn hash(&self, compacted: i64) -> u32 {
        let live = self.pairs(self.revision);
        let kept: BTreeSet<(i64, &Bytes)> =
            live.values().map(|pair| (pair.mod_revision, &pair.key)).collect();
        let mut hash = crc32c::crc32c(b"key");
        for record in &self.records {
            let old = record.main <= compacted && !kept.is_empty();
            let visible = !record.tombstone && kept.contains(&(record.main, &record.pair.key));
            if (old && !visible) || (record.main == compacted && record.tombstone) {
                continue;
            }
            let mut name = Vec::with_capacity(18);
            name.extend_from_slice(&record.main.to_be_bytes());
            name.push(b'_');
            name.extend_from_slice(&record.sub.to_be_bytes());
            if record.tombstone {
                name.push(b't');
            }
            hash = crc32c::crc32c_append(hash, &name);
            hash = crc32c::crc32c_append(hash, &record.pair.encode_to_vec());
        }
        hash
    }
}
