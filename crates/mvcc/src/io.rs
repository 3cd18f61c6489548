//! Converts chunks of the [tail](crate::tail) to batches for the engine, and keeps the digests of
//! the durable position.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::backend::schema::{self, DurablePosition, Table};
use crate::backend::{Backend, Batch};
use crate::digest::{Blocks, Digest};
use crate::error::Result;
use crate::jobs::FINISHED;
use crate::revision::Revision;
use crate::tail::Chunk;

/// The state of the engine's content, for the thread that writes to it.
#[derive(Debug)]
pub(crate) struct Io {
    /// The position in the engine after the last batch, or `None` if it has none.
    pub(crate) written: Option<DurablePosition>,
    /// The digest of the records, including those above the position.
    pub(crate) records: Digest,
    tables: Digest,
    /// The log index of the last flush.
    pub(crate) flushed_index: u64,
    /// Number of bytes written since the last flush.
    pub(crate) unflushed_bytes: usize,
    pub(crate) unflushed: bool,
}

/// The changes of the [`Blocks`] that a batch causes.
#[derive(Debug, Default)]
pub(crate) struct BlockChanges {
    added: Vec<(Revision, Digest)>,
    removed: Vec<(Revision, Digest)>,
    ends_compaction: bool,
}

impl BlockChanges {
    /// Updates `blocks` after the engine has got the batch.
    pub(crate) fn apply(self, blocks: &mut Blocks) {
        for (revision, digest) in self.added {
            blocks.push(revision, digest);
        }
        for (revision, digest) in self.removed {
            blocks.remove(revision, digest);
        }
        if self.ends_compaction {
            blocks.merge();
        }
    }
}

impl Io {
    /// Creates the state of an engine that has just been opened.
    pub(crate) fn new(durable: Option<DurablePosition>) -> Self {
        let at = durable.clone().unwrap_or_default();
        Io {
            records: at.records,
            tables: at.tables,
            flushed_index: at.position.index,
            written: durable,
            unflushed_bytes: 0,
            unflushed: false,
        }
    }

    /// Returns how much room the next flush of `engine` may need on the disk.
    pub(crate) fn flush_room(&self, engine: &dyn Backend) -> u64 {
        let Digest { count, bytes, .. } = self.records;
        let again = (bytes / count.max(1)).saturating_mul(engine.pairs_written_again());
        self.unflushed_bytes as u64 + again.min(bytes)
    }

    /// Resets the state for another engine, which has the content of `durable`.
    pub(crate) fn replace(&mut self, durable: DurablePosition) {
        *self = Io::new(Some(durable));
    }

    /// Converts `chunk` to a batch. This also updates the digests, so the batch must be written. If
    /// that fails, the store must stop.
    pub(crate) fn batch_of(
        &mut self,
        chunk: &Chunk,
        engine: &dyn Backend,
    ) -> Result<(Batch, BlockChanges)> {
        let (mut batch, mut changes) = (Batch::default(), BlockChanges::default());
        for (key, value) in &chunk.records {
            let key_bytes = schema::record_key(key);
            let sealed = schema::seal(&key_bytes, value);
            let digest = schema::digest(&key_bytes, &sealed);
            batch.put(key_bytes, sealed);
            self.records += digest;
            changes.added.push((key.revision(), digest));
        }
        // The same key may be deleted twice, if a compaction ran again.
        for key in chunk.deletes.iter().collect::<BTreeSet<_>>() {
            let key_bytes = schema::record_key(key);
            let digest = match chunk.records.binary_search_by(|(other, _)| other.cmp(key)) {
                Ok(at) => Some(changes.added[at].1),
                Err(_) => stored_digest(engine, &key_bytes)?,
            };
            if let Some(digest) = digest {
                batch.delete(key_bytes);
                self.records -= digest;
                changes.removed.push((key.revision(), digest));
            }
        }
        let mut tables = chunk.tables.iter();
        changes.ends_compaction = tables.any(|it| it.table == Table::Meta && it.key == FINISHED);
        self.add_tables(chunk, engine, &mut batch)?;
        self.add_position(chunk, &mut batch);
        Ok((batch, changes))
    }

    fn add_tables(&mut self, chunk: &Chunk, engine: &dyn Backend, batch: &mut Batch) -> Result<()> {
        let mut last_values: BTreeMap<Bytes, Option<&Bytes>> = BTreeMap::new();
        for change in &chunk.tables {
            let key = schema::table_key(change.table, &change.key);
            last_values.insert(key, change.value.as_ref());
        }
        if last_values.is_empty() {
            return Ok(());
        }
        let keys: Vec<Bytes> = last_values.keys().cloned().collect();
        // A damaged entry spoils the digest, and the next check finds that.
        engine.get_each(&keys, &mut |place, sealed| {
            self.tables -= schema::digest(&keys[place], sealed);
        })?;
        for (key, value) in last_values {
            match value.map(|value| schema::seal(&key, value)) {
                Some(sealed) => {
                    self.tables += schema::digest(&key, &sealed);
                    batch.put(key, sealed);
                }
                None => batch.delete(key),
            }
        }
        Ok(())
    }

    fn add_position(&mut self, chunk: &Chunk, batch: &mut Batch) {
        if !chunk.ends_unit() {
            return;
        }
        if let Some(position) = &chunk.position {
            let durable = self.written.get_or_insert_default();
            durable.position = position.clone();
            durable.revision = chunk.revision;
        }
        if let Some(durable) = &mut self.written {
            (durable.records, durable.tables) = (self.records, self.tables);
            schema::put_position(batch, durable);
        }
    }
}

/// Returns the digest of a pair in the engine, or `None` if there is none.
fn stored_digest(engine: &dyn Backend, key: &[u8]) -> Result<Option<Digest>> {
    let Some(sealed) = engine.get(key)? else {
        return Ok(None);
    };
    schema::check(key, &sealed)?;
    Ok(Some(schema::digest(key, &sealed)))
}
