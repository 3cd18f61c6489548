//! Groups the listed objects of a backup history into segments, damage marks and expiry notices.

use std::collections::HashMap;
use std::sync::Arc;

use crate::destination::objects::{ListedObject, UNFINISHED_SUFFIX};
use crate::error::Result;
use crate::repository::Repository;
use crate::segment::{Kind, Segment};
use crate::stored::StoredSegment;

/// The subfolder in which a cluster announces that it will delete a history that it was restored from. See
/// the `ancestors` module.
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
    /// All segments, sorted by log index.
    pub(crate) segments: Vec<Arc<StoredSegment>>,
    pub(crate) marks: Vec<DamageMark>,
    /// The temporary files of unfinished writes to a `file://` destination.
    pub(crate) temporary_files: Vec<ListedObject>,
    /// When each expiry notice was written, keyed by the ancestor history that it concerns.
    pub(crate) notices: HashMap<String, i64>,
}

impl Catalog {
    /// Lists a history.
    ///
    /// Fails with [`Error::Store`](crate::Error::Store).
    pub async fn read(repository: &Repository, history: &str) -> Result<Catalog> {
        Ok(Catalog::of(history, repository.objects.list(history).await?))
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
            .flat_map(|it| it.chunk_names())
            .max();
        let start = format!("{history}/{}", last_name.unwrap_or_default());
        // List the same folder as `read` does, so that the destination can reuse that listing's bookmarks.
        let mut deltas = repository.objects.list_after(history, &start).await?;
        deltas.retain(|it| it.name.starts_with(&delta_folder));
        let has_all_deltas = deltas.iter().any(|it| it.name < start);
        // `start` itself is among the cached deltas, so do not add it twice.
        listing.extend(deltas.into_iter().filter(|it| has_all_deltas || it.name != start));
        let mut catalog = Catalog::of(history, listing);
        let has_lost_full_backup = (self.segments.iter())
            .filter(|stored| stored.segment.kind == Kind::Full)
            .any(|full| !catalog.segments.iter().any(|it| it.segment == full.segment));
        if has_lost_full_backup || catalog.marks != self.marks {
            return Ok(None);
        }
        // Add the cached old deltas, unless the destination ignored the start offset and listed them anyway.
        if !has_all_deltas {
            catalog.segments.extend(old_deltas.cloned());
            catalog.sort();
        }
        Ok(Some(catalog))
    }

    fn sort(&mut self) {
        self.segments
            .sort_by_key(|stored| (stored.segment.index, stored.written, stored.segment.id));
    }

    /// Groups the objects of a listing into segments, marks and notices. Ignores objects that kvd did not
    /// write.
    pub fn of(history: &str, listing: Vec<ListedObject>) -> Catalog {
        let mut catalog = Catalog::default();
        let mut segments: HashMap<Segment, StoredSegment> = HashMap::new();
        for object in listing {
            let name = object.name.strip_prefix(history);
            let name = name.unwrap_or(&object.name).trim_start_matches('/');
            if name.ends_with(UNFINISHED_SUFFIX) {
                let name = name.to_owned();
                catalog.temporary_files.push(ListedObject { name, ..object });
                continue;
            }
            if let Some((NOTICES_FOLDER, ancestor)) = name.split_once('/') {
                catalog.notices.insert(ancestor.to_owned(), object.written);
            }
            catalog.marks.extend(DamageMark::parse(name));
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
                chunks: Vec::with_capacity(1),
                has_empty_chunk: false,
            });
            stored.bytes += object.size;
            stored.has_empty_chunk |= object.size == 0;
            stored.written = stored.written.max(object.written);
            stored.chunks.push((number, is_last));
        }
        for mut stored in segments.into_values() {
            stored.chunks.sort_unstable();
            catalog.segments.push(Arc::new(stored));
        }
        catalog.sort();
        catalog
    }

    /// Returns all segments, sorted by log index.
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

    /// Returns the names of all objects, deltas first.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.segments.iter().flat_map(|stored| stored.chunk_names()).collect();
        names.extend(self.marks.iter().map(DamageMark::name));
        names.extend(self.temporary_files.iter().map(|object| object.name.clone()));
        names.extend(self.notices.keys().map(|name| format!("{NOTICES_FOLDER}/{name}")));
        names.sort_by(|a, b| b.cmp(a));
        names
    }
}
