//! The HTTP API of the PowerDNS Authoritative Server, under `/api`. `tests/powerdns` compares it with the real one.
//!
//! `X-API-Key` is `NAME:SECRET` of a TSIG key. It grants the permissions of the key's owner, within the key's
//! limits. Records of running VMs are hidden, so that no tool deletes them.

mod cryptokeys;
mod extract;
mod metadata;
pub(crate) mod names;
mod patch;
mod rrsets;
mod search;
mod server;
mod settings;
mod tsigkeys;
mod wire;
mod zones;

use axum::{
    Extension, Router,
    routing::{get, put},
};
use hearth_api::BoxedHandler;
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::app::App;

/// The prefix of all paths of this API.
pub(super) const PREFIX: &str = "/api";
const SERVER: &str = "/api/v1/servers/localhost";

#[derive(OpenApi)]
#[openapi(
    paths(
        server::versions,
        server::features,
        server::list,
        server::get,
        server::config,
        server::statistics,
        server::autoprimaries,
        server::flush,
        search::search,
        zones::list,
        zones::create,
        zones::get,
        zones::delete,
        zones::export,
        zones::notify,
        zones::rectify,
        zones::retrieve,
        settings::update,
        patch::patch,
        metadata::list,
        metadata::add,
        metadata::get,
        metadata::replace,
        metadata::delete,
        cryptokeys::list,
        cryptokeys::create,
        cryptokeys::get,
        cryptokeys::update,
        cryptokeys::delete,
        tsigkeys::list,
        tsigkeys::create,
        tsigkeys::get,
        tsigkeys::delete
    ),
    components(schemas(wire::PowerDnsError))
)]
struct Document;

/// Returns the OpenAPI description of [`router`].
pub(super) fn openapi() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

/// Adds PowerDNS's security scheme and error responses to every operation of this API in `document`.
pub(super) fn complete_document(document: &mut Value) {
    document["components"]["securitySchemes"]["powerdns"] = json!({
        "type": "apiKey", "in": "header", "name": "X-API-Key", "description": "`NAME:SECRET` of a TSIG key.",
    });
    let paths = document["paths"].as_object_mut().into_iter().flatten();
    let items = paths
        .filter(|(path, _)| path.starts_with(PREFIX))
        .filter_map(|(_, item)| item.as_object_mut());
    for operation in items.flat_map(|item| item.values_mut()) {
        operation["security"] = json!([{"powerdns": []}]);
        for (status, description) in [("4XX", "Client error"), ("5XX", "Server error")] {
            operation["responses"][status] = json!({
                "description": description,
                "content": {"application/json": {"schema": {"$ref": "#/components/schemas/PowerDnsError"}}},
            });
        }
    }
}

pub(super) fn router(app: App) -> Router {
    Router::new()
        .route("/api", get(BoxedHandler::new(server::versions)))
        .route("/api/v1", get(BoxedHandler::new(server::features)))
        .route("/api/v1/servers", get(BoxedHandler::new(server::list)))
        .route("/api/v1/servers/{server}", get(BoxedHandler::new(server::get)))
        .route(
            "/api/v1/servers/{server}/config",
            get(BoxedHandler::new(server::config)),
        )
        .route(
            "/api/v1/servers/{server}/statistics",
            get(BoxedHandler::new(server::statistics)),
        )
        .route(
            "/api/v1/servers/{server}/autoprimaries",
            get(BoxedHandler::new(server::autoprimaries)),
        )
        .route(
            "/api/v1/servers/{server}/cache/flush",
            put(BoxedHandler::new(server::flush)),
        )
        .route(
            "/api/v1/servers/{server}/search-data",
            get(BoxedHandler::new(search::search)),
        )
        .route(
            "/api/v1/servers/{server}/tsigkeys",
            get(BoxedHandler::new(tsigkeys::list)).post(BoxedHandler::new(tsigkeys::create)),
        )
        .route(
            "/api/v1/servers/{server}/tsigkeys/{key}",
            get(BoxedHandler::new(tsigkeys::get))
                .put(BoxedHandler::new(tsigkeys::update))
                .delete(BoxedHandler::new(tsigkeys::delete)),
        )
        .route(
            "/api/v1/servers/{server}/zones",
            get(BoxedHandler::new(zones::list)).post(BoxedHandler::new(zones::create)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}",
            get(BoxedHandler::new(zones::get))
                .patch(BoxedHandler::new(patch::patch))
                .put(BoxedHandler::new(settings::update))
                .delete(BoxedHandler::new(zones::delete)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/export",
            get(BoxedHandler::new(zones::export)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/notify",
            put(BoxedHandler::new(zones::notify)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/rectify",
            put(BoxedHandler::new(zones::rectify)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/axfr-retrieve",
            put(BoxedHandler::new(zones::retrieve)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/metadata",
            get(BoxedHandler::new(metadata::list)).post(BoxedHandler::new(metadata::add)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}",
            get(BoxedHandler::new(metadata::get))
                .put(BoxedHandler::new(metadata::replace))
                .delete(BoxedHandler::new(metadata::delete)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/cryptokeys",
            get(BoxedHandler::new(cryptokeys::list)).post(BoxedHandler::new(cryptokeys::create)),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/cryptokeys/{id}",
            get(BoxedHandler::new(cryptokeys::get))
                .put(BoxedHandler::new(cryptokeys::update))
                .delete(BoxedHandler::new(cryptokeys::delete)),
        )
        .layer(Extension(server::StartTime::now()))
        .with_state(app)
}
