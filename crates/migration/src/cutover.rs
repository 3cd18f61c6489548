//! Performs the cutover from the source cluster (`take-over`), and undoes it (`give-back`).
//!
//! ```text
//! checks ─► FENCING in this log ─► fence ─► last revision copied ─► leases ─► OPEN in this log
//!                                    └── any failure ─► LIFTING in this log ─► fence lifted ─► FOLLOWING
//! ```
//!
//! The member that received the request runs these steps. If it dies, the leader lifts the fence later
//! ([`super::copy`]). OPEN and LIFTING are proposed as successors of the same state, so the log accepts only
//! one of them.
//!
//! A cutover can be undone, by lifting the fence, only until this cluster has accepted a change. After that,
//! the way back is `kvctl mirror`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{Follow, FollowCopy, FollowState, LeaseRecord};
use kvd_api::pb::kvdpb::TakeOverRequest;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use kvd_client::Client;
use kvd_member::cluster::members;
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use tokio::time::timeout;

use crate::Migration;
use crate::copy::lease_copy::{self, CONCURRENT_LEASE_REQUESTS};
use crate::copy::users;
use crate::forwarding::reads::wait_for_revision;
use crate::source::{RESPONSE_TIMEOUT, SourceCluster, refuses_account, revision_of};
use crate::steps::{
    abort_cutover, advance_phase, failed, propose_copy, propose_follow, source_error,
};
use crate::{checks, direct_leases, divergence, fence};

/// How long a cutover, with writes paused, waits for a recent user or role change to be copied.
const USER_SYNC_TIMEOUT: Duration = Duration::from_millis(500);
/// The TTL in seconds for leases that keys refer to but that were never copied. Such leases exist only below
/// protocol level 2, where leases are not copied along with the keys.
const UNKNOWN_LEASE_TTL: i64 = 60;
/// How many revisions a cutover skips when the source cluster is lost, so that this cluster is certainly
/// ahead of any revision that clients saw at the source. A restore of the source typically adds a billion
/// revisions, so this allows for hundreds of restores. It is still far below 2^53, the limit of exact
/// integers in JavaScript.
const FORCED_REVISION_BUMP: i64 = 1_000_000_000_000;

/// Performs the cutover, after which this cluster accepts the writes. Returns the source cluster's last
/// revision.
///
/// Fails with the reason why the cutover did not happen.
pub fn take_over(
    migration: Arc<Migration>,
    request: TakeOverRequest,
) -> BoxFuture<'static, Result<i64>> {
    Box::pin(async move {
        migration.member.read_barrier().await?;
        let state = migration.following.state();
        match state.phase() {
            Phase::Following | Phase::Lifting if request.is_old_lost => {
                check_source_is_lost(&migration, request.force).await?;
                return run_detached(async move { open_without_source(&migration, state).await })
                    .await;
            }
            Phase::None | Phase::Copying => migration.check_has_copy()?,
            _ => {}
        }
        users::check_known(&migration)?;
        let cause = checks::phase(&migration).cause;
        if !cause.is_empty() {
            return Err(failed(cause));
        }
        // If the caller disconnects during the checks, the cutover is cancelled. Once fencing starts, the
        // cutover must run to completion.
        let lease_ttls = prepare(&migration, request).await?;
        run_detached(async move {
            let revision = fence_and_open(&migration, state, &lease_ttls).await?;
            wait_for_members(&migration).await?;
            Ok(revision)
        })
        .await
    })
}

/// Runs `work` in its own task, so that it finishes even if the caller disconnects.
async fn run_detached(work: impl Future<Output = Result<i64>> + Send + 'static) -> Result<i64> {
    tasks::spawn(work).await.map_err(|error| Error::Internal(error.to_string()))?
}

/// Waits until every reachable member has stopped using the source cluster, because the operator may shut the
/// source down as soon as the cutover returns.
async fn wait_for_members(migration: &Migration) -> Result<()> {
    let member_waits = apply::members(&migration.member.store)?.into_iter().map(|record| {
        members::ask_until(&migration.member, MemberId(record.id), |it| {
            it.is_none_or(|it| !it.needs_old_cluster)
        })
    });
    if timeout(migration.member.config.request_timeout(), tasks::join_all(member_waits))
        .await
        .is_err()
    {
        tracing::warn!(
            "a member has not learned of the cutover yet, and may still depend on the source \
            cluster"
        );
    }
    Ok(())
}

/// Checks both clusters, and does as much as possible before writes are paused. Returns each lease's TTL.
async fn prepare(migration: &Migration, request: TakeOverRequest) -> Result<HashMap<i64, i64>> {
    let source = migration.source()?;
    let start_revision =
        checks::require(migration, source, request.force, request.quiet_for_ms).await?;
    // Choose a member again, because the checks may have taken minutes.
    let (client, _) = source.first_responding_member().await.map_err(source_error)?;
    fence::lift_stale(migration, client).await?;
    if users::are_current(migration, client).await? != Some(true) {
        users::copy(migration, client).await?;
    }
    let leases = fetch_leases(client, &HashMap::new()).await?;
    if !request.force {
        checks::recheck_lag_and_direct_writes(migration, source, start_revision).await?;
    }
    Ok(leases.iter().map(|lease| (lease.id, lease.ttl)).collect())
}

async fn fence_and_open(
    migration: &Migration,
    state: FollowState,
    lease_ttls: &HashMap<i64, i64>,
) -> Result<i64> {
    let (client, _) = migration.source()?.first_responding_member().await.map_err(source_error)?;
    let state = FollowState { failure: String::new(), ..state };
    if !advance_phase(migration, state.clone(), Phase::Fencing).await? {
        return Err(failed("another cutover is under way"));
    }
    let fencing_state = FollowState { number: state.number + 1, keeps_fence: true, ..state };
    let outcome =
        timeout(fence::CUTOVER_TIMEOUT, open(migration, client, &fencing_state, lease_ttls)).await;
    let Err(error) = outcome.unwrap_or_else(|_| Err(WireError::Timeout.into())) else {
        return Ok(migration.following.state().revision);
    };
    let failure = error.to_string();
    // If the abort fails, the leader aborts the cutover after a timeout.
    if let Err(error) = abort_cutover(migration, fencing_state, &failure).await {
        tracing::warn!(%error, "the failed cutover could not be aborted; the leader will abort it later");
    }
    migration.member.read_barrier().await?;
    match migration.following.state() {
        // The cutover succeeded after all: the `Open` state was committed before the abort, and only the
        // response was lost.
        state if state.phase() == Phase::Open => Ok(state.revision),
        state if state.phase() == Phase::Fencing => Err(failed(format!(
            "{failure}. The outcome of the cutover is not known yet: see kvctl follow status"
        ))),
        _ => Err(failed(format!("{failure}. The source cluster continues"))),
    }
}

/// Fences the source cluster, copies its last revisions and leases, and opens this cluster for writes.
async fn open(
    migration: &Migration,
    client: &Client,
    fencing_state: &FollowState,
    lease_ttls: &HashMap<i64, i64>,
) -> Result<()> {
    let started = Instant::now();
    fence::raise(migration, client, fencing_state.number).await?;
    let copy_last_revisions = async {
        let revision = revision_of(client).await.map_err(source_error)?;
        wait_for_revision(migration, revision).await.map(|()| revision)
    };
    // If two clusters fence the same source at once, at least one of them sees the other's fence here.
    let check_no_other_fence = async {
        if fence::has_foreign(migration, client).await.map_err(source_error)? {
            Err(failed(
                "the source cluster has a second alarm CORRUPT, which is not this cluster's fence: \
                 another cluster is taking over from it",
            ))
        } else {
            Ok(())
        }
    };
    let ((), revision, leases, users_are_current) = tokio::try_join!(
        check_no_other_fence,
        copy_last_revisions,
        fetch_leases(client, lease_ttls),
        users::wait_until_current(migration, client, USER_SYNC_TIMEOUT)
    )?;
    if users_are_current == Some(false) {
        return Err(failed("the source cluster's users or roles have just changed: try again"));
    }
    let took = started.elapsed();
    if !open_at(migration, fencing_state, revision, leases).await? {
        return Err(failed("the migration's state changed during the cutover"));
    }
    tracing::info!(revision, ?took, "this cluster has taken over: stop the old members now");
    Ok(())
}

async fn open_at(
    migration: &Migration,
    state: &FollowState,
    revision: i64,
    leases: Vec<LeaseRecord>,
) -> Result<bool> {
    let open_state = FollowState {
        phase: Phase::Open.into(),
        number: state.number + 1,
        revision,
        changed: false,
        ..state.clone()
    };
    let command =
        Follow { step: Some(Step::State(open_state)), leases, unknown_ttl: UNKNOWN_LEASE_TTL };
    propose_follow(migration, command).await
}

/// Checks the claim of `--old-cluster-lost`. Fails if the source is reachable and matches the copy. Without
/// `force`, it also fails if the source has diverged or may be running elsewhere.
async fn check_source_is_lost(migration: &Migration, force: bool) -> Result<()> {
    let source = migration.source()?;
    let revision_floor = divergence::revision_floor(migration);
    let answer = source.first_responding_member().await;
    if let Ok((_, header)) = &answer
        && let Err(error) =
            divergence::check_response_header(migration, header, revision_floor).await
    {
        return if force { Ok(()) } else { Err(error) };
    }
    let objection = match answer {
        Ok(_) if force && divergence::detected(migration).is_some() => return Ok(()),
        Ok(_) => {
            divergence::check(migration)?;
            return Err(failed(
                "the source cluster is still reachable: take over without --old-cluster-lost",
            ));
        }
        Err(_) if force => return Ok(()),
        Err(error) if refuses_account(&error) => {
            "the source cluster is running, but refuses the account of this cluster: correct the \
             account (--follow-user or --follow-cert)".to_owned()
        }
        Err(_) if source.is_misdirected(migration) => format!(
            "the source cluster may still run, but no endpoint leads to it ({}): {}",
            source.identity.skipped_endpoints().join("; "),
            checks::CORRECT_FOLLOW_REMEDY
        ),
        Err(_) if fence::check_no_foreign(migration).is_err() => {
            "the source cluster was fenced by another cluster's cutover when it last responded, so this \
             copy may be outdated: follow the cluster that has taken over"
                .to_owned()
        }
        Err(_) => return Ok(()),
    };
    Err(failed(format!("{objection}, or add --force to take over anyway")))
}

/// Makes this cluster accept writes without contacting the source cluster, which is lost. Returns the last
/// copied revision.
async fn open_without_source(migration: &Migration, state: FollowState) -> Result<i64> {
    let revision = migration.member.store.current_revision();
    // Clients may have seen later revisions at the source. Skip far ahead and compact, so that their watches
    // fail instead of silently missing new writes.
    let bump = FollowCopy {
        after: revision,
        compacted: revision + FORCED_REVISION_BUMP,
        ..FollowCopy::default()
    };
    let state =
        FollowState { skipped_revisions: FORCED_REVISION_BUMP, keeps_fence: false, ..state };
    if propose_copy(migration, &bump).await?
        && users::unlock(migration).await?
        && open_at(migration, &state, bump.compacted, Vec::new()).await?
    {
        Ok(revision)
    } else {
        Err(failed("the migration's state changed during the cutover: try again"))
    }
}

/// Returns the source cluster's leases with their TTLs. `lease_ttls` caches the TTLs by lease ID, so only the
/// missing ones are fetched.
async fn fetch_leases(client: &Client, lease_ttls: &HashMap<i64, i64>) -> Result<Vec<LeaseRecord>> {
    let mut records = Vec::new();
    let mut uncached_ids = Vec::new();
    for id in lease_copy::list_ids(client).await? {
        match lease_ttls.get(&id) {
            Some(ttl) => records.push(lease_copy::record(id, *ttl)),
            None => uncached_ids.push(id),
        }
    }
    records.extend(lease_copy::records(client, uncached_ids).await?);
    Ok(records)
}

/// Undoes the cutover, provided that this cluster has accepted no changes since.
///
/// Fails with the reason why the source cluster cannot resume.
pub fn give_back(migration: &Migration) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        migration.member.read_barrier().await?;
        let state = migration.following.state();
        if state.phase() != Phase::Open {
            return Err(failed("this cluster has not taken over, so there is no cutover to undo"));
        }
        let Some(source) = &migration.source else {
            return Err(failed(
                "the source cluster's fence cannot be lifted, so its writes stay blocked: this member runs \
                 without --follow; start the members with --follow again",
            ));
        };
        if state.changed {
            return Err(changed_since_cutover_error());
        }
        check_source_can_resume(migration, source, &state).await?;
        let state = FollowState { keeps_fence: false, ..state };
        if !advance_phase(migration, state, Phase::Lifting).await? {
            return Err(changed_since_cutover_error());
        }
        let mut state_updates = migration.following.subscribe();
        let wait_until_lifted = state_updates.wait_for(|state| state.phase() != Phase::Lifting);
        match timeout(migration.member.config.request_timeout(), wait_until_lifted).await {
            Ok(_) => Ok(()),
            Err(_) => Err(failed(
                "the source cluster does not answer: its writes will be unblocked once it is reachable",
            )),
        }
    })
}

fn changed_since_cutover_error() -> Error {
    failed("this cluster has accepted changes since it took over, which the source cluster lacks")
}

/// Checks that the source cluster can resume from this cluster's state. Also renews every lease at the
/// source, because the cutover reset each lease to its full TTL in this cluster.
async fn check_source_can_resume(
    migration: &Migration,
    source: &SourceCluster,
    state: &FollowState,
) -> Result<()> {
    let (client, header) = source
        .first_responding_member()
        .await
        .map_err(|error| give_back_error(format!("the source cluster does not answer: {error}")))?;
    if header.cluster_id != state.cluster_id || header.revision < state.revision {
        return Err(give_back_error(
            "the source cluster lacks revisions that this cluster has".to_owned(),
        ));
    }
    let client = &client.with_timeout(RESPONSE_TIMEOUT);
    let renewals = stream::iter(migration.member.leases.ids()).map(|id| async move {
        // Check the TTL first. A fenced cluster cannot revoke an expired lease, and a renewal of such a lease
        // would hang waiting for the revocation.
        match client.lease_time_to_live(id, false).await?.ttl {
            1.. => client.lease_renew(id).await.map(|_| None),
            _ => Ok(Some(id)),
        }
    });
    let expired_ids: Vec<Option<i64>> =
        renewals.buffer_unordered(CONCURRENT_LEASE_REQUESTS).try_collect().await.map_err(
            |error| {
                give_back_error(format!("the source cluster could not renew the leases: {error}"))
            },
        )?;
    let expired_ids = expired_ids.into_iter().flatten().collect();
    match direct_leases::find_recently_renewed(migration, expired_ids).await? {
        Some(id) => Err(give_back_error(format!(
            "the lease {id:016x} was renewed on this cluster, but has expired at the source cluster, \
             which would delete its keys"
        ))),
        None => Ok(()),
    }
}

fn give_back_error(reason: String) -> Error {
    failed(format!("{reason}. This cluster continues"))
}
