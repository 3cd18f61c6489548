//! Reads and verifies all of this member's files every `--scrub-interval`, to find damage that no read has
//! hit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvd_base::clock::unix_seconds;
use kvd_raft::wal;
use kvd_state::datadir::damage::{self, Damage, DamageKind};
use kvd_state::datadir::log_location;
use kvd_state::error::{Error, Result};
use tokio_util::sync::CancellationToken;

use super::monitor::{Monitor, save_spare};
use crate::replica::context::MemberContext;
use crate::replica::off_thread::off_thread;

/// Minimum delay before the files are verified after startup, or again after a failed attempt. Startup has
/// just read the store, so verifying it at once would gain little.
const DELAY: Duration = Duration::from_secs(600);
/// After each step of verifying files in the background, the thread sleeps this many times as long as the
/// step took. It therefore works 5% of the time.
const REST_FACTOR: u32 = 19;
/// Longest sleep between steps of verifying files. The sleep grows with the step's duration, so this cap
/// matters only if the process was paused or the disk stalled.
const REST_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speed {
    /// Sleeps between steps, so that it uses 5% of one thread's time and of the disk's.
    Background,
    Full,
}

/// Verifies all of the member's files every `--scrub-interval`. Returns only when it finds damage that the
/// member must stop to repair.
pub fn run(monitor: Arc<Monitor>) -> BoxFuture<'static, Damage> {
    Box::pin(async move {
        let Some(interval) = monitor.member.config.scrub_interval else {
            return std::future::pending().await;
        };
        loop {
            let last = monitor.checks.lock().last_scrub.unwrap_or(0);
            let age = Duration::from_secs((unix_seconds() - last).max(0).unsigned_abs());
            tokio::time::sleep(interval.saturating_sub(age).max(DELAY.min(interval))).await;
            if let Err(error) = scrub(&monitor, Speed::Background).await {
                match finding(&error) {
                    Some(damage) => return damage,
                    None => {
                        tracing::warn!(
                            %error,
                            "the scrub did not finish, so some data files were not checked for damage"
                        )
                    }
                }
            }
        }
    })
}

/// Returns the data corruption that an error from verifying the files reports, or `None` for any other error.
pub(super) fn finding(error: &Error) -> Option<Damage> {
    match error {
        Error::Raft(kvd_raft::Error::Wal(error @ wal::Error::Corrupt { .. })) => {
            Some(Damage::new(DamageKind::Log, error))
        }
        other => Damage::of(other),
    }
}

/// Verifies all files once. Fails on damage, which [`finding`] recognizes, or on an I/O error.
pub(super) async fn scrub(monitor: &Arc<Monitor>, speed: Speed) -> Result<()> {
    let scrubbing = Arc::clone(monitor);
    let started = Instant::now();
    let findings = monitor.checks.lock().findings;
    let aborted = CancellationToken::new();
    let _abort_on_drop = aborted.clone().drop_guard();
    let checks = off_thread(&monitor.member.store, move |_| {
        let mut step_start = Instant::now();
        check_files(&scrubbing.member, &mut || {
            if speed == Speed::Background {
                std::thread::sleep(REST_MAX.min(step_start.elapsed() * REST_FACTOR));
                step_start = Instant::now();
            }
            !aborted.is_cancelled()
        })?;
        Ok(scrubbing.update(|checks, now| checks.last_scrub = Some(now)))
    })
    .await?;
    let is_clean = checks.findings == findings && !monitor.member.store.has_damage();
    *monitor.scrubbed.lock() = Instant::now();
    if is_clean {
        tracing::info!(took = ?started.elapsed(), "the scrub found no damage");
    }
    Ok(())
}

fn check_files(member: &MemberContext, pause: kvd_mvcc::Pause<'_>) -> Result<()> {
    damage::restore_files(&member.config)?;
    save_spare(member)?;
    log_location::record_start(&member.config);
    let is_finished = member.node.scrub_log(&mut |_| pause())?;
    if !is_finished {
        return Err(kvd_mvcc::Error::Closed.into());
    }
    Ok(member.store.scrub(pause)?)
}
