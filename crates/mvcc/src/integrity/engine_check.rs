//! Reads everything in an engine, and compares it with its checksums and its
//! [digests](crate::integrity::local_digest).
//!
//! The scan covers the whole key space, because a damaged key can have any value and would end a bounded scan
//! early.

use bytes::Bytes;

use crate::backend::schema::{self, DurablePosition};
use crate::backend::{self, Backend};
use crate::error::{Error, Result};
use crate::integrity::local_digest::Digest;
use crate::revision::RevKey;
use crate::storage::tables::Tables;

/// A callback that receives the records of an old-format database in revision order, a batch at a time.
pub(crate) type RecordSink<'a> = &'a mut dyn FnMut(Vec<(RevKey, Bytes)>) -> Result<()>;

#[derive(Debug, Default)]
pub(crate) struct Stored {
    /// The last durable Raft log position with its content checksums, or `None` for a new store.
    pub(crate) durable: Option<DurablePosition>,
    pub(crate) tables: Tables,
    /// The encoded metadata (length and compacted records) of each segment file, by segment ID.
    pub(crate) manifest: Vec<(u64, Bytes)>,
}

/// Reads and verifies all entries of an engine, by a scan and by lookups. Nothing may write to it meanwhile.
///
/// Fails with [`Error::Corrupt`] at the first damage.
pub(crate) fn read_engine(engine: &dyn Backend) -> Result<Stored> {
    let mut verifier = Verifier::begin(engine)?;
    backend::each_page(engine, schema::ALL_BOUNDS, |pairs| {
        for (key, sealed) in &pairs {
            verifier.add_entry(key, sealed)?;
        }
        check_lookups(engine, &pairs)
    })?;
    verifier.finish()
}

/// Returns the intact entries of a damaged database, up to the point where scanning it fails.
pub(crate) fn read_remains(engine: &dyn Backend) -> Stored {
    let mut verifier =
        Verifier { stored: Stored::default(), has_digests: false, entries: Digest::default() };
    let result = backend::each_page(engine, schema::ALL_BOUNDS, |pairs| {
        for (key, sealed) in &pairs {
            if let Err(error) = verifier.add_entry(key, sealed) {
                tracing::debug!(%error, "skipping a damaged entry");
            }
        }
        Ok(())
    });
    if let Err(error) = result {
        tracing::debug!(%error, "cannot scan the damaged database further; skipping the rest");
    }
    verifier.stored
}

/// Reads and verifies a database in the old format 1 or 2, and passes its puts and deletions to `sink`. Skips
/// those newer than the last durable commit. `is_clean` is true if the store was shut down cleanly.
///
/// Fails with [`Error::Corrupt`] at the first damage, or with the error of `sink`.
pub(crate) fn read_former(
    engine: &dyn Backend,
    is_clean: bool,
    sink: RecordSink<'_>,
) -> Result<Stored> {
    let mut verifier = Verifier::begin(engine)?;
    let newest = verifier.stored.durable.as_ref().map(|it| it.revision);
    let mut digest = Digest::default();
    let mut has_unfinished = false;
    backend::each_page(engine, schema::ALL_BOUNDS, |pairs| {
        let mut records = Vec::new();
        for (key, sealed) in &pairs {
            if !schema::is_record(key) {
                verifier.add_former_entry(key, sealed)?;
                continue;
            }
            let (revision_key, pair) = schema::open_record(key, sealed)?;
            if Some(revision_key.revision()) > newest {
                has_unfinished = true;
                continue;
            }
            digest += schema::digest(key, sealed);
            records.push((revision_key, pair));
        }
        sink(records)
    })?;
    match &mut verifier.stored.durable {
        // Records without a stored Raft log position are valid only after a crash during the first flush.
        None if is_clean && has_unfinished => return Err(wrong_position()),
        None => {}
        Some(durable) => {
            if !verifier.has_digests {
                (durable.records.sum, durable.entries) = (digest.sum, verifier.entries);
            }
            digest.expect(durable.records, || "the records".to_owned())?;
        }
    }
    verifier.finish()
}

/// Returns the stored Raft log position, and whether all its content checksums are present. Some are missing
/// if an older release wrote it.
pub(crate) fn read_position(engine: &dyn Backend) -> Result<Option<(DurablePosition, bool)>> {
    let current = read_unsealed(engine, schema::POSITION)?;
    let former = read_unsealed(engine, schema::FORMER_POSITION)?;
    let Some(value) = current.or(former) else {
        return Ok(None);
    };
    let mut durable = schema::decode_position(&value)?;
    let digests = read_unsealed(engine, schema::DIGEST)?.unwrap_or_default();
    let has_digests = schema::decode_digests(&digests, &mut durable);
    Ok(Some((durable, has_digests)))
}

fn read_unsealed(engine: &dyn Backend, key: &[u8]) -> Result<Option<Bytes>> {
    engine.get(key)?.map(|sealed| schema::unseal(key, &sealed)).transpose()
}

/// Checks that point lookups find the entries that a scan has found. A damaged inner page affects only
/// lookups.
fn check_lookups(engine: &dyn Backend, pairs: &[(Bytes, Bytes)]) -> Result<()> {
    let keys: Vec<Bytes> = pairs.iter().map(|(key, _)| key.clone()).collect();
    let mut is_found = vec![false; keys.len()];
    engine.get_each(&keys, &mut |position, sealed| {
        is_found[position] = pairs[position].1 == sealed;
    })?;
    match is_found.iter().position(|is_found| !is_found) {
        None => Ok(()),
        Some(position) => Err(Error::corrupt(
            schema::describe(&keys[position]),
            "the entry is found by a scan but not by a lookup of its key",
        )),
    }
}

/// Verifies and collects the database's table entries and metadata. The caller must pass it all of them.
struct Verifier {
    stored: Stored,
    has_digests: bool,
    /// The count, size and summed CRCs of the entries added so far.
    entries: Digest,
}

impl Verifier {
    fn begin(engine: &dyn Backend) -> Result<Verifier> {
        let (durable, has_digests) = read_position(engine)?.unzip();
        Ok(Verifier {
            stored: Stored { durable, ..Stored::default() },
            has_digests: has_digests.unwrap_or(false),
            entries: Digest::default(),
        })
    }

    fn add_entry(&mut self, key: &Bytes, sealed: &Bytes) -> Result<()> {
        let value = schema::unseal(key, sealed)?;
        match &key[..] {
            schema::LAYOUT => return Ok(()),
            schema::POSITION | schema::FORMER_POSITION | schema::DIGEST => {
                return self.stored.durable.as_ref().map(drop).ok_or_else(wrong_position);
            }
            _ => self.entries += schema::digest(key, sealed),
        }
        if let Some(id) = schema::decode_segment_key(key) {
            self.stored.manifest.push((id, value));
            return Ok(());
        }
        let (table, name) = schema::decode_table_key(key)?;
        self.stored.tables.change(table, &name, Some(&value));
        Ok(())
    }

    /// Adds an entry from an older store, translating its key if that is in format 1.
    fn add_former_entry(&mut self, key: &Bytes, sealed: &Bytes) -> Result<()> {
        match schema::current_name(key) {
            Some(name) => {
                let sealed = schema::seal(&name, &schema::unseal(key, sealed)?);
                self.add_entry(&name, &sealed)
            }
            None => self.add_entry(key, sealed),
        }
    }

    /// Returns the entries that were read. Fails if their count, size or CRC sum differs from the value saved
    /// with the last commit, which means that entries were lost or altered.
    fn finish(self) -> Result<Stored> {
        match &self.stored.durable {
            None if self.entries.count > 0 => return Err(wrong_position()),
            None => {}
            Some(durable) => {
                self.entries.expect(durable.entries, || "the tables".to_owned())?;
            }
        }
        Ok(self.stored)
    }
}

/// Returns the corruption error for a database that has lost the Raft log position of its last commit.
pub(crate) fn wrong_position() -> Error {
    Error::corrupt("the durable position", "missing or outdated")
}
