//! The damage that reads have met in the segments, until a [rewrite](crate::storage::rewrite) removes it.
//!
//! A live record that fails two reads is *wanted*: it needs a good copy from a peer. That copy is a *patch*,
//! which stays in memory. The damaged file is never overwritten, so a power cut cannot tear the neighbouring
//! records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;

use super::read::reread;
use super::{SEGMENT_BYTES_MAX, Segments, find, seek};
use crate::error::{Error, Result};
use crate::integrity::local_digest::Summary;
use crate::revision::RevKey;

/// Maximum number of damaged keys that one error message lists.
const NAMED_MAX: usize = 20;

#[derive(Default)]
pub(crate) struct Damage {
    /// The damaged records that still need a good copy from a peer, each with its error message.
    pub(crate) wanted: BTreeMap<Summary, String>,
    /// When `wanted` last became non-empty.
    pub(crate) wanted_since: Option<Instant>,
    patches: BTreeMap<Summary, Bytes>,
    /// IDs of the segments that must be rewritten.
    pub(crate) segments: BTreeSet<u64>,
    /// Messages not yet reported to the member: the first problem in each damaged segment.
    pub(crate) findings: Vec<String>,
    /// Number of damaged segments that were rewritten but not yet reported to the member.
    pub(crate) repairs: u64,
}

impl Damage {
    /// Marks the segment file `id` as damaged, so that it is rewritten. Only its first error message is
    /// reported.
    pub(super) fn note_file(&mut self, id: u64, finding: String) {
        if self.segments.insert(id) {
            self.findings.push(finding);
        }
    }

    /// Marks the segment file `id` for a rewrite because an already compacted record in it is damaged. Nobody
    /// needs that record, so no copy is requested from a peer.
    pub(super) fn note_garbage(&mut self, id: u64, error: &Error) {
        self.note_file(id, format!("{error}; the record is already compacted, so no data is lost"));
    }

    /// Notes that an uncompacted record in the segment file `id` is damaged. Returns a good copy if one has
    /// been supplied, and otherwise adds the record to those to fetch from a peer.
    pub(super) fn note(&mut self, id: u64, summary: Summary, error: &Error) -> Option<Bytes> {
        self.note_file(id, error.to_string());
        let patch = self.patches.get(&summary).cloned();
        if patch.is_none() {
            if self.wanted.is_empty() {
                self.wanted_since = Some(Instant::now());
            }
            self.wanted.insert(summary, error.to_string());
        }
        patch
    }

    /// Adds good copies of damaged records. A copy is used only if its revision, checksum and length all
    /// match.
    pub(crate) fn patch(&mut self, records: &[(RevKey, Bytes)]) {
        for (key, pair) in records {
            let summary = Summary::of(*key, pair);
            self.wanted.remove(&summary);
            self.patches.insert(summary, pair.clone());
        }
    }

    /// Returns true if there is too much damage to repair record by record: the good copies, which stay in
    /// memory, would be larger than the largest segment file.
    pub(crate) fn is_too_large(&self) -> bool {
        self.wanted.keys().chain(self.patches.keys()).map(|it| u64::from(it.length)).sum::<u64>()
            > SEGMENT_BYTES_MAX
    }

    /// Forgets the damage of the segments that have been rewritten.
    pub(super) fn retain(&mut self, segments: &[super::Segment]) {
        let before = self.segments.len();
        self.segments.retain(|id| segments.iter().any(|it| it.file.id == *id));
        self.repairs += (before - self.segments.len()) as u64;
        self.patches.retain(|summary, _| {
            find(segments, &summary.key)
                .is_some_and(|(number, _)| self.segments.contains(&segments[number].file.id))
        });
    }
}

impl Segments {
    /// Returns the damaged records that still need a good copy.
    pub(crate) fn wanted(&self) -> Vec<Summary> {
        self.damage.lock().wanted.keys().copied().collect()
    }

    /// Rechecks the records that need repair, and clears those that have since been compacted or now read
    /// correctly.
    pub(crate) fn retry_wanted(&self) {
        for summary in self.wanted() {
            if find(&self.list.read().segments, &summary.key).is_none() {
                self.damage.lock().wanted.remove(&summary);
            } else if let Some(pair) = self.read_intact(summary) {
                self.damage.lock().patch(&[(summary.key, pair)]);
            }
        }
    }

    /// Returns a record's content, even if it is compacted, from a peer's good copy or from the disk. Returns
    /// `None` if the record is missing or damaged.
    pub(crate) fn read_intact(&self, summary: Summary) -> Option<Bytes> {
        if let Some(patch) = self.damage.lock().patches.get(&summary) {
            return Some(patch.clone());
        }
        let list = self.list.read();
        let (number, slot_index) = seek(&list.segments, summary.key.revision());
        let segment = list.segments.get(number)?;
        let offset = segment.slots.get(slot_index)?.offset();
        let file = (segment.summary(slot_index) == summary).then(|| segment.file.clone())?;
        drop(list);
        reread(&file, offset, summary).ok()
    }

    /// Returns a description, with revision and key, of each record that needs repair.
    pub(crate) fn describe_wanted(&self) -> Result<Vec<String>> {
        let wanted = self.damage.lock().wanted.clone();
        let mut names = Vec::new();
        self.each_key(|change| {
            if wanted.contains_key(&change.summary) {
                names.push(name(change.key, change.summary));
            }
        })?;
        names.dedup();
        Ok(names)
    }

    /// Fails with [`Error::Corrupt`], listing the affected keys, if any record needs repair.
    pub(crate) fn ensure_intact(&self) -> Result<()> {
        let Some(problem) = self.damage.lock().wanted.values().next().cloned() else {
            return Ok(());
        };
        let mut names = self.describe_wanted()?;
        if names.len() > NAMED_MAX {
            let more = names.split_off(NAMED_MAX).len();
            names.push(format!("{more} more"));
        }
        Err(Error::corrupt(names.join(", "), problem))
    }

    /// Drops all damaged records so that the rest of the data can be recovered, and reports each of them.
    /// Earlier revisions of the same keys are dropped too, because an old value would otherwise appear to be
    /// current.
    pub(crate) fn drop_damaged(&self) -> Result<()> {
        // The keys of these records may be wrong: they were read from the damaged records themselves, because
        // the file had no intact index.
        let guessed = BTreeSet::from_iter(self.wanted());
        self.check(&mut || true)?;
        let wanted = std::mem::take(&mut self.damage.lock().wanted);
        let mut findings = Vec::new();
        let mut left_out = Vec::new();
        let mut key = Vec::new();
        let mut earlier = Vec::new();
        let mut created = 0;
        self.each_key(|change| {
            if key != change.key {
                change.key.clone_into(&mut key);
                earlier.clear();
            }
            if !wanted.contains_key(&change.summary) {
                created = change.created;
                return earlier.push(change.summary.key);
            }
            let mut finding = name(change.key, change.summary);
            let is_guessed = guessed.contains(&change.summary);
            // The damaged record probably belongs to this key if it has the same `create_revision` as the
            // previous one, or is a deletion. A deletion is recognised by its version of 0, even if its
            // header is lost.
            let fits = change.created == created || change.version == 0;
            if !key.is_empty() && !earlier.is_empty() && (fits || !is_guessed) {
                finding += ", and the earlier revisions of that key";
                left_out.append(&mut earlier);
            }
            if is_guessed {
                finding +=
                    "; this key name may be damaged too, and then the real key keeps its earlier value";
            }
            left_out.push(change.summary.key);
            findings.push(finding);
        })?;
        self.remove(&left_out);
        let runs = findings.chunk_by(|left, right| left == right);
        self.damage.lock().findings = runs
            .map(|run| match run.len() {
                1 => run[0].clone(),
                count => format!("{} ({count} such records)", run[0]),
            })
            .collect();
        Ok(())
    }
}

pub(super) fn name(key: &[u8], summary: Summary) -> String {
    let revision = summary.key.revision().main;
    if key.is_empty() {
        return format!("the record of revision {revision} or later, whose key is unreadable");
    }
    format!("the record of revision {revision} of key \"{}\"", key.escape_ascii())
}
