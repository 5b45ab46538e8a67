//! Restricts a learner to the calls that etcd allows on one. A learner may lag without bound and is not part
//! of the quorum.

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
};
use chainfire_core::OpError;

use crate::{node::Node, status::status};

/// The calls that a learner serves. `Range` must also be serializable, which its handler checks.
const LEARNER_METHODS: &[&str] = &[
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];
/// Path prefixes of etcd's services. Every member serves all other paths, such as health and metrics.
const ETCD_PATH_PREFIXES: &[&str] = &["/etcdserverpb.", "/v3electionpb.", "/v3lockpb."];

pub(super) fn is_etcd_call(path: &str) -> bool {
    ETCD_PATH_PREFIXES.iter().any(|package| path.starts_with(package))
}

fn is_served(path: &str) -> bool {
    LEARNER_METHODS.contains(&path) || !is_etcd_call(path)
}

pub(super) fn error_response(error: OpError) -> Response {
    let response: http::Response<tonic::body::Body> = status(error).into_http();
    response.map(axum::body::Body::new).into_response()
}

/// Middleware that rejects the calls that a learner does not serve.
pub(crate) async fn reject_unsupported(State(node): State<Node>, request: Request, next: Next) -> Response {
    if node.is_learner() && !is_served(request.uri().path()) {
        return error_response(OpError::NotSupportedForLearner);
    }
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_serves_only_the_listed_etcd_calls() {
        let table = [
            ("/etcdserverpb.KV/Range", true),
            ("/etcdserverpb.KV/Put", false),
            ("/etcdserverpb.Watch/Watch", false),
            ("/etcdserverpb.Lease/LeaseKeepAlive", false),
            ("/etcdserverpb.Cluster/MemberList", false),
            ("/etcdserverpb.Maintenance/Status", true),
            ("/etcdserverpb.Maintenance/Snapshot", true),
            ("/etcdserverpb.Maintenance/HashKV", false),
            ("/v3lockpb.Lock/Lock", false),
            ("/grpc.health.v1.Health/Check", true),
            ("/metrics", true),
        ];
        for (path, served) in table {
            assert_eq!(is_served(path), served, "{path}");
        }
    }
}
