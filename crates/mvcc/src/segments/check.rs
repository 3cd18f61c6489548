//! Reads the segments back from the disk, and compares them with the slots in memory.

use super::Segments;
use super::read::Plan;
use super::segment::Segment;
use crate::error::{Error, Result};
use crate::page_cache::{Pause, reload};

/// Number of bytes that are checked between two pauses.
const STEP_BYTES: u64 = 4 << 20;

impl Segments {
    /// Checks every record, dead or alive, and every footer. Passes damage to `note`, and goes on unless that
    /// fails. Appends and rewrites continue.
    ///
    /// Errors: those of `note`; [`Error::Closed`] if `pause` returned false.
    pub(crate) fn check(
        &self,
        pause: Pause<'_>,
        note: &mut dyn FnMut(Error) -> Result<()>,
    ) -> Result<()> {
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
            // By its name, as the next start will. The lock keeps a rewrite from removing the file before.
            let reopened = match self.folder.is_on_disk() {
                true => self.folder.open_file(segment.file.id),
                false => Ok(segment.file.clone()),
            };
            drop(list);
            checked = Some(segment.last());
            let outcome = reopened.and_then(|file| {
                segment.file = file;
                if self.folder.is_on_disk() {
                    reload(&segment.file.path, pause)?;
                }
                check_segment(&segment, pause, note)
            });
            match outcome {
                Err(error @ Error::Corrupt { .. }) => note(error)?,
                other => other?,
            }
            if segment.last() >= last {
                return Ok(());
            }
        }
    }
}

fn check_segment(
    segment: &Segment,
    pause: Pause<'_>,
    note: &mut dyn FnMut(Error) -> Result<()>,
) -> Result<()> {
    let places: Vec<usize> = (0..segment.slots.len()).collect();
    let step = |place: &usize| segment.slots[*place].offset() / STEP_BYTES;
    for places in places.chunk_by(|left, right| step(left) == step(right)) {
        if !pause() {
            return Err(Error::Closed);
        }
        let mut plan = Plan::default();
        places.iter().for_each(|it| plan.add(0, segment, *it));
        plan.read(|_, _, pair| pair.map(drop).or_else(&mut *note))?;
    }
    if !segment.is_open() {
        segment.read_slots(segment.slots.len())?;
    }
    segment.key_frames().try_for_each(|frame| frame.map(drop))
}
