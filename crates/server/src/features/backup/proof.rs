//! Proves the continuous backup: reads everything back, rebuilds the newest point in a folder beside the
//! data, and compares its hash with that of this member's own history.
//!
//! The newest point needs nothing from before its full copy. The objects from the last proof up to that copy
//! are read for their checksums, so that every object is read back once.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Pages, Plan, Survey};
use kvd_mvcc::{EngineKind, HashKv, Position, Store};

use super::point::{Notes, Point};
use super::upload::Outlet;
use super::uploader::{LISTED_LATE, Uploader, blocking};
use crate::datadir::snapshot::Import;
use crate::error::{Error, Result};
use crate::replica::clock::unix_seconds;

/// Time until the next try if a compaction came in between.
const AGAIN: Duration = Duration::from_secs(15);
/// The folder in the member's directory. It exists only during a proof.
const FOLDER: &str = "proof";

/// The result of a comparison.
enum Outcome {
    Equal,
    /// The member has compacted its history since, so the hashes cannot be compared.
    Overtaken,
}

/// Proves the newest point, and tells all members the result.
///
/// Errors: the backup is damaged or differs, or could not be read.
pub(super) async fn prove(uploader: &Uploader) -> Result<()> {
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
        // The place does not answer, or the disk has no room, which says nothing about the backup.
        Err(
            Error::Depot(kvd_backup::Error::Store { .. }) | Error::Unproved(_) | Error::Io { .. },
        ) => {
            return compared.map(drop);
        }
        Err(error) => error.to_string(),
    };
    tracing::info!(revision = state.revision, failure, "proved the backup");
    let proved = uploader.change(|current| {
        Some(BackupState {
            proved: unix_seconds(),
            proved_revision: state.revision,
            proof_failure: failure.clone(),
            // After a failure a new full copy follows at once.
            full_uploaded: if failure.is_empty() {
                current.full_uploaded
            } else {
                0
            },
            ..current.clone()
        })
    });
    proved.await?;
    compared.map(drop)
}

fn is_lacking(compared: &Result<Outcome>) -> bool {
    use kvd_backup::Error::{Missing, Unreachable};
    matches!(compared, Err(Error::Depot(Missing(_) | Unreachable(_))))
}

/// Rebuilds the point that `state` describes, and compares it.
async fn rebuild(uploader: &Uploader, state: &BackupState) -> Result<Outcome> {
    let member = &uploader.member;
    let folder = member.config.member_dir().join(FOLDER);
    let (store, outlet) = (member.store.clone(), uploader.outlet(&state.history));
    let needed = store.size_in_use();
    if let Some(room) = member.space.lacks_for_copy(needed) {
        return Err(Error::Unproved(format!(
            "a proof needs {needed} free bytes beside the data, and {} has {} and a reserve of {}",
            room.path.display(),
            room.free,
            room.reserve
        )));
    }
    let survey = Survey::read(&uploader.depot, &state.history, None).await?;
    let _room = member.space.copying(needed);
    let state = state.clone();
    blocking(move || {
        remove(&folder)?;
        let compared = compare(&store, &survey, &outlet, &state, &folder);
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
    survey: &Survey,
    outlet: &Outlet,
    state: &BackupState,
    folder: &Path,
) -> Result<Outcome> {
    let original = store.hash_history(state.revision);
    let plan = survey.plan(Some(state.revision))?;
    read_earlier(survey, &plan, outlet, state.proved_revision)?;
    let mut notes = Notes::default();
    let runtime = outlet.runtime.clone();
    let mut point = Point::new(&outlet.depot, &outlet.history, plan, runtime, &mut notes);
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

/// Reads the nodes after the revision `proved` and before those of `plan`.
///
/// Errors: an object is damaged or cannot be read.
fn read_earlier(survey: &Survey, plan: &Plan, outlet: &Outlet, proved: i64) -> Result<()> {
    let earlier = survey
        .nodes()
        .iter()
        .take_while(|stored| Some(*stored) != plan.nodes.first())
        .filter(|stored| stored.is_whole() && stored.node.revision > proved)
        .cloned()
        .collect();
    let mut pages = Pages::new(
        &outlet.depot,
        &outlet.history,
        earlier,
        outlet.runtime.clone(),
    );
    while pages.next_page()?.is_some() {}
    Ok(())
}
