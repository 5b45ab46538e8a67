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
    Ok(Json(
        aegis
            .audit(&context, &filter, limit, page.page_token.as_ref())
            .await?,
    ))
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

/// Renames the schema of [`AuditEntry`] to `AuditView`, the name that generated clients already use, by
/// merging its fields into that schema.
pub(super) fn keep_schema_names(document: &mut serde_json::Value) {
    let schemas = &mut document["components"]["schemas"];
    let [entry, mut page] = ["AuditEntry", "Page_AuditEntry"].map(|name| {
        schemas
            .as_object_mut()
            .and_then(|by_name| by_name.remove(name))
            .unwrap_or_default()
    });
    // `AuditEntry` flattens `AuditView`, so its schema is `allOf: [AuditView, its own fields]`.
    let own_fields = &entry["allOf"][1]["properties"];
    for (name, field) in own_fields.as_object().into_iter().flatten() {
        schemas["AuditView"]["properties"][name] = field.clone();
    }
    page["properties"]["items"]["items"] = schemas["AuditView"].clone();
    schemas["Page_AuditView"] = page;
    let response = &mut document["paths"]["/v1/audit"]["get"]["responses"]["200"];
    response["content"]["application/json"]["schema"]["$ref"] = "#/components/schemas/Page_AuditView".into();
}
