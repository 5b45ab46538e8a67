//! Keeps requests that may store more data out of Chainfire's reserve.

use axum::extract::{MatchedPath, Request};
use axum::http::Method;
use axum::middleware::{Next, from_fn};
use utoipa_axum::router::OpenApiRouter;

/// In a nearly full store, `routes` write only for GET, DELETE and the path templates that are `essential`.
pub fn protect_reserve<S: Clone + Send + Sync + 'static>(
    routes: OpenApiRouter<S>,
    essential: fn(&str) -> bool,
) -> OpenApiRouter<S> {
    routes.route_layer(from_fn(
        move |path: MatchedPath, request: Request, next: Next| async move {
            let is_allowed =
                matches!(*request.method(), Method::GET | Method::DELETE) || essential(path.as_str());
            chainfire_client::with_reserve(is_allowed, next.run(request)).await
        },
    ))
}
