//! In-process calls to this member's services, with the permissions of the original caller.
//!
//! Locks, elections and the JSON gateway are built on these calls, so they pass the same checks as a client.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use chainfire_client::wire::etcdserverpb::{
    kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
};
use http::{Extensions, HeaderMap};
use tonic::{Request, body::Body, codegen::Service, service::Routes};

/// The metadata forwarded from the original request: the auth tokens, and whether the caller requires a
/// leader.
pub(crate) const FORWARDED_HEADERS: [&str; 3] = ["token", "authorization", "hasleader"];

type RoutesFuture = <Routes as Service<http::Request<Body>>>::Future;

/// An in-process transport to the member's services that acts on behalf of one caller.
#[derive(Debug, Clone)]
pub(crate) struct LocalServices {
    routes: Routes,
    extensions: Extensions,
    headers: HeaderMap,
}

impl LocalServices {
    /// Creates a transport that calls `routes` with the identity of the sender of `request`.
    pub(crate) fn for_request<T>(routes: &Routes, request: &Request<T>) -> LocalServices {
        let mut headers = HeaderMap::new();
        for name in FORWARDED_HEADERS {
            if let Some(value) = request.metadata().as_ref().get(name) {
                headers.insert(name, value.clone());
            }
        }
        LocalServices {
            routes: routes.clone(),
            extensions: request.extensions().clone(),
            headers,
        }
    }

    // These clients have no response size limit. The caller's request was already checked against the size
    // limit at the network boundary, and in-process responses are trusted.

    pub(crate) fn kv(&self) -> KvClient<LocalServices> {
        KvClient::new(self.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn watch(&self) -> WatchClient<LocalServices> {
        WatchClient::new(self.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn lease(&self) -> LeaseClient<LocalServices> {
        LeaseClient::new(self.clone())
    }
}

impl Service<http::Request<Body>> for LocalServices {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = RoutesFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> RoutesFuture {
        *request.extensions_mut() = self.extensions.clone();
        request.headers_mut().extend(self.headers.clone());
        self.routes.call(request)
    }
}
