//! The mapping from gateway paths to gRPC methods, identical to etcd's.

/// A gateway path and the gRPC method that serves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// Relative to `/v3/`.
    pub(super) path: &'static str,
    pub(super) service: &'static str,
    pub(super) method: &'static str,
}

const fn route(path: &'static str, service: &'static str, method: &'static str) -> Endpoint {
    Endpoint {
        path,
        service,
        method,
    }
}

const KV: &str = "etcdserverpb.KV";
const WATCH: &str = "etcdserverpb.Watch";
const LEASE: &str = "etcdserverpb.Lease";
const CLUSTER: &str = "etcdserverpb.Cluster";
const MAINTENANCE: &str = "etcdserverpb.Maintenance";
const AUTH: &str = "etcdserverpb.Auth";
const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";

/// All endpoints. As in etcd, some lease methods have two paths.
pub(super) const ENDPOINTS: &[Endpoint] = &[
    route("kv/range", KV, "Range"),
    route("kv/put", KV, "Put"),
    route("kv/deleterange", KV, "DeleteRange"),
    route("kv/txn", KV, "Txn"),
    route("kv/compaction", KV, "Compact"),
    route("watch", WATCH, "Watch"),
    route("lease/grant", LEASE, "LeaseGrant"),
    route("lease/revoke", LEASE, "LeaseRevoke"),
    route("kv/lease/revoke", LEASE, "LeaseRevoke"),
    route("lease/keepalive", LEASE, "LeaseKeepAlive"),
    route("lease/timetolive", LEASE, "LeaseTimeToLive"),
    route("kv/lease/timetolive", LEASE, "LeaseTimeToLive"),
    route("lease/leases", LEASE, "LeaseLeases"),
    route("kv/lease/leases", LEASE, "LeaseLeases"),
    route("cluster/member/add", CLUSTER, "MemberAdd"),
    route("cluster/member/remove", CLUSTER, "MemberRemove"),
    route("cluster/member/update", CLUSTER, "MemberUpdate"),
    route("cluster/member/list", CLUSTER, "MemberList"),
    route("cluster/member/promote", CLUSTER, "MemberPromote"),
    route("maintenance/alarm", MAINTENANCE, "Alarm"),
    route("maintenance/status", MAINTENANCE, "Status"),
    route("maintenance/defragment", MAINTENANCE, "Defragment"),
    route("maintenance/hash", MAINTENANCE, "Hash"),
    route("maintenance/hashkv", MAINTENANCE, "HashKV"),
    route("maintenance/snapshot", MAINTENANCE, "Snapshot"),
    route("maintenance/transfer-leadership", MAINTENANCE, "MoveLeader"),
    route("maintenance/downgrade", MAINTENANCE, "Downgrade"),
    route("auth/enable", AUTH, "AuthEnable"),
    route("auth/disable", AUTH, "AuthDisable"),
    route("auth/status", AUTH, "AuthStatus"),
    route("auth/authenticate", AUTH, "Authenticate"),
    route("auth/user/add", AUTH, "UserAdd"),
    route("auth/user/get", AUTH, "UserGet"),
    route("auth/user/list", AUTH, "UserList"),
    route("auth/user/delete", AUTH, "UserDelete"),
    route("auth/user/changepw", AUTH, "UserChangePassword"),
    route("auth/user/grant", AUTH, "UserGrantRole"),
    route("auth/user/revoke", AUTH, "UserRevokeRole"),
    route("auth/role/add", AUTH, "RoleAdd"),
    route("auth/role/get", AUTH, "RoleGet"),
    route("auth/role/list", AUTH, "RoleList"),
    route("auth/role/delete", AUTH, "RoleDelete"),
    route("auth/role/grant", AUTH, "RoleGrantPermission"),
    route("auth/role/revoke", AUTH, "RoleRevokePermission"),
    route("lock/lock", LOCK, "Lock"),
    route("lock/unlock", LOCK, "Unlock"),
    route("election/campaign", ELECTION, "Campaign"),
    route("election/proclaim", ELECTION, "Proclaim"),
    route("election/leader", ELECTION, "Leader"),
    route("election/observe", ELECTION, "Observe"),
    route("election/resign", ELECTION, "Resign"),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost_reflect::DescriptorPool;

    use super::*;

    /// Methods that etcd serves only over gRPC.
    const GRPC_ONLY_METHODS: &[&str] = &["etcdserverpb.KV.RangeStream"];

    #[test]
    fn endpoints_cover_exactly_the_grpc_methods() {
        let pool = DescriptorPool::decode(chainfire_client::wire::DESCRIPTORS).unwrap();
        let calls: BTreeSet<String> = pool
            .services()
            .flat_map(|service| service.methods().collect::<Vec<_>>())
            .map(|method| method.full_name().to_owned())
            .filter(|name| !GRPC_ONLY_METHODS.contains(&name.as_str()))
            .collect();
        let served: BTreeSet<String> = ENDPOINTS
            .iter()
            .map(|endpoint| format!("{}.{}", endpoint.service, endpoint.method))
            .collect();
        assert_eq!(served, calls);
        let paths: BTreeSet<&str> = ENDPOINTS.iter().map(|endpoint| endpoint.path).collect();
        assert_eq!(paths.len(), ENDPOINTS.len(), "duplicate path");
    }
}
