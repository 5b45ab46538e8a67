//! etcd's gRPC services for administration, locks and elections.

pub(crate) mod auth;
pub(crate) mod candidacy;
pub(crate) mod cluster;
pub(crate) mod election;
pub(crate) mod local;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod snapshot;
