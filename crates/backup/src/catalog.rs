//! Groups the listed objects of a backup history into segments, damage marks and notices.

mod builder;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use self::builder::Builder;
use crate::destination::objects::ListedObject;
use crate::error::Result;
use crate::repository::Repository;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

/// The subfolder of a history that holds its [notices](crate::notices).
pub(crate) const NOTICES_FOLDER: &str = "expires";
/// The subfolder of a history that holds its [damage marks](DamageMark).
const MARKS_FOLDER: &str = "damaged";

/// Records that a segment is lost or damaged. It is stored as the empty object `damaged/INDEX-ID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DamageMark {
    /// The segment's log index. For a lost segment, whose index is unknown, this is the index of the next
    /// segment.
    pub index: u64,
    /// The ID of the segment.
    pub id: u64,
}

impl DamageMark {
    /// Returns the mark of a segment.
    pub fn of(segment: &Segment) -> DamageMark {
        DamageMark { index: segment.index, id: segment.id }
    }

    /// Returns the name of the object that stores this mark, relative to the history's folder.
    pub fn name(&self) -> String {
        format!("{MARKS_FOLDER}/{:016}-{:016x}", self.index, self.id)
    }

    fn parse(name: &str) -> Option<DamageMark> {
        let (index, id) = name.strip_prefix(MARKS_FOLDER)?.strip_prefix('/')?.split_once('-')?;
        Some(DamageMark { index: index.parse().ok()?, id: u64::from_str_radix(id, 16).ok()? })
    }
}

/// The objects of a history.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// All segments, sorted by log index. Old deltas may be folded into [runs](crate::runs).
    pub(crate) segments: Vec<Arc<StoredSegment>>,
    pub(crate) marks: Vec<DamageMark>,
    /// The temporary files of unfinished writes to a `file://` destination.
    pub(crate) temporary_files: Vec<ListedObject>,
    /// When each notice was written, keyed by the ancestor history that it concerns.
    pub(crate) notices: HashMap<String, i64>,
}

impl Catalog {
    /// Lists a history.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn read(repository: &Repository, history: &str) -> Result<Catalog> {
        Catalog::read_for(repository, history, None).await
    }

    /// Like [`Catalog::read`], for a [`Planner`](crate::Planner) that is going to choose the segment
    /// `chosen_id`, which therefore stays unfolded.
    pub async fn read_for(
        repository: &Repository,
        history: &str,
        chosen_id: Option<u64>,
    ) -> Result<Catalog> {
        Builder::read(repository, history, chosen_id).await?.with_forks(repository, history).await
    }

    /// Returns the highest revision of the segments after the log index `index`, or `None` if there are none.
    /// Skips the deltas before the newest full backup, so that it is quick for a long history too.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn last_revision_after(
        repository: &Repository,
        history: &str,
        index: u64,
    ) -> Result<Option<i64>> {
        let objects = &repository.objects;
        let full_backups = Catalog::of(
            history,
            objects.list(&format!("{history}/{}", Kind::Full.folder())).await?,
        );
        let first_index = full_backups.segments.last().map_or(0, |it| it.segment.index).max(index);
        let start = format!("{history}/{}/{first_index:016}", Kind::Delta.folder());
        let deltas = Catalog::of(history, objects.list_between(history, &start, None).await?);
        let segments = full_backups.segments.iter().chain(&deltas.segments).map(|it| it.segment);
        Ok(segments.filter(|it| it.index > index).map(|it| it.revision).max())
    }

    /// Unfolds the runs in which a clone may have branched off. The listing shows such a fork too late if
    /// the clone's first delta ends far behind it.
    async fn with_forks(mut self, repository: &Repository, history: &str) -> Result<Catalog> {
        let ids = HashSet::<_>::from_iter(self.segments.iter().map(|stored| stored.segment.id));
        let orphans = (self.segments.iter().map(|stored| stored.segment))
            .filter(|it| it.kind == Kind::Delta && !ids.contains(&it.parent));
        let mut fork_revisions = Vec::from_iter(orphans.map(|orphan| orphan.since));
        fork_revisions.sort_unstable();
        let may_have_fork = |stored: &&Arc<StoredSegment>| {
            let next = fork_revisions.partition_point(|it| *it < stored.segment.since);
            stored.is_run()
                && fork_revisions.get(next).is_some_and(|it| *it <= stored.segment.revision)
        };
        for run in Vec::from_iter(self.segments.iter().filter(may_have_fork).cloned()) {
            repository.unfold_among(history, &mut self.segments, &[run]).await?;
        }
        Ok(self)
    }

    /// Lists the history again, but reuses this catalog's deltas before the log index `first_index`. Returns
    /// `None` if the reused deltas are probably out of date, because a full backup has disappeared or the
    /// damage marks have changed.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn refresh_from(
        &self,
        repository: &Repository,
        history: &str,
        first_index: u64,
    ) -> Result<Option<Catalog>> {
        let mut listing = Vec::new();
        for folder in [MARKS_FOLDER, NOTICES_FOLDER, Kind::Full.folder()] {
            listing.extend(repository.objects.list(&format!("{history}/{folder}")).await?);
        }
        let delta_folder = format!("{history}/{}/", Kind::Delta.folder());
        let old_deltas = (self.segments.iter())
            .filter(|it| it.segment.kind == Kind::Delta && it.segment.index < first_index);
        // Start after an object that exists, because some servers, such as rclone, ignore any other name.
        let last_index = old_deltas.clone().next_back().map(|it| it.segment.index);
        let last_name = (old_deltas.clone())
            .filter(|it| Some(it.segment.index) == last_index)
            .map(|it| it.last_name())
            .max();
        let start = last_name.map_or(delta_folder.clone(), |name| format!("{history}/{name}"));
        // List the same folder as `read` does, so that the destination can reuse that listing's bookmarks.
        let deltas = repository.objects.list_between(history, &start, None).await?;
        listing.extend(deltas.into_iter().filter(|it| it.name.starts_with(&delta_folder)));
        let mut catalog = Catalog::of(history, listing);
        let has_lost_full_backup = (self.segments.iter())
            .filter(|stored| stored.segment.kind == Kind::Full)
            .any(|full| !catalog.segments.iter().any(|it| it.segment == full.segment));
        if has_lost_full_backup || catalog.marks != self.marks {
            return Ok(None);
        }
        catalog.segments.extend(old_deltas.cloned());
        catalog.segments.sort_by_key(|stored| order(stored));
        catalog.with_forks(repository, history).await.map(Some)
    }

    /// Groups the objects of a listing into segments, marks and notices, without folding. Ignores objects
    /// that kvd did not write.
    pub fn of(history: &str, listing: Vec<ListedObject>) -> Catalog {
        let mut builder = Builder::default();
        for object in listing {
            builder.add(history, &object);
        }
        builder.finish()
    }

    /// Removes the segments that a cleanup has deleted.
    pub fn forget(&mut self, deleted: &[Arc<StoredSegment>]) {
        let deleted = HashSet::<_>::from_iter(deleted.iter().map(|stored| stored.segment));
        self.segments.retain(|stored| !deleted.contains(&stored.segment));
    }

    /// Returns the number of segments, including the deltas in runs.
    pub fn segment_count(&self) -> usize {
        self.segments.iter().map(|stored| stored.count()).sum()
    }

    /// Returns all segments and runs, sorted by log index.
    pub fn segments(&self) -> &[Arc<StoredSegment>] {
        &self.segments
    }

    /// The marks for lost and damaged segments.
    pub fn marks(&self) -> &[DamageMark] {
        &self.marks
    }

    /// Returns the Unix time of the newest segment's upload, according to the destination's clock.
    pub fn last_written(&self) -> Option<i64> {
        self.segments.iter().map(|stored| stored.written).max()
    }

    /// The highest revision of all segments, or 0 if there is none.
    pub fn last_revision(&self) -> i64 {
        self.segments.iter().map(|stored| stored.segment.revision).max().unwrap_or(0)
    }

    /// Returns the names of the objects that belong to no segment.
    pub(crate) fn other_names(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.marks.iter().map(DamageMark::name));
        names.extend(self.temporary_files.iter().map(|object| object.name.clone()));
        names.extend(self.notices.keys().map(|name| format!("{NOTICES_FOLDER}/{name}")));
        names
    }
}

/// The sort key of a catalog's segments.
fn order(stored: &StoredSegment) -> (u64, i64, u64) {
    (stored.segment.index, stored.written, stored.segment.id)
}
