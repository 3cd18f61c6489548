//! Reads records from the engine, and compares them with their [digests](crate::digest).

use bytes::Bytes;

use crate::backend::{Backend, Page, key_after, schema};
use crate::digest::{Digest, Span};
use crate::error::{Error, Result};
use crate::pipeline::WriteBack;
use crate::revision::{RevKey, Revision};
use crate::verify::check_lookup;

/// A record with its key and sealed value in the engine.
pub(crate) struct StoredRecord {
    pub(crate) key: RevKey,
    pub(crate) value: Bytes,
    pub(crate) raw: (Bytes, Bytes),
}

impl WriteBack {
    /// Returns the first records in the engine with `from <= revision <= to`: at most `page.pairs`, and not
    /// many more bytes than `page.bytes`. Only an empty result means that there are none.
    ///
    /// Errors: [`Error::Corrupt`] if a record is damaged, missing or surplus. The store has then failed.
    pub(crate) fn scan(
        &self,
        from: Revision,
        to: Revision,
        page: Page,
    ) -> Result<Vec<StoredRecord>> {
        self.read_checked(|engine| self.scan_unsettled(engine, from, to, page))
    }

    /// Checks that lookups find all records with `from <= revision <= to` of one page. Returns the last
    /// revision of the page, or `None` if it is empty.
    ///
    /// Errors: those of [`scan`](WriteBack::scan).
    pub(crate) fn check_page(&self, from: Revision, to: Revision) -> Result<Option<Revision>> {
        self.read_checked(|engine| {
            let records = self.scan_unsettled(engine, from, to, Page::USUAL)?;
            for record in &records {
                check_lookup(engine, &record.raw.0)?;
            }
            Ok(records.last().map(|record| record.key.revision()))
        })
    }

    /// Calls `read`. A batch that removes records at the same time looks like damage, so only a second try
    /// without batches decides.
    fn read_checked<T>(&self, mut read: impl FnMut(&dyn Backend) -> Result<T>) -> Result<T> {
        match self.with_engine(&mut read) {
            Err(Error::Corrupt { .. }) => {
                let _io = self.io.lock();
                self.report_damage(self.with_engine(read))
            }
            result => result,
        }
    }

    /// The same as [`scan`](WriteBack::scan), but an error proves nothing unless the caller has locked `io`.
    pub(crate) fn scan_unsettled(
        &self,
        engine: &dyn Backend,
        from: Revision,
        to: Revision,
        page: Page,
    ) -> Result<Vec<StoredRecord>> {
        let mut next = Some(from);
        while let Some(from) = next.filter(|from| *from <= to) {
            let Some(span) = self.blocks.read().page(from, to, page) else {
                break;
            };
            let mut records = read_span(engine, span)?;
            records.retain(|record| (from..=to).contains(&record.key.revision()));
            records.truncate(page.pairs);
            if !records.is_empty() {
                return Ok(records);
            }
            next = span.last.next();
        }
        Ok(Vec::new())
    }
}

/// Reads all records of `span`, and compares their digest.
fn read_span(engine: &dyn Backend, span: Span) -> Result<Vec<StoredRecord>> {
    let (start, end) = schema::record_bounds(span.first, span.last);
    let (mut from, mut digest, mut records) = (start.to_vec(), Digest::default(), Vec::new());
    while digest.count < span.digest.count {
        // One more than is missing, to see a surplus one.
        let wanted = (span.digest.count - digest.count).saturating_add(1);
        let pairs = engine.scan(&from, &end, Page::pairs(wanted as usize))?;
        let Some((last, _)) = pairs.last() else { break };
        from = key_after(last);
        records.reserve(pairs.len());
        for raw in pairs {
            let (key, value) = schema::open_record(&raw.0, &raw.1)?;
            digest += schema::digest(&raw.0, &raw.1);
            records.push(StoredRecord { key, value, raw });
        }
    }
    let place = || format!("the records of revisions {} to {}", span.first, span.last);
    digest.expect(span.digest, place)?;
    Ok(records)
}
