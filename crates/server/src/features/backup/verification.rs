//! Verifies the continuous backup.
//!
//! A verification rebuilds this member's current state from the backup, in a folder beside the data, and
//! compares its `HashKV` and its leases, users, roles and alarms. Then it reads the other segments for their
//! checksums: all that are new since the last verification, and a share of the older ones.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Auditor, Catalog, Kind, Plan, StoredSegment, Tables};
use kvd_mvcc::{EngineKind, HashKv, Position, Store, Table};

use super::point::Point;
use super::upload;
use super::uploader::{LISTED_LATE, Uploader, head};
use crate::datadir::directories::remove;
use crate::datadir::snapshot::Import;
use crate::datadir::space::{Room, Space};
use crate::error::{Error, Result};
use crate::replica::clock::unix_seconds;
use crate::replica::off_thread::blocking;

/// Number of tries to find a state that can be compared.
const ATTEMPTS: usize = 3;
/// The folder in the member's directory. It exists only during a verification.
const FOLDER: &str = "proof";
/// The tables that are compared.
const TABLES: [Table; 7] = [
    Table::Alarm,
    Table::Lease,
    Table::Auth,
    Table::AuthUsers,
    Table::AuthRoles,
    Table::Quotas,
    Table::RateLimits,
];
/// The bytes and the number of old segments that a scheduled verification reads, unless the window would
/// then need more than [`SHARES_MAX`] verifications.
const SHARE: (u64, u64) = (1 << 30, 10_000);
const SHARES_MAX: u64 = 7;

/// The part of the window that a verification reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The new segments, and a share of the old ones.
    Share,
    /// All segments.
    Window,
}

/// This member's state at one log index.
#[derive(Clone)]
struct Checkpoint {
    index: u64,
    revision: i64,
    hash: HashKv,
    tables: Tables,
}

impl Checkpoint {
    fn take(store: &Store) -> Result<Checkpoint> {
        let (content, hash) = upload::hashed_content(store)?;
        let entries = content.tables().iter().cloned();
        Ok(Checkpoint {
            index: content.position().index,
            revision: content.revision(),
            hash,
            tables: entries
                .map(|(table, key, value)| ((table as u8, key), value))
                .collect(),
        })
    }
}

/// Verifies the backup, and tells all members the result.
///
/// Errors: the backup is damaged or differs, or could not be read.
pub(super) async fn verify(uploader: &Uploader, scope: Scope) -> Result<()> {
    let _only = uploader.verification.lock().await;
    let (compared, mut failures) = match compare_current(uploader).await {
        Ok(plan) => (Some(plan), Vec::new()),
        Err(error @ (Error::Io { .. } | Error::Store(_))) => {
            note_own_failure(uploader, &error).await?;
            return Err(error);
        }
        Err(error) if is_inconclusive(&error) => return Err(error),
        Err(error) => (None, vec![error.to_string()]),
    };
    let state = uploader.state()?;
    failures.extend(scrub(uploader, &state, scope, compared.as_ref()).await?);
    failures.dedup();
    let failure = match &failures[..] {
        [] => String::new(),
        [only] => only.clone(),
        [first, others @ ..] => format!("{first}; further faults: {}", others.len()),
    };
    let revision = compared.map_or(state.revision, |plan| plan.revision);
    tracing::info!(revision, failure, "verified the backup");
    let verified = uploader.change(|current| {
        Some(BackupState {
            proved: unix_seconds(),
            proved_revision: revision,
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
    match failure.is_empty() {
        true => Ok(()),
        false => Err(Error::Backup(failure)),
    }
}

/// Tells all members that this one's disk has stopped a verification. A new full backup would not help.
async fn note_own_failure(uploader: &Uploader, error: &Error) -> Result<()> {
    let noted = uploader.change(|current| {
        Some(BackupState {
            proved: unix_seconds(),
            proof_failure: format!("member {}: {error}", uploader.member.config.name),
            ..current.clone()
        })
    });
    noted.await.map(drop)
}

fn no_room(
    Room {
        path,
        free,
        reserve,
    }: Room,
    needed: u64,
) -> Error {
    let text = format!(
        "a verification needs {needed} free bytes beside the data and twice the reserve of {reserve}, and the \
         disk has {free}: free some space, or enlarge it"
    );
    let source = io::Error::new(io::ErrorKind::StorageFull, text);
    Error::Io { path, source }
}

/// Stops a verification half a reserve before puts would fail. Other writers may have taken its room.
fn check_room(space: &Space, bytes: u64) -> Result<()> {
    match space.lacks_for_copy(bytes) {
        Some(room) if room.free < bytes + room.reserve * 3 / 2 => Err(no_room(room, bytes)),
        _ => Ok(()),
    }
}

/// Returns true for an error that says nothing about the backup, such as an outage.
fn is_inconclusive(error: &Error) -> bool {
    match error {
        Error::Repository(error) => matches!(error, kvd_backup::Error::Store { .. }),
        Error::Backup(_) => false,
        _ => true,
    }
}

/// Reads the segments that `compared` has not read. Returns the faults that are new.
async fn scrub(
    uploader: &Uploader,
    state: &BackupState,
    scope: Scope,
    compared: Option<&Plan>,
) -> Result<Vec<String>> {
    let catalog = Catalog::read(&uploader.repository, &state.history).await?;
    let bytes: u64 = catalog.segments().iter().map(|stored| stored.bytes).sum();
    let count = catalog.segments().len() as u64;
    let shares = match (scope, compared) {
        (Scope::Share, Some(_)) => bytes
            .div_ceil(SHARE.0)
            .max(count.div_ceil(SHARE.1))
            .clamp(1, SHARES_MAX),
        _ => 1,
    };
    let interval = uploader
        .settings
        .verify_interval
        .map_or(1, |interval| interval.as_secs().max(1));
    let share = unix_seconds().unsigned_abs() / interval % shares;
    let compared = compared.iter().flat_map(|plan| &plan.segments);
    let compared: HashSet<u64> = compared.map(|stored| stored.segment.id).collect();
    let is_due = |stored: &StoredSegment| {
        let segment = stored.segment;
        !compared.contains(&segment.id)
            && (segment.revision > state.proved_revision || segment.id % shares == share)
    };
    let start = uploader.keep().map_or(0, |keep| {
        catalog.last_written().unwrap_or(0).saturating_sub(keep)
    });
    let auditor = Auditor::new(&uploader.repository, &state.history);
    Ok(auditor.scrub(&catalog, head(state), start, is_due).await?)
}

/// Compares this member's current state with the backup. Returns the plan that has rebuilt it.
async fn compare_current(uploader: &Uploader) -> Result<Plan> {
    use kvd_backup::Error::{Missing, Unreachable};
    for _ in 0..ATTEMPTS {
        let store = uploader.member.store.clone();
        let checkpoint = blocking(move || Checkpoint::take(&store)).await?;
        let state = uploader.upload_through(checkpoint.index).await?;
        let mut compared = rebuild(uploader, &state, &checkpoint).await;
        for pause in LISTED_LATE {
            if !matches!(
                compared,
                Err(Error::Repository(Missing(_) | Unreachable(_)))
            ) {
                break;
            }
            tokio::time::sleep(pause).await;
            compared = rebuild(uploader, &state, &checkpoint).await;
        }
        if let Some(plan) = compared? {
            return Ok(plan);
        }
    }
    Err(Error::Unverified(
        "the backup had no state that this member could compare; try again".to_owned(),
    ))
}

/// Rebuilds the state of `checkpoint`, and compares it. Returns `None` if the backup has only a later one.
async fn rebuild(
    uploader: &Uploader,
    state: &BackupState,
    checkpoint: &Checkpoint,
) -> Result<Option<Plan>> {
    let member = Arc::clone(&uploader.member);
    let folder = member.config.member_dir().join(FOLDER);
    // A process that was killed has left it.
    let leftover = folder.clone();
    blocking(move || remove(&leftover)).await?;
    let needed = member.store.size_in_use();
    if let Some(room) = member.space.lacks_for_copy(needed) {
        return Err(no_room(room, needed));
    }
    let catalog = Catalog::read(&uploader.repository, &state.history).await?;
    let planner = Auditor::new(&uploader.repository, &state.history).planner(&catalog, head(state));
    let index = state.index.min(checkpoint.index);
    if planner.plan_through(index).is_none() {
        let text = format!(
            "the newest state, revision {}, cannot be restored: objects are missing or damaged",
            state.revision
        );
        return Err(kvd_backup::Error::Unreachable(text).into());
    }
    let segments = catalog.segments().iter().map(|stored| stored.segment);
    let later =
        segments.filter(|segment| segment.kind == Kind::Full && segment.index > checkpoint.index);
    let Some(mut plan) = planner
        .without(later.map(|full| full.id))
        .plan_through(index)
    else {
        return Ok(None);
    };
    plan.revision = checkpoint.revision;
    let _room = member.space.copying(needed);
    let (sink, checkpoint) = (uploader.sink(&state.history), checkpoint.clone());
    blocking(move || {
        let mut point = Point::new(&sink.repository, &sink.history, &plan, sink.runtime);
        point.check_room = Box::new(move |bytes| check_room(&member.space, bytes));
        let compared = compare(point, &checkpoint, &folder);
        remove(&folder)?;
        Ok(compared?.then_some(plan))
    })
    .await
}

/// Returns true if `point` has the state of `checkpoint`, and false if it has another moment.
///
/// Errors: [`Error::Backup`] if they differ.
fn compare(mut point: Point, checkpoint: &Checkpoint, folder: &Path) -> Result<bool> {
    point.replay.stop_at(checkpoint.index);
    let import = Import {
        bump_revision: 0,
        engine: EngineKind::default(),
    };
    import.run(&mut &mut point, folder, Vec::new(), Position::default())?;
    let hash = kvd_mvcc::hash_files(folder, checkpoint.revision)?;
    if point.replay.tables_of.is_some() || hash.compact_revision != checkpoint.hash.compact_revision
    {
        return Ok(false);
    }
    let differs = |what: String| {
        Error::Backup(format!(
            "the backup differs from this member at revision {}: {what}",
            checkpoint.revision
        ))
    };
    if hash.hash != checkpoint.hash.hash {
        return Err(differs(format!(
            "HashKV is {:08x} instead of {:08x}",
            hash.hash, checkpoint.hash.hash
        )));
    }
    for table in TABLES {
        let [restored, own] = [&point.replay.tables, &checkpoint.tables].map(|tables| {
            tables
                .iter()
                .filter(move |((number, _), _)| *number == table as u8)
        });
        if !restored.eq(own) {
            return Err(differs(format!("the table {table:?} has other entries")));
        }
    }
    Ok(true)
}
