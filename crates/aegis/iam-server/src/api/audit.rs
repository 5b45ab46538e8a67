//! Endpoints for the audit log.

use hearth_api::{Json, ListQuery, Query};
use hearth_service::error::ApiError;
use iam_app::Aegis;
use iam_client::OpContext;
use iam_client::wire::{AuditEntry, AuditFilter, AuditRecords, AuditState, Page};
use serde::Deserialize;

const DEFAULT_PAGE_SIZE: u32 = 100;

/// List audit records
///
/// Lists the matching records of all services, newest first. The default page size is 100.
#[utoipa::path(get, path = "/v1/audit", operation_id = "list_audit", tag = "audit",
    params(AuditFilter, ("page_token" = Option<String>, Query, description = "Same as `page`")),
    responses((status = 200, description = "A page of records", body = Page<AuditEntry>)))]
pub(super) async fn list(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<AuditFilter>,
) -> Result<Json<Page<AuditEntry>>, ApiError> {
    let ListQuery { page, filter } = query;
    let limit = page.limit.unwrap_or(DEFAULT_PAGE_SIZE) as usize;
    let entries = aegis
        .audit(&context, &filter, limit, page.page_token.as_ref())
        .await?;
    Ok(Json(entries))
}

/// Get audit checkpoint
///
/// Returns the signed head of the audit log and its public key.
#[utoipa::path(get, path = "/v1/audit/checkpoint", operation_id = "audit_checkpoint", tag = "audit",
    responses((status = 200, description = "The checkpoint", body = AuditState)))]
pub(super) async fn checkpoint(aegis: Aegis, context: OpContext) -> Result<Json<AuditState>, ApiError> {
    Ok(Json(aegis.audit_state(&context).await?))
}

/// Selects the records to export. `from` is the sequence number of the first record.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportQuery {
    from: u64,
}

/// Export audit records
///
/// Returns up to 256 consecutive records, byte for byte as they were hashed. Repeat with a higher `from`
/// until none are returned.
#[utoipa::path(get, path = "/v1/audit/records", operation_id = "audit_records", tag = "audit",
    params(ExportQuery),
    responses((status = 200, description = "The records", body = AuditRecords)))]
pub(super) async fn records(
    aegis: Aegis,
    context: OpContext,
    Query(ExportQuery { from }): Query<ExportQuery>,
) -> Result<Json<AuditRecords>, ApiError> {
    Ok(Json(aegis.audit_records(&context, from).await?))
}

/// Edits the OpenAPI document so that it describes an [`AuditEntry`] under the name `AuditView`, which
/// generated clients already use.
pub(super) fn keep_schema_names(document: &mut serde_json::Value) {
    let schemas = &mut document["components"]["schemas"];
    let entry = take_schema(schemas, "AuditEntry");
    let mut page = take_schema(schemas, "Page_AuditEntry");

    // `AuditEntry` is an `AuditView` with more fields, so its schema is `allOf: [AuditView, those fields]`.
    // Add those fields to the schema of `AuditView`.
    if let Some(extra_fields) = entry["allOf"][1]["properties"].as_object() {
        for (name, field) in extra_fields {
            schemas["AuditView"]["properties"][name] = field.clone();
        }
    }

    // Rename the page's schema too. The first `items` is the page's field, the second its element type.
    page["properties"]["items"]["items"] = schemas["AuditView"].clone();
    schemas["Page_AuditView"] = page;
    let response = &mut document["paths"]["/v1/audit"]["get"]["responses"]["200"];
    response["content"]["application/json"]["schema"]["$ref"] = "#/components/schemas/Page_AuditView".into();
}

/// Removes a schema from `schemas` and returns it, or JSON null if there is no such schema.
fn take_schema(schemas: &mut serde_json::Value, name: &str) -> serde_json::Value {
    let removed = schemas.as_object_mut().and_then(|by_name| by_name.remove(name));
    removed.unwrap_or_default()
}
