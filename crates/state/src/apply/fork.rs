//! The changes with which a forced cluster departs from the old one. They are in no log entry: the member is
//! alone, and later members get its store.

use bytes::Bytes;
use kvd_base::ids::LogIndex;
use kvd_mvcc::{Position, Revision};

use super::applier::ApplierParts;
use super::{backup, follow};
use crate::error::{Result, StartError};

/// Leaves the history of the backup, and raises the revision by `bump` at the time `seconds`. Returns false
/// if nothing has changed.
///
/// Errors: the revision would overflow; those of the store.
pub(super) fn fork(
    parts: &mut ApplierParts,
    mut bump: u64,
    seconds: i64,
    position: Position,
) -> Result<bool> {
    let ApplierParts { writer, store, following, on_applied, .. } = parts;
    let is_copy = follow::is_copy(store)?;
    // A copy gets the revisions that it lacks from its source again.
    let shared_revision = if is_copy { i64::MAX } else { store.current_revision() };
    if bump > 0 && is_copy {
        tracing::warn!(
            "--force-bump-revision is ignored, because the revisions are those of the source cluster"
        );
        bump = 0;
    }
    if bump > 0 {
        let revision = store.current_revision().checked_add_unsigned(bump);
        let revision = revision.filter(|it| *it < i64::MAX / 2).ok_or_else(|| {
            StartError::Config(format!("--force-bump-revision={bump} is too large: use 1000000000"))
        })?;
        // As in a restore, a record without a key takes the new revision.
        let marker = Revision::new(revision, 0).key();
        writer.copy_gap(&[(marker, Bytes::new())], revision)?;
        writer.note_time(seconds);
        following.note_change(writer);
        tracing::info!(revision, "raised the revision, and marked it compacted");
    }
    if !backup::leave_history(writer, store, shared_revision)? && bump == 0 {
        return Ok(false);
    }
    let index = position.index;
    writer.end_entry(index);
    writer.commit(position);
    store.flush()?;
    on_applied(LogIndex(index));
    Ok(true)
}
