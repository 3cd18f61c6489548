//! Reads the content of a history from the names of its objects, and finds the segments that lead to a point.
//!
//! The *lineage* is the way back from the newest delta, along the links. It has a break where a segment is
//! missing. Full backups stand beside the lineage, or in it where a chain begins.

use std::collections::{HashMap, HashSet};

use crate::chunk::Entry;
use crate::dates::time;
use crate::error::{Error, Result};
use crate::objects::ListedObject;
use crate::reader::Pages;
use crate::repository::Repository;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest state.
    Newest,
    /// The state at a revision.
    Revision(i64),
    /// The state at a time, in seconds since 1970.
    Time(i64),
}

/// The end of a lineage that a copy of the cluster has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The link of its last segment, which names it.
    pub link: u64,
    /// Its last revision.
    pub revision: i64,
    /// The time of that revision, in seconds since 1970.
    pub seconds: i64,
}

/// The way to a point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// A full backup, and the deltas to read after it.
    pub segments: Vec<StoredSegment>,
    /// The revision to restore. Later records are left out.
    pub revision: i64,
    /// True if the full backup is newer than the revision. Leases and users are then those of the full
    /// backup.
    pub is_rewound: bool,
}

/// The segments of a history.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// All segments, by log index.
    segments: Vec<StoredSegment>,
    /// Places in `segments`, along the lineage.
    lineage: Vec<usize>,
    branches: Vec<Branch>,
}

impl Catalog {
    /// Lists a history. `branch` chooses the lineage if two clusters have written to it.
    ///
    /// Errors: [`Error::Store`]; [`Error::Unreachable`] if there is no such branch.
    pub async fn read(
        repository: &Repository,
        history: &str,
        branch: Option<u64>,
    ) -> Result<Catalog> {
        let mut listing = Vec::new();
        for kind in [Kind::Full, Kind::Delta] {
            let folder = format!("{history}/{}", kind.folder());
            listing.extend(repository.objects.list(&folder).await?);
        }
        Catalog::of(history, &listing, branch)
    }

    /// Sorts the objects of a listing.
    pub(crate) fn of(
        history: &str,
        listing: &[ListedObject],
        branch: Option<u64>,
    ) -> Result<Catalog> {
        let mut segments: HashMap<Segment, StoredSegment> = HashMap::new();
        for object in listing {
            let name = object.name.strip_prefix(history);
            let name = name.unwrap_or(&object.name).trim_start_matches('/');
            let chunk = [Kind::Full, Kind::Delta].into_iter().find_map(|kind| {
                let name = name.strip_prefix(kind.folder())?.strip_prefix('/')?;
                Segment::parse(kind, name)
            });
            let Some((segment, number, is_last)) = chunk else {
                continue;
            };
            let stored = segments.entry(segment).or_insert_with(|| StoredSegment {
                segment,
                bytes: 0,
                written: 0,
                chunks: Vec::new(),
            });
            stored.bytes += object.size;
            stored.written = stored.written.max(object.written);
            stored.chunks.push((number, is_last));
        }
        let mut segments: Vec<StoredSegment> = segments.into_values().collect();
        segments.sort_by_key(|stored| (stored.segment.index, stored.segment.link));
        for stored in &mut segments {
            stored.chunks.sort_unstable();
        }
        let mut catalog = Catalog {
            segments,
            ..Catalog::default()
        };
        catalog.draw_lineage(branch)?;
        Ok(catalog)
    }

    /// All segments, by log index.
    pub fn segments(&self) -> &[StoredSegment] {
        &self.segments
    }

    /// The ends of other lineages. There are some only if a copy of the cluster writes to this history.
    pub fn branches(&self) -> &[Branch] {
        &self.branches
    }

    /// The last segment of the lineage.
    pub(crate) fn lineage_end(&self) -> Option<Segment> {
        self.lineage.last().map(|at| self.segments[*at].segment)
    }

    /// Returns the segments with all records that are in the backup, each range of revisions once.
    pub fn all_records(&self) -> Vec<StoredSegment> {
        let (mut segments, mut end) = (Vec::new(), 0);
        for full in self.fulls().filter(|full| full.segment.kind == Kind::Full) {
            if full.segment.revision > end {
                let chain = self.chain(full);
                end = chain.last().map_or(end, |last| last.segment.revision);
                segments.extend(chain);
            }
        }
        segments
    }

    /// The newest segment of the lineage, or a newer full backup.
    pub fn newest(&self) -> Option<&StoredSegment> {
        let ends = self
            .fulls()
            .chain(self.lineage.last().map(|at| &self.segments[*at]));
        ends.max_by_key(|stored| stored.segment.index)
    }

    /// The time since which every moment can be restored, in seconds since 1970, if no segment is missing.
    pub fn oldest(&self) -> Option<i64> {
        self.fulls().next().map(StoredSegment::seconds)
    }

    /// Full backups without a missing chunk, oldest first.
    fn fulls(&self) -> impl DoubleEndedIterator<Item = &StoredSegment> {
        let segments = self.segments.iter();
        segments.filter(|stored| stored.segment.kind == Kind::Full && stored.is_whole())
    }

    /// Finds the lineage and the branches, newest end first. A full backup is an end only if it began a
    /// chain.
    fn draw_lineage(&mut self, branch: Option<u64>) -> Result<()> {
        let whole = || {
            let segments = self.segments.iter().enumerate();
            segments.filter(|(_, stored)| stored.is_whole())
        };
        let by_link: HashMap<u64, usize> = whole()
            .map(|(at, stored)| (stored.segment.link, at))
            .collect();
        let deltas = || whole().filter(|(_, stored)| stored.segment.kind == Kind::Delta);
        let followed: HashSet<u64> = deltas().map(|(_, stored)| stored.segment.after).collect();
        let way_back = |from: usize| {
            let before = |at: &usize| by_link.get(&self.segments[*at].segment.after).copied();
            std::iter::successors(Some(from), before)
        };
        let mut ends: Vec<usize> = whole()
            .filter(|(_, stored)| {
                stored.segment.kind == Kind::Delta && !followed.contains(&stored.segment.link)
                    || stored.segment.kind == Kind::Full && stored.segment.after == 0
            })
            .map(|(at, _)| at)
            .collect();
        ends.sort_by_key(|at| std::cmp::Reverse(self.segments[*at].segment.index));
        if let Some(link) = branch {
            let at = ends
                .iter()
                .position(|at| self.segments[*at].segment.link == link);
            let at = at.ok_or_else(|| {
                Error::Unreachable(format!("the backup has no branch {link:016x}"))
            })?;
            let chosen = ends.remove(at);
            ends.insert(0, chosen);
        }
        let (mut lineage, mut on_lineage, mut left) = (Vec::new(), HashSet::new(), HashSet::new());
        let mut branches = Vec::new();
        for end in ends {
            let chain: Vec<usize> = way_back(end)
                .take_while(|at| !on_lineage.contains(at))
                .collect();
            let Some(first) = chain.last().map(|at| self.segments[*at].segment) else {
                continue;
            };
            // Two segments after the same one: two members that uploaded at once, or two clusters.
            if left.contains(&first.after) && first.after != 0 {
                if chain.len() > 1 {
                    let Segment {
                        link,
                        revision,
                        seconds,
                        ..
                    } = self.segments[end].segment;
                    branches.push(Branch {
                        link,
                        revision,
                        seconds,
                    });
                }
                continue;
            }
            left.extend(chain.iter().map(|at| self.segments[*at].segment.after));
            on_lineage.extend(chain.iter().copied());
            lineage.extend(chain);
        }
        lineage.sort_by_key(|at| self.segments[*at].segment.index);
        if branch.is_some() {
            branches.clear();
        }
        self.lineage = lineage;
        self.branches = branches;
        Ok(())
    }

    /// Returns a full backup with the deltas after it, as far as none is missing.
    fn chain(&self, full: &StoredSegment) -> Vec<StoredSegment> {
        let mut chain = vec![full.clone()];
        let deltas = self.lineage.iter().map(|at| &self.segments[*at]);
        let deltas = deltas.filter(|stored| {
            stored.segment.kind == Kind::Delta && stored.segment.index > full.segment.index
        });
        let mut before = None;
        for delta in deltas {
            let follows = match before {
                // The delta may have begun before the full backup was made.
                None => {
                    delta.segment.since <= full.segment.revision
                        && [full.segment.link, full.segment.after].contains(&delta.segment.after)
                }
                Some(link) => delta.segment.after == link,
            };
            if !follows {
                break;
            }
            before = Some(delta.segment.link);
            chain.push(delta.clone());
        }
        chain
    }

    /// Returns the revisions that can be restored, as first and last of each unbroken range.
    pub fn restorable(&self) -> Vec<(i64, i64)> {
        let mut ranges: Vec<(i64, i64)> = Vec::new();
        for full in self.fulls() {
            let end = self
                .chain(full)
                .last()
                .map_or(0, |last| last.segment.revision);
            let first = full.segment.since.max(1);
            match ranges.last_mut() {
                Some((_, last)) if first <= *last + 1 => *last = end.max(*last),
                _ => ranges.push((first, end)),
            }
        }
        ranges
    }

    /// Returns the way to a revision, or to the newest state.
    ///
    /// Errors: [`Error::Unreachable`], which says what is missing.
    pub fn plan(&self, revision: Option<i64>) -> Result<Plan> {
        let newest = self.newest().ok_or_else(|| {
            Error::Unreachable("there is no complete full backup in this backup".to_owned())
        })?;
        let wanted = revision.unwrap_or(newest.segment.revision);
        for full in self.fulls().rev() {
            let mut segments = self.chain(full);
            let reached = |segment: &Segment| match revision {
                Some(revision) => segment.revision >= revision,
                None => segment.index >= newest.segment.index,
            };
            if full.segment.revision > wanted {
                continue;
            }
            if let Some(end) = segments.iter().position(|stored| reached(&stored.segment)) {
                // Later changes of leases and users may have the same revision.
                let same = segments[end + 1..].iter();
                let same = same.take_while(|stored| stored.segment.since <= wanted);
                segments.truncate(end + 1 + same.count());
                return Ok(Plan {
                    segments,
                    revision: wanted,
                    is_rewound: false,
                });
            }
        }
        let mut newer = self.fulls().filter(|full| {
            revision.is_some() && (full.segment.since..=full.segment.revision).contains(&wanted)
        });
        if let Some(full) = newer.next() {
            return Ok(Plan {
                segments: vec![full.clone()],
                revision: wanted,
                is_rewound: true,
            });
        }
        let ranges = self.restorable();
        let ranges: Vec<String> = ranges
            .iter()
            .map(|(first, last)| format!("{first} to {last}"))
            .collect();
        let reason = match wanted > newest.segment.revision {
            true => "the backup ends before it",
            false => "changes before it are missing in the backup",
        };
        let what = match revision {
            Some(_) => format!("revision {wanted} cannot be restored"),
            None => format!("the newest state, revision {wanted}, cannot be restored"),
        };
        Err(Error::Unreachable(format!(
            "{what}: {reason}. Choose one of these with --revision: {}",
            ranges.join(", ")
        )))
    }

    /// Returns the first segment with changes that were written after a time, or `None` if there is none.
    ///
    /// Errors: [`Error::Unreachable`] if that segment is missing, and no full backup has its changes.
    fn first_after(&self, seconds: i64) -> Result<Option<&StoredSegment>> {
        let is_later = |stored: &&StoredSegment| stored.seconds() > seconds;
        let mut later_fulls = self.fulls().filter(is_later);
        let mut before = None;
        for stored in self.lineage.iter().map(|at| &self.segments[*at]) {
            let is_linked = before == Some(stored.segment.after);
            before = Some(stored.segment.link);
            if !is_later(&stored) {
                continue;
            }
            if is_linked && stored.segment.kind == Kind::Delta {
                return Ok(Some(stored));
            }
            let full = later_fulls.next().ok_or_else(|| {
                Error::Unreachable(format!(
                    "the changes around {} are missing in the backup",
                    time(seconds)
                ))
            });
            return full.map(Some);
        }
        // The newest full backup may have begun a chain that has no delta so far.
        Ok(later_fulls.next())
    }

    /// Returns the last revision that was written up to a time, in seconds since 1970.
    ///
    /// Errors: [`Error::Unreachable`] before the first revision, or if changes are missing; those of reading
    /// a segment.
    pub fn revision_at(
        &self,
        repository: &Repository,
        history: &str,
        seconds: i64,
        runtime: &tokio::runtime::Handle,
    ) -> Result<i64> {
        let Some(first) = self.first_after(seconds)? else {
            return Ok(self.newest().map_or(0, |newest| newest.segment.revision));
        };
        let since = first.segment.since;
        if first.segment.kind == Kind::Delta && first.seconds() != first.segment.seconds {
            return Ok(since); // the clock was ahead, so the times in it are useless
        }
        let mut pages = Pages::new(repository, history, vec![first.clone()], runtime.clone());
        let mut later: Option<i64> = None;
        let mut earlier = false;
        while let Some(entries) = pages.next_page()? {
            for entry in entries {
                let Entry::Time {
                    revision,
                    seconds: written,
                } = entry
                else {
                    continue;
                };
                earlier |= written <= seconds;
                if written > seconds && later.is_none_or(|later| revision < later) {
                    later = Some(revision);
                }
            }
        }
        if !earlier && first.segment.kind == Kind::Full {
            return Err(Error::Unreachable(format!(
                "the backup begins after {}: its first revision is {}",
                time(seconds),
                since.max(1),
            )));
        }
        // A delta without a later time has only revisions of the second of its last one.
        let later = later.unwrap_or(first.segment.revision + 1);
        Ok((later - 1).max(since))
    }
}

#[cfg(test)]
mod tests;
