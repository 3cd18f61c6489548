//! Verifies the continuous backup: reads everything back, rebuilds the newest point in a folder beside the
//! data, and compares its hash with that of this member's own history.
//!
//! The newest point needs nothing from before its full backup. The objects from the last verification up to
//! that one are read for their checksums, so that every object is read back once.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Catalog, Pages, Plan};
use kvd_mvcc::{EngineKind, HashKv, Position, Store};

use super::point::{Notes, Point};
use super::upload::Sink;
use super::uploader::{LISTED_LATE, Uploader, blocking};
use crate::datadir::snapshot::Import;
use crate::error::{Error, Result};
use crate::replica::clock::unix_seconds;

/// Time until the next try if a compaction came in between.
const AGAIN: Duration = Duration::from_secs(15);
/// The folder in the member's directory. It exists only during a verification.
const FOLDER: &str = "proof";

/// The result of a comparison.
enum Outcome {
    Equal,
    /// The member has compacted its history since, so the hashes cannot be compared.
    Overtaken,
}

/// Verifies the newest point, and tells all members the result.
///
/// Errors: the backup is damaged or differs, or could not be read.
pub(super) async fn verify(uploader: &Uploader) -> Result<()> {
    let state = uploader.state()?;
    let mut compared = rebuild(uploader, &state).await;
    for pause in LISTED_LATE {
        if !is_lacking(&compared) {
            break;
        }
        tokio::time::sleep(pause).await;
        compared = rebuild(uploader, &state).await;
    }
    let failure = match &compared {
        Ok(Outcome::Overtaken) => {
            tokio::time::sleep(AGAIN).await;
            return Ok(());
        }
        Ok(Outcome::Equal) => String::new(),
        // The destination does not answer, or the disk has no room, which says nothing about the backup.
        Err(
            Error::Repository(kvd_backup::Error::Store { .. })
            | Error::Unverified(_)
            | Error::Io { .. },
        ) => {
            return compared.map(drop);
        }
        Err(error) => error.to_string(),
    };
    tracing::info!(revision = state.revision, failure, "verified the backup");
    let verified = uploader.change(|current| {
        Some(BackupState {
            proved: unix_seconds(),
            proved_revision: state.revision,
            proof_failure: failure.clone(),
            // After a failure a new full backup follows at once.
            full_uploaded: if failure.is_empty() {
                current.full_uploaded
            } else {
                0
            },
            ..current.clone()
        })
    });
    verified.await?;
    compared.map(drop)
}

fn is_lacking(compared: &Result<Outcome>) -> bool {
    use kvd_backup::Error::{Missing, Unreachable};
    matches!(
        compared,
        Err(Error::Repository(Missing(_) | Unreachable(_)))
    )
}

/// Rebuilds the point that `state` describes, and compares it.
async fn rebuild(uploader: &Uploader, state: &BackupState) -> Result<Outcome> {
    let member = &uploader.member;
    let folder = member.config.member_dir().join(FOLDER);
    let (store, sink) = (member.store.clone(), uploader.sink(&state.history));
    let needed = store.size_in_use();
    if let Some(room) = member.space.lacks_for_copy(needed) {
        return Err(Error::Unverified(format!(
            "a verification needs {needed} free bytes beside the data, and {} has {} and a reserve of {}",
            room.path.display(),
            room.free,
            room.reserve
        )));
    }
    let catalog = Catalog::read(&uploader.repository, &state.history, None).await?;
    let _room = member.space.copying(needed);
    let state = state.clone();
    blocking(move || {
        remove(&folder)?;
        let compared = compare(&store, &catalog, &sink, &state, &folder);
        remove(&folder)?;
        compared
    })
    .await
}

fn remove(folder: &Path) -> Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    fs::remove_dir_all(folder).map_err(|source| Error::Io {
        path: folder.to_owned(),
        source,
    })
}

fn compare(
    store: &Store,
    catalog: &Catalog,
    sink: &Sink,
    state: &BackupState,
    folder: &Path,
) -> Result<Outcome> {
    let original = store.hash_history(state.revision);
    let plan = catalog.plan(Some(state.revision))?;
    read_earlier(catalog, &plan, sink, state.proved_revision)?;
    let mut notes = Notes::default();
    let runtime = sink.runtime.clone();
    let mut point = Point::new(&sink.repository, &sink.history, plan, runtime, &mut notes);
    let import = Import {
        bump_revision: 0,
        engine: EngineKind::default(),
    };
    import.run(&mut point, folder, Vec::new(), Position::default())?;
    let hash = kvd_mvcc::hash_files(folder, state.revision);
    let same =
        |original: &HashKv, other: &HashKv| original.compact_revision == other.compact_revision;
    match (original, hash?) {
        (Ok(original), hash) if same(&original, &hash) && original.hash == hash.hash => {
            Ok(Outcome::Equal)
        }
        (Ok(original), hash) if same(&original, &hash) => Err(Error::Backup(format!(
            "the backup differs from this member: HashKV of revision {} is {:08x} instead of {:08x}",
            state.revision, hash.hash, original.hash
        ))),
        (Ok(_) | Err(kvd_mvcc::Error::Compacted { .. }), _) => Ok(Outcome::Overtaken),
        (Err(error), _) => Err(error.into()),
    }
}

/// Reads the segments after the revision `verified` and before those of `plan`.
///
/// Errors: an object is damaged or cannot be read.
fn read_earlier(catalog: &Catalog, plan: &Plan, sink: &Sink, verified: i64) -> Result<()> {
    let earlier = catalog
        .segments()
        .iter()
        .take_while(|stored| Some(*stored) != plan.segments.first())
        .filter(|stored| stored.is_whole() && stored.segment.revision > verified)
        .cloned()
        .collect();
    let mut pages = Pages::new(
        &sink.repository,
        &sink.history,
        earlier,
        sink.runtime.clone(),
    );
    while pages.next_page()?.is_some() {}
    Ok(())
}
