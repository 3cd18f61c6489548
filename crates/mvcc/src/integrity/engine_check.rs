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
use crate::storage::ledger::Entries;

/// Receives the records of an engine in order, page by page.
pub(crate) type RecordSink<'a> = &'a mut dyn FnMut(Vec<(RevKey, Bytes)>) -> Result<()>;

#[derive(Debug, Default)]
pub(crate) struct Stored {
    /// `None` for a new store.
    pub(crate) durable: Option<DurablePosition>,
    pub(crate) tables: Entries,
    /// The manifest entry of each segment, by segment ID.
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

/// Returns the intact entries of a damaged engine, as far as a scan gets.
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
        tracing::debug!(%error, "cannot scan further; skipping the remaining entries");
    }
    verifier.stored
}

/// Reads and verifies all entries of an engine in format 1 or 2. Passes the records up to the durable
/// position to `sink`. `is_clean` is true if the store was shut down cleanly.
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
        // Only a crash during the very first flush leaves records without a position.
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

/// Returns the durable position, and whether its digests are complete. An older release stored only the
/// number and size of the records.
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
            "it is found by a scan but not by a lookup",
        )),
    }
}

/// Verifies an engine's entries one by one. It must be given every entry that is not a record.
struct Verifier {
    stored: Stored,
    has_digests: bool,
    /// The digest of the entries so far.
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
        self.stored.tables.push((table, name, value));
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

    /// Fails unless the entries added so far match the digest that was stored with the position.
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

/// Returns the error for an engine that has lost the last position written to it.
pub(crate) fn wrong_position() -> Error {
    Error::corrupt("the durable position", "missing or outdated")
}
