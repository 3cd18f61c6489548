//! Finds the intact records in a damaged segment file without using its footer.
//!
//! The bytes between two intact records are a *gap*. The manifest tells how many records all gaps held, and
//! which of them were dead. The digest of the live records then confirms the result.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use super::damage::Damage;
use super::file::{Folder, SegmentFile};
use super::keys::KeyList;
use super::read::reread;
use super::segment::{HEADER, Segment, decode_header, has_bit, header};
use crate::error::Result;
use crate::integrity::local_digest::Summary;
use crate::options::Access;
use crate::revision::{RevKey, Revision};
use crate::storage::directory::{SEGMENTS, io_at};

/// No real store reaches this revision. When a damaged file is searched for records, a candidate with a
/// higher revision is rejected without computing its checksum.
const REVISION_MAX: i64 = 1 << 48;

/// A stretch of a damaged segment file: a record, or bytes in which no record was recognised.
pub(super) enum Piece {
    /// A record with a plausible header, and its content, which may still be damaged.
    Record(Summary, Bytes),
    Gap(Range<usize>),
}

/// Returns the record at `offset` if its header is plausible: the record fits into the file, and its revision
/// is at least `least` and close enough to be in the same segment.
fn record_at(file: &Bytes, offset: usize, least: Revision) -> Option<(Summary, Bytes)> {
    record_with(file.get(offset..offset + HEADER)?, file, offset, least)
}

/// Returns the record at `offset` if flipping one bit of its header makes it intact. This must be fixed
/// locally: a request for a peer's copy identifies the record by its header, which is wrong here.
fn corrected_at(file: &Bytes, offset: usize, least: Revision) -> Option<(Summary, Bytes)> {
    let stored: [u8; HEADER] = *file.get(offset..)?.first_chunk()?;
    (0..8 * HEADER).find_map(|bit| {
        let mut head = stored;
        head[bit / 8] ^= 1 << (bit % 8);
        record_with(&head, file, offset, least).filter(is_intact)
    })
}

fn record_with(
    head: &[u8],
    file: &Bytes,
    offset: usize,
    least: Revision,
) -> Option<(Summary, Bytes)> {
    let summary = decode_header(head);
    let revision = summary.key.revision();
    let pair = offset + HEADER..offset + HEADER + summary.length as usize;
    let is_plausible = pair.end <= file.len()
        && revision >= least
        && u32::try_from(revision.main.wrapping_sub(least.main)).is_ok()
        && head == header(summary);
    is_plausible.then(|| (summary, file.slice(pair)))
}

pub(super) fn is_intact((summary, pair): &(Summary, Bytes)) -> bool {
    Summary::of(summary.key, pair) == *summary
}

fn after(summary: Summary) -> Revision {
    summary.key.revision().next().unwrap_or(Revision::LAST)
}

/// Follows record headers from `offset` until it reaches an intact record or the end of the file, and returns
/// the records on the way. Returns `None` if it hits an implausible header first.
fn follow(file: &Bytes, mut offset: usize, mut least: Revision) -> Option<Vec<(Summary, Bytes)>> {
    let mut records = Vec::new();
    while offset < file.len() && !records.last().is_some_and(is_intact) {
        let (summary, pair) = match record_at(file, offset, least) {
            Some(record) if is_intact(&record) => record,
            damaged => corrected_at(file, offset, least).or(damaged)?,
        };
        offset += HEADER + pair.len();
        least = after(summary);
        records.push((summary, pair));
    }
    Some(records)
}

/// Splits a damaged segment file into records and gaps. `least` is the revision of its first record.
pub(super) fn split(file: &Bytes, mut least: Revision) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut offset = 0;
    while offset < file.len() {
        let Some(records) = follow(file, offset, least) else {
            let end = (offset + HEADER..file.len())
                .find(|at| record_at(file, *at, least).is_some_and(|it| is_intact(&it)))
                .unwrap_or(file.len());
            pieces.push(Piece::Gap(offset..end));
            offset = end;
            continue;
        };
        for (summary, pair) in records {
            offset += HEADER + pair.len();
            least = after(summary);
            pieces.push(Piece::Record(summary, pair));
        }
    }
    pieces
}

impl Segment {
    /// Rebuilds the index of a damaged segment file by scanning its `count` records up to the offset `end`,
    /// and returns their keys. `dead` is the bitmap of its compacted records.
    ///
    /// Fails with [`Corrupt`](crate::Error::Corrupt) if the record boundaries cannot be recovered.
    pub(super) fn scan_remains(
        &mut self,
        count: usize,
        end: u64,
        dead: &[u8],
        damage: &mut Damage,
        access: Access,
    ) -> Result<KeyList> {
        let file = Bytes::from(self.file.read_remains(end)?);
        let pieces = split(&file, self.first);
        let mut gaps = pieces.iter().filter(|it| matches!(it, Piece::Gap(_))).count();
        let mut surplus = count.saturating_sub(pieces.len());
        // With several unreadable stretches, it is unclear how many records each held, so the bitmap of
        // compacted records may mark the wrong ones. A normal open would notice from the store's total
        // checksum, but `Access::Salvage` does not check that.
        let is_ambiguous = access == Access::Salvage && gaps > 1 && surplus > 0 && !dead.is_empty();
        let mut keys = KeyList::default();
        let mut pieces = pieces.into_iter().peekable();
        while let Some(piece) = pieces.next() {
            match piece {
                Piece::Record(summary, pair) => {
                    if !file[self.end as usize..].starts_with(&header(summary)) {
                        let problem = format!("the header of record {:?} is damaged", summary.key);
                        damage.note_file(self.file.id, self.file.damaged(problem).to_string());
                        damage.patch(&[(summary.key, Bytes::copy_from_slice(&pair))]);
                    }
                    self.push_remains(summary, pair, dead, &mut keys, damage)?
                }
                Piece::Gap(gap) if gap.len() >= HEADER => {
                    gaps -= 1;
                    let mut empty_ones = surplus.min(gap.len() / HEADER - 1);
                    if gaps > 0
                        && let Some(Piece::Record(next, _)) = pieces.peek()
                    {
                        empty_ones = empty_ones
                            .min(self.skipped_before(next.key.revision()).saturating_sub(1));
                    }
                    surplus -= empty_ones;
                    let first = file.slice(gap.start + HEADER..gap.end - empty_ones * HEADER);
                    for pair in [first].into_iter().chain(vec![Bytes::new(); empty_ones]) {
                        let mut summary = Summary::of(self.unknown_key(), &pair);
                        summary.crc = !summary.crc;
                        self.push_remains(summary, pair, dead, &mut keys, damage)?;
                    }
                }
                Piece::Gap(_) => {}
            }
        }
        let is_sorted =
            self.slots.is_sorted_by(|left, right| self.revision(left) < self.revision(right));
        if is_ambiguous || !is_sorted || self.slots.len() != count || self.end != end {
            return Err(self.file.damaged("the headers of several records are damaged"));
        }
        Ok(keys)
    }

    /// Estimates how many records are missing before `next`, assuming one record per revision.
    fn skipped_before(&self, next: Revision) -> usize {
        let least = self.unknown_key().revision();
        let skipped = if next.main == least.main {
            next.sub - least.sub
        } else {
            next.main - least.main - i64::from(least.sub > 0) + next.sub
        };
        usize::try_from(skipped).unwrap_or(0)
    }

    /// Returns the lowest revision that the next record can have.
    fn unknown_key(&self) -> RevKey {
        let last = self.slots.len().checked_sub(1);
        last.map_or(self.first, |slot_index| after(self.summary(slot_index))).key()
    }

    fn push_remains(
        &mut self,
        summary: Summary,
        pair: Bytes,
        dead: &[u8],
        keys: &mut KeyList,
        damage: &mut Damage,
    ) -> Result<()> {
        let mut record = (summary, pair);
        if !is_intact(&record) {
            let end = self.end + HEADER as u64 + u64::from(summary.length);
            let state = if self.file.length()? < end { "cut short" } else { "damaged" };
            let problem = format!("record {:?} at offset {} is {state}", summary.key, self.end);
            if has_bit(dead, self.slots.len()) {
                damage.note_garbage(self.file.id, &self.file.damaged(problem));
                record = (Summary { key: self.unknown_key(), ..summary }, Bytes::new());
            } else if let Some(patch) =
                damage.note(self.file.id, summary, &self.file.damaged(problem))
            {
                record.1 = patch;
            } else if summary.key.decode_pair(record.1.clone()).is_err() {
                record.1.clear();
            }
        }
        keys.push(&summary.key, record.1)?;
        self.push(record.0)
    }
}

/// Returns the revision of the first intact record of a file, or `None` if it has none.
pub(super) fn first_revision(file: &SegmentFile) -> Result<Option<Revision>> {
    let length = file.length()?;
    let claimed = decode_header(&file.read_remains(HEADER as u64)?);
    if u64::from(claimed.length) < length && reread(file, 0, claimed).is_ok() {
        return Ok(Some(claimed.key.revision()));
    }
    let bytes = Bytes::from(file.read_remains(length)?);
    let record = corrected_at(&bytes, 0, Revision::default()).or_else(|| {
        bytes.windows(HEADER).enumerate().find_map(|(offset, head)| {
            let revision = decode_header(head).key.revision();
            (1..REVISION_MAX)
                .contains(&revision.main)
                .then(|| record_at(&bytes, offset, revision))?
                .filter(is_intact)
        })
    });
    Ok(record.map(|(summary, _)| summary.key.revision()))
}

/// Searches the possibly damaged files of the store in `dir` for intact copies of the records in `wanted`.
pub fn search_records(dir: &Path, wanted: &[Summary]) -> Result<BTreeMap<Summary, Bytes>> {
    let wanted = BTreeSet::from_iter(wanted);
    let mut records = BTreeMap::new();
    let generations = fs::read_dir(dir.join("db")).map_err(io_at(dir))?;
    for generation in generations.flatten().filter(|it| it.path().join(SEGMENTS).is_dir()) {
        let folder = Folder::open(&generation.path(), Access::Read)?;
        let mut firsts = BTreeMap::new();
        // If two files begin at the same revision, prefer the older: the newer may be an unfinished rewrite.
        for id in folder.ids()?.into_iter().rev() {
            if let Some(first) = first_revision(&*folder.open_file(id)?)? {
                firsts.insert(first, id);
            }
        }
        let holders = wanted.iter().filter_map(|it| firsts.range(..=it.key.revision()).next_back());
        for (first, id) in BTreeMap::from_iter(holders) {
            let file = folder.open_file(*id)?;
            for piece in split(&file.read_remains(file.length()?)?.into(), *first) {
                if let Piece::Record(summary, pair) = piece
                    && wanted.contains(&summary)
                    && Summary::of(summary.key, &pair) == summary
                {
                    records.insert(summary, Bytes::copy_from_slice(&pair));
                }
            }
        }
    }
    Ok(records)
}
