//! etcd's gRPC services. Watch is in [`crate::watch`], Auth in [`crate::auth`].

pub(crate) mod call_metrics;
pub(crate) mod candidacy;
pub(crate) mod cluster;
pub(crate) mod direct;
pub(crate) mod election;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod local;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod oversize;
pub(crate) mod range_stream;
pub(crate) mod snapshot;
