//! Manages the leases on the leader: revokes expired ones and replicates remaining times.
//!
//! A new leader first applies all entries of earlier terms, because one of them may clear a lease's
//! checkpoint. It then sets each lease's deadline from its remaining time. A deposed leader drops these
//! deadlines.
//!
//! Source: etcd `server/lease/lessor.go`, `runLoop`; `server/etcdserver/server.go`,
//! `revokeExpiredLeases`.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{BoxFuture, join};
use futures_util::stream::{self, StreamExt};
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::{LeaseExpire, Renewals, command};
use kvd_base::ids::Term;
use kvd_raft::Role;
use kvd_state::error::Error;
use kvd_state::leases::Leases;
use kvd_state::leases::renewal_times::Recalled;

use super::renew::{Wait, verify_leadership};
use super::{checkpoints, renewals};
use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::off_thread::visit_all;

/// Expires and checkpoints leases whenever this member is the leader. Returns when the member stops.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut status = member.node.status();
        loop {
            let Ok(term) = status
                .wait_for(|status| status.role == Role::Leader)
                .await
                .map(|status| status.term)
            else {
                return;
            };
            tokio::select! {
                () = lead(&member, term) => {}
                () = tick_clock(&member.leases) => {}
                _ = status.wait_for(|status| status.role != Role::Leader || status.term != term) => {}
            }
            member.leases.demote();
        }
    })
}

/// Manages the leases in `term`. Never returns by itself; [`run`] drops it when the term is over.
async fn lead(member: &Arc<MemberContext>, term: Term) {
    while let Err(error) = member.read_barrier().await {
        tracing::debug!(%error, "lease expiry is waiting for this leader to reach a quorum");
        // On a stopping member `read_barrier` fails at once, so without a sleep this loop would never yield
        // and could not be cancelled.
        tokio::time::sleep(limits::LEASE_TICK).await;
    }
    let extend = member.config.election_timeout;
    let recalled = renewals::recall(member, term).await;
    let recording = RenewalRecording::of(recalled.as_ref());
    log_missing_renewal_times(member, recalled.as_ref());
    visit_all(member.leases.len(), || {
        let started = Instant::now();
        member.leases.promote(term, started, extend, recalled);
        // Start the clock that lease TTLs run on at the time from which the deadlines count. A long
        // promotion then does not count against leases, and the second tick keeps it out of the log.
        member.leases.tick_clock(started);
        member.leases.tick_clock(Instant::now());
    });
    // Separate loops, so that an expiry never waits for a checkpoint.
    join(expire(member, term, recording), checkpoints::run(member, term)).await;
}

/// Explains why leases last longer than usual after this election, if they do.
fn log_missing_renewal_times(member: &MemberContext, recalled: Option<&Recalled>) {
    let leases = member.leases.len();
    match recalled {
        _ if leases == 0 => {}
        Some(recalled) if recalled.is_whole => {}
        Some(_) => tracing::info!(
            leases,
            "the members have no record of the previous leader's lease renewals, as after a restart of \
             all members: each lease gets its full TTL, or the time left at its last checkpoint"
        ),
        None => tracing::warn!(
            leases,
            timeout = ?limits::LEASE_NOTE_WAIT,
            "too few members sent their lease renewal times in time: each lease gets its full TTL, or the \
             time left at its last checkpoint"
        ),
    }
}

/// Revokes leases as they expire. Never returns.
async fn expire(member: &Arc<MemberContext>, term: Term, mut recording: RenewalRecording) {
    let mut ticks = kvd_raft::ticks::ticks(limits::LEASE_TICK);
    loop {
        ticks.tick().await;
        recording.declare_or_retry(member, term).await;
        revoke_expired(member, term).await;
    }
}

/// Advances the clock that lease TTLs run on, and never returns. It runs on the Raft thread, so leases do not
/// age while that thread is too stalled to accept renewals.
async fn tick_clock(leases: &Leases) {
    let mut ticks = kvd_raft::ticks::ticks(limits::LEASE_CLOCK_TICK);
    loop {
        ticks.tick().await;
        let stall = leases.tick_clock(Instant::now());
        if stall >= limits::LEASE_STALL_LONG {
            tracing::warn!(
                ?stall,
                "this leader was paused or its disk stalled; the time does not count against leases"
            );
        }
    }
}

/// Lease renewals bypass the Raft log. So that they survive a failover, the leader can have a quorum of
/// members remember each renewal's time in memory. The next leader trusts those times only if a log entry has
/// announced that they were being kept. This enum tracks how far the current leader has got.
enum RenewalRecording {
    /// A quorum remembers lease renewal times, but no Raft log entry has announced this to future leaders
    /// yet.
    ToDeclare(Renewals),
    /// A quorum remembers lease renewal times, and a Raft log entry has announced this to future leaders.
    Declared,
    /// No quorum is known to remember lease renewal times. Holds when the leader found that out, so that it
    /// can ask again after a pause.
    Missing(Instant),
}

impl RenewalRecording {
    fn of(recalled: Option<&Recalled>) -> RenewalRecording {
        match recalled.map(|recalled| recalled.is_whole) {
            Some(true) => RenewalRecording::ToDeclare(Renewals::Noted),
            Some(false) => RenewalRecording::ToDeclare(Renewals::NotedAnew),
            None => RenewalRecording::Missing(Instant::now()),
        }
    }

    /// Once a quorum remembers lease renewal times, announces that to future leaders in the Raft log. Until
    /// then, asks the members again periodically.
    async fn declare_or_retry(&mut self, member: &Arc<MemberContext>, term: Term) {
        match *self {
            RenewalRecording::Declared => {}
            RenewalRecording::ToDeclare(renewals) => {
                match renewals::declare(member, term, renewals).await {
                    Ok(()) => *self = RenewalRecording::Declared,
                    Err(error) => {
                        tracing::debug!(
                            %error,
                            "cannot tell future leaders that a quorum keeps lease renewal times"
                        )
                    }
                }
            }
            RenewalRecording::Missing(last_try)
                if last_try.elapsed() < limits::LEASE_NOTE_RETRY => {}
            RenewalRecording::Missing(_) => match renewals::recall(member, term).await {
                Some(_) => {
                    member.leases.start_noting(term);
                    *self = RenewalRecording::ToDeclare(Renewals::NotedAnew);
                }
                None => *self = RenewalRecording::Missing(Instant::now()),
            },
        }
    }
}

async fn revoke_expired(member: &MemberContext, term: Term) {
    let expired = member.leases.take_expired(Instant::now(), limits::LEASE_EXPIRIES_PER_TICK);
    if expired.is_empty() {
        return;
    }
    // If another leader has taken over, only its clock may expire leases.
    match verify_leadership(member, Wait::ForQuorum).await {
        Ok(Some(now)) if now == term => {}
        _ => {
            tracing::warn!(
                leases = expired.len(),
                "not revoking expired leases: this member cannot confirm that it is the leader"
            );
            return;
        }
    }
    stream::iter(expired)
        .for_each_concurrent(limits::LEASE_EXPIRIES_IN_FLIGHT, |id| async move {
            if let Some(left) = member.upstream.lease_time_left(id).await {
                member.leases.prolong(id, left, Instant::now());
            }
            if !member.leases.is_expired(id, Instant::now()) {
                return;
            }
            let expire = LeaseExpire { id, term: term.0 };
            match member.propose(command::Request::LeaseExpire(expire)).await {
                Ok(_) => member.metrics.debugging_server_lease_expired.inc(),
                // A client revoked the lease before it could be expired.
                Err(Error::Wire(WireError::RequestedLeaseNotFound)) => {}
                Err(error) => {
                    let lease_id = format!("{id:016x}");
                    tracing::warn!(lease_id, %error, "failed to revoke an expired lease; trying again");
                }
            }
        })
        .await;
}
