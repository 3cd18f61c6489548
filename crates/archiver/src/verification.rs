//! Verifies the continuous backup.
//!
//! A verification replays the backup up to this member's current state, without writing it, and
//! compares its `HashKV` and its leases, users, roles and alarms. Then it reads the other segments for their
//! checksums: all that are new since the last verification, and a sample of the older ones.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_api::health::VERIFICATION_OOM_MESSAGE;
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Auditor, Catalog, Head, Kind, Plan, StoredSegment};
use kvd_base::clock::unix_seconds;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::blocking;
use kvd_mvcc::{HashKv, Store, Table, Tables};
use kvd_state::backup::point::Point;
use kvd_state::datadir::directories::remove;
use kvd_state::error::{Error, Result};

use crate::status::Restorability;
use crate::upload;
use crate::uploader::{LISTING_RETRY_DELAYS, Uploader, head};

/// The maximum number of attempts to find a log index at which the backup and this member's store can be
/// compared.
const COMPARISON_ATTEMPTS_MAX: usize = 3;
/// How long a verification waits for free memory before it fails.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(3);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The scratch directory that kvd 0.2.0 left behind if it was killed during a verification.
const LEGACY_SCRATCH_DIR: &str = "proof";
/// The metadata tables that must be identical in the backup and in this member's store.
const COMPARED_TABLES: [Table; 7] = [
    Table::Alarm,
    Table::Lease,
    Table::Auth,
    Table::AuthUsers,
    Table::AuthRoles,
    Table::Quotas,
    Table::RateLimits,
];
/// Roughly how many bytes of old segments a scheduled verification reads.
const SAMPLE_BYTES: u64 = 1 << 30;
/// Roughly how many old segments a scheduled verification reads.
const SAMPLE_SEGMENTS: u64 = 10_000;
/// The history is split into at most this many samples, even if each then exceeds the sizes above.
const SAMPLES_MAX: u64 = 7;

/// How much of the retention window a verification reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The new segments, and a rotating sample of the old ones.
    Sample,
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
        Ok(Checkpoint {
            index: content.position().index,
            revision: content.revision(),
            hash,
            tables: content.tables().clone(),
        })
    }
}

/// The plan that a verification has replayed.
struct Replayed {
    plan: Plan,
    /// The catalog of the plan and its head, if the history is so long that listing it again would be costly.
    listing: Option<(Catalog, Head)>,
}

/// Verifies the backup, and tells all members the result.
///
/// Fails if the backup is damaged, differs from this member's data, or cannot be read.
pub(crate) async fn verify(uploader: &Uploader, scope: Scope) -> Result<()> {
    let _guard = uploader.verification_lock.lock().await;
    if !uploader.may_write(&uploader.state()?).await? {
        return Ok(());
    }
    // A verification first uploads the latest changes. If this member had a different key or destination, the
    // other members could not read that upload, so compare the settings first.
    if uploader.backup.status.restorability(&uploader.state()?) != Restorability::Restorable {
        uploader.check_settings_match().await?;
    }
    let (replayed, mut failures) = match compare_with_current_state(uploader).await {
        Ok(replayed) => (Some(replayed), Vec::new()),
        Err(error @ (Error::Io { .. } | Error::Store(_))) => {
            record_local_failure(uploader, &error).await?;
            return Err(error);
        }
        Err(error) if is_inconclusive(&error) => return Err(error),
        Err(error) => {
            if matches!(error, Error::Repository(kvd_backup::Error::Unrestorable(_))) {
                uploader.check_settings_match().await?;
            }
            (None, vec![error.to_string()])
        }
    };
    let state = uploader.state()?;
    let revision = replayed.as_ref().map_or(state.revision, |replayed| replayed.plan.revision);
    failures.extend(scrub(uploader, &state, scope, replayed).await?);
    failures.dedup();
    let failure = match &failures[..] {
        [] => String::new(),
        [only] => only.clone(),
        [first, others @ ..] => format!("{first}; further faults: {}", others.len()),
    };
    tracing::info!(revision, failure, "verified the backup");
    uploader
        .update_state(|current| {
            Some(BackupState {
                proved: unix_seconds(),
                proved_revision: revision,
                proof_failure: failure.clone(),
                // Clearing this time after a failure makes a new full backup due immediately.
                full_uploaded: if failure.is_empty() { current.full_uploaded } else { 0 },
                ..current.clone()
            })
        })
        .await?;
    if failure.is_empty() { Ok(()) } else { Err(Error::Backup(failure)) }
}

/// Records that the verification failed because of this member's disk or memory. It requests no full backup,
/// which would not help.
async fn record_local_failure(uploader: &Uploader, error: &Error) -> Result<()> {
    uploader
        .update_state(|current| {
            Some(BackupState {
                proved: unix_seconds(),
                proof_failure: format!("member {}: {error}", uploader.member.config.name),
                ..current.clone()
            })
        })
        .await?;
    Ok(())
}

/// Blocks until the process is below its memory limit, and fails if that takes longer than `MEMORY_WAIT_MAX`.
fn wait_for_memory(member: &MemberContext) -> Result<()> {
    let started_at = Instant::now();
    while member.budget.is_exceeded() {
        if started_at.elapsed() > MEMORY_WAIT_MAX {
            let text = format!(
                "{VERIFICATION_OOM_MESSAGE}={}: give the member more memory",
                member.config.memory_limit
            );
            return Err(Error::Io {
                path: member.config.member_dir(),
                source: io::Error::new(io::ErrorKind::OutOfMemory, text),
            });
        }
        std::thread::sleep(MEMORY_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns true for an error that says nothing about the backup, such as an outage.
fn is_inconclusive(error: &Error) -> bool {
    match error {
        Error::Repository(error) => {
            matches!(error, kvd_backup::Error::Store { .. } | kvd_backup::Error::Timeout { .. })
        }
        Error::Backup(_) => false,
        _ => true,
    }
}

/// Verifies the checksums of the segments in `scope`, except those that were `replayed`. Returns a
/// message for each newly found fault.
async fn scrub(
    uploader: &Uploader,
    state: &BackupState,
    scope: Scope,
    replayed: Option<Replayed>,
) -> Result<Vec<String>> {
    let (replayed_plan, listing) = replayed.map(|it| (it.plan, it.listing)).unzip();
    let (catalog, head) = match listing.flatten() {
        Some(listing) => listing,
        None => (read_catalog(uploader, state).await?, head(state)),
    };
    let total_bytes: u64 = catalog.segments().iter().map(|stored| stored.bytes).sum();
    let segment_count = catalog.segment_count() as u64;
    let sample_count = match (scope, &replayed_plan) {
        (Scope::Sample, Some(_)) => total_bytes
            .div_ceil(SAMPLE_BYTES)
            .max(segment_count.div_ceil(SAMPLE_SEGMENTS))
            .clamp(1, SAMPLES_MAX),
        _ => 1,
    };
    let interval_seconds =
        uploader.settings.verify_interval.map_or(1, |interval| interval.as_secs().max(1));
    // Choose the sample by the current time, so that successive verifications read different samples even if
    // different members run them.
    let sample_index = unix_seconds().unsigned_abs() / interval_seconds % sample_count;
    let compared_ids: HashSet<u64> = replayed_plan
        .iter()
        .flat_map(|plan| &plan.segments)
        .map(|stored| stored.segment.id)
        .collect();
    let is_due = |stored: &StoredSegment| {
        let segment = stored.segment;
        !compared_ids.contains(&segment.id)
            && (segment.revision > state.proved_revision
                || segment.id % sample_count == sample_index)
    };
    // One object from a clock that was ahead must not move the window past every loss.
    let window_end = catalog.last_written().unwrap_or(0).min(unix_seconds());
    let window_start =
        uploader.retention_seconds().map_or(0, |keep| window_end.saturating_sub(keep));
    let auditor = Auditor::new(&uploader.repository, &state.history);
    Ok(auditor.scrub(&catalog, head, window_start, is_due).await?)
}

async fn read_catalog(uploader: &Uploader, state: &BackupState) -> Result<Catalog> {
    Ok(Catalog::read_for(&uploader.repository, &state.history, Some(state.link)).await?)
}

/// Replays the backup and compares the result with this member's current state. Returns the restore plan that
/// was replayed.
async fn compare_with_current_state(uploader: &Uploader) -> Result<Replayed> {
    use kvd_backup::Error::{Missing, Unrestorable};
    for _ in 0..COMPARISON_ATTEMPTS_MAX {
        let member = Arc::clone(&uploader.member);
        let checkpoint = blocking(move || {
            wait_for_memory(&member)?;
            Checkpoint::take(&member.store)
        })
        .await?;
        let state = uploader.upload_through(checkpoint.index).await?;
        let mut result = replay_and_compare(uploader, &state, &checkpoint).await;
        // The delta that was just uploaded may not be listed yet.
        for pause in LISTING_RETRY_DELAYS {
            if !matches!(result, Err(Error::Repository(Missing(_) | Unrestorable(_)))) {
                break;
            }
            tokio::time::sleep(pause).await;
            result = replay_and_compare(uploader, &state, &checkpoint).await;
        }
        if let Some(replayed) = result? {
            return Ok(replayed);
        }
    }
    Err(Error::Internal(
        "cannot verify the backup: it contained no revision that this member could compare with its own \
         data; try again"
            .to_owned(),
    ))
}

/// Replays the backup up to `checkpoint`, and fails if the result differs from the checkpoint. Returns the
/// replayed plan, or `None` if the backup can only reproduce a later state.
async fn replay_and_compare(
    uploader: &Uploader,
    state: &BackupState,
    checkpoint: &Checkpoint,
) -> Result<Option<Replayed>> {
    let member = Arc::clone(&uploader.member);
    let scratch_dir = member.config.member_dir().join(LEGACY_SCRATCH_DIR);
    blocking(move || remove(&scratch_dir)).await?;
    let catalog = read_catalog(uploader, state).await?;
    let planner = Auditor::new(&uploader.repository, &state.history).planner(&catalog, head(state));
    let index = state.index.min(checkpoint.index);
    if planner.plan_through(index).is_none() {
        let text = format!(
            "the newest state, revision {}, cannot be restored: objects are missing or damaged",
            state.revision
        );
        return Err(kvd_backup::Error::Unrestorable(text).into());
    }
    // A full backup from after the checkpoint cannot reproduce the checkpoint's tables.
    let later_full_backups = catalog
        .segments()
        .iter()
        .map(|stored| stored.segment)
        .filter(|segment| segment.kind == Kind::Full && segment.index > checkpoint.index);
    let Some(mut plan) =
        planner.without(later_full_backups.map(|full| full.id)).plan_through(index)
    else {
        return Ok(None);
    };
    plan.revision = checkpoint.revision;
    plan.segments = uploader.repository.unfold(&state.history, &plan.segments).await?;
    if !plan.segments.iter().all(|stored| stored.has_all_chunks()) {
        return Err(kvd_backup::Error::Missing("a delta that was just listed".to_owned()).into());
    }
    let has_runs = catalog.segment_count() > catalog.segments().len();
    let listing = has_runs.then(|| (catalog, head(state)));
    let upload_context = uploader.upload_context(&state.history);
    let checkpoint = checkpoint.clone();
    blocking(move || {
        let point = Point::in_member(
            &upload_context.repository,
            &upload_context.history,
            &plan,
            upload_context.runtime,
            Box::new(move || wait_for_memory(&member)),
        );
        Ok(compare(point, &checkpoint)?.then_some(Replayed { plan, listing }))
    })
    .await
}

/// Returns true if the restored `point` matches `checkpoint`, and false if it represents a different moment
/// and cannot be compared.
///
/// Fails with [`Error::Backup`] if they differ.
fn compare(mut point: Point, checkpoint: &Checkpoint) -> Result<bool> {
    point.replay.stop_at(checkpoint.index);
    let (Some(hash), None) = (point.hash(checkpoint.hash)?, point.replay.tables_revision) else {
        return Ok(false);
    };
    let mismatch_error = |what: String| {
        Error::Backup(format!(
            "the backup differs from this member at revision {}: {what}",
            checkpoint.revision
        ))
    };
    if hash != checkpoint.hash.hash {
        return Err(mismatch_error(format!(
            "HashKV is {hash:08x} instead of {:08x}",
            checkpoint.hash.hash
        )));
    }
    for table in COMPARED_TABLES {
        let restored_rows = (point.replay.tables.entries())
            .filter(|(number, ..)| *number == table as u8)
            .map(|(_, key, value)| (key, value));
        if !restored_rows.eq(checkpoint.tables.rows(table)) {
            return Err(mismatch_error(format!("the table {table:?} has different entries")));
        }
    }
    Ok(true)
}
