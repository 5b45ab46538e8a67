//! The part of PowerDNS's HTTP API that tools for zones use: `/api/v1/servers/localhost/...`.
//!
//! `X-API-Key` is `NAME:SECRET` of a key (`hearth dns key create`), and acts with the rights of whoever made the key.
//! A zone is here what an export holds: the records that people stored. Those of running VMs are not shown, so that no
//! tool takes them for something to delete. Zones come with the cluster's configuration and with projects: they are not
//! made or deleted here.

use std::{collections::BTreeSet, time::Instant};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, FromRequestParts, Path, State, rejection::JsonRejection},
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
use serde_json::{Value, json};

use super::{
    app::{App, author, invalid},
    change::Names,
    pdns_wire::{ChangeType, Patch, RecordPatch, RrSetPatch},
};
use crate::store::keys;

/// Largest body: the largest change that the store takes.
const MAX_BYTES: usize = 2 << 20;
/// What tools that ask for a version are told: the generation of the API that this is a part of.
const VERSION: &str = "4.9.0";
const SERVER: &str = "/api/v1/servers/localhost";
/// Header with the key.
const API_KEY: &str = "x-api-key";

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
struct Failed(ApiError);

impl From<ApiError> for Failed {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for Failed {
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
        (status, Json(json!({ "error": text }))).into_response()
    }
}

/// The caller, by the key in the header.
struct Caller(OpContext);

impl FromRequestParts<App> for Caller {
    type Rejection = Failed;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, Failed> {
        let unknown = || {
            let error = ApiError::new(ErrorKind::Unauthenticated, "invalid API key");
            Failed(error.hint("send `X-API-Key: NAME:SECRET` with a key from `hearth dns key create`"))
        };
        let given = parts.headers.get(API_KEY).and_then(|value| value.to_str().ok());
        let (name, secret) = given
            .and_then(|given| given.split_once(':'))
            .ok_or_else(unknown)?;
        let name: DnsName = name.parse().map_err(|_| unknown())?;
        let ring = app.keys.load();
        let known = ring.get(&name).filter(|known| known.is_secret(secret));
        let known = known.ok_or_else(unknown)?;
        let actor = app.authorizer.vouch(&known.owner).map_err(|error| {
            Failed(ApiError::new(ErrorKind::Unauthenticated, error.to_string()).hint("ask an administrator"))
        })?;
        let request = parts.extensions.get::<RequestId>().map_or("", |id| &id.0);
        let deadline = Instant::now() + keys::CALL_DEADLINE;
        let context = OpContext::new(actor, request, deadline, app.authorizer.clone());
        Ok(Self(context))
    }
}

/// Path parameters; the only server is `localhost`.
fn only_localhost(server: &str) -> Result<(), Failed> {
    if server == "localhost" {
        return Ok(());
    }
    let error = ApiError::new(ErrorKind::NotFound, format!("there is no server `{server}`"));
    Err(Failed(error.hint("the only one is `localhost`")))
}

fn this_server() -> Value {
    json!({
        "type": "Server", "id": "localhost", "daemon_type": "authoritative", "version": VERSION, "url": SERVER,
        "config_url": format!("{SERVER}/config{{/config_setting}}"), "zones_url": format!("{SERVER}/zones{{/zone}}"),
    })
}

async fn servers(_: Caller) -> Json<Value> {
    Json(json!([this_server()]))
}

async fn server(_: Caller, Path(server): Path<String>) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    Ok(Json(this_server()))
}

async fn config(_: Caller, Path(server): Path<String>) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    let setting = |name: &str, value: &str| json!({"type": "ConfigSetting", "name": name, "value": value});
    Ok(Json(json!([
        setting("default-soa-edit-api", "DEFAULT"),
        setting("default-soa-edit", ""),
        setting("expand-alias", "yes"),
    ])))
}

fn described(name: &str, serial: u32, is_signed: bool) -> Value {
    json!({
        "id": name, "name": name, "type": "Zone", "kind": "Native", "url": format!("{SERVER}/zones/{name}"),
        "serial": serial, "edited_serial": serial, "notified_serial": serial, "dnssec": is_signed, "masters": [],
        "account": "", "last_check": 0,
    })
}

async fn zones(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path(server): Path<String>,
) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    let snapshot = app.published.load();
    let mut zones = app.list_zones(&ctx)?.zones;
    // What cannot be changed here is none of these tools' business.
    zones.retain(|zone| zone.copy.is_none());
    let zone = |zone: &flashdns_client::types::Zone| {
        let is_signed = zone.name.parse().is_ok_and(|name| snapshot.is_signed(&name));
        described(&zone.name, zone.serial, is_signed)
    };
    Ok(Json(zones.iter().map(zone).collect()))
}

fn fixed(what: &str) -> Failed {
    let error = ApiError::new(ErrorKind::InvalidArgument, format!("zones are not {what} here"));
    Failed(error.hint("zones are defined by projects and by the server's configuration"))
}

async fn make_zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path(server): Path<String>,
    Json(asked): Json<Value>,
) -> Result<Response, Failed> {
    only_localhost(&server)?;
    let name = asked.get("name").and_then(Value::as_str).unwrap_or("");
    match app.zone(&ctx, "dns.zone.get", name) {
        Ok(zone) => Err(Failed(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("the zone `{zone}` already exists"),
        ))),
        Err(_) => Err(fixed("made")),
    }
}

async fn set_zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<Response, Failed> {
    only_localhost(&server)?;
    app.zone(&ctx, "dns.zone.get", &zone)?;
    Err(fixed("set up"))
}

async fn remove_zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<Response, Failed> {
    only_localhost(&server)?;
    app.zone(&ctx, "dns.zone.get", &zone)?;
    Err(fixed("deleted"))
}

fn rrset(name: &DnsName, set: &RrSet) -> Value {
    let rtype = set.rtype();
    let contents = set.rdatas().iter().map(|rdata| text::show_rdata(rtype, rdata));
    let records: Vec<Value> = contents
        .map(|content| json!({"content": content, "disabled": false}))
        .collect();
    json!({
        "name": name.to_string(), "type": text::show_type(rtype), "ttl": set.ttl_s(), "comments": [],
        "records": records,
    })
}

async fn zone(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    let zone = app.zone(&ctx, "dns.record.list", &zone)?;
    let file = app.whole(&zone).await?;
    let sets = file
        .names
        .iter()
        .flat_map(|(name, sets)| sets.iter().map(|set| rrset(name, set)));
    let mut rrsets = vec![rrset(&zone, &file.soa)];
    rrsets.extend(sets);
    let snapshot = app.published.load();
    let mut described = described(&zone.to_string(), snapshot.serial(), snapshot.is_signed(&zone));
    if let Some(fields) = described.as_object_mut() {
        fields.insert("rrsets".to_owned(), rrsets.into());
        fields.insert("soa_edit_api".to_owned(), "DEFAULT".into());
    }
    Ok(Json(described))
}

async fn patch(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
    body: Result<Json<Patch>, JsonRejection>,
) -> Result<Response, Failed> {
    let patch = match body {
        Ok(Json(patch)) => patch,
        Err(error) => {
            return Ok((error.status(), Json(json!({ "error": error.body_text() }))).into_response());
        }
    };
    only_localhost(&server)?;
    let zone = app.zone(&ctx, "dns.record.create", &zone)?;
    app.zone(&ctx, "dns.record.delete", &zone.to_string())?;
    let changes = read(&app, &zone, &patch).await?;
    let names: BTreeSet<DnsName> = changes.iter().map(|change| change.name.clone()).collect();
    let author = author(&ctx, "patched");
    let done = app
        .change_names(&author, &zone, &names, |names| apply(names, &changes))
        .await?;
    if let Some(done) = done {
        tracing::info!(
            actor = ctx.actor().name(), request = ctx.request_id(), %zone, names = names.len(),
            revision = done.revision, "zone patched"
        );
        app.served(done.revision).await;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// A set that is to be another one, or to go.
struct SetChange {
    name: DnsName,
    rtype: Rtype,
    set: Option<RrSet>,
}

/// Checks the whole request before anything is changed.
async fn read(app: &App, zone: &DnsName, patch: &Patch) -> Result<Vec<SetChange>, ApiError> {
    let whole = app.whole(zone).await?;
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
                if !whole.is_made(&name, rtype) {
                    app.name_in(zone, &rrset.name)?;
                }
                continue;
            }
            // PowerDNS's words, which clients look for.
            (ChangeType::Replace, None) => {
                return Err(invalid(format!("No change for RRset {name} IN {}", rrset.rtype))
                    .hint("REPLACE needs `records`, also to change only the TTL; to remove the RRset, use DELETE"));
            }
        };
        if whole.is_made(&name, rtype) {
            // What stands there already may be sent along with the rest.
            if whole.stands(&name, rtype, set.as_ref()) {
                continue;
            }
            app.zones.refuse(zone, &name, rtype).map_err(invalid)?;
            return Err(invalid(format!(
                "the {} records of `{name}` are managed by the server",
                rrset.rtype
            )));
        }
        let name = app.name_in(zone, &rrset.name)?;
        if set.is_some() {
            app.zones.refuse(zone, &name, rtype).map_err(invalid)?;
        }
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
            return Err(
                invalid(format!("a record of `{name}` is disabled; disabled records are not supported")).hint("leave it out"),
            );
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
        if let Some(sets) = names.get_mut(&change.name) {
            sets.retain(|set| set.rtype() != change.rtype);
        }
    }
    for change in changes {
        let Some(set) = &change.set else { continue };
        names.entry(change.name.clone()).or_default().push(set.clone());
    }
    for (name, sets) in names {
        if sets.len() > 1 && sets.iter().any(|set| set.rtype() == Rtype::CNAME) {
            return Err(invalid(format!(
                "RRset {name} IN CNAME: Conflicts with pre-existing RRset (RFC 1034, 3.6.2)"
            )));
        }
    }
    Ok(())
}

async fn export(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<([(HeaderName, &'static str); 1], String), Failed> {
    only_localhost(&server)?;
    let file = app.export_zone(&ctx, &zone).await?;
    Ok(([(CONTENT_TYPE, "text/plain")], file))
}

async fn notify(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    app.zone(&ctx, "dns.record.create", &zone)?;
    app.renotify.send_modify(|asked| *asked += 1);
    Ok(Json(json!({"result": "Notification queued"})))
}

async fn metadata(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    app.zone(&ctx, "dns.zone.get", &zone)?;
    Ok(Json(json!([])))
}

async fn cryptokeys(
    Caller(ctx): Caller,
    State(app): State<App>,
    Path((server, zone)): Path<(String, String)>,
) -> Result<Json<Value>, Failed> {
    only_localhost(&server)?;
    let zone = app.zone(&ctx, "dns.zone.get", &zone)?;
    let signed = match app.signed_zone(&ctx, &zone.to_string()).await {
        Ok(signed) => signed,
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::InvalidArgument) => {
            return Ok(Json(json!([])));
        }
        Err(error) => return Err(Failed(error)),
    };
    let key = |key: &flashdns_client::types::SigningKey| {
        let is_ksk = key.role == KeyRole::Ksk;
        json!({
            "type": "Cryptokey", "id": key.tag, "keytype": if is_ksk { "ksk" } else { "zsk" },
            "flags": if is_ksk { 257 } else { 256 }, "algorithm": "ECDSAP256SHA256", "bits": 256,
            "active": is_ksk || key.phase == KeyPhase::Active, "published": true, "dnskey": key.dnskey,
            "ds": key.ds.iter().collect::<Vec<_>>(),
        })
    };
    Ok(Json(signed.keys.iter().map(key).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::record;

    fn change(name: &str, rtype: Rtype, data: Option<&str>) -> SetChange {
        let set =
            data.map(|data| RrSet::new(rtype, 60, vec![text::parse_rdata(rtype, data).unwrap()]).unwrap());
        SetChange {
            name: name.parse().unwrap(),
            rtype,
            set,
        }
    }

    #[test]
    fn deletions_come_first_whatever_their_place() {
        let name: DnsName = "www.p.h.i".parse().unwrap();
        let mut names = Names::from([(name.clone(), vec![])]);
        apply(&mut names, &[change("www.p.h.i", Rtype::A, Some("192.0.2.1"))]).unwrap();
        let swap = [
            change("www.p.h.i", Rtype::CNAME, Some("x.p.h.i.")),
            change("www.p.h.i", Rtype::A, None),
        ];
        apply(&mut names, &swap).unwrap();
        assert_eq!(names[&name].len(), 1);
        assert!(apply(&mut names, &[change("www.p.h.i", Rtype::A, Some("192.0.2.1"))]).is_err());
        assert!(record::value(&names[&name]).is_ok());
    }
}
