//! The gateway's metrics.

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use hearth_service::health::Health;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

/// Counts the API requests of `router`.
pub(crate) fn count_requests(router: Router, health: &Health) -> Router {
    let requests = Family::<[(&'static str, String); 1], Counter>::default();
    health.register(|registry| {
        registry.register(
            "flaredb_gateway_requests",
            "REST requests by HTTP status",
            requests.clone(),
        );
    });
    router.layer(from_fn(move |request: Request, next: Next| {
        let requests = requests.clone();
        let is_api = request.uri().path().starts_with("/v1/");
        async move {
            let response = next.run(request).await;
            if is_api {
                requests
                    .get_or_create(&[("code", response.status().as_str().to_owned())])
                    .inc();
            }
            response
        }
    }))
}
