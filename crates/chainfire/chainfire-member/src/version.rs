//! The etcd version that this server reports.

/// The server version reported to clients, which use it to decide which features to enable.
pub const ETCD_VERSION: &str = "3.6.5";
/// The cluster and storage version, in etcd's format.
pub const CLUSTER_VERSION: &str = "3.6.0";
