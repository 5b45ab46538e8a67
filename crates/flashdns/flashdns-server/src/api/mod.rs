//! The REST API: its routes and their OpenAPI descriptions.

mod app;
mod batch;
mod builtin;
mod catalogs;
mod change;
mod dname;
mod dnssec;
mod dry_run;
mod files;
pub(crate) mod health;
mod history;
mod import;
mod key_labels;
mod keys;
mod ledger;
pub(crate) mod maintenance;
mod migration;
pub(crate) mod pdns;
mod peer_keys;
mod placement;
mod primary;
mod project_zones;
mod projects;
mod promote;
pub(crate) mod quota;
mod records;
mod secondary;
pub(crate) mod transfer_inputs;
pub(crate) mod update_access;
mod views;
mod warnings;
mod wire;
mod zone_ref;
mod zone_routes;
mod zone_writer;
mod zones;

use axum::{
    Router,
    extract::State,
    http::{
        HeaderMap, HeaderName, HeaderValue, StatusCode,
        header::{CONTENT_TYPE, ETAG, IF_MATCH},
    },
};
use flashdns_client::{
    dnssec::DnssecStatus,
    keys::{CreateKey, KeyDetails, KeyUpdate},
    types::{CreatedTsigKey, DsSeen, KeyRolloverRequest, UndoResult},
    zones::{CreateZone, ZoneDetails},
};
// Under the name `Path`, utoipa would describe its parameters a second time.
use hearth_api::Path as PathParams;
use hearth_api::routes;
use hearth_api::{Api, Json, ListQuery, PageAlias, Pagination, Query, RequestStore, TimeUnit, etag_of};
use hearth_service::{error::ApiError, tasks::Tasks};
use iam_client::OpContext;
use utoipa_axum::router::OpenApiRouter;

pub(crate) use app::App;
pub(crate) use change::{CREATE, DELETE, Editor, LIST};
use wire::{
    ChangePage, DeleteQuery, HistoryQuery, KeyPage, KeyPath, NewRecord, Record, RecordFilter, RecordList,
    RecordSet, RecordSetPath, UnsignQuery, ZonePage, ZonePath,
};
pub(crate) use zone_ref::ZoneRef;

/// Maximum size of a request body with private keys or zone options.
const MAX_KEYS_BYTES: u64 = 256 << 10;
/// Maximum size of a request body with records: enough for a zone of about 100 000 record sets.
const MAX_CHANGES_BYTES: u64 = 16 << 20;
/// Media type of zone files (RFC 4027).
const ZONE_FILE: &str = "text/dns";
/// Key prefix of the idempotency records and locks. It is outside the prefix `/flashdns/v1/` that the servers
/// watch for DNS data, so these writes do not raise the SOA serial of any zone.
pub(crate) const REQUESTS_PREFIX: &str = "/flashdns/requests/v1/";

/// Describes the API: its routes, and their exceptions to the shared conventions. The strings in the lists
/// are operation IDs.
fn api() -> Api<App> {
    let routes = OpenApiRouter::with_openapi(pdns::openapi())
        .routes(routes!(list_zones, create_zone))
        .routes(routes!(get_zone, delete_zone))
        .routes(routes!(list_records, create_record))
        .routes(routes!(get_record_set, delete_record))
        .routes(routes!(list_keys, create_key))
        .routes(routes!(get_key, update_key, delete_key))
        .routes(routes!(list_changes))
        .routes(routes!(undo_change))
        .routes(routes!(get_signing, sign_zone, unsign_zone))
        .routes(routes!(roll_key))
        .routes(routes!(note_ds))
        .merge(zone_routes::routes())
        .routes(routes!(dry_run::run))
        .routes(routes!(export_zone, import::import_zone))
        .routes(routes!(import::import_zone_files))
        .routes(routes!(migration::migrate_zone));
    let description = "DNS zones, records, TSIG keys and DNSSEC. The paths under `/api` implement the \
        PowerDNS API, with its authentication and its error format.";
    Api::new("FlashDNS", description, routes)
        // This operation may use Chainfire's reserved space, so it works when Chainfire is nearly full.
        .essential(&["update_zone"])
        .dry_runs(&["dry_run_flashdns"], dry_run::OPERATIONS)
        .body_limit_of(
            &["update_zone", "promote_zone", "import_keys", "set_denial"],
            MAX_KEYS_BYTES,
        )
        .body_limit_of(
            &[
                "change_records",
                "powerdns_create_zone",
                "powerdns_update_zone",
                "powerdns_patch_zone",
            ],
            MAX_CHANGES_BYTES,
        )
        .body_limit_of(&["import_zone"], flashdns_client::import::MAX_IMPORT_BYTES as u64)
        .body_limit_of(
            &["import_zone_files", "migrate_zone"],
            import::MAX_REQUEST_BYTES as u64,
        )
        .streams(&["export_zone", "powerdns_export_zone"])
        // The PowerDNS API is a foreign protocol, to which the conventions do not apply.
        .protocol(pdns::PREFIX)
        .edit_document(pdns::complete_document)
        // Wherever a response has the first field, the second one is derived from it.
        .alias("next_page", "next_page_token")
        .timestamp("when_s", TimeUnit::Seconds, "created_at")
        .timestamp("refreshed_s", TimeUnit::Seconds, "refreshed_at")
        .timestamp("since_s", TimeUnit::Seconds, "phase_started_at")
        .timestamp("ready_s", TimeUnit::Seconds, "ready_at")
}

/// Builds the router of the REST API, merged with additional routes.
pub(crate) fn router(app: App, tasks: &Tasks, extra_routes: Router) -> Router {
    let authorizer = app.authorizer.clone();
    let mut requests = RequestStore::new(&app.store, REQUESTS_PREFIX, tasks, move |parts| {
        authorizer.caller_scope(parts)
    });
    // The responses that are stored for idempotent retries may contain TSIG secrets, so encrypt them. Without
    // a seal key, TSIG keys cannot be created, so no response contains a secret.
    if let Some(sealer) = &app.sealer {
        requests = requests.sealed(&sealer.derive_key("flashdns requests"));
    }
    let extra_routes = extra_routes.merge(pdns::router(app.clone()));
    api().into_router(app, requests, extra_routes)
}

/// Returns the OpenAPI document that is committed as `openapi/flashdns.json`.
///
/// # Errors
/// Does not currently fail.
pub fn openapi_json() -> Result<String, serde_json::Error> {
    Ok(api().into_document_text())
}

/// List zones
///
/// Returns the zones that the caller may see, sorted by name. Without `limit` all are returned.
#[utoipa::path(
    get, path = "/v1/zones", operation_id = "list_zones", tag = "zones", params(Pagination),
    responses((status = 200, body = ZonePage))
)]
async fn list_zones(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<ZonePage>, ApiError> {
    let (zones, next_page_token) = query.page.select(app.list_zones(&ctx)?, |zone| zone.id.clone());
    Ok(Json(ZonePage {
        zones,
        next_page_token,
    }))
}

/// Get zone
#[utoipa::path(
    get, path = "/v1/zones/{zone}", operation_id = "get_zone", tag = "zones", params(ZonePath),
    responses((status = 200, body = ZoneDetails))
)]
async fn get_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
) -> Result<([(HeaderName, HeaderValue); 1], Json<ZoneDetails>), ApiError> {
    let zone = app.get_zone(&ctx, &zone)?;
    // The ETag covers only the zone's settings. It omits the serial, the number of names and the refresh
    // status, which change independently of the settings.
    let inbound_transfer = zone.copy.as_ref().map(|copy| (&copy.primaries, &copy.key));
    let mut primary_settings = zone.primary.clone();
    if let Some(primary) = &mut primary_settings {
        primary.names = 0;
    }
    let etag = etag_of(&(
        &zone.name,
        inbound_transfer,
        &zone.secondary,
        primary_settings,
        &zone.labels,
    ));
    Ok(([(ETAG, etag)], Json(zone)))
}

/// Create zone
///
/// Creates a primary zone that a project owns or, with `primaries`, a secondary zone that every FlashDNS server transfers.
#[utoipa::path(
    post, path = "/v1/zones", operation_id = "create_zone", tag = "zones", request_body = CreateZone,
    responses((status = 201, body = ZoneDetails))
)]
async fn create_zone(
    ctx: OpContext,
    State(app): State<App>,
    Json(zone): Json<CreateZone>,
) -> Result<(StatusCode, Json<ZoneDetails>), ApiError> {
    Ok((StatusCode::CREATED, Json(app.create_zone(&ctx, zone).await?)))
}

/// Delete zone
///
/// Deletes a primary zone with its records, DNSSEC keys and history, or a secondary zone.
#[utoipa::path(
    delete, path = "/v1/zones/{zone}", operation_id = "delete_zone", tag = "zones",
    params(ZonePath),
    responses((status = 204))
)]
async fn delete_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
) -> Result<StatusCode, ApiError> {
    app.delete_zone(&ctx, &zone).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List records
///
/// Returns stored records and those of running VMs, sorted by name, without a built-in zone's default SOA and NS. `limit` counts names
/// (default: 500).
#[utoipa::path(
    get, path = "/v1/zones/{zone}/records", operation_id = "list_records", tag = "records",
    params(ZonePath, Pagination, PageAlias, RecordFilter),
    responses((status = 200, body = RecordList))
)]
async fn list_records(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    query: ListQuery<RecordFilter>,
) -> Result<Json<RecordList>, ApiError> {
    app.list_records(&ctx, &zone, query.page, query.filter)
        .await
        .map(Json)
}

/// Create record
///
/// All records of a name and type share the TTL that was given last. When the call returns, this server answers with the
/// record.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/records", operation_id = "create_record", tag = "records",
    params(ZonePath), request_body = NewRecord,
    responses((status = 201, body = Record))
)]
async fn create_record(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(record): Json<NewRecord>,
) -> Result<(StatusCode, Json<Record>), ApiError> {
    let created = app.create_record(&ctx, &zone, record).await?;
    Ok((StatusCode::CREATED, Json(created)))
}

/// Get record set
///
/// Returns the stored records of one name and type. Records of running VMs are not included.
#[utoipa::path(
    get, path = "/v1/zones/{zone}/records/{name}/{type}", operation_id = "get_record_set", tag = "records",
    params(RecordSetPath), responses((status = 200, body = RecordSet))
)]
async fn get_record_set(
    ctx: OpContext,
    State(app): State<App>,
    PathParams((zone, name, rtype)): PathParams<(String, String, String)>,
) -> Result<Json<RecordSet>, ApiError> {
    app.get_record_set(&ctx, &zone, &name, &rtype).await.map(Json)
}

/// Delete records
///
/// Deletes the record that `data` selects, or all records of the name and type.
#[utoipa::path(
    delete, path = "/v1/zones/{zone}/records/{name}/{type}", operation_id = "delete_record", tag = "records",
    params(RecordSetPath, DeleteQuery),
    responses((status = 204))
)]
async fn delete_record(
    ctx: OpContext,
    State(app): State<App>,
    PathParams((zone, name, rtype)): PathParams<(String, String, String)>,
    Query(query): Query<DeleteQuery>,
) -> Result<StatusCode, ApiError> {
    app.delete_record(&ctx, &zone, &name, &rtype, query.data.as_deref())
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Export zone file
///
/// Returns the stored records in the format of RFC 1035, with the SOA, the NS and the name server's addresses. Records of
/// running VMs are not included.
#[utoipa::path(
    get, path = "/v1/zones/{zone}/file", operation_id = "export_zone", tag = "zones",
    params(ZonePath),
    responses(
        (status = 200, body = String, content_type = ZONE_FILE,
            headers(("ETag" = String, description = "The version of the records, for `If-Match`.")))
    )
)]
async fn export_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    headers: HeaderMap,
) -> Result<([(HeaderName, HeaderValue); 2], String), ApiError> {
    let read = if headers.contains_key(IF_MATCH) {
        change::ReadConsistency::Linearizable
    } else {
        change::ReadConsistency::Local
    };
    let (file, etag) = app.export_zone(&ctx, &zone, read).await?;
    Ok((
        [(CONTENT_TYPE, HeaderValue::from_static(ZONE_FILE)), (ETAG, etag)],
        file,
    ))
}

/// List TSIG keys
///
/// Returns the caller's keys without their secrets. Without `limit` all are returned.
#[utoipa::path(
    get, path = "/v1/keys", operation_id = "list_keys", tag = "keys", params(Pagination),
    responses((status = 200, body = KeyPage))
)]
async fn list_keys(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<KeyPage>, ApiError> {
    let (mut keys, next_page_token) = query.page.select(app.list_keys(&ctx), |key| key.name.clone());
    app.add_key_labels(&mut keys).await?;
    Ok(Json(KeyPage {
        keys,
        next_page_token,
    }))
}

/// Get TSIG key
///
/// Returns the key without its secret.
#[utoipa::path(
    get, path = "/v1/keys/{name}", operation_id = "get_key", tag = "keys", params(KeyPath),
    responses((status = 200, body = KeyDetails))
)]
async fn get_key(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(name): PathParams<String>,
) -> Result<Json<KeyDetails>, ApiError> {
    let mut key = app.get_key(&ctx, &name)?;
    app.add_key_labels(std::slice::from_mut(&mut key)).await?;
    Ok(Json(key))
}

/// Update TSIG key
///
/// Changes its labels. Whoever may delete the key may do so.
#[utoipa::path(
    patch, path = "/v1/keys/{name}", operation_id = "update_tsig_key", tag = "keys", params(KeyPath), request_body = KeyUpdate,
    responses((status = 200, body = KeyDetails))
)]
async fn update_key(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(name): PathParams<String>,
    Json(update): Json<KeyUpdate>,
) -> Result<Json<KeyDetails>, ApiError> {
    app.update_key(&ctx, &name, &update).await.map(Json)
}

/// Create TSIG key
///
/// The key has the caller's permissions, within its limits. Its secret cannot be retrieved later.
#[utoipa::path(
    post, path = "/v1/keys", operation_id = "create_key", tag = "keys", request_body = CreateKey,
    responses((status = 201, body = CreatedTsigKey))
)]
async fn create_key(
    ctx: OpContext,
    State(app): State<App>,
    Json(key): Json<CreateKey>,
) -> Result<(StatusCode, Json<CreatedTsigKey>), ApiError> {
    Ok((StatusCode::CREATED, Json(app.create_key(&ctx, key).await?)))
}

/// Delete TSIG key
///
/// Messages signed with it are refused from then on.
#[utoipa::path(
    delete, path = "/v1/keys/{name}", operation_id = "delete_key", tag = "keys",
    params(KeyPath),
    responses((status = 204))
)]
async fn delete_key(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(name): PathParams<String>,
) -> Result<StatusCode, ApiError> {
    app.delete_key(&ctx, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List zone changes
///
/// Returns the zone's change history, newest first, with the records before and after each change.
#[utoipa::path(
    get, path = "/v1/zones/{zone}/history", operation_id = "list_changes", tag = "history",
    params(ZonePath, HistoryQuery),
    responses((status = 200, body = ChangePage))
)]
async fn list_changes(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Query(query): Query<HistoryQuery>,
) -> Result<Json<ChangePage>, ApiError> {
    app.history(&ctx, &zone, query).await.map(Json)
}

/// Undo zone change
///
/// Restores the previous records in one transaction. Fails if any of the names has changed since. An undo can itself be
/// undone.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/history/{id}/undo", operation_id = "undo_change", tag = "history",
    params(
        ZonePath,
        ("id" = String, Path, description = "ID of the change.", pattern = "^[0-9a-f]{20}$")
    ),
    responses((status = 200, body = UndoResult))
)]
async fn undo_change(
    ctx: OpContext,
    State(app): State<App>,
    PathParams((zone, id)): PathParams<(String, String)>,
) -> Result<Json<UndoResult>, ApiError> {
    app.undo(&ctx, &zone, &id).await.map(Json)
}

/// Get DNSSEC status
///
/// Returns the zone's keys and the DS records that the parent zone should have.
#[utoipa::path(
    get, path = "/v1/zones/{zone}/dnssec", operation_id = "get_signing", tag = "dnssec",
    params(ZonePath),
    responses((status = 200, body = DnssecStatus))
)]
async fn get_signing(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
) -> Result<Json<DnssecStatus>, ApiError> {
    app.get_dnssec_status(&ctx, &zone).await.map(Json)
}

/// Enable DNSSEC
///
/// Creates a KSK and a ZSK and starts signing. Resolvers validate the zone once the parent zone has its DS.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/dnssec", operation_id = "sign_zone", tag = "dnssec",
    params(ZonePath),
    responses((status = 201, body = DnssecStatus))
)]
async fn sign_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
) -> Result<(StatusCode, Json<DnssecStatus>), ApiError> {
    Ok((StatusCode::CREATED, Json(app.sign_zone(&ctx, &zone).await?)))
}

/// Disable DNSSEC
///
/// Publishes a CDS record that asks the parent zone to remove its DS. The zone becomes unsigned after the removal is
/// confirmed (`note_ds` with a null tag) and the DS has expired from caches.
#[utoipa::path(
    delete, path = "/v1/zones/{zone}/dnssec", operation_id = "unsign_zone", tag = "dnssec",
    params(ZonePath, UnsignQuery),
    responses((status = 204))
)]
async fn unsign_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Query(query): Query<UnsignQuery>,
) -> Result<StatusCode, ApiError> {
    app.unsign_zone(&ctx, &zone, query.force).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Start key rollover
///
/// A ZSK rollover completes automatically. A KSK rollover completes after the new DS is confirmed (`note_ds`).
#[utoipa::path(
    post, path = "/v1/zones/{zone}/dnssec/rolls", operation_id = "roll_key", tag = "dnssec",
    params(ZonePath), request_body = KeyRolloverRequest,
    responses((status = 201, body = DnssecStatus))
)]
async fn roll_key(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(roll): Json<KeyRolloverRequest>,
) -> Result<(StatusCode, Json<DnssecStatus>), ApiError> {
    Ok((
        StatusCode::CREATED,
        Json(app.roll_key(&ctx, &zone, roll.role).await?),
    ))
}

/// Confirm DS in parent zone
///
/// Records that the parent zone now has only the DS of the key with this tag, or no DS.
#[utoipa::path(
    put, path = "/v1/zones/{zone}/dnssec/ds", operation_id = "note_ds", tag = "dnssec",
    params(ZonePath), request_body = DsSeen,
    responses((status = 200, body = DnssecStatus))
)]
async fn note_ds(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(request): Json<DsSeen>,
) -> Result<Json<DnssecStatus>, ApiError> {
    app.confirm_ds(&ctx, &zone, request.tag).await.map(Json)
}
