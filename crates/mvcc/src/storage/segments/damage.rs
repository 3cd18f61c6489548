//! The damage that reads have met in the segments, until a [rewrite](crate::storage::rewrite) removes it.
//!
//! A live record that fails two reads is *wanted*. A good copy of it is a *patch*, which stays in memory. The
//! damaged file is never written to, so a power cut cannot tear the neighbours of a record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use bytes::Bytes;

use super::read::reread;
use super::{SEGMENT_BYTES_MAX, Segments, find, seek};
use crate::error::{Error, Result};
use crate::integrity::local_digest::Summary;
use crate::revision::RevKey;

/// Number of keys that an error names.
const NAMED_MAX: usize = 20;

/// The known damage of all segments.
#[derive(Default)]
pub(crate) struct Damage {
    /// The wanted records, each with its problem.
    pub(crate) wanted: BTreeMap<Summary, String>,
    /// The time since which records have been wanted.
    pub(crate) wanted_since: Option<Instant>,
    patches: BTreeMap<Summary, Bytes>,
    /// IDs of the segments that must be rewritten.
    pub(crate) segments: BTreeSet<u64>,
    /// The findings that the owner has not taken: the first one of each segment.
    pub(crate) findings: Vec<String>,
    /// Number of rewritten segments that the owner does not know of.
    pub(crate) repairs: u64,
}

impl Damage {
    /// Notes that the segment `id` must be rewritten.
    pub(super) fn note_file(&mut self, id: u64, finding: String) {
        if self.segments.insert(id) {
            self.findings.push(finding);
        }
    }

    /// Notes damage to a dead record.
    pub(super) fn note_garbage(&mut self, id: u64, error: &Error) {
        self.note_file(id, format!("{error}; it is compacted, so no key depends on it"));
    }

    /// Notes damage to a live record of the segment `id`. Returns its patch, or else makes it wanted.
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

    /// Adds patches. Each serves only a record with its revision, checksum and length.
    pub(crate) fn patch(&mut self, records: &[(RevKey, Bytes)]) {
        for (key, pair) in records {
            let summary = Summary::of(*key, pair);
            self.wanted.remove(&summary);
            self.patches.insert(summary, pair.clone());
        }
    }

    /// Returns true if the patches would take more memory than a segment.
    pub(crate) fn is_too_large(&self) -> bool {
        let records = self.wanted.keys().chain(self.patches.keys());
        records.map(|it| u64::from(it.length)).sum::<u64>() > SEGMENT_BYTES_MAX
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
    /// Returns the wanted records.
    pub(crate) fn wanted(&self) -> Vec<Summary> {
        self.damage.lock().wanted.keys().copied().collect()
    }

    /// Ends the wait for records that have been compacted since, or that the disk returns after all.
    pub(crate) fn retry_wanted(&self) {
        for summary in self.wanted() {
            if find(&self.list.read().segments, &summary.key).is_none() {
                self.damage.lock().wanted.remove(&summary);
            } else if let Some(pair) = self.read_intact(summary) {
                self.damage.lock().patch(&[(summary.key, pair)]);
            }
        }
    }

    /// Returns the pair of a record, dead or alive, if there is a good copy.
    pub(crate) fn read_intact(&self, summary: Summary) -> Option<Bytes> {
        if let Some(patch) = self.damage.lock().patches.get(&summary) {
            return Some(patch.clone());
        }
        let list = self.list.read();
        let (number, place) = seek(&list.segments, summary.key.revision());
        let segment = list.segments.get(number)?;
        let offset = segment.slots.get(place)?.offset();
        let file = (segment.summary(place) == summary).then(|| segment.file.clone())?;
        drop(list);
        reread(&file, offset, summary).ok()
    }

    /// Describes each wanted record with its key.
    pub(crate) fn name_wanted(&self) -> Result<Vec<String>> {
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

    /// Errors: [`Error::Corrupt`] with the keys, if records are wanted.
    pub(crate) fn expect_whole(&self) -> Result<()> {
        let Some(problem) = self.damage.lock().wanted.values().next().cloned() else {
            return Ok(());
        };
        let mut names = self.name_wanted()?;
        if names.len() > NAMED_MAX {
            let more = names.split_off(NAMED_MAX).len();
            names.push(format!("{more} more"));
        }
        Err(Error::corrupt(names.join(", "), problem))
    }

    /// Marks all damaged records as dead, and makes them the findings. The earlier records of their keys go
    /// too, because an old value would pass for the current one.
    pub(crate) fn leave_out_damaged(&self) -> Result<()> {
        // No footer has the keys of these.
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
            // A deletion has no version, which also shows if its header is lost.
            let fits = change.created == created || change.version == 0;
            if !key.is_empty() && !earlier.is_empty() && (fits || !is_guessed) {
                finding += ", and the earlier revisions of that key";
                left_out.append(&mut earlier);
            }
            if is_guessed {
                finding += "; if the damage has hit the name, the real key keeps its earlier value";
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
