//! The RPC for each path. There is one row per RPC.
//!
//! `KV.RangeStream` has no route in etcd either. Source: the HTTP annotations in etcd's
//! `api/etcdserverpb/rpc.proto` and in the protos of the lock and election services.

use prost_reflect::{DescriptorPool, MethodDescriptor};

/// `(path, service, method)`. All are called with POST.
pub const ROUTES: &[(&str, &str, &str)] = &[
    ("/v3/kv/range", "etcdserverpb.KV", "Range"),
    ("/v3/kv/put", "etcdserverpb.KV", "Put"),
    ("/v3/kv/deleterange", "etcdserverpb.KV", "DeleteRange"),
    ("/v3/kv/txn", "etcdserverpb.KV", "Txn"),
    ("/v3/kv/compaction", "etcdserverpb.KV", "Compact"),
    ("/v3/watch", "etcdserverpb.Watch", "Watch"),
    ("/v3/lease/grant", "etcdserverpb.Lease", "LeaseGrant"),
    ("/v3/lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("/v3/kv/lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("/v3/lease/keepalive", "etcdserverpb.Lease", "LeaseKeepAlive"),
    ("/v3/lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("/v3/kv/lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("/v3/lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("/v3/kv/lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("/v3/cluster/member/add", "etcdserverpb.Cluster", "MemberAdd"),
    ("/v3/cluster/member/remove", "etcdserverpb.Cluster", "MemberRemove"),
    ("/v3/cluster/member/update", "etcdserverpb.Cluster", "MemberUpdate"),
    ("/v3/cluster/member/list", "etcdserverpb.Cluster", "MemberList"),
    ("/v3/cluster/member/promote", "etcdserverpb.Cluster", "MemberPromote"),
    ("/v3/maintenance/alarm", "etcdserverpb.Maintenance", "Alarm"),
    ("/v3/maintenance/status", "etcdserverpb.Maintenance", "Status"),
    ("/v3/maintenance/defragment", "etcdserverpb.Maintenance", "Defragment"),
    ("/v3/maintenance/hash", "etcdserverpb.Maintenance", "Hash"),
    ("/v3/maintenance/hashkv", "etcdserverpb.Maintenance", "HashKV"),
    ("/v3/maintenance/snapshot", "etcdserverpb.Maintenance", "Snapshot"),
    ("/v3/maintenance/transfer-leadership", "etcdserverpb.Maintenance", "MoveLeader"),
    ("/v3/maintenance/downgrade", "etcdserverpb.Maintenance", "Downgrade"),
    ("/v3/auth/enable", "etcdserverpb.Auth", "AuthEnable"),
    ("/v3/auth/disable", "etcdserverpb.Auth", "AuthDisable"),
    ("/v3/auth/status", "etcdserverpb.Auth", "AuthStatus"),
    ("/v3/auth/authenticate", "etcdserverpb.Auth", "Authenticate"),
    ("/v3/auth/user/add", "etcdserverpb.Auth", "UserAdd"),
    ("/v3/auth/user/get", "etcdserverpb.Auth", "UserGet"),
    ("/v3/auth/user/list", "etcdserverpb.Auth", "UserList"),
    ("/v3/auth/user/delete", "etcdserverpb.Auth", "UserDelete"),
    ("/v3/auth/user/changepw", "etcdserverpb.Auth", "UserChangePassword"),
    ("/v3/auth/user/grant", "etcdserverpb.Auth", "UserGrantRole"),
    ("/v3/auth/user/revoke", "etcdserverpb.Auth", "UserRevokeRole"),
    ("/v3/auth/role/add", "etcdserverpb.Auth", "RoleAdd"),
    ("/v3/auth/role/get", "etcdserverpb.Auth", "RoleGet"),
    ("/v3/auth/role/list", "etcdserverpb.Auth", "RoleList"),
    ("/v3/auth/role/delete", "etcdserverpb.Auth", "RoleDelete"),
    ("/v3/auth/role/grant", "etcdserverpb.Auth", "RoleGrantPermission"),
    ("/v3/auth/role/revoke", "etcdserverpb.Auth", "RoleRevokePermission"),
    ("/v3/lock/lock", "v3lockpb.Lock", "Lock"),
    ("/v3/lock/unlock", "v3lockpb.Lock", "Unlock"),
    ("/v3/election/campaign", "v3electionpb.Election", "Campaign"),
    ("/v3/election/proclaim", "v3electionpb.Election", "Proclaim"),
    ("/v3/election/leader", "v3electionpb.Election", "Leader"),
    ("/v3/election/observe", "v3electionpb.Election", "Observe"),
    ("/v3/election/resign", "v3electionpb.Election", "Resign"),
];

/// Returns each path with the descriptor of its RPC.
pub(crate) fn rpcs() -> impl Iterator<Item = (&'static str, MethodDescriptor)> {
    let pool = DescriptorPool::decode(kvd_api::ETCD_PROTO_DESCRIPTORS)
        .expect("the descriptors come from the build of kvd-api");
    ROUTES.iter().map(move |(path, service, method)| {
        let rpc = (pool.get_service_by_name(service))
            .and_then(|service| service.methods().find(|rpc| rpc.name() == *method))
            .expect("a test compares every route with the descriptors");
        (*path, rpc)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// RPCs that have no route on purpose.
    const WITHOUT_ROUTE: [&str; 1] = ["etcdserverpb.KV/RangeStream"];

    #[test]
    fn every_rpc_has_a_route_and_every_route_an_rpc() {
        let pool =
            DescriptorPool::decode(kvd_api::ETCD_PROTO_DESCRIPTORS).expect("descriptors decode");
        let rpcs: BTreeSet<String> = pool
            .services()
            .flat_map(|service| {
                let name = service.full_name().to_string();
                service.methods().map(move |m| format!("{name}/{}", m.name())).collect::<Vec<_>>()
            })
            .collect();
        let routed: BTreeSet<String> =
            ROUTES.iter().map(|(_, service, method)| format!("{service}/{method}")).collect();
        let missing: Vec<_> =
            rpcs.difference(&routed).filter(|rpc| !WITHOUT_ROUTE.contains(&rpc.as_str())).collect();
        assert!(missing.is_empty(), "no route for {missing:?}");
        let unknown: Vec<_> = routed.difference(&rpcs).collect();
        assert!(unknown.is_empty(), "routes to RPCs that do not exist: {unknown:?}");
    }

    #[test]
    fn paths_are_unique() {
        let paths: BTreeSet<_> = ROUTES.iter().map(|row| row.0).collect();
        assert_eq!(paths.len(), ROUTES.len());
    }
}
