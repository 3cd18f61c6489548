//! The changes that `--force-new-cluster` makes to the store. They bypass the log, which is safe because the
//! member is alone, and members that join later receive a copy of its store.

use bytes::Bytes;
use kvd_base::ids::LogIndex;
use kvd_mvcc::{Position, Revision, copied_record};

use super::applier::ApplierParts;
use super::{backup, follow, incarnation, tokens};
use crate::error::{Result, StartError};

/// The inputs of `--force-new-cluster`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForcedStart {
    /// How much to raise the revision (`--force-bump-revision`).
    pub bump: u64,
    /// The Unix time, in seconds, to record for the raised revision.
    pub seconds: i64,
    /// The random number that becomes [`forced`](kvd_raft::Incarnation::forced).
    pub forced: u64,
}

/// Updates the store for `--force-new-cluster`: begins a new incarnation, makes future backups start a new
/// series, ends all logins, and raises the revision.
///
/// Fails if the revision would become too large, or on a storage error.
pub(super) fn fork(parts: &mut ApplierParts, start: ForcedStart, position: Position) -> Result<()> {
    let ForcedStart { mut bump, seconds, forced } = start;
    let ApplierParts { writer, store, following, auth, on_applied, .. } = parts;
    let is_copy = follow::is_copy(store)?;
    // `shared_revision` is the last revision at which this store matches the backups made before
    // `--force-new-cluster`. A standby only copies its source cluster, so even its future revisions match.
    let shared_revision = if is_copy { i64::MAX } else { store.current_revision() };
    if bump > 0 && is_copy {
        tracing::warn!(
            "--force-bump-revision is ignored, because this cluster must keep the revisions of its source cluster"
        );
        bump = 0;
    }
    if bump > 0 {
        let revision = store
            .current_revision()
            .checked_add_unsigned(bump)
            .filter(|it| *it < i64::MAX / 2)
            .ok_or_else(|| {
                StartError::Config(format!(
                    "--force-bump-revision={bump} is too large: use 1000000000"
                ))
            })?;
        // Write a placeholder record with an empty key to move the store to the new revision, as a restore
        // does.
        let marker = Revision::new(revision, 0).key();
        writer.copy_gap(&[copied_record(marker, Bytes::new())], revision)?;
        writer.note_time(seconds);
        following.note_change(writer);
        tracing::info!(
            revision,
            "--force-bump-revision raised the revision; all earlier revisions count as compacted"
        );
    }
    // The lost members may have ended some of the tokens.
    tokens::delete_rows(writer, auth.tokens.end_all());
    backup::leave_history(writer, store, shared_revision)?;
    let (table, key, value) = incarnation::forced_entry(store, forced);
    writer.table_put(table, key, value);
    let index = position.index;
    writer.end_entry(index);
    writer.commit(position);
    store.flush()?;
    on_applied(LogIndex(index));
    Ok(())
}
