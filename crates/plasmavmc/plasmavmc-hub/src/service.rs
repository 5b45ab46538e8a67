//! The type that implements all of the hub's gRPC services, and the authentication of their callers.

use std::pin::Pin;

use futures::Stream;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tls::PeerIdentity;
use hearth_types::Name;
use iam_client::Actor;
use tonic::{Request, Status};

use crate::Hub;

/// Wraps the hub to implement the gRPC service traits.
pub(super) struct Service {
    pub(super) hub: Hub,
}

pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Authenticates the caller by its TLS client certificate.
pub(super) fn authenticate_caller<T>(hub: &Hub, request: &Request<T>) -> Result<Actor, Status> {
    let missing_certificate = || {
        ApiError::new(ErrorKind::Unauthenticated, "a node certificate is required")
            .hint("connect with the certificate of an agent (`node/NAME`)")
    };
    let peer = request
        .extensions()
        .get::<PeerIdentity>()
        .ok_or_else(missing_certificate)?;
    Ok(hub
        .inner
        .authorizer
        .authenticate_peer(peer)
        .map_err(ApiError::from)?)
}

/// Authenticates the caller as a node agent and returns the node's name.
pub(super) fn authenticate_node<T>(hub: &Hub, request: &Request<T>) -> Result<Name, Status> {
    let actor = authenticate_caller(hub, request)?;
    actor.node().cloned().ok_or_else(|| {
        let message = format!("`{}` is not a node agent", actor.name());
        Status::from(ApiError::new(ErrorKind::PermissionDenied, message))
    })
}
