//! The preconditions of a cutover. `take-over` stops at the first failure, whereas `follow check` lists them
//! all.
//!
//! | Name | Holds if | With `--force` |
//! |---|---|---|
//! | `phase` | the copy is complete, and no cutover is under way | checked |
//! | `room` | this cluster has no alarm, and is below its quota | checked |
//! | `old_cluster` | the source cluster answers, and no divergence is known | checked |
//! | `old_alarms` | the source has no alarm, and is below its quota | checked |
//! | `lag` | the copy lags only slightly behind the source | |
//! | `v2_keys` | the source shows no keys of the v2 API, which are not copied | |
//! | `history` | both histories are equal | |
//! | `direct_writes` | no client has written directly to the source for a while | |
//! | `direct_leases` | no client has renewed a lease directly at the source for a while | |
//! | `endpoints` | all endpoints of `--follow` lead to the source | |
//! | `request_size` | this cluster would accept the largest write that it has seen | |

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use kvd_api::follow::CUTOVER_QUIET_PERIOD;
use kvd_api::health::{Condition, CutoverCheck, State};
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdpeerpb::StandingRequest;
use kvd_base::tasks;
use kvd_client::Client;
use kvd_member::cluster::members;
use kvd_state::error::{Error, Result};
use serde::Deserialize;
use tokio::time::sleep;

use crate::compare::compare;
use crate::source::{RESPONSE_TIMEOUT, SourceCluster, refuses_account, revision_of};
use crate::status::reaches_revision_soon;
use crate::steps::{failed, last_copied_revision, source_error};
use crate::{Migration, direct_leases, direct_writes, divergence, fence};

/// Both clusters must use less than this percentage of their quota. If the source reached its quota, it would
/// raise a NOSPACE alarm, which in some etcd releases overrides the fence.
const QUOTA_USAGE_PERCENT_MAX: i64 = 95;
const MOVE_CLIENTS_REMEDY: &str = "first point the remaining clients at this cluster";
/// The advice for an endpoint of `--follow` that does not lead to the source cluster.
pub(crate) const CORRECT_FOLLOW_REMEDY: &str =
    "list only members of the source cluster in --follow";

/// Receives the result of each check. Returning an error skips the remaining checks.
type CheckResultHandler<'a> = &'a mut (dyn FnMut(Condition) -> Result<()> + Send);

/// Returns the result of every check.
///
/// Fails if this cluster has no majority.
pub fn check(
    migration: &Migration,
    quiet_for_ms: Option<u64>,
) -> BoxFuture<'_, Result<Vec<Condition>>> {
    Box::pin(async move {
        migration.member.read_barrier().await?;
        let mut conditions = vec![phase(migration)];
        if migration.following.state().phase() == Phase::Following {
            let mut collect_result = |condition| {
                conditions.push(condition);
                Ok(())
            };
            let source = migration.source()?;
            if let Some(start_revision) =
                run_mandatory_checks(migration, source, &mut collect_result).await?
            {
                run_skippable_checks(
                    migration,
                    source,
                    start_revision,
                    quiet_for_ms,
                    &mut collect_result,
                )
                .await?;
            }
        }
        Ok(conditions)
    })
}

/// Runs the checks that precede a cutover. Returns the revision that the source cluster had when the checks
/// began.
///
/// Fails with the cause and remedy of the first check that does not pass.
pub(crate) async fn require(
    migration: &Migration,
    source: &SourceCluster,
    force: bool,
    quiet_for_ms: Option<u64>,
) -> Result<i64> {
    let start_revision = run_mandatory_checks(migration, source, &mut require_good)
        .await?
        .ok_or_else(|| failed("the source cluster does not answer"))?;
    if !force {
        run_skippable_checks(migration, source, start_revision, quiet_for_ms, &mut require_good)
            .await?;
    }
    Ok(start_revision)
}

/// Repeats the checks whose result may have changed since `start_revision`.
///
/// Fails like [`require`].
pub(crate) async fn recheck_lag_and_direct_writes(
    migration: &Migration,
    source: &SourceCluster,
    start_revision: i64,
) -> Result<()> {
    require_good(check_lag(migration, &source.client).await)?;
    require_good(check_direct_writes(migration, source, start_revision, Duration::ZERO).await)
}

/// Converts a failed or inconclusive check into an error.
fn require_good(condition: Condition) -> Result<()> {
    match condition.state() {
        State::Good => Ok(()),
        State::Bad => Err(failed(format!("{}: {}", condition.cause, condition.remedy))),
        State::Unknown => Err(failed(condition.cause)),
    }
}

/// Runs the checks that `--force` cannot skip. Returns the source cluster's revision, or `None` if the source
/// is unusable.
async fn run_mandatory_checks(
    migration: &Migration,
    source: &SourceCluster,
    on_result: CheckResultHandler<'_>,
) -> Result<Option<i64>> {
    on_result(check_capacity(migration))?;
    let mut is_account_refused = false;
    let probe = async {
        divergence::check(migration)?;
        let revision_floor = divergence::revision_floor(migration);
        let answer = source.first_responding_member().await;
        is_account_refused = answer.as_ref().is_err_and(refuses_account);
        let (client, header) = answer.map_err(source_error)?;
        divergence::check_response_header(migration, &header, revision_floor).await?;
        Ok::<_, Error>((client, header.revision))
    };
    let answer = probe.await;
    match answer {
        Ok((client, revision)) => {
            on_result(Condition::good(CutoverCheck::OldCluster))?;
            on_result(check_source_alarms(migration, source, client).await)?;
            Ok(Some(revision))
        }
        Err(error) => {
            let remedy = if source.is_misdirected(migration) {
                CORRECT_FOLLOW_REMEDY
            } else if is_account_refused {
                "correct the credentials that this cluster uses for the source cluster"
            } else {
                "make it reachable from this cluster, or use --old-cluster-lost if it is gone for good"
            };
            let causes = [vec![error.to_string()], source.identity.skipped_endpoints()].concat();
            let condition = divergence_condition(migration, CutoverCheck::OldCluster)
                .unwrap_or_else(|| {
                    Condition::bad(CutoverCheck::OldCluster, causes.join("; "), remedy)
                });
            on_result(condition).map(|()| None)
        }
    }
}

async fn run_skippable_checks(
    migration: &Migration,
    source: &SourceCluster,
    start_revision: i64,
    quiet_for_ms: Option<u64>,
    on_result: CheckResultHandler<'_>,
) -> Result<()> {
    let quiet_for = quiet_for_ms.map_or(CUTOVER_QUIET_PERIOD, Duration::from_millis);
    on_result(check_lag(migration, &source.client).await)?;
    on_result(check_v2_keys(source).await)?;
    let direct_write_check = async {
        sleep(direct_writes::OBSERVATION_TIME_MIN).await;
        check_direct_writes(migration, source, start_revision, quiet_for).await
    };
    let direct_lease_check = direct_leases::wait_until_quiet(migration, &source.client, quiet_for)
        .map(|cause| to_condition(CutoverCheck::DirectLeases, cause, MOVE_CLIENTS_REMEDY));
    let slow_checks = [
        check_history(migration, source).boxed(),
        direct_write_check.boxed(),
        direct_lease_check.boxed(),
    ];
    let mut slow_checks = FuturesUnordered::from_iter(slow_checks);
    while let Some(condition) = slow_checks.next().await {
        on_result(condition)?;
    }
    let skipped_endpoints = source.identity.skipped_endpoints();
    let cause = (!skipped_endpoints.is_empty()).then(|| skipped_endpoints.join("; "));
    on_result(Condition::from_problem(CutoverCheck::Endpoints, cause, CORRECT_FOLLOW_REMEDY))?;
    // This check must run after the history check, which finds the largest write while it reads all records.
    on_result(check_request_size(migration).await)
}

/// Converts a check's result: `Ok(Some(cause))` is bad, `Ok(None)` is good, and an error is unknown.
fn to_condition(name: CutoverCheck, cause: Result<Option<String>>, remedy: &str) -> Condition {
    match cause {
        Ok(cause) => Condition::from_problem(name, cause, remedy),
        Err(error) => Condition::unknown(name, error.to_string()),
    }
}

fn divergence_condition(migration: &Migration, name: CutoverCheck) -> Option<Condition> {
    let divergence = divergence::detected(migration)?;
    let evidence = divergence.trim_end_matches(divergence::REMEDY).trim_end_matches("; ");
    Some(Condition::bad(name, evidence, divergence::REMEDY))
}

pub(crate) fn phase(migration: &Migration) -> Condition {
    let state = migration.following.state();
    let (cause, remedy) = match state.phase() {
        Phase::Following => return Condition::good(CutoverCheck::Phase),
        Phase::None if migration.source.is_none() => (
            "this cluster is not following a source cluster".to_owned(),
            "start a new cluster with --follow",
        ),
        Phase::None | Phase::Copying => {
            ("the copy is incomplete".to_owned(), "see kvctl follow status")
        }
        Phase::Fencing | Phase::Lifting => {
            ("another cutover is under way".to_owned(), "wait for that cutover to finish")
        }
        Phase::Open => (
            format!(
                "this cluster has already taken over, at revision {}",
                last_copied_revision(&state)
            ),
            if state.is_finished {
                "the migration is finished, so --follow can be removed"
            } else {
                "stop the old members, and run kvctl follow finish"
            },
        ),
    };
    Condition::bad(CutoverCheck::Phase, cause, remedy)
}

/// Checks that no alarm or quota would stop this cluster from accepting writes after the cutover.
fn check_capacity(migration: &Migration) -> Condition {
    let member = &migration.member;
    if let Some(alarm) = member.alarms.active().first() {
        let cause = format!("this cluster has the alarm {}", alarm.alarm().as_str_name());
        return Condition::bad(CutoverCheck::Room, cause, "see kvctl doctor");
    }
    let size = member.store.size();
    let cause = u64::try_from(member.config.quota())
        .ok()
        .filter(|quota| size / QUOTA_USAGE_PERCENT_MAX.unsigned_abs() >= quota / 100)
        .map(|quota| {
            format!(
                "the copied data takes {size} bytes, too close to this cluster's quota of {quota}"
            )
        });
    Condition::from_problem(CutoverCheck::Room, cause, "raise --quota-backend-bytes")
}

/// Checks that the source cluster has no alarm and is not close to its quota, because a NOSPACE alarm could
/// override the fence.
async fn check_source_alarms(
    migration: &Migration,
    source: &SourceCluster,
    client: &Client,
) -> Condition {
    const NAME: CutoverCheck = CutoverCheck::OldAlarms;
    let alarms = match client.alarm_list().await {
        Ok(answer) => answer.alarms,
        Err(error) => return to_condition(NAME, Err(source_error(error)), ""),
    };
    if let Some(alarm) = alarms.iter().find(|alarm| !fence::is_own(migration, alarm)) {
        let cause = format!("the source cluster has the alarm {}", alarm.alarm().as_str_name());
        let remedy = "if another cluster has taken over from the source, point --follow at that cluster; \
            otherwise remove the cause and disarm the alarm";
        return Condition::bad(NAME, cause, remedy);
    }
    let requests = source.members.iter().map(|member| async move {
        let status = member.with_timeout(RESPONSE_TIMEOUT).any_status().await.ok()?;
        let quota = status.db_size_quota;
        let is_full = quota > 0 && status.db_size / QUOTA_USAGE_PERCENT_MAX > quota / 100;
        if is_full { member.endpoints().next() } else { None }
    });
    let full_endpoint = tasks::join_all(requests).await.into_iter().flatten().next();
    let cause = full_endpoint
        .map(|endpoint| format!("the store of {endpoint} has nearly reached its quota"));
    Condition::from_problem(NAME, cause, "compact and defragment the source cluster first")
}

/// Checks that the copy can catch up quickly, because a cutover pauses writes until the copy has caught up.
async fn check_lag(migration: &Migration, client: &Client) -> Condition {
    let measurement = async {
        let revision = revision_of(client).await.map_err(source_error)?;
        let catches_up_soon = reaches_revision_soon(migration, revision).await;
        let revisions_behind = revision - migration.member.store.current_revision();
        Ok((!catches_up_soon)
            .then(|| format!("the copy is {revisions_behind} revisions behind the source cluster")))
    };
    to_condition(CutoverCheck::Lag, measurement.await, "try again later")
}

/// The part of a response from `/v2/keys/` that lists the root directory.
#[derive(Deserialize)]
struct V2Listing {
    node: V2Directory,
}

#[derive(Deserialize)]
struct V2Directory {
    #[serde(default)]
    nodes: Vec<serde::de::IgnoredAny>,
}

/// Asks every member, because each has its own `--enable-v2`. An error passes: most sources have no v2 API.
async fn check_v2_keys(source: &SourceCluster) -> Condition {
    let requests = source.members.iter().map(|member| async move {
        let page = member.with_timeout(RESPONSE_TIMEOUT).fetch("/v2/keys/").await.ok()?;
        let listing: V2Listing = serde_json::from_str(&page).ok()?;
        if listing.node.nodes.is_empty() { None } else { member.endpoints().next() }
    });
    let endpoint = tasks::join_all(requests).await.into_iter().flatten().next();
    let cause = endpoint.map(|endpoint| {
        format!("the source cluster has keys of the v2 API, which are not copied (see /v2/keys/ at {endpoint})")
    });
    let remedy = "save them and delete them there, including their directories, or use --force to leave them \
        behind";
    Condition::from_problem(CutoverCheck::V2Keys, cause, remedy)
}

async fn check_history(migration: &Migration, source: &SourceCluster) -> Condition {
    let result = compare(migration, source).await.map(|()| None);
    divergence_condition(migration, CutoverCheck::History)
        .unwrap_or_else(|| to_condition(CutoverCheck::History, result, ""))
}

async fn check_direct_writes(
    migration: &Migration,
    source: &SourceCluster,
    start_revision: i64,
    quiet_for: Duration,
) -> Condition {
    let cause = direct_writes::wait_until_quiet(migration, source, start_revision, quiet_for).await;
    to_condition(CutoverCheck::DirectWrites, cause, MOVE_CLIENTS_REMEDY)
}

async fn check_request_size(migration: &Migration) -> Condition {
    let statuses = members::ask_all(&migration.member, StandingRequest::default()).await;
    let cause = statuses.map(|statuses| {
        statuses
            .iter()
            .filter_map(|it| it.answer.as_ref().ok())
            .map(|it| &it.oversized_write)
            .find(|it| !it.is_empty())
            .cloned()
    });
    let remedy = "give all members the --max-request-bytes and --max-txn-ops of the source cluster";
    to_condition(CutoverCheck::RequestSize, cause, remedy)
}
