//! The PowerDNS API's discovery and server information endpoints.

use std::time::Instant;

use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    SERVER,
    extract::{PdnsCall, PdnsResult, unprocessable},
    names,
    wire::{PowerDnsServer, PowerDnsSetting, ServerPath},
};

/// The PowerDNS version to report. Tools use it to choose which requests to send.
const VERSION: &str = "4.9.0";

#[derive(Clone, Copy)]
pub(super) struct StartTime(Instant);

impl StartTime {
    pub(super) fn now() -> Self {
        Self(Instant::now())
    }
}

/// List API versions
#[utoipa::path(
    get, path = "/api", operation_id = "powerdns_list_versions", tag = "powerdns",
    responses((status = 200, description = "Success", body = Vec<Object>))
)]
pub(super) async fn versions(_: PdnsCall) -> Json<Value> {
    Json(json!([{"url": "/api/v1", "version": 1}]))
}

/// List API features
#[utoipa::path(
    get, path = "/api/v1", operation_id = "powerdns_list_features", tag = "powerdns",
    responses((status = 200, description = "Success", body = Vec<Object>))
)]
pub(super) async fn features(_: PdnsCall) -> Json<Value> {
    Json(json!([{"api_features": [], "server_url": "/api/v1/servers{/server}"}]))
}

fn this_server() -> PowerDnsServer {
    PowerDnsServer {
        object: "Server",
        id: "localhost",
        daemon_type: "authoritative",
        version: VERSION,
        url: SERVER,
        config_url: format!("{SERVER}/config{{/config_setting}}"),
        zones_url: format!("{SERVER}/zones{{/zone}}"),
        autoprimaries_url: format!("{SERVER}/autoprimaries{{/autoprimary}}"),
    }
}

/// List servers
///
/// There is one, `localhost`.
#[utoipa::path(
    get, path = "/api/v1/servers", operation_id = "powerdns_list_servers", tag = "powerdns",
    responses((status = 200, description = "Success", body = Vec<PowerDnsServer>))
)]
pub(super) async fn list(_: PdnsCall) -> Json<[PowerDnsServer; 1]> {
    Json([this_server()])
}

/// Get server
#[utoipa::path(
    get, path = "/api/v1/servers/{server}", operation_id = "powerdns_get_server", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = PowerDnsServer))
)]
pub(super) async fn get(_: PdnsCall) -> Json<PowerDnsServer> {
    Json(this_server())
}

/// List server settings
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/config", operation_id = "powerdns_list_settings", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsSetting>))
)]
pub(super) async fn config(_: PdnsCall) -> Json<[PowerDnsSetting; 3]> {
    let settings = [
        ("default-soa-edit-api", "DEFAULT"),
        ("default-soa-edit", ""),
        ("expand-alias", "yes"),
    ];
    Json(settings.map(|(name, value)| PowerDnsSetting {
        object: "ConfigSetting",
        name,
        value: value.to_owned(),
    }))
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct StatisticsQuery {
    /// Return only the statistic with this name.
    statistic: Option<String>,
}

/// List statistics
///
/// Returns `uptime`. Query counters cover all tenants, and are at `/metrics`.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/statistics", operation_id = "powerdns_list_statistics", tag = "powerdns",
    params(ServerPath, StatisticsQuery),
    responses((status = 200, description = "Success", body = Vec<PowerDnsSetting>))
)]
pub(super) async fn statistics(
    call: PdnsCall,
    Extension(start_time): Extension<StartTime>,
) -> PdnsResult<Json<[PowerDnsSetting; 1]>> {
    let StatisticsQuery { statistic } = call.query()?;
    if !matches!(statistic.as_deref(), None | Some("" | "uptime")) {
        return unprocessable(
            "Unknown statistic name; the only one is `uptime`, and the counters are at `/metrics`",
        );
    }
    Ok(Json([PowerDnsSetting {
        object: "StatisticItem",
        name: "uptime",
        value: start_time.0.elapsed().as_secs().to_string(),
    }]))
}

/// List autoprimaries
///
/// There are none: FlashDNS learns of secondary zones from catalog zones.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/autoprimaries", operation_id = "powerdns_list_autoprimaries", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = Vec<Object>))
)]
pub(super) async fn autoprimaries(_: PdnsCall) -> Json<Value> {
    Json(json!([]))
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct FlushQuery {
    /// A name, with the trailing dot.
    domain: String,
}

/// Flush cache
///
/// Authoritative answers are not cached, so the count is 0.
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/cache/flush", operation_id = "powerdns_flush_cache", tag = "powerdns",
    params(ServerPath, FlushQuery),
    responses((status = 200, description = "Success", body = Object))
)]
pub(super) async fn flush(call: PdnsCall) -> PdnsResult<Json<Value>> {
    names::parse_canonical(&call.query::<FlushQuery>()?.domain)?;
    Ok(Json(json!({"count": 0, "result": "Flushed cache."})))
}
