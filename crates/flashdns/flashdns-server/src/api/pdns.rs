//! The part of PowerDNS's HTTP API that tools for zones use: `/api/v1/servers/localhost/...`.
//!
//! `X-API-Key` is `NAME:SECRET` of a key (`hearth dns key create`), and acts with the rights of whoever made the key.
//! A zone is here what an export holds: the records that people stored. Those of running VMs are not shown, so that no
//! tool takes them for something to delete. Zones come with the cluster's configuration and with projects: they are not
//! made or deleted here.

use std::{collections::BTreeSet, time::Instant};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, FromRequestParts, State, rejection::JsonRejection},
    http::{HeaderName, StatusCode, header::CONTENT_TYPE, request::Parts},
    response::{IntoResponse, Response},
    routing::{get, put},
};
use flashdns_client::types::{KeyPhase, KeyRole};
use flashdns_core::{DnsName, RrSet, Rtype, text};
use hearth_service::{
    error::{ApiError, ErrorKind},
    server::RequestId,
    tasks::chain,
};
use iam_client::OpContext;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::{
    app::{App, invalid},
    change::{Editor, Read},
    pdns_wire::{
        ChangeType, Patch, PowerDnsCryptokey, PowerDnsError, PowerDnsResult, PowerDnsRrSet, PowerDnsServer,
        PowerDnsSetting, PowerDnsZone, RecordPatch, RrSetPatch, ServerPath, ZonePath,
    },
    zone_ref::ZoneRef,
};
use crate::{model::Names, store::keys};

/// Largest body: the largest change that the store takes.
const MAX_BYTES: usize = 2 << 20;
/// What tools that ask for a version are told: the generation of the API that this is a part of.
const VERSION: &str = "4.9.0";
const SERVER: &str = "/api/v1/servers/localhost";
/// Header with the key.
const API_KEY: &str = "x-api-key";

/// All paths begin with this.
pub(super) const PREFIX: &str = "/api/v1/servers";

/// Creating, configuring and deleting zones always fail, so they are routed but not described.
#[derive(OpenApi)]
#[openapi(
    paths(
        servers, server, config, zones, zone, patch, export, notify, metadata, cryptokeys
    ),
    components(schemas(PowerDnsError))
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
        .route("/api/v1/servers", get(servers))
        .route("/api/v1/servers/{server}", get(server))
        .route("/api/v1/servers/{server}/config", get(config))
        .route("/api/v1/servers/{server}/zones", get(zones).post(make_zone))
        .route(
            "/api/v1/servers/{server}/zones/{zone}",
            get(zone).patch(patch).put(set_zone).delete(remove_zone),
        )
        .route("/api/v1/servers/{server}/zones/{zone}/export", get(export))
        .route("/api/v1/servers/{server}/zones/{zone}/notify", put(notify))
        .route("/api/v1/servers/{server}/zones/{zone}/metadata", get(metadata))
        .route(
            "/api/v1/servers/{server}/zones/{zone}/cryptokeys",
            get(cryptokeys),
        )
        .layer(DefaultBodyLimit::max(MAX_BYTES))
        .with_state(app)
}

/// An error as PowerDNS's API has it.
struct PdnsError(ApiError);

impl From<ApiError> for PdnsError {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for PdnsError {
    fn into_response(self) -> Response {
        let Self(error) = self;
        let status = match error.kind {
            // What PowerDNS answers to what it understands and does not take.
            ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition | ErrorKind::ResourceExhausted => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::AlreadyExists | ErrorKind::Conflict => StatusCode::CONFLICT,
            ErrorKind::Unimplemented => StatusCode::METHOD_NOT_ALLOWED,
            ErrorKind::Unavailable | ErrorKind::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        if let Some(source) = &error.source {
            tracing::warn!(message = error.message, error = %chain(&**source), "a request failed");
        }
        let text = match error.hint {
            Some(hint) => format!("{}; {hint}", error.message),
            None => error.message,
        };
        (status, Json(PowerDnsError { error: text })).into_response()
    }
}

/// The caller, by the key in the header.
struct Caller(OpContext);

impl FromRequestParts<App> for Caller {
    type Rejection = PdnsError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, PdnsError> {
        let unknown = || {
            let error = ApiError::new(ErrorKind::Unauthenticated, "invalid API key");
            PdnsError(error.hint("send `X-API-Key: NAME:SECRET` with a key from `hearth dns key create`"))
        };
        let given = parts.headers.get(API_KEY).and_then(|value| value.to_str().ok());
        let (name, secret) = given
            .and_then(|given| given.split_once(':'))
            .ok_or_else(unknown)?;
        let name: DnsName = name.parse().map_err(|_| unknown())?;
        let ring = app.keys.load();
        let known = ring.get(&name).filter(|known| known.is_secret(secret));
        let known = known
            .filter(|known| !known.scope.limits_records() && known.scope.project.is_none())
            .ok_or_else(unknown)?;
        let actor = app.authorizer.vouch(&known.owner).map_err(|error| {
            PdnsError(
                ApiError::new(ErrorKind::Unauthenticated, error.to_string()).hint("ask an administrator"),
            )
        })?;
        let request = parts.extensions.get::<RequestId>().map_or("", |id| &id.0);
        let deadline = Instant::now() + keys::CALL_DEADLINE;
        let context = OpContext::new(actor, request, deadline, app.authorizer.clone());
        Ok(Self(context))
    }
}

/// Path parameters, rejected with PowerDNS's error body.
struct PathParams<T>(T);

impl<T: DeserializeOwned + Send> FromRequestParts<App> for PathParams<T> {
    type Rejection = (StatusCode, Json<PowerDnsError>);

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, Self::Rejection> {
        match axum::extract::Path::from_request_parts(parts, app).await {
            Ok(axum::extract::Path(value)) => Ok(Self(value)),
            Err(error) => Err((
                error.status(),
                Json(PowerDnsError {
                    error: error.body_text(),
                }),
            )),
        }
    }
}

/// Path parameters; the only server is `localhost`.
fn only_localhost(server: &str) -> Result<(), PdnsError> {
    if server == "localhost" {
        return Ok(());
    }
    let error = ApiError::new(ErrorKind::NotFound, format!("there is no server `{server}`"));
    Err(PdnsError(error.hint("the only one is `localhost`")))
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
    }
}

/// List servers
///
/// There is one, `localhost`.
#[utoipa::path(
    get, path = "/api/v1/servers", operation_id = "powerdns_list_servers", tag = "powerdns",
    responses((status = 200, description = "Success", body = Vec<PowerDnsServer>))
)]
async fn servers(_: Caller) -> Json<[PowerDnsServer; 1]> {
    Json([this_server()])
}

/// Get server
#[utoipa::path(
    get, path = "/api/v1/servers/{server}", operation_id = "powerdns_get_server", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = PowerDnsServer))
)]
async fn server(
    _: Caller,
    PathParams(server): PathParams<String>,
) -> Result<Json<PowerDnsServer>, PdnsError> {
    only_localhost(&server)?;
    Ok(Json(this_server()))
}

/// List server settings
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/config", operation_id = "powerdns_list_settings", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsSetting>))
)]
async fn config(
    _: Caller,
    PathParams(server): PathParams<String>,
) -> Result<Json<[PowerDnsSetting; 3]>, PdnsError> {
    only_localhost(&server)?;
    let setting = |name, value| PowerDnsSetting {
        object: "ConfigSetting",
        name,
        value,
    };
    Ok(Json([
        setting("default-soa-edit-api", "DEFAULT"),
        setting("default-soa-edit", ""),
        setting("expand-alias", "yes"),
    ]))
}

fn described(name: &str, serial: u32, is_signed: bool) -> PowerDnsZone {
    PowerDnsZone {
        id: name.to_owned(),
        name: name.to_owned(),
        object: "Zone",
        kind: "Native",
        url: format!("{SERVER}/zones/{name}"),
        serial,
        edited_serial: serial,
        notified_serial: serial,
        dnssec: is_signed,
        masters: Vec::new(),
        account: "",
        last_check: 0,
        rrsets: None,
        soa_edit_api: None,
    }
}

/// List primary zones
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones", operation_id = "powerdns_list_zones", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsZone>))
)]
async fn zones(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams(server): PathParams<String>,
) -> Result<Json<Vec<PowerDnsZone>>, PdnsError> {
    only_localhost(&server)?;
    let snapshot = app.published.load();
    let mut zones = app.list_zones(&ctx)?;
    // What cannot be changed here is none of these tools' business.
    zones.retain(|zone| zone.copy.is_none());
    let zone = |zone: &flashdns_client::zones::ZoneDetails| {
        let is_signed = zone.name.parse().is_ok_and(|name| snapshot.is_signed(&name));
        described(&zone.name, zone.serial, is_signed)
    };
    Ok(Json(zones.iter().map(zone).collect()))
}

fn fixed(what: &str) -> PdnsError {
    let error = ApiError::new(
        ErrorKind::InvalidArgument,
        format!("zones cannot be {what} through this API"),
    );
    PdnsError(error.hint("zones are defined by projects and by the server's configuration"))
}

async fn make_zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams(server): PathParams<String>,
    Json(asked): Json<Value>,
) -> Result<Response, PdnsError> {
    only_localhost(&server)?;
    let name = asked.get("name").and_then(Value::as_str).unwrap_or("");
    match app.open_zone(&ctx, "dns.zone.get", name) {
        Ok(zone) => Err(PdnsError(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("the zone `{}` already exists", zone.name()),
        ))),
        Err(_) => Err(fixed("created")),
    }
}

async fn set_zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<Response, PdnsError> {
    only_localhost(&server)?;
    app.open_zone(&ctx, "dns.zone.get", &zone)?;
    Err(fixed("configured"))
}

async fn remove_zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<Response, PdnsError> {
    only_localhost(&server)?;
    app.open_zone(&ctx, "dns.zone.get", &zone)?;
    Err(fixed("deleted"))
}

fn rrset(name: &DnsName, set: &RrSet) -> PowerDnsRrSet {
    let rtype = set.rtype();
    let records = set.rdatas().iter().map(|rdata| RecordPatch {
        content: text::show_rdata(rtype, rdata),
        disabled: Some(false),
    });
    PowerDnsRrSet {
        name: name.to_string(),
        rtype: text::show_type(rtype),
        ttl: set.ttl_s(),
        comments: Vec::new(),
        records: records.collect(),
    }
}

/// Get zone with RRsets
///
/// Records of running VMs are not included.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}", operation_id = "powerdns_get_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = PowerDnsZone))
)]
async fn zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<Json<PowerDnsZone>, PdnsError> {
    only_localhost(&server)?;
    let zone = app.open_zone(&ctx, "dns.record.list", &zone)?;
    let names = app.read_zone(&zone, Read::Local).await?;
    let sets = names
        .iter()
        .flat_map(|(name, data)| data.sets.iter().map(|set| rrset(name, set)));
    let (rrsets, details) = (sets.collect(), app.details(&zone));
    Ok(Json(PowerDnsZone {
        rrsets: Some(rrsets),
        soa_edit_api: Some("DEFAULT"),
        ..described(&details.name, details.serial, details.signed)
    }))
}

/// Change RRsets
///
/// All changes are validated first and applied in one transaction.
#[utoipa::path(
    patch, path = "/api/v1/servers/{server}/zones/{zone}", operation_id = "powerdns_patch_zone", tag = "powerdns",
    params(ZonePath), request_body = Patch,
    responses((status = 204, description = "The changes were applied"))
)]
async fn patch(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
    body: Result<Json<Patch>, JsonRejection>,
) -> Result<Response, PdnsError> {
    let patch = match body {
        Ok(Json(patch)) => patch,
        Err(error) => {
            return Ok((
                error.status(),
                Json(PowerDnsError {
                    error: error.body_text(),
                }),
            )
                .into_response());
        }
    };
    only_localhost(&server)?;
    let zone = app.open_zone_for_change(&ctx, &zone)?;
    let changes = read(&app, &zone, &patch)?;
    let names: BTreeSet<DnsName> = changes.iter().map(|change| change.name.clone()).collect();
    app.change_names(&Editor::new(&ctx, "patched"), &zone, &names, &|names| {
        apply(names, &changes)
    })
    .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// A set that is to be another one, or to go.
struct SetChange {
    name: DnsName,
    rtype: Rtype,
    set: Option<RrSet>,
}

/// Checks the whole request before anything is changed.
fn read(app: &App, zone: &ZoneRef, patch: &Patch) -> Result<Vec<SetChange>, ApiError> {
    let mut changes: Vec<SetChange> = Vec::with_capacity(patch.rrsets.len());
    for rrset in &patch.rrsets {
        let name: DnsName = rrset
            .name
            .parse()
            .map_err(|error| invalid(format!("invalid name `{}`: {error}", rrset.name)))?;
        let rtype = text::parse_type(&rrset.rtype).map_err(|error| invalid(error.to_string()))?;
        let set = match (rrset.changetype, rrset.records.as_deref()) {
            (ChangeType::Delete, _) | (ChangeType::Replace, Some([])) => None,
            (ChangeType::Replace, Some(records)) => Some(new_set(&name, rtype, rrset, records)?),
            (ChangeType::Replace, None) if rrset.comments.is_some() => {
                app.name_in(zone, &rrset.name)?;
                continue;
            }
            // PowerDNS's words, which clients look for.
            (ChangeType::Replace, None) => {
                return Err(invalid(format!("No change for RRset {name} IN {}", rrset.rtype))
                    .hint("REPLACE needs `records`, also to change only the TTL; to remove the RRset, use DELETE"));
            }
        };
        if changes
            .iter()
            .any(|known| set.is_some() && known.set.is_some() && known.name == name && known.rtype == rtype)
        {
            return Err(invalid(format!(
                "`{name}` {} is in the request twice",
                rrset.rtype
            )));
        }
        changes.push(SetChange { name, rtype, set });
    }
    Ok(changes)
}

fn new_set(
    name: &DnsName,
    rtype: Rtype,
    rrset: &RrSetPatch,
    records: &[RecordPatch],
) -> Result<RrSet, ApiError> {
    let mut rdatas = Vec::with_capacity(records.len());
    for record in records {
        if record.disabled == Some(true) {
            return Err(invalid(format!(
                "a record of `{name}` is disabled; disabled records are not supported"
            ))
            .hint("leave it out"));
        }
        let rdata = text::parse_rdata(rtype, &record.content);
        rdatas.push(
            rdata.map_err(|error| invalid(format!("record `{}` of `{name}`: {error}", record.content)))?,
        );
    }
    let ttl_s = rrset
        .ttl
        .ok_or_else(|| invalid(format!("`{name}` {} has no ttl", rrset.rtype)))?;
    RrSet::new(rtype, ttl_s, rdatas)
        .map_err(|error| invalid(format!("the {} records of `{name}`: {error}", rrset.rtype)))
}

/// Deletions before additions, whatever order they came in: a name may change from CNAME to others in one request.
fn apply(names: &mut Names, changes: &[SetChange]) -> Result<(), ApiError> {
    for change in changes {
        names.entry(change.name.clone()).or_default().remove(change.rtype);
    }
    for change in changes {
        names
            .entry(change.name.clone())
            .or_default()
            .sets
            .extend(change.set.clone());
    }
    Ok(())
}

/// Export zone as text
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/export", operation_id = "powerdns_export_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = String))
)]
async fn export(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<([(HeaderName, &'static str); 1], String), PdnsError> {
    only_localhost(&server)?;
    let (file, _) = app.export_zone(&ctx, &zone, Read::Local).await?;
    Ok(([(CONTENT_TYPE, "text/plain")], file))
}

/// Send NOTIFY to secondaries
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/notify", operation_id = "powerdns_notify_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = PowerDnsResult))
)]
async fn notify(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<Json<PowerDnsResult>, PdnsError> {
    only_localhost(&server)?;
    app.notify_zone(&app.open_zone(&ctx, "dns.record.create", &zone)?);
    Ok(Json(PowerDnsResult {
        result: "Notification queued",
    }))
}

/// List zone metadata
///
/// The list is always empty.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/metadata", operation_id = "powerdns_list_metadata", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = Vec<Object>))
)]
async fn metadata(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<Json<Vec<Value>>, PdnsError> {
    only_localhost(&server)?;
    app.open_zone(&ctx, "dns.zone.get", &zone)?;
    Ok(Json(Vec::new()))
}

/// List DNSSEC keys
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/cryptokeys", operation_id = "powerdns_list_cryptokeys", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsCryptokey>))
)]
async fn cryptokeys(
    Caller(ctx): Caller,
    State(app): State<App>,
    PathParams((server, zone)): PathParams<(String, String)>,
) -> Result<Json<Vec<PowerDnsCryptokey>>, PdnsError> {
    only_localhost(&server)?;
    let zone = app.open_zone(&ctx, "dns.zone.get", &zone)?;
    let signed = match app.signed_zone(&ctx, &zone.id()).await {
        Ok(signed) => signed,
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::InvalidArgument) => {
            return Ok(Json(Vec::new()));
        }
        Err(error) => return Err(PdnsError(error)),
    };
    let key = |key: &flashdns_client::types::SigningKey| {
        let is_ksk = key.role == KeyRole::Ksk;
        PowerDnsCryptokey {
            object: "Cryptokey",
            id: key.tag,
            keytype: if is_ksk { "ksk" } else { "zsk" },
            flags: if is_ksk { 257 } else { 256 },
            algorithm: "ECDSAP256SHA256",
            bits: 256,
            active: is_ksk || key.phase == KeyPhase::Active,
            published: true,
            dnskey: key.dnskey.clone(),
            ds: key.ds.iter().cloned().collect(),
        }
    };
    Ok(Json(signed.keys.iter().map(key).collect()))
}
