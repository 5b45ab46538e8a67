//! A single type for all handlers, so that axum's and tower's layers are compiled once per service instead of
//! once per route.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures::future::BoxFuture;
use utoipa::openapi::path::{HttpMethod, Operation};
use utoipa_axum::PathItemExt;
use utoipa_axum::router::UtoipaMethodRouter;

type ResponseFuture = BoxFuture<'static, Response>;

/// A handler whose type is erased.
#[derive(Clone)]
pub struct BoxedHandler<S>(Arc<dyn Fn(Request, S) -> ResponseFuture + Send + Sync>);

impl<S> std::fmt::Debug for BoxedHandler<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BoxedHandler")
    }
}

impl<S: Clone + Send + Sync + 'static> BoxedHandler<S> {
    /// Wraps an `async fn`. axum already boxes the handler's future, so this adds no allocation per request.
    pub fn new<T>(handler: impl Handler<T, S, Future = ResponseFuture>) -> Self {
        Self(Arc::new(move |request, state| {
            handler.clone().call(request, state)
        }))
    }

    /// Adds the handler and its OpenAPI operation to the routes of one path; [`routes!`](crate::routes!) calls it.
    #[inline(never)]
    pub fn add_to(self, routes: &mut UtoipaMethodRouter<S>, endpoint: (String, Operation, Vec<HttpMethod>)) {
        let (_, paths, router) = routes;
        let (path, operation, methods) = endpoint;
        for method in &methods {
            *router = std::mem::take(router).on(method.to_method_filter(), self.clone());
        }
        paths.add_path_operation(path, methods, operation);
    }
}

impl<S: Clone + Send + Sync + 'static> Handler<Self, S> for BoxedHandler<S> {
    type Future = ResponseFuture;

    fn call(self, request: Request, state: S) -> ResponseFuture {
        (self.0)(request, state)
    }
}

/// Groups the handlers of one path for `OpenApiRouter::routes`. Like `utoipa_axum::routes!`, but wraps each
/// handler in a [`BoxedHandler`].
#[macro_export]
macro_rules! routes {
    ($($handler:path),+ $(,)?) => {{
        let mut routes = ::utoipa_axum::router::UtoipaMethodRouter::<_>::default();
        $(
            let operation = ::utoipa_axum::routes!(@resolve_types $handler : (routes.0));
            $crate::BoxedHandler::new($handler).add_to(&mut routes, operation);
        )+
        routes
    }};
}
