//! The HTTP and gRPC endpoints that applications call on every request or for every token, and the helpers
//! that all endpoints and pages share.

pub mod authzen;
pub mod branding;
mod check;
mod cors;
mod extract;
pub mod forward_auth;
mod introspection;
pub mod oauth;
pub mod pages;
pub mod realms;
pub mod return_to;

use axum::{Router, middleware};
use hearth_api::routes;
use iam_client::grpc::decisions_server::DecisionsServer;
use utoipa_axum::router::OpenApiRouter;

use crate::aegis::Aegis;

/// Maximum size of a request body.
pub const MAX_BODY_BYTES: usize = 64 * 1024;

/// Returns the routes for tokens, introspection and authorization checks.
pub fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(oauth::discovery))
        .routes(routes!(oauth::metadata))
        .routes(routes!(oauth::jwks))
        .routes(routes!(oauth::device_authorization))
        .routes(routes!(oauth::token))
        .routes(routes!(oauth::revoke))
        .routes(routes!(introspection::user_info, introspection::user_info_form))
        .routes(routes!(introspection::introspect))
        .routes(routes!(check::check))
        .routes(routes!(authzen::configuration))
        .routes(routes!(authzen::evaluation))
        .routes(routes!(authzen::evaluations))
        .routes(routes!(authzen::search_subject))
        .routes(routes!(authzen::search_resource))
        .routes(routes!(authzen::search_action))
}

/// Returns the gRPC route for authorization checks.
pub fn grpc(aegis: &Aegis) -> Router {
    Router::new().route_service(
        "/hearth.aegis.v1.Decisions/Check",
        DecisionsServer::new(aegis.clone()).max_decoding_message_size(MAX_BODY_BYTES),
    )
}

/// Adds the middleware that applies to every request: branding, CORS and the paths of realms.
pub fn with_layers(router: Router, aegis: Aegis) -> Router {
    let router = router
        .layer(middleware::map_response_with_state(
            aegis.clone(),
            branding::apply,
        ))
        .layer(middleware::from_fn_with_state(aegis, cors::handle));
    // A router's own layers run after it has chosen a route, so the rewriting needs an outer router.
    Router::new()
        .fallback_service(router)
        .layer(middleware::map_request(realms::rewrite))
}
