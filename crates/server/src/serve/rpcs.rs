//! One row per RPC: who may call it, which members serve it and when, and the function that handles it.

use std::collections::HashMap;
use std::sync::Arc;

use kvd_state::auth::Rule;
use kvd_telemetry::metrics::Metrics;

use super::head::{On, Rpc, When};
use super::{streams, unary};
use crate::services::concurrency::{election, lock};
use crate::services::{
    auth, cluster, downgrade, health, kv, lease, maintenance, operations, quota, rate_limit, relay,
    snapshot, watch,
};

/// RPCs by path, with their handlers.
type Table<H> = HashMap<&'static str, (Arc<Rpc>, Arc<H>)>;

pub(super) struct Rpcs {
    pub(super) unary: Table<unary::Handler>,
    pub(super) streams: Table<streams::Handler>,
}

macro_rules! rpcs {
    ($($service:literal {
        $($table:ident::$kind:ident $method:literal $rule:ident $on:ident $when:ident $function:path;)*
    })*) => {
        impl Rpcs {
            /// Builds the lookup tables, attaching each RPC's counters from `metrics`.
            pub(super) fn new(metrics: &Metrics) -> Rpcs {
                let mut rpcs = Rpcs { unary: Table::new(), streams: Table::new() };
                $($(
                    let path = concat!("/", $service, "/", $method);
                    let counters =
                        metrics.rpc_counters(path).expect("a test compares the rows with the metrics");
                    let rpc = Rpc {
                        path,
                        rule: Rule::$rule,
                        on: On::$on,
                        when: When::$when,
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
        unary::range_handler "Range" User All Agreed kv::range;
        streams::of_one "RangeStream" User Voters Agreed kv::range_stream;
        unary::handler "Put" User Voters Agreed kv::put;
        unary::handler "DeleteRange" User Voters Agreed kv::delete_range;
        unary::handler "Txn" User Voters Agreed kv::txn;
        unary::handler "Compact" Admin Voters Agreed kv::compact;
    }
    "etcdserverpb.Watch" {
        streams::of_many "Watch" Messages Voters Agreed watch::watch;
    }
    "etcdserverpb.Lease" {
        unary::handler "LeaseGrant" User Voters Always lease::grant;
        unary::handler "LeaseRevoke" User Voters Always lease::revoke;
        streams::of_many "LeaseKeepAlive" Messages Voters Always lease::keep_alive;
        unary::handler "LeaseTimeToLive" User Voters Always lease::time_to_live;
        unary::handler "LeaseLeases" User Voters Always lease::leases;
    }
    "etcdserverpb.Cluster" {
        unary::handler "MemberList" User Voters Always cluster::list;
        unary::handler "MemberAdd" Admin Voters Always cluster::add;
        unary::handler "MemberRemove" Admin Voters Always cluster::remove;
        unary::handler "MemberUpdate" Admin Voters Always cluster::update;
        unary::handler "MemberPromote" Admin Voters Always cluster::promote;
    }
    "etcdserverpb.Maintenance" {
        // Health checks list alarms with a member's certificate. Only administrators may change alarms.
        unary::handler "Alarm" Identified Voters Always maintenance::alarm;
        unary::handler "Status" User All Always maintenance::status;
        unary::handler "Defragment" Admin Voters Always maintenance::defragment;
        unary::handler "Hash" Admin Voters Always maintenance::hash;
        unary::handler "HashKV" Admin Voters Always maintenance::hash_kv;
        streams::of_one "Snapshot" Admin All Agreed snapshot::snapshot;
        unary::handler "MoveLeader" Admin Voters Always maintenance::move_leader;
        unary::handler "Downgrade" Admin Voters Always downgrade::downgrade;
    }
    "etcdserverpb.Auth" {
        unary::handler "AuthEnable" Admin Voters Always auth::enable;
        unary::handler "AuthDisable" Admin Voters Always auth::disable;
        unary::handler "AuthStatus" Anyone Voters Always auth::status;
        unary::handler "Authenticate" Open Voters Always auth::authenticate;
        unary::handler "UserAdd" Admin Voters Always auth::user_add;
        // Users may read their own record and roles.
        unary::handler "UserGet" User Voters Always auth::user_get;
        unary::handler "UserList" Admin Voters Always auth::user_list;
        unary::handler "UserDelete" Admin Voters Always auth::user_delete;
        unary::handler "UserChangePassword" Admin Voters Always auth::user_change_password;
        unary::handler "UserGrantRole" Admin Voters Always auth::user_grant_role;
        unary::handler "UserRevokeRole" Admin Voters Always auth::user_revoke_role;
        unary::handler "RoleAdd" Admin Voters Always auth::role_add;
        unary::handler "RoleGet" User Voters Always auth::role_get;
        unary::handler "RoleList" Admin Voters Always auth::role_list;
        unary::handler "RoleDelete" Admin Voters Always auth::role_delete;
        unary::handler "RoleGrantPermission" Admin Voters Always auth::role_grant_permission;
        unary::handler "RoleRevokePermission" Admin Voters Always auth::role_revoke_permission;
    }
    "v3lockpb.Lock" {
        unary::handler "Lock" User Voters Agreed lock::lock;
        unary::handler "Unlock" User Voters Agreed lock::unlock;
    }
    "v3electionpb.Election" {
        unary::handler "Campaign" User Voters Agreed election::campaign;
        unary::handler "Proclaim" User Voters Agreed election::proclaim;
        unary::handler "Leader" User Voters Agreed election::leader;
        streams::of_one "Observe" User Voters Agreed election::observe;
        unary::handler "Resign" User Voters Agreed election::resign;
    }
    "kvdpb.Operations" {
        unary::handler "Times" User All Always operations::times;
        unary::handler "Busiest" Admin All Always operations::busiest;
        unary::handler "Metrics" User All Always operations::metrics;
        unary::handler "Conditions" User All Always operations::conditions;
        unary::handler "Inspect" User All Always relay::inspect;
        unary::handler "Relay" Admin All Always relay::relay;
        unary::handler "Backup" User All Always operations::backup;
        unary::handler "Follow" AdminIfKnown Voters Always operations::follow;
        unary::handler "BackupNow" Admin Voters Always operations::backup_now;
        unary::handler "VerifyBackup" Admin Voters Always operations::verify_backup;
        unary::handler "CheckFollow" Admin Voters Always operations::check_follow;
        unary::handler "TakeOver" Admin Voters Always operations::take_over;
        unary::handler "GiveBack" Admin Voters Always operations::give_back;
        unary::handler "FinishFollow" Admin Voters Always operations::finish_follow;
        unary::handler "SetQuota" Admin Voters Always quota::set;
        unary::handler "DeleteQuota" Admin Voters Always quota::delete;
        unary::handler "ListQuotas" User All Always quota::list;
        unary::handler "SetRateLimit" Admin Voters Always rate_limit::set;
        unary::handler "DeleteRateLimit" Admin Voters Always rate_limit::delete;
        unary::handler "ListRateLimits" Admin All Always rate_limit::list;
        unary::handler "Upgrade" User Voters Always operations::upgrade;
        unary::handler "FinalizeUpgrade" Admin Voters Always operations::finalize_upgrade;
        unary::handler "CountFolders" User Voters Agreed kv::folders::count;
        unary::handler "ListLevel" User Voters Agreed kv::folders::list_level;
        unary::handler "View" User All Always operations::view;
    }
    // Public, because health checks reveal nothing and probes have no credentials.
    "grpc.health.v1.Health" {
        unary::handler "Check" Public All Always health::check;
        unary::handler "List" Public All Always health::list;
        streams::of_one "Watch" Public All Always health::watch;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;
    use kvd_telemetry::metrics::DetailLevel;

    #[test]
    fn every_rpc_has_a_row_and_every_row_an_rpc() {
        let rows = Rpcs::new(&Metrics::new(DetailLevel::Basic, "3.7.1"));
        let mut rpcs = [BTreeSet::new(), BTreeSet::new()];
        for descriptors in [kvd_api::ETCD_PROTO_DESCRIPTORS, kvd_api::HEALTH_AND_KVD_DESCRIPTORS] {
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
