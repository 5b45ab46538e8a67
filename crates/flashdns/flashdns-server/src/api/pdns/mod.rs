//! The HTTP API of the PowerDNS Authoritative Server, under `/api`. `tests/powerdns` compares it with the real one.
//!
//! `X-API-Key` is `NAME:SECRET` of a TSIG key, and has the permissions of the key's owner within the key's limits. Records of
//! running VMs are not shown, so that no tool deletes them.

mod cryptokeys;
mod extract;
mod metadata;
mod names;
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
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::app::App;

/// All paths begin with this.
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

/// The operations of [`router`].
pub(super) fn openapi() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

/// Adds PowerDNS's authentication and error body to its operations.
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

/// The routes.
pub(super) fn router(app: App) -> Router {
    Router::new()
        .route("/api", get(server::versions))
        .route("/api/v1", get(server::features))
        .route("/api/v1/servers", get(server::list))
        .route("/api/v1/servers/{server}", get(server::get))
        .route("/api/v1/servers/{server}/config", get(server::config))
        .route("/api/v1/servers/{server}/statistics", get(server::statistics))
        .route(
            "/api/v1/servers/{server}/autoprimaries",
            get(server::autoprimaries),
        )
        .route("/api/v1/servers/{server}/cache/flush", put(server::flush))
        .route("/api/v1/servers/{server}/search-data", get(search::search))
        .route(
            "/api/v1/servers/{server}/tsigkeys",
            get(tsigkeys::list).post(tsigkeys::create),
        )
        .route(
            "/api/v1/servers/{server}/tsigkeys/{key}",
            get(tsigkeys::get).put(tsigkeys::update).delete(tsigkeys::delete),
        )
        .route(
            "/api/v1/servers/{server}/zones",
            get(zones::list).post(zones::create),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}",
            get(zones::get)
                .patch(patch::patch)
                .put(settings::update)
                .delete(zones::delete),
        )
        .route("/api/v1/servers/{server}/zones/{zone}/export", get(zones::export))
        .route("/api/v1/servers/{server}/zones/{zone}/notify", put(zones::notify))
        .route(
            "/api/v1/servers/{server}/zones/{zone}/rectify",
            put(zones::rectify),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/axfr-retrieve",
            put(zones::retrieve),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/metadata",
            get(metadata::list).post(metadata::add),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}",
            get(metadata::get).put(metadata::replace).delete(metadata::delete),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/cryptokeys",
            get(cryptokeys::list).post(cryptokeys::create),
        )
        .route(
            "/api/v1/servers/{server}/zones/{zone}/cryptokeys/{id}",
            get(cryptokeys::get)
                .put(cryptokeys::update)
                .delete(cryptokeys::delete),
        )
        .layer(Extension(server::Started::now()))
        .with_state(app)
}
