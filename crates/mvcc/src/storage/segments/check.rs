//! Reads the segments back from the disk, and compares them with the slots in memory.

use super::Segments;
use super::read::{Plan, Source};
use super::segment::Segment;
use crate::error::{Error, Result};
use crate::storage::page_cache::{Pause, reload};

/// The background integrity check verifies this many bytes between two pauses.
const STEP_BYTES: u64 = 4 << 20;

impl Segments {
    /// Verifies all segment files completely, including compacted records, and records any
    /// [damage](super::damage). Appends and rewrites continue meanwhile.
    ///
    /// Fails with [`Error::Corrupt`] if a file is missing, and with [`Error::Closed`] if `pause` returns
    /// false.
    pub(crate) fn check(&self, pause: Pause<'_>) -> Result<()> {
        let Some(last) = self.list.read().segments.last().map(Segment::last) else {
            return Ok(());
        };
        let mut checked = None;
        loop {
            let list = self.list.read();
            let next = list.segments.iter().find(|it| Some(it.last()) > checked);
            let Some(mut segment) = next.filter(|it| it.first <= last).cloned() else {
                return Ok(());
            };
            // Reopen the file by name, as a restart would. The lock keeps a rewrite from removing it first.
            let file = if self.folder.is_on_disk() {
                self.folder.open_file(segment.file.id)
            } else {
                Ok(segment.file.clone())
            };
            drop(list);
            checked = Some(segment.last());
            segment.file = file?;
            self.check_segment(&segment, pause)?;
            if segment.last() >= last {
                return Ok(());
            }
        }
    }

    /// Like [`check`](Segments::check) for new files, in which any damage is an error.
    pub(crate) fn check_strictly(&self) -> Result<()> {
        self.check(&mut || true)?;
        let finding = self.damage.lock().findings.pop();
        finding.map_or(Ok(()), |finding| Err(Error::corrupt("the new segments", finding)))
    }

    fn check_segment(&self, segment: &Segment, pause: Pause<'_>) -> Result<()> {
        if self.folder.is_on_disk() && damage_of(reload(&segment.file.path, pause))?.is_some() {
            // Part of the file is unreadable. Evict it, so that the reads below find out which records are
            // affected.
            segment.file.evict(0, segment.file_bytes())?;
        }
        let slot_indexes: Vec<usize> = (0..segment.slots.len()).collect();
        let step = |slot_index: &usize| segment.slots[*slot_index].offset() / STEP_BYTES;
        for slot_indexes in slot_indexes.chunk_by(|left, right| step(left) == step(right)) {
            if !pause() {
                return Err(Error::Closed);
            }
            let mut plan = Plan::default();
            slot_indexes.iter().for_each(|it| plan.add(0, segment, *it));
            damage_of(plan.read(self, Source::Disk, |_, _, _| {}))?;
        }
        // The footer is only an index of the file's records, so damage there loses no data: a rewrite
        // rebuilds it.
        let damage = damage_of(segment.check_footer())?;
        let list = self.list.read();
        if let Some(error) = damage
            && list.segments.iter().any(|it| it.file.id == segment.file.id)
        {
            self.damage.lock().note_file(segment.file.id, error.to_string());
        }
        Ok(())
    }
}

/// Returns `Ok(Some(error))` if `result` reports damaged data, and passes other errors on.
fn damage_of(result: Result<()>) -> Result<Option<Error>> {
    match result {
        Err(error @ Error::Corrupt { .. }) => Ok(Some(error)),
        other => other.map(|()| None),
    }
}
