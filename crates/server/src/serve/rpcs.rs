//! One row for each RPC: who may call it, if learners answer it, and the function that does.

use std::collections::HashMap;
use std::sync::Arc;

use super::head::{On, Rpc};
use super::{streams, unary};
use crate::services::concurrency::{election, lock};
use crate::services::{
    auth, cluster, downgrade, health, kv, lease, maintenance, operations, quota, rate_limit, relay,
    snapshot, watch,
};
use crate::state::auth::Rule;
use crate::telemetry::metrics::Metrics;

/// RPCs by path, with their handlers.
type Table<H> = HashMap<&'static str, (Arc<Rpc>, Arc<H>)>;

/// All RPCs of the client port.
pub(super) struct Rpcs {
    pub(super) unary: Table<unary::Handler>,
    pub(super) streams: Table<streams::Handler>,
}

macro_rules! rpcs {
    ($($service:literal {
        $($table:ident::$kind:ident $method:literal $rule:ident $on:ident $function:path;)*
    })*) => {
        impl Rpcs {
            /// Makes the rows. `metrics` has the counters of each RPC.
            pub(super) fn new(metrics: &Metrics) -> Rpcs {
                let mut rpcs = Rpcs { unary: Table::new(), streams: Table::new() };
                $($(
                    let path = concat!("/", $service, "/", $method);
                    let counters = metrics.rpc(path).expect("a test compares the rows with the metrics");
                    let rpc = Rpc {
                        path,
                        rule: Rule::$rule,
                        on: On::$on,
                        counters: Arc::clone(counters),
                    };
                    rpcs.$table.insert(path, (Arc::new(rpc), Arc::new($table::$kind($function))));
                )*)*
                rpcs
            }
        }
    };
}

rpcs! {
    "etcdserverpb.KV" {
        // The handler refuses linearizable ranges on a learner.
        unary::handler "Range" User All kv::range;
        streams::of_one "RangeStream" User Voters kv::range_stream;
        unary::handler "Put" User Voters kv::put;
        unary::handler "DeleteRange" User Voters kv::delete_range;
        unary::handler "Txn" User Voters kv::txn;
        unary::handler "Compact" Admin Voters kv::compact;
    }
    "etcdserverpb.Watch" {
        streams::of_many "Watch" Messages Voters watch::watch;
    }
    "etcdserverpb.Lease" {
        unary::handler "LeaseGrant" User Voters lease::grant;
        unary::handler "LeaseRevoke" User Voters lease::revoke;
        streams::of_many "LeaseKeepAlive" Messages Voters lease::keep_alive;
        unary::handler "LeaseTimeToLive" User Voters lease::time_to_live;
        unary::handler "LeaseLeases" User Voters lease::leases;
    }
    "etcdserverpb.Cluster" {
        unary::handler "MemberList" User Voters cluster::list;
        unary::handler "MemberAdd" Admin Voters cluster::add;
        unary::handler "MemberRemove" Admin Voters cluster::remove;
        unary::handler "MemberUpdate" Admin Voters cluster::update;
        unary::handler "MemberPromote" Admin Voters cluster::promote;
    }
    "etcdserverpb.Maintenance" {
        // Users may list alarms. The handler lets only administrators change them.
        unary::handler "Alarm" User Voters maintenance::alarm;
        unary::handler "Status" User All maintenance::status;
        unary::handler "Defragment" Admin Voters maintenance::defragment;
        unary::handler "Hash" Admin Voters maintenance::hash;
        unary::handler "HashKV" Admin Voters maintenance::hash_kv;
        streams::of_one "Snapshot" Admin All snapshot::snapshot;
        unary::handler "MoveLeader" Admin Voters maintenance::move_leader;
        unary::handler "Downgrade" Admin Voters downgrade::downgrade;
    }
    "etcdserverpb.Auth" {
        unary::handler "AuthEnable" Admin Voters auth::enable;
        unary::handler "AuthDisable" Admin Voters auth::disable;
        unary::handler "AuthStatus" Anyone Voters auth::status;
        unary::handler "Authenticate" Open Voters auth::authenticate;
        unary::handler "UserAdd" Admin Voters auth::user_add;
        // Users may read their own record and roles.
        unary::handler "UserGet" User Voters auth::user_get;
        unary::handler "UserList" Admin Voters auth::user_list;
        unary::handler "UserDelete" Admin Voters auth::user_delete;
        unary::handler "UserChangePassword" Admin Voters auth::user_change_password;
        unary::handler "UserGrantRole" Admin Voters auth::user_grant_role;
        unary::handler "UserRevokeRole" Admin Voters auth::user_revoke_role;
        unary::handler "RoleAdd" Admin Voters auth::role_add;
        unary::handler "RoleGet" User Voters auth::role_get;
        unary::handler "RoleList" Admin Voters auth::role_list;
        unary::handler "RoleDelete" Admin Voters auth::role_delete;
        unary::handler "RoleGrantPermission" Admin Voters auth::role_grant_permission;
        unary::handler "RoleRevokePermission" Admin Voters auth::role_revoke_permission;
    }
    "v3lockpb.Lock" {
        unary::handler "Lock" User Voters lock::lock;
        unary::handler "Unlock" User Voters lock::unlock;
    }
    "v3electionpb.Election" {
        unary::handler "Campaign" User Voters election::campaign;
        unary::handler "Proclaim" User Voters election::proclaim;
        unary::handler "Leader" User Voters election::leader;
        streams::of_one "Observe" User Voters election::observe;
        unary::handler "Resign" User Voters election::resign;
    }
    "kvdpb.Operations" {
        unary::handler "Times" User All operations::times;
        unary::handler "Busiest" Admin All operations::busiest;
        unary::handler "Metrics" User All operations::metrics;
        unary::handler "Conditions" User All operations::conditions;
        unary::handler "Inspect" User All relay::inspect;
        unary::handler "Relay" Admin All relay::relay;
        unary::handler "Backup" User All operations::backup;
        unary::handler "Follow" AdminIfKnown Voters operations::follow;
        unary::handler "BackupNow" Admin Voters operations::backup_now;
        unary::handler "VerifyBackup" Admin Voters operations::verify_backup;
        unary::handler "CheckFollow" Admin Voters operations::check_follow;
        unary::handler "TakeOver" Admin Voters operations::take_over;
        unary::handler "GiveBack" Admin Voters operations::give_back;
        unary::handler "FinishFollow" Admin Voters operations::finish_follow;
        unary::handler "SetQuota" Admin Voters quota::set;
        unary::handler "DeleteQuota" Admin Voters quota::delete;
        unary::handler "ListQuotas" User All quota::list;
        unary::handler "SetRateLimit" Admin Voters rate_limit::set;
        unary::handler "DeleteRateLimit" Admin Voters rate_limit::delete;
        unary::handler "ListRateLimits" Admin All rate_limit::list;
        unary::handler "Upgrade" User Voters operations::upgrade;
        unary::handler "FinalizeUpgrade" Admin Voters operations::finalize_upgrade;
    }
    // It tells no secrets, and probes have no user.
    "grpc.health.v1.Health" {
        unary::handler "Check" Public All health::check;
        unary::handler "List" Public All health::list;
        streams::of_one "Watch" Public All health::watch;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;
    use crate::telemetry::metrics::Level;

    #[test]
    fn every_rpc_has_a_row_and_every_row_an_rpc() {
        let rows = Rpcs::new(&Metrics::new(Level::Basic, "3.7.1"));
        let mut rpcs = [BTreeSet::new(), BTreeSet::new()];
        for descriptors in [kvd_api::DESCRIPTORS, kvd_api::OTHER_DESCRIPTORS] {
            let files = FileDescriptorSet::decode(descriptors).expect("descriptors decode");
            for file in &files.file {
                for service in &file.service {
                    for method in &service.method {
                        let package = file.package();
                        let service = service.name();
                        let path = format!("/{package}.{service}/{}", method.name());
                        let streams = method.client_streaming() || method.server_streaming();
                        rpcs[usize::from(streams)].insert(path);
                    }
                }
            }
        }
        let unary = rows.unary.keys().map(|path| (*path).to_owned()).collect();
        let streams = rows.streams.keys().map(|path| (*path).to_owned()).collect();
        assert_eq!(rpcs, [unary, streams]);
    }
}
