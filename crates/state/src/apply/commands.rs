//! The command table: one row per kind of log command, with every rule that a member applies to it.
//!
//! | Column | Meaning |
//! |---|---|
//! | `name` | etcd's name for it in metrics and logs |
//! | `level` | the protocol level that all members need before it is proposed |
//! | `scope` | the part of the state that it changes: see [`Scope`] |
//! | `timed` | true if it carries the proposer's time for its revision |
//! | `cost` | the bytes that it may add to the store. With 0, it is accepted by a full store |
//! | `small` | true if its [`Workload`] is small. Others are applied off the consensus thread |
//! | `permit` | the caller's permission while authentication is on, checked at admission and at apply |
//! | `apply` | the change |
//!
//! No column has a default, and every generated function matches exhaustively, so a new command in
//! `command.proto` does not compile until its row is complete.

use std::time::Duration;

use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::alarm_request::AlarmAction;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_mvcc::Store;
use kvd_raft::Committed;
use kvd_telemetry::metrics::OutcomeHistograms;

use super::applier::ApplierParts;
use super::deferred::Reads;
use super::outcome::{Applied, Failure, Outcome};
use super::size::Workload;
use super::{
    auth, backup, cluster, downgrade, follow, kv, lease, protocol, quotas, rate_limit, tokens, txn,
    v2,
};
use crate::auth::simple::Digest;
use crate::auth::{Caller, LeaseKeys, Verdict, View};
use crate::leases::Leases;
use crate::quota;

/// The part of the state that a command changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Keys or leases, through etcd's API. During a migration the request can be forwarded to the source
    /// cluster.
    Data,
    /// Keys or leases, through a command that a migration cannot forward to its source cluster, such as a
    /// lease expiry.
    LocalData,
    Users,
    /// Cluster metadata rather than keys or leases. Alarms and migrations never block such commands.
    Cluster,
}

impl Scope {
    /// Returns true if the command changes keys or leases, in which case a CORRUPT alarm blocks it.
    pub(crate) fn is_data(self) -> bool {
        matches!(self, Scope::Data | Scope::LocalData)
    }
}

/// The fixed properties of one kind of command, which do not depend on the message's contents.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    kind: Kind,
    pub name: &'static str,
    /// The protocol level (kvd's feature version) that all members must support before the command may be
    /// proposed.
    pub level: u32,
    pub scope: Scope,
    /// True if the proposing member attaches its wall-clock time to the command. That time is stored as the
    /// timestamp of the revision that the command creates.
    pub is_timed: bool,
}

/// Takes a table with one row per kind of Raft command, and generates one function per rule: `row`, `cost`,
/// `is_small`, `permit` and `apply`. The leading `|...|` list names the variables that the rows may use.
macro_rules! commands {
    (
        |$message:ident, $view:ident, $caller:ident, $writer:ident, $store:ident, $leases:ident,
         $state:ident, $entry:ident, $reads:ident, $work:ident|
        $($command:ident {
            name: $name:literal, level: $level:literal, scope: $scope:ident, timed: $timed:literal,
            cost: $cost:expr, small: $small:expr, permit: $permit:expr, apply: $apply:expr,
        })*
    ) => {
        #[derive(Clone, Copy, Debug)]
        enum Kind { $($command,)* }

        const ROWS: &[Row] = &[$(Row {
            kind: Kind::$command, name: $name, level: $level, scope: Scope::$scope, is_timed: $timed,
        },)*];

        /// Looks up the properties that all commands of this kind share, such as the name used in metrics.
        pub fn row(request: &Request) -> &'static Row {
            match request { $(Request::$command(_) => &ROWS[Kind::$command as usize],)* }
        }

        /// Estimates how many bytes a command may add to the store, for the space quota.
        #[allow(unused_variables, reason = "not every command uses every parameter")]
        pub fn cost(request: &Request) -> u64 {
            match request { $(Request::$command($message) => $cost,)* }
        }

        /// Adds the keys and bytes that the command touches to `work`. Returns true if they are few enough to
        /// handle without moving to another thread.
        #[allow(unused_variables, reason = "not every command uses every parameter")]
        pub fn is_small(
            $store: &Store,
            $leases: &Leases,
            request: &Request,
            $work: &mut Workload,
        ) -> bool {
            match request { $(Request::$command($message) => $small,)* }
        }

        /// Checks that the caller has permission for a command. The member's own commands have no caller.
        #[allow(unused_variables, reason = "not every command uses every parameter")]
        pub fn permit(
            $view: &View,
            $leases: &impl LeaseKeys,
            request: &Request,
            $caller: Option<&Caller>,
        ) -> Verdict {
            match request { $(Request::$command($message) => $permit,)* }
        }

        /// Applies a command that has passed the alarm, permission and migration checks.
        #[allow(unused_variables, reason = "not every command uses every parameter")]
        pub(super) fn apply(
            $state: &mut ApplierParts,
            request: Request,
            $entry: &Committed,
            $reads: Reads,
        ) -> Outcome<Applied> {
            let $writer = &mut $state.writer;
            let $store = &$state.store;
            let $leases = &*$state.leases;
            match request { $(Request::$command($message) => $apply,)* }
        }
    };
}

commands! {
    |message, view, caller, writer, store, leases, state, entry, reads, work|

    Put {
        name: "Put", level: 0, scope: Data, timed: true,
        cost: quota::put_cost(message), small: work.put(store, message),
        permit: view.put(caller, message, leases),
        apply: {
            let prev_kv = message.prev_kv && reads != Reads::Never;
            kv::put(writer, store, leases, &state.metrics, PutRequest { prev_kv, ..message })
        },
    }
    DeleteRange {
        name: "DeleteRange", level: 0, scope: Data, timed: true,
        cost: 0, small: work.delete(store, message),
        permit: view.delete_range(caller, message),
        apply: kv::delete_range(writer, leases, message, reads),
    }
    Txn {
        name: "Txn", level: 0, scope: Data, timed: true,
        cost: quota::txn_cost(message), small: work.txn(store, message),
        permit: view.txn(caller, message, leases),
        apply: txn::txn(writer, store, leases, &state.metrics, message, reads),
    }
    Compaction {
        name: "Compaction", level: 0, scope: Data, timed: false,
        cost: 0, small: !store.is_metered(), permit: admin_or_member(view, caller),
        apply: kv::compact(writer, store, &message),
    }

    LeaseGrant {
        name: "LeaseGrant", level: 0, scope: Data, timed: false,
        cost: quota::LEASE_COST, small: true, permit: Ok(()),
        apply: lease::grant(writer, leases, &message),
    }
    LeaseRevoke {
        name: "LeaseRevoke", level: 0, scope: Data, timed: true,
        cost: 0, small: work.lease(leases, message.id),
        permit: view.lease(caller, message.id, leases),
        apply: lease::revoke(writer, leases, message.id),
    }
    LeaseExpire {
        name: "LeaseRevoke", level: 0, scope: LocalData, timed: true,
        cost: 0, small: work.lease(leases, message.id), permit: Ok(()),
        apply: lease::expire(writer, leases, &state.metrics, &message, entry.term),
    }
    LeaseCheckpoint {
        name: "LeaseCheckpoint", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: lease::checkpoint(writer, leases, &message, entry.term),
    }

    Alarm {
        name: "Alarm", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true,
        permit: match message.action() {
            AlarmAction::Get => Ok(()),
            AlarmAction::Activate | AlarmAction::Deactivate => admin_or_member(view, caller),
        },
        apply: Ok(Applied::Alarm(state.alarms.apply(writer, &message))),
    }
    PublishMember {
        name: "ClusterMemberAttrSet", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: cluster::publish(writer, store, message).map_err(Failure::fault),
    }
    SetClusterVersion {
        name: "ClusterVersionSet", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: match &message.backup {
            // Backup progress is sent in a `SetClusterVersion` command. Older members ignore the `backup`
            // field and just set the cluster version, which the command also carries.
            Some(next) => backup::set(writer, store, next),
            None => Ok(cluster::set_version(writer, message.version)),
        },
    }
    // This command raises the cluster's protocol level (the feature version that all members support), so it
    // cannot require a level itself. Its proposer first asks every member whether it supports the new level.
    SetProtocolLevel {
        name: "ProtocolLevelSet", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: protocol::set(writer, store, &message),
    }
    DowngradeInfoSet {
        name: "DowngradeInfoSet", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: downgrade::set(writer, message).map_err(Failure::fault),
    }

    Authenticate {
        name: "Authenticate", level: 0, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: tokens::authenticate(writer, store, &state.auth, message, entry.index),
    }
    UseTokens {
        name: "TokensUse", level: 7, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: Ok(tokens::note_use(&state.auth, &message)),
    }
    ExpireTokens {
        name: "TokensExpire", level: 7, scope: Cluster, timed: false,
        cost: 0, small: message.digests.len() <= tokens::FEW * size_of::<Digest>(), permit: Ok(()),
        apply: tokens::expire(writer, &state.auth, &message, entry.term),
    }
    AuthEnable {
        name: "AuthEnable", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::enable(writer, &state.auth),
    }
    AuthDisable {
        name: "AuthDisable", level: 0, scope: Users, timed: false,
        cost: 0, small: tokens::are_few(store), permit: view.admin(caller),
        apply: auth::disable(writer, &state.auth),
    }
    AuthUserAdd {
        name: "AuthUserAdd", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::user_add(writer, &state.auth, message),
    }
    AuthUserDelete {
        name: "AuthUserDelete", level: 0, scope: Users, timed: false,
        cost: 0, small: tokens::are_few(store), permit: view.admin(caller),
        apply: auth::user_delete(writer, &state.auth, &message.name),
    }
    AuthUserChangePassword {
        name: "AuthUserChangePassword", level: 0, scope: Users, timed: false,
        cost: 0, small: tokens::are_few(store), permit: view.admin(caller),
        apply: auth::change_password(writer, &state.auth, &message),
    }
    AuthUserGrantRole {
        name: "AuthUserGrantRole", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::user_grant_role(writer, &state.auth, message),
    }
    AuthUserRevokeRole {
        name: "AuthUserRevokeRole", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::user_revoke_role(writer, &state.auth, &message),
    }
    AuthRoleAdd {
        name: "AuthRoleAdd", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::role_add(writer, &state.auth, message.name),
    }
    AuthRoleDelete {
        name: "AuthRoleDelete", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::role_delete(writer, &state.auth, &message.role),
    }
    AuthRoleGrantPermission {
        name: "AuthRoleGrantPermission", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::role_grant_permission(writer, &state.auth, message),
    }
    AuthRoleRevokePermission {
        name: "AuthRoleRevokePermission", level: 0, scope: Users, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: auth::role_revoke_permission(writer, &state.auth, &message),
    }

    V2 {
        name: "V2", level: 0, scope: LocalData, timed: true,
        cost: quota::v2_cost(message), small: v2::is_small(store, message, work),
        permit: view.admin(caller),
        apply: v2::apply_counted(writer, leases, &state.metrics, message),
    }
    Follow {
        name: "Follow", level: 0, scope: Cluster, timed: true,
        cost: 0, small: follow::is_small(message), permit: Ok(()),
        apply: state.following.apply(writer, store, leases, &state.auth, message),
    }
    AmendFollowState {
        name: "FollowStateAmend", level: 1, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: Ok(state.following.amend(writer, message)),
    }
    CopyLeases {
        name: "LeasesCopy", level: 2, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: Ok(state.following.copy_leases(writer, &message)),
    }
    SetBackupState {
        name: "BackupStateSet", level: 1, scope: Cluster, timed: false,
        cost: 0, small: true, permit: Ok(()),
        apply: backup::set(writer, store, &message),
    }

    CountPrefix {
        name: "PrefixCount", level: 3, scope: Cluster, timed: false,
        cost: 0, small: false, permit: view.admin(caller),
        apply: Ok(quotas::count(writer, &message.prefix)),
    }
    SetQuota {
        name: "QuotaSet", level: 3, scope: Cluster, timed: false,
        cost: 0, small: store.usage(&message.prefix).is_some(), permit: view.admin(caller),
        apply: Ok(quotas::set(writer, store, message)),
    }
    DeleteQuota {
        name: "QuotaDelete", level: 3, scope: Cluster, timed: false,
        cost: 0, small: false, permit: view.admin(caller),
        apply: Ok(quotas::delete(writer, store, &message.prefix)),
    }
    SetRateLimit {
        name: "RateLimitSet", level: 3, scope: Cluster, timed: false,
        cost: 0, small: true, permit: view.admin(caller),
        apply: rate_limit::change(writer, store, &state.rate_limits, &message),
    }
}

/// Permits administrators, and commands without a caller, which the member proposes on its own behalf.
fn admin_or_member(view: &View, caller: Option<&Caller>) -> Verdict {
    caller.map_or(Ok(()), |_| view.admin(caller))
}

/// Histograms of the time taken to apply commands, one for each kind of command.
pub struct Durations([OutcomeHistograms; ROWS.len()]);

impl Durations {
    /// Creates the histograms by calling `outcomes` with each command's name.
    pub fn new(outcomes: impl Fn(&'static str) -> OutcomeHistograms) -> Durations {
        Durations(std::array::from_fn(|kind| outcomes(ROWS[kind].name)))
    }

    pub fn observe(&self, row: &Row, ok: bool, took: Duration) {
        self.0[row.kind as usize].observe(ok, took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_version_supports_the_level_of_every_command() {
        for row in ROWS {
            assert!(row.level <= kvd_api::PROTOCOL_LEVEL, "{row:?}");
        }
    }
}
