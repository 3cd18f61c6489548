//! Compares everything in an engine with its checksums and its [digests](crate::digest).
//!
//! The scan has no bounds, because a damaged key may lie anywhere, and would end a scan with bounds early.

use bytes::Bytes;

use crate::backend::schema::{self, DurablePosition};
use crate::backend::{self, Backend};
use crate::digest::{Blocks, Digest};
use crate::error::{Error, Result};
use crate::ledger::Entries;
use crate::revision::RevKey;

/// Receives the records of an engine in order, page by page.
pub(crate) type RecordSink<'a> = &'a mut dyn FnMut(Vec<(RevKey, Bytes)>) -> Result<()>;

/// The content of an engine without the records.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    /// `None` for a new store.
    pub(crate) durable: Option<DurablePosition>,
    pub(crate) tables: Entries,
    pub(crate) blocks: Blocks,
}

/// Reads and checks all pairs of an engine that does not change. Passes the records up to the durable
/// position to `sink`.
///
/// Errors: [`Error::Corrupt`] with the first damage, and those of `sink`.
pub(crate) fn read_all(
    engine: &dyn Backend,
    is_clean: bool,
    sink: RecordSink<'_>,
) -> Result<Stored> {
    let mut verifier = Verifier::begin(engine)?;
    backend::each_page(engine, schema::ALL_BOUNDS, |pairs| {
        let records = pairs.iter().map(|(key, sealed)| verifier.add(key, sealed));
        sink(
            records
                .filter_map(Result::transpose)
                .collect::<Result<_>>()?,
        )
    })?;
    verifier.finish(is_clean)
}

/// Reads and checks the small tables and the position of an engine that holds `written`. Passes their pairs
/// to `each`.
pub(crate) fn read_tables(
    engine: &dyn Backend,
    written: Option<&DurablePosition>,
    mut each: impl FnMut(Vec<(Bytes, Bytes)>) -> Result<()>,
) -> Result<()> {
    let mut verifier = Verifier::begin(engine)?;
    backend::each_page(engine, schema::table_bounds(), |pairs| {
        for (key, sealed) in &pairs {
            verifier.add_entry(key, sealed)?;
        }
        each(pairs)
    })?;
    let position = |durable: &DurablePosition| durable.position.clone();
    if verifier.stored.durable.as_ref().map(position) != written.map(position) {
        return Err(wrong_position());
    }
    let written = written.map(|written| written.tables).unwrap_or_default();
    verifier.tables.expect(written, || "the tables".to_owned())
}

/// Checks that a lookup finds a pair that a scan has found. A damaged inner page misleads only lookups.
pub(crate) fn check_lookup(engine: &dyn Backend, key: &[u8]) -> Result<()> {
    match engine.get(key)? {
        Some(sealed) => schema::check(key, &sealed).map(drop),
        None => Err(Error::corrupt(
            schema::describe(key),
            "a scan finds it, but a lookup does not",
        )),
    }
}

/// A check in progress. It must get every pair of the engine, in order.
#[derive(Default)]
pub(crate) struct Verifier {
    stored: Stored,
    /// False if an older release wrote the position, which has only the number and size of the records.
    has_digests: bool,
    records: Digest,
    tables: Digest,
    /// True if there are records above the durable position.
    has_unfinished: bool,
}

impl Verifier {
    /// Reads the durable position.
    pub(crate) fn begin(engine: &dyn Backend) -> Result<Verifier> {
        let read = |key| {
            let sealed = engine.get(key)?;
            sealed
                .map(|sealed| schema::unseal(key, &sealed))
                .transpose()
        };
        let mut verifier = Verifier::default();
        if let Some(value) = read(schema::POSITION)?.or(read(schema::FORMER_POSITION)?) {
            let mut durable = schema::decode_position(&value)?;
            let digests = read(schema::DIGEST)?.unwrap_or_default();
            verifier.has_digests = schema::decode_digests(&digests, &mut durable);
            verifier.stored.durable = Some(durable);
        }
        Ok(verifier)
    }

    /// Checks a pair. Returns it if it is a record up to the durable position.
    pub(crate) fn add(&mut self, key: &Bytes, sealed: &Bytes) -> Result<Option<(RevKey, Bytes)>> {
        if schema::is_record(key) {
            return self.add_record(key, sealed);
        }
        let value = schema::unseal(key, sealed)?;
        if [schema::POSITION, schema::FORMER_POSITION, schema::DIGEST].contains(&&key[..]) {
            return match self.stored.durable {
                Some(_) => Ok(None),
                None => Err(wrong_position()),
            };
        }
        let entry = match schema::current_name(key) {
            Some(name) => self.add_entry(&name, &schema::seal(&name, &value))?,
            None => self.add_entry(key, sealed)?,
        };
        self.stored.tables.push(entry);
        Ok(None)
    }

    fn add_record(&mut self, key: &Bytes, sealed: &Bytes) -> Result<Option<(RevKey, Bytes)>> {
        let (record, value) = schema::open_record(key, sealed)?;
        let durable = self.stored.durable.as_ref();
        if durable.is_none_or(|durable| record.revision() > durable.revision) {
            self.has_unfinished = true;
            return Ok(None);
        }
        let digest = schema::digest(key, sealed);
        self.records += digest;
        self.stored.blocks.push(record.revision(), digest);
        Ok(Some((record, value)))
    }

    fn add_entry(&mut self, key: &Bytes, sealed: &Bytes) -> Result<(schema::Table, Bytes, Bytes)> {
        let value = schema::unseal(key, sealed)?;
        let (table, name) = schema::decode_table_key(key)?;
        self.tables += schema::digest(key, sealed);
        Ok((table, name, value))
    }

    /// Compares the digests. `is_clean` says that the store was closed in order.
    pub(crate) fn finish(mut self, is_clean: bool) -> Result<Stored> {
        let Some(durable) = &mut self.stored.durable else {
            // Only a crash during the first unit leaves records without a position.
            return match self.tables.count > 0 || (is_clean && self.has_unfinished) {
                true => Err(wrong_position()),
                false => Ok(self.stored),
            };
        };
        if !self.has_digests {
            (durable.records.sum, durable.tables) = (self.records.sum, self.tables);
        }
        self.records
            .expect(durable.records, || "the records".to_owned())?;
        self.tables
            .expect(durable.tables, || "the tables".to_owned())?;
        Ok(self.stored)
    }
}

/// Returns the error about an engine that lacks the position that was written last.
pub(crate) fn wrong_position() -> Error {
    Error::corrupt("the durable position", "missing or outdated")
}
