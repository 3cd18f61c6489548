//! Reads the content of a history from the names of its objects, and finds the nodes that lead to a point.
//!
//! The *line* is the way back from the newest part, along the links. It has a break where a node is missing.
//! Full copies stand beside the line, or in it where a chain begins.

use std::collections::{HashMap, HashSet};

use crate::dates::time;
use crate::depot::Depot;
use crate::error::{Error, Result};
use crate::node::{Kind, Node};
use crate::objects::ListedObject;
use crate::piece::Entry;
use crate::reader::Pages;
use crate::stored::Stored;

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

/// The end of a line that a copy of the cluster has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The link of its last node, which names it.
    pub link: u64,
    /// Its last revision.
    pub revision: i64,
    /// The time of that revision, in seconds since 1970.
    pub seconds: i64,
}

/// The way to a point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// A full copy, and the parts to read after it.
    pub nodes: Vec<Stored>,
    /// The revision to restore. Later records are left out.
    pub revision: i64,
    /// True if the full copy is newer than the revision. Leases and users are then those of the copy.
    pub is_rewound: bool,
}

/// The nodes of a history.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// All nodes, by log index.
    nodes: Vec<Stored>,
    /// Places in `nodes`, along the line.
    line: Vec<usize>,
    branches: Vec<Branch>,
}

impl Survey {
    /// Lists a history. `branch` chooses the line if two clusters have written to it.
    ///
    /// Errors: [`Error::Store`]; [`Error::Unreachable`] if there is no such branch.
    pub async fn read(depot: &Depot, history: &str, branch: Option<u64>) -> Result<Survey> {
        let mut listing = Vec::new();
        for kind in [Kind::Full, Kind::Part] {
            let folder = format!("{history}/{}", kind.folder());
            listing.extend(depot.objects.list(&folder).await?);
        }
        Survey::of(history, &listing, branch)
    }

    /// Sorts the objects of a listing.
    pub(crate) fn of(
        history: &str,
        listing: &[ListedObject],
        branch: Option<u64>,
    ) -> Result<Survey> {
        let mut nodes: HashMap<Node, Stored> = HashMap::new();
        for object in listing {
            let name = object.name.strip_prefix(history);
            let name = name.unwrap_or(&object.name).trim_start_matches('/');
            let piece = [Kind::Full, Kind::Part].into_iter().find_map(|kind| {
                let name = name.strip_prefix(kind.folder())?.strip_prefix('/')?;
                Node::parse(kind, name)
            });
            let Some((node, number, is_last)) = piece else {
                continue;
            };
            let stored = nodes.entry(node).or_insert_with(|| Stored {
                node,
                bytes: 0,
                written: 0,
                pieces: Vec::new(),
            });
            stored.bytes += object.size;
            stored.written = stored.written.max(object.written);
            stored.pieces.push((number, is_last));
        }
        let mut nodes: Vec<Stored> = nodes.into_values().collect();
        nodes.sort_by_key(|stored| (stored.node.index, stored.node.link));
        for stored in &mut nodes {
            stored.pieces.sort_unstable();
        }
        let mut survey = Survey {
            nodes,
            ..Survey::default()
        };
        survey.draw_line(branch)?;
        Ok(survey)
    }

    /// All nodes, by log index.
    pub fn nodes(&self) -> &[Stored] {
        &self.nodes
    }

    /// The ends of other lines. There are some only if a copy of the cluster writes to this history.
    pub fn branches(&self) -> &[Branch] {
        &self.branches
    }

    /// The last node of the line.
    pub(crate) fn line_end(&self) -> Option<Node> {
        self.line.last().map(|at| self.nodes[*at].node)
    }

    /// Returns the nodes with all records that are in the backup, each stretch of revisions once.
    pub fn all_records(&self) -> Vec<Stored> {
        let (mut nodes, mut end) = (Vec::new(), 0);
        for full in self.fulls().filter(|full| full.node.kind == Kind::Full) {
            if full.node.revision > end {
                let chain = self.chain(full);
                end = chain.last().map_or(end, |last| last.node.revision);
                nodes.extend(chain);
            }
        }
        nodes
    }

    /// The newest node of the line, or a newer full copy.
    pub fn newest(&self) -> Option<&Stored> {
        let ends = self
            .fulls()
            .chain(self.line.last().map(|at| &self.nodes[*at]));
        ends.max_by_key(|stored| stored.node.index)
    }

    /// The time since which every moment can be restored, in seconds since 1970, if no node is missing.
    pub fn oldest(&self) -> Option<i64> {
        self.fulls().next().map(Stored::seconds)
    }

    /// Full copies without a missing piece, oldest first.
    fn fulls(&self) -> impl DoubleEndedIterator<Item = &Stored> {
        let nodes = self.nodes.iter();
        nodes.filter(|stored| stored.node.kind == Kind::Full && stored.is_whole())
    }

    /// Finds the line and the branches.
    fn draw_line(&mut self, branch: Option<u64>) -> Result<()> {
        let whole = || {
            let nodes = self.nodes.iter().enumerate();
            nodes.filter(|(_, stored)| stored.is_whole())
        };
        let by_link: HashMap<u64, usize> =
            whole().map(|(at, stored)| (stored.node.link, at)).collect();
        let parts = || whole().filter(|(_, stored)| stored.node.kind == Kind::Part);
        let followed: HashSet<u64> = parts().map(|(_, stored)| stored.node.after).collect();
        let way_back = |from: usize| {
            let before = |at: &usize| by_link.get(&self.nodes[*at].node.after).copied();
            std::iter::successors(Some(from), before)
        };
        // Ends of lines, newest first. A full copy is one only if it began a chain.
        let mut ends: Vec<usize> = whole()
            .filter(|(_, stored)| {
                stored.node.kind == Kind::Part && !followed.contains(&stored.node.link)
                    || stored.node.kind == Kind::Full && stored.node.after == 0
            })
            .map(|(at, _)| at)
            .collect();
        ends.sort_by_key(|at| std::cmp::Reverse(self.nodes[*at].node.index));
        if let Some(link) = branch {
            let at = ends.iter().position(|at| self.nodes[*at].node.link == link);
            let at = at.ok_or_else(|| {
                Error::Unreachable(format!("the backup has no branch {link:016x}"))
            })?;
            let chosen = ends.remove(at);
            ends.insert(0, chosen);
        }
        let (mut line, mut on_line, mut left) = (Vec::new(), HashSet::new(), HashSet::new());
        let mut branches = Vec::new();
        for end in ends {
            let chain: Vec<usize> = way_back(end)
                .take_while(|at| !on_line.contains(at))
                .collect();
            let Some(first) = chain.last().map(|at| self.nodes[*at].node) else {
                continue;
            };
            // Two nodes after the same one: two members that uploaded at once, or two clusters.
            if left.contains(&first.after) && first.after != 0 {
                if chain.len() > 1 {
                    let Node {
                        link,
                        revision,
                        seconds,
                        ..
                    } = self.nodes[end].node;
                    branches.push(Branch {
                        link,
                        revision,
                        seconds,
                    });
                }
                continue;
            }
            left.extend(chain.iter().map(|at| self.nodes[*at].node.after));
            on_line.extend(chain.iter().copied());
            line.extend(chain);
        }
        line.sort_by_key(|at| self.nodes[*at].node.index);
        if branch.is_some() {
            branches.clear();
        }
        self.line = line;
        self.branches = branches;
        Ok(())
    }

    /// Returns a full copy with the parts after it, as far as none is missing.
    fn chain(&self, full: &Stored) -> Vec<Stored> {
        let mut chain = vec![full.clone()];
        let parts = self.line.iter().map(|at| &self.nodes[*at]);
        let parts = parts
            .filter(|stored| stored.node.kind == Kind::Part && stored.node.index > full.node.index);
        let mut before = None;
        for part in parts {
            let follows = match before {
                // The part may have begun before the copy was made.
                None => {
                    part.node.since <= full.node.revision
                        && [full.node.link, full.node.after].contains(&part.node.after)
                }
                Some(link) => part.node.after == link,
            };
            if !follows {
                break;
            }
            before = Some(part.node.link);
            chain.push(part.clone());
        }
        chain
    }

    /// Returns the revisions that can be restored, as first and last of each unbroken stretch.
    pub fn restorable(&self) -> Vec<(i64, i64)> {
        let mut stretches: Vec<(i64, i64)> = Vec::new();
        for full in self.fulls() {
            let end = self.chain(full).last().map_or(0, |last| last.node.revision);
            let first = full.node.since.max(1);
            match stretches.last_mut() {
                Some((_, last)) if first <= *last + 1 => *last = end.max(*last),
                _ => stretches.push((first, end)),
            }
        }
        stretches
    }

    /// Returns the way to a revision, or to the newest state.
    ///
    /// Errors: [`Error::Unreachable`], which says what is missing.
    pub fn plan(&self, revision: Option<i64>) -> Result<Plan> {
        let newest = self.newest().ok_or_else(|| {
            Error::Unreachable("there is no complete copy in this backup".to_owned())
        })?;
        let wanted = revision.unwrap_or(newest.node.revision);
        for full in self.fulls().rev() {
            let mut nodes = self.chain(full);
            let reached = |node: &Node| match revision {
                Some(revision) => node.revision >= revision,
                None => node.index >= newest.node.index,
            };
            if full.node.revision > wanted {
                continue;
            }
            if let Some(end) = nodes.iter().position(|stored| reached(&stored.node)) {
                // Later changes of leases and users may have the same revision.
                let same = nodes[end + 1..].iter();
                let same = same.take_while(|stored| stored.node.since <= wanted);
                nodes.truncate(end + 1 + same.count());
                return Ok(Plan {
                    nodes,
                    revision: wanted,
                    is_rewound: false,
                });
            }
        }
        let mut newer = self.fulls().filter(|full| {
            revision.is_some() && (full.node.since..=full.node.revision).contains(&wanted)
        });
        if let Some(full) = newer.next() {
            return Ok(Plan {
                nodes: vec![full.clone()],
                revision: wanted,
                is_rewound: true,
            });
        }
        let stretches = self.restorable();
        let stretches: Vec<String> = stretches
            .iter()
            .map(|(first, last)| format!("{first} to {last}"))
            .collect();
        let reason = match wanted > newest.node.revision {
            true => "the backup ends before it",
            false => "changes before it are missing in the backup",
        };
        let what = match revision {
            Some(_) => format!("revision {wanted} cannot be restored"),
            None => format!("the newest state, revision {wanted}, cannot be restored"),
        };
        Err(Error::Unreachable(format!(
            "{what}: {reason}. Choose one of these with --revision: {}",
            stretches.join(", ")
        )))
    }

    /// Returns the first node with changes that were written after a time, or `None` if there is none.
    ///
    /// Errors: [`Error::Unreachable`] if that node is missing, and no full copy has its changes.
    fn first_after(&self, seconds: i64) -> Result<Option<&Stored>> {
        let is_later = |stored: &&Stored| stored.seconds() > seconds;
        let mut later_copies = self.fulls().filter(is_later);
        let mut before = None;
        for stored in self.line.iter().map(|at| &self.nodes[*at]) {
            let is_linked = before == Some(stored.node.after);
            before = Some(stored.node.link);
            if !is_later(&stored) {
                continue;
            }
            if is_linked && stored.node.kind == Kind::Part {
                return Ok(Some(stored));
            }
            let copy = later_copies.next().ok_or_else(|| {
                Error::Unreachable(format!(
                    "the changes around {} are missing in the backup",
                    time(seconds)
                ))
            });
            return copy.map(Some);
        }
        // The newest copy may have begun a chain that has no part so far.
        Ok(later_copies.next())
    }

    /// Returns the last revision that was written up to a time, in seconds since 1970.
    ///
    /// Errors: [`Error::Unreachable`] before the first revision, or if changes are missing; those of reading
    /// a node.
    pub fn revision_at(
        &self,
        depot: &Depot,
        history: &str,
        seconds: i64,
        runtime: &tokio::runtime::Handle,
    ) -> Result<i64> {
        let Some(first) = self.first_after(seconds)? else {
            return Ok(self.newest().map_or(0, |newest| newest.node.revision));
        };
        let since = first.node.since;
        if first.node.kind == Kind::Part && first.seconds() != first.node.seconds {
            return Ok(since); // the clock was ahead, so the times in it are useless
        }
        let mut pages = Pages::new(depot, history, vec![first.clone()], runtime.clone());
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
        if !earlier && first.node.kind == Kind::Full {
            return Err(Error::Unreachable(format!(
                "the backup begins after {}: its first revision is {}",
                time(seconds),
                since.max(1),
            )));
        }
        // A part without a later time has only revisions of the second of its last one.
        let later = later.unwrap_or(first.node.revision + 1);
        Ok((later - 1).max(since))
    }
}

#[cfg(test)]
mod tests;
