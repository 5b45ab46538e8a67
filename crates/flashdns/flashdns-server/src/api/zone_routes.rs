//! Routes that change a zone's options, promote it, change many records, and manage its DNSSEC keys.

use axum::extract::State;
use flashdns_client::{
    dnssec::{Denial, DnssecStatus, ExportedKeys, ImportKeys, SetAlgorithm},
    records::{ChangeResult, RecordAction, RecordChanges},
    zones::{PromoteZone, ZoneDetails, ZoneUpdate},
};
use hearth_api::routes;
use hearth_api::{Json, Path as PathParams};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use utoipa_axum::router::OpenApiRouter;

use super::{app::App, wire::ZonePath};

pub(super) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(update_zone))
        .routes(routes!(promote_zone))
        .routes(routes!(import_keys))
        .routes(routes!(export_keys))
        .routes(routes!(set_denial))
        .routes(routes!(set_algorithm))
        .routes(routes!(change_records))
}

/// Update zone
///
/// Changes the options of a primary or secondary zone, or raises a zone's serial.
#[utoipa::path(
    patch, path = "/v1/zones/{zone}", operation_id = "update_zone", tag = "zones",
    params(ZonePath), request_body = ZoneUpdate,
    responses((status = 200, body = ZoneDetails))
)]
async fn update_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(update): Json<ZoneUpdate>,
) -> Result<Json<ZoneDetails>, ApiError> {
    app.update_zone(&ctx, &zone, update).await.map(Json)
}

/// Promote secondary zone
///
/// Turns a secondary zone into a project's primary zone with the same records and the next serial. A signed zone needs the
/// private key of its KSK, and keeps its DNSKEY records and its choice of NSEC or NSEC3. For a catalog zone, all its members are
/// promoted, and the response is the catalog.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/promote", operation_id = "promote_zone", tag = "zones",
    params(ZonePath), request_body = PromoteZone,
    responses((status = 200, body = ZoneDetails))
)]
async fn promote_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(request): Json<PromoteZone>,
) -> Result<Json<ZoneDetails>, ApiError> {
    app.promote_zone(&ctx, &zone, request).await.map(Json)
}

/// Change records
///
/// Adds, replaces and deletes record sets atomically. When the call returns, this server answers with the result. The body
/// may have 16 MiB.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/changes", operation_id = "change_records", tag = "records",
    params(ZonePath), request_body = RecordChanges,
    responses((status = 200, body = ChangeResult))
)]
async fn change_records(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    headers: axum::http::HeaderMap,
    Json(changes): Json<RecordChanges>,
) -> Result<Json<ChangeResult>, ApiError> {
    let only_deletes = changes
        .changes
        .iter()
        .all(|change| change.action == RecordAction::Delete);
    // `terraform destroy` deletes a zone's NS records before the zone itself. Deleting the last NS record is
    // refused, and released providers would abort on that error. They get a success instead, although nothing
    // is deleted.
    let is_single_terraform_change = changes.changes.len() == 1
        && headers
            .get("user-agent")
            .is_some_and(|agent| agent == "terraform-provider-hearth");
    // Deletions may use Chainfire's reserve of space, so that they work when it is full.
    let result =
        chainfire_client::with_reserve(only_deletes, app.change_records(&ctx, &zone, changes.changes)).await;
    match result {
        Err(error) if is_single_terraform_change && super::records::LastNsError::is_source_of(&error) => {
            Ok(Json(ChangeResult::default()))
        }
        result => result.map(Json),
    }
}

/// Import DNSSEC keys
///
/// Adds another server's keys, and starts signing if the zone is not signed. The keys are in use at once, so the DS in the
/// parent zone stays valid. Without a ZSK, the KSK signs all records.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/dnssec/keys", operation_id = "import_keys", tag = "dnssec",
    params(ZonePath), request_body = ImportKeys,
    responses((status = 200, body = DnssecStatus))
)]
async fn import_keys(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(keys): Json<ImportKeys>,
) -> Result<Json<DnssecStatus>, ApiError> {
    app.import_keys(&ctx, &zone, keys).await.map(Json)
}

/// Choose NSEC or NSEC3
///
/// Sets how a signed zone proves that a name does not exist.
#[utoipa::path(
    put, path = "/v1/zones/{zone}/dnssec/denial", operation_id = "set_denial", tag = "dnssec",
    params(ZonePath), request_body = Denial,
    responses((status = 200, body = DnssecStatus))
)]
async fn set_denial(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(denial): Json<Denial>,
) -> Result<Json<DnssecStatus>, ApiError> {
    app.set_denial(&ctx, &zone, denial).await.map(Json)
}

/// Export DNSSEC keys
///
/// Returns the zone's keys with their private parts, as BIND's key files. It needs an API key, or a token for the audience
/// `hearth-dns-keys`, and is recorded in the audit log.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/dnssec/export", operation_id = "export_keys", tag = "dnssec",
    params(ZonePath),
    responses((status = 200, body = ExportedKeys))
)]
async fn export_keys(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
) -> Result<Json<ExportedKeys>, ApiError> {
    app.export_keys(&ctx, &zone).await.map(Json)
}

/// Change DNSSEC algorithm
///
/// Starts an algorithm rollover with a new KSK and ZSK, unless the zone has this algorithm or is changing to it. The rollover
/// waits for the new DS to be confirmed. Until the new keys are published, the old algorithm cancels it.
#[utoipa::path(
    put, path = "/v1/zones/{zone}/dnssec/algorithm", operation_id = "set_algorithm", tag = "dnssec",
    params(ZonePath), request_body = SetAlgorithm,
    responses((status = 200, body = DnssecStatus))
)]
async fn set_algorithm(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Json(request): Json<SetAlgorithm>,
) -> Result<Json<DnssecStatus>, ApiError> {
    app.set_algorithm(&ctx, &zone, request.algorithm).await.map(Json)
}
