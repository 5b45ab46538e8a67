//! The etcd version that this server reports.

/// What clients take this server for: they switch features on it.
pub const ETCD_VERSION: &str = "3.6.5";
/// The version of the cluster and of its storage, as etcd writes it.
pub const CLUSTER_VERSION: &str = "3.6.0";
