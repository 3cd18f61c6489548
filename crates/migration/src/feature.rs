//! Connects the migration to the member: as an [`Upstream`] for requests, and as a [`Reporter`] for health
//! and metrics.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::follow::millis;
use kvd_api::health::{Condition, ConditionName};
use kvd_api::pb::etcdserverpb::TxnRequest;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdpeerpb::StandingReply;
use kvd_base::escape;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::health::Reporter;
use kvd_member::replica::upstream::{ChangedBy, Freshness, Routed, Upstream};
use kvd_mvcc::Store;
use kvd_state::apply::{Following, Owner, Reply};
use kvd_state::auth::Caller;
use kvd_state::error::{Error, Result, StartError};
use kvd_state::leases::TimeToLive;
use tokio::time::timeout;

use crate::copy::users;
use crate::forwarding::local_state::LocalState;
use crate::forwarding::{leases, reads, tokens, user_changes, writes};
use crate::source::SourceCluster;
use crate::{checks, divergence, fence, guard, held_leases, replacement};

/// Name of the health condition.
const CONDITION_NAME: ConditionName = ConditionName::Migration;
/// The advice that is shown when the migration's health condition fails.
const REMEDY: &str = "`kvctl follow status` shows the reason.";
/// Reported if `--follow` was removed from a member before the migration was finished.
const UNGUARDED_FENCE_MESSAGE: &str = "a member runs without --follow and cannot check the fence of the source cluster: \
                             stop the old members, and run kvctl follow finish";

/// One member's view of a live migration: its connections to the source cluster, and the migration's state.
pub struct Migration {
    /// The member that holds the copy.
    pub member: Arc<MemberContext>,
    /// The migration state that all members share through the Raft log.
    pub following: Arc<Following>,
    /// `None` without `--follow`.
    pub(crate) source: Option<SourceCluster>,
    pub(crate) local_state: Arc<LocalState>,
}

impl Migration {
    /// Creates the migration state of `member`. `source` is `None` if no source cluster is configured.
    pub fn new(
        member: Arc<MemberContext>,
        following: Arc<Following>,
        source: Option<SourceCluster>,
    ) -> Migration {
        if let Some(source) = &source {
            source.identity.bind(following.subscribe());
        }
        Migration { member, following, source, local_state: Arc::default() }
    }

    /// Returns the source cluster.
    ///
    /// Fails with [`WireError::FollowIsMissing`] if this member runs without `--follow`.
    pub(crate) fn source(&self) -> Result<&SourceCluster> {
        self.source.as_ref().ok_or_else(|| WireError::FollowIsMissing.into())
    }

    /// Returns the reason why the copy is wrong or stuck, or why writes are lost. It is empty if there is
    /// none.
    fn describe_problem(&self) -> String {
        // A finished migration has no problems. Check that first, because a leader that is waiting for the
        // stopped source may take a long time to clear its last error.
        if self.following.state().is_finished {
            return String::new();
        }
        let lost_writes_warning = guard::lost_writes_warning(self).unwrap_or_default();
        let blocker = self.local_state.blocker.lock().clone();
        let lockout_message = (self.source_owns_data() && users::is_locked(self)).then(|| {
            format!(
                "clients are refused until the users and roles are copied, which needs an account with \
                 the role root on the source cluster \
                 (--follow-user and --follow-password-file, or --follow-cert). If the source \
                 cluster is lost, {}",
                users::recovery_advice(self)
            )
        });
        // Report only the most serious problem.
        let mut reasons = divergence::detected(self)
            .into_iter()
            .chain(lockout_message)
            .chain(replacement::detected(self))
            .chain(
                self.is_source_replaced()
                    .then(|| format!("{blocker}. {}, {}", replacement::ADVICE, divergence::REMEDY)),
            )
            .chain(fence::check_no_foreign(self).err().map(|error| error.to_string()))
            .chain([lost_writes_warning, blocker])
            .chain(self.cannot_guard_fence().then(|| UNGUARDED_FENCE_MESSAGE.to_owned()));
        reasons.find(|reason| !reason.is_empty()).unwrap_or_default()
    }

    /// Returns true if the leader cannot update the completed copy because no `--follow` endpoint belongs to
    /// the source cluster. Only the leader detects this.
    fn is_source_replaced(&self) -> bool {
        self.following.owner() == (Owner::Source { has_copy: true })
            && !self.local_state.blocker.lock().is_empty()
            && self.source.as_ref().is_some_and(|source| source.check_endpoints().is_err())
    }

    /// Returns a failing health condition if the source cluster had a NOSPACE alarm at the last check, or a
    /// CORRUPT alarm that this migration did not raise. Returns `None` after the cutover or a divergence.
    pub(crate) fn source_alarm(&self) -> Option<Condition> {
        if !self.source_owns_data() || divergence::detected(self).is_some() {
            return None;
        }
        let source = self.source.as_ref()?;
        let alarm = if self.local_state.has_foreign_fence.load(Ordering::Relaxed) {
            "CORRUPT"
        } else if self.local_state.is_source_full.load(Ordering::Relaxed) {
            "NOSPACE"
        } else {
            return None;
        };
        let endpoints = source.client.endpoints().map(kvd_base::secret::hide_credentials_in);
        let endpoints = escape::shell_word(Vec::from_iter(endpoints).join(","));
        Some(Condition::bad(
            CONDITION_NAME,
            format!("the source cluster has the alarm {alarm}, so puts fail"),
            format!(
                "Alarm and defragmentation commands are not forwarded to the source cluster: run `kvctl \
                 --endpoints={endpoints} doctor`, and follow its advice there."
            ),
        ))
    }

    /// Returns true if the source cluster must still be kept fenced, but this member cannot contact it
    /// because it runs without `--follow`.
    fn cannot_guard_fence(&self) -> bool {
        self.source.is_none() && held_leases::guarded_since(self).is_some()
    }

    /// Returns a message for each `--follow` endpoint that is being skipped, with the reason. Empty after the
    /// cutover.
    pub(crate) fn skipped_endpoints(&self) -> Vec<String> {
        match &self.source {
            Some(source) if self.source_owns_data() => source.identity.skipped_endpoints(),
            _ => Vec::new(),
        }
    }

    /// Describes the source's largest write if it exceeds this member's limits. Returns an empty string
    /// otherwise.
    fn oversized_write(&self) -> String {
        let config = &self.member.config;
        let local_state = &self.local_state;
        let size_checks = [
            (&local_state.largest_write, "bytes", config.request_bytes_max),
            (&local_state.largest_txn, "keys", config.txn_ops_max),
        ];
        let description = size_checks.into_iter().find_map(|(largest, unit, limit)| {
            let (size, prefix) = &*largest.lock();
            let name = &config.name;
let prefix = escape::line(prefix);
            (*size > limit).then(|| format!(
                "the source cluster has accepted a write of {size} {unit} to {prefix}, which would be too large \
                 for the limit of {limit} on member {name}"
            ))
        });
        description.unwrap_or_default()
    }

    /// Refuses a request that needs the store while the copy is incomplete.
    ///
    /// Fails with [`WireError::StillCopying`].
    pub fn check_has_copy(&self) -> Result<(), WireError> {
        match self.following.owner() {
            Owner::Source { has_copy: false } => Err(WireError::StillCopying),
            Owner::Source { has_copy: true } | Owner::HereUnchanged | Owner::Here => Ok(()),
        }
    }
}

impl Upstream for Migration {
    fn source_owns_data(&self) -> bool {
        self.following.owner().is_source()
    }

    fn is_copied(&self) -> bool {
        self.following.is_complete()
    }

    fn forwarded_renewals(&self) -> HashMap<i64, u64> {
        self.local_state.forwarded_renewals()
    }

    fn check_users_known(&self) -> Result<()> {
        users::check_known(self)
    }

    fn check_can_serve(&self) -> BoxFuture<'_, Result<()>> {
        // A read-only standby must stay ready when its source cluster is lost, so do not contact the source.
        if self.source.as_ref().is_none_or(|source| source.is_read_only) {
            return Box::pin(async {
                self.wait_readable(Freshness::Complete).await?;
                fence::check_no_foreign(self)
            });
        }
        Box::pin(async {
            // Time out before the health probe does, so that the response can state the cause.
            let limit = self.member.config.request_timeout() / 2;
            timeout(limit, reads::catch_up(self)).await.unwrap_or(Err(Error::Unavailable(
                "kvd: the source cluster does not answer, or the copy is far behind: see kvctl follow status",
            )))
        })
    }

    fn write(&self, caller: Option<Caller>, request: Request) -> BoxFuture<'_, Result<Reply>> {
        writes::write(self, caller, request).boxed()
    }

    fn wait_readable(&self, freshness: Freshness) -> BoxFuture<'_, Result<()>> {
        match freshness {
            Freshness::Complete => async {
                self.check_has_copy()?;
                divergence::check(self)
            }
            .boxed(),
            Freshness::Serializable => reads::wait_for_own_writes(self).boxed(),
            Freshness::Linearizable => reads::catch_up(self).boxed(),
        }
    }

    fn authorize_reads<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        reads: TxnRequest,
    ) -> BoxFuture<'a, Result<()>> {
        tokens::check_reads(self, caller, reads)
    }

    fn authorize_renewal<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        id: i64,
    ) -> BoxFuture<'a, Result<()>> {
        leases::check_renewal(self, caller, id).boxed()
    }

    fn renew(&self, id: i64) -> BoxFuture<'_, Result<Routed<Option<i64>>>> {
        leases::renew(self, id).boxed()
    }

    fn time_to_live(&self, id: i64, keys: bool) -> BoxFuture<'_, Result<Routed<TimeToLive>>> {
        leases::time_to_live(self, id, keys).boxed()
    }

    fn lease_time_left(&self, id: i64) -> BoxFuture<'_, Option<Duration>> {
        held_leases::time_left(self, id).boxed()
    }

    fn leases(&self) -> BoxFuture<'_, Result<Routed<Vec<i64>>>> {
        leases::leases(self).boxed()
    }

    fn log_in<'a>(
        &'a self,
        name: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Result<Routed<String>>> {
        tokens::log_in(self, name, password).boxed()
    }

    fn change_users<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<ChangedBy>> {
        user_changes::change_users(self, caller, request)
    }

    fn wait_for_users(&self) -> BoxFuture<'_, ()> {
        users::wait_for_users(self)
    }
}

impl Reporter for Migration {
    fn conditions(&self) -> Vec<Condition> {
        let name = &self.member.config.name;
        let condition = if !self.describe_problem().is_empty() {
            let cause = if self.source_owns_data() || guard::lost_writes_warning(self).is_some() {
                format!(
                    "{name} cannot copy the source cluster (--follow) to this one, or the two differ"
                )
            } else {
                format!("{name} cannot make sure that only this cluster accepts writes")
            };
            Condition::bad(CONDITION_NAME, cause, REMEDY)
        } else if !self.source_owns_data() {
            return Vec::new();
        } else if let Some(alarm) = self.source_alarm() {
            return vec![alarm];
        } else if let Some(skipped) = self.skipped_endpoints().first() {
            let cause = format!("{name} skips an endpoint: {skipped}");
            Condition::bad(
                CONDITION_NAME,
                cause,
                format!("At the next restart, {}.", checks::CORRECT_FOLLOW_REMEDY),
            )
        } else if self.source.is_none() {
            let cause =
                format!("{name} runs without --follow, but its cluster follows another one");
            Condition::bad(
                CONDITION_NAME,
                cause,
                "Start this member with the same --follow… flags as the other members.",
            )
        } else if self.check_has_copy().is_err() {
            Condition::unknown(CONDITION_NAME, "the copy of the source cluster is incomplete")
        } else if !self.member.raft.is_leader() {
            Condition::unknown(
                CONDITION_NAME,
                "only the leader copies the source cluster, so only it can tell whether copying works",
            )
        } else {
            Condition::good(CONDITION_NAME)
        };
        [condition].into_iter().chain(self.source_alarm()).collect()
    }

    fn collect_metrics(&self) {
        let has_trouble = !self.describe_problem().is_empty()
            || !self.skipped_endpoints().is_empty()
            || self.source_alarm().is_some();
        self.member.metrics.follow_trouble.set(has_trouble.into());
    }

    fn add_status(&self, reply: &mut StandingReply) {
        // Needed for 0.11.0, which otherwise refuses to begin a migration.
        reply.can_follow = true;
        // Read the in-flight writes before the forwarded revisions. In the opposite order, a write that
        // completes between the two reads would be missing from both.
        let oldest_write_age = self.local_state.oldest_in_flight_age();
        reply.unanswered_ms = oldest_write_age.map_or(0, millis);
        reply.oversized_write = self.oversized_write();
        // Needed for 0.11.0, which reads this count.
        reply.passed_on = self.local_state.forwarded_write_count.load(Ordering::Relaxed);
        reply.forwarded_revisions = self.local_state.forwarded_revisions();
        reply.follow_trouble = self.describe_problem();
        reply.needs_old_cluster = self.source_owns_data() || oldest_write_age.is_some();
    }
}

/// Loads the replicated migration state, and checks that it is consistent with `--follow`. Logs if the flag
/// has no effect.
///
/// Fails with [`StartError::Config`] if `--follow` is set, but the store already contains data that no
/// migration copied.
pub fn restore_state(has_source: bool, store: &Store) -> Result<Arc<Following>> {
    let following = Following::restore(store, has_source)?;
    let state = following.state();
    match (has_source, state.phase()) {
        (true, Phase::None) if store.current_revision() > 1 => {
            return Err(StartError::Config(
                "--follow: this member has data of its own. A cluster that follows another one must start \
                 with new data directories: use another --data-dir, or remove the flag"
                    .to_owned(),
            ).into());
        }
        (true, Phase::Open) => {
            let revision = state.revision;
            tracing::info!(revision, "--follow has no effect: this cluster has taken over");
        }
        (false, _) if following.owner().is_source() => tracing::warn!(
            "this cluster follows another one, and this member was started without --follow: it refuses \
             most requests"
        ),
        _ => {}
    }
    Ok(Arc::new(following))
}
