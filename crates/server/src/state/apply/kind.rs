//! The kinds of commands, and their durations.
//!
//! Source: etcd `server/etcdserver/v3_server.go`, `getRequestType`.

use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;

use crate::telemetry::metrics::Outcomes;

/// A kind of command, under etcd's name.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Put,
    DeleteRange,
    Txn,
    Compaction,
    Alarm,
    ClusterMemberAttrSet,
    ClusterVersionSet,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    DowngradeInfoSet,
    AuthEnable,
    AuthDisable,
    Authenticate,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    V2,
    Follow,
}

impl Kind {
    /// Returns the kind of a command.
    pub(crate) fn of(request: &Request) -> Kind {
        match request {
            Request::Put(_) => Kind::Put,
            Request::DeleteRange(_) => Kind::DeleteRange,
            Request::Txn(_) => Kind::Txn,
            Request::Compaction(_) => Kind::Compaction,
            Request::Alarm(_) => Kind::Alarm,
            Request::PublishMember(_) => Kind::ClusterMemberAttrSet,
            Request::SetClusterVersion(_) => Kind::ClusterVersionSet,
            Request::LeaseGrant(_) => Kind::LeaseGrant,
            Request::LeaseRevoke(_) | Request::LeaseExpire(_) => Kind::LeaseRevoke,
            Request::LeaseCheckpoint(_) => Kind::LeaseCheckpoint,
            Request::DowngradeInfoSet(_) => Kind::DowngradeInfoSet,
            Request::AuthEnable(_) => Kind::AuthEnable,
            Request::AuthDisable(_) => Kind::AuthDisable,
            Request::Authenticate(_) => Kind::Authenticate,
            Request::AuthUserAdd(_) => Kind::AuthUserAdd,
            Request::AuthUserDelete(_) => Kind::AuthUserDelete,
            Request::AuthUserChangePassword(_) => Kind::AuthUserChangePassword,
            Request::AuthUserGrantRole(_) => Kind::AuthUserGrantRole,
            Request::AuthUserRevokeRole(_) => Kind::AuthUserRevokeRole,
            Request::AuthRoleAdd(_) => Kind::AuthRoleAdd,
            Request::AuthRoleDelete(_) => Kind::AuthRoleDelete,
            Request::AuthRoleGrantPermission(_) => Kind::AuthRoleGrantPermission,
            Request::AuthRoleRevokePermission(_) => Kind::AuthRoleRevokePermission,
            Request::V2(_) => Kind::V2,
            Request::Follow(_) => Kind::Follow,
        }
    }

    /// Returns etcd's name of the kind.
    pub(crate) fn name(self) -> &'static str {
        NAMES[self as usize]
    }
}

/// Number of kinds.
const KINDS: usize = 25;

/// etcd's names, in the order of [`Kind`].
const NAMES: [&str; KINDS] = [
    "Put",
    "DeleteRange",
    "Txn",
    "Compaction",
    "Alarm",
    "ClusterMemberAttrSet",
    "ClusterVersionSet",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseCheckpoint",
    "DowngradeInfoSet",
    "AuthEnable",
    "AuthDisable",
    "Authenticate",
    "AuthUserAdd",
    "AuthUserDelete",
    "AuthUserChangePassword",
    "AuthUserGrantRole",
    "AuthUserRevokeRole",
    "AuthRoleAdd",
    "AuthRoleDelete",
    "AuthRoleGrantPermission",
    "AuthRoleRevokePermission",
    "V2",
    "Follow",
];

/// Histograms of durations, one for each [`Kind`].
pub(crate) struct Durations([Outcomes; KINDS]);

impl Durations {
    /// Makes the histograms. `outcomes` gets the name of each kind.
    pub(crate) fn new(outcomes: impl Fn(&'static str) -> Outcomes) -> Durations {
        Durations(NAMES.map(outcomes))
    }

    /// Records one duration.
    pub(crate) fn observe(&self, kind: Kind, ok: bool, took: Duration) {
        self.0[kind as usize].observe(ok, took);
    }
}
