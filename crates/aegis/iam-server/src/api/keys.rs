//! Endpoints for API keys.

use axum::response::{IntoResponse as _, Response};
use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path};
use hearth_service::error::ApiError;
use iam_app::Aegis;
use iam_app::http::oauth::no_store;
use iam_client::OpContext;
use iam_client::wire::{ApiKeyView, NewApiKey, NewApiKeySecret, Page};

use super::listing::page_of;
use super::responses::{Created, NoContent};

/// Filters API keys by owner.
#[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct OwnerFilter {
    /// Path of a user or service account. Default: the caller.
    #[param(pattern = "^(user|service-account)/.+$")]
    subject: Option<String>,
}

/// List API keys
///
/// Lists the active keys of a user or service account.
#[utoipa::path(get, path = "/v1/keys", operation_id = "list_api_keys", tag = "keys",
    params(OwnerFilter, Pagination, PageAlias),
    responses((status = 200, description = "A page of API keys", body = Page<ApiKeyView>)))]
pub(super) async fn list(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<OwnerFilter>,
) -> Result<Json<Page<ApiKeyView>>, ApiError> {
    let keys = aegis.api_keys(&context, query.filter.subject.as_deref())?;
    Ok(page_of(query.page, keys, |key| key.id.to_string()))
}

/// Create API key
///
/// Requires a token for the audience `hearth-credentials`.
#[utoipa::path(post, path = "/v1/keys", operation_id = "create_api_key", tag = "keys",
    request_body = NewApiKey,
    responses(
        (status = 201, description = "The key and its secret, which is shown only once", body = NewApiKeySecret),
    ))]
pub(super) async fn create(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewApiKey>,
) -> Result<Response, ApiError> {
    let new_key = aegis.create_api_key(&context, &body).await?;
    Ok(no_store(Created(new_key).into_response()))
}

/// Revoke API key
///
/// Every service stops accepting the key.
#[utoipa::path(delete, path = "/v1/keys/{key}", operation_id = "revoke_api_key", tag = "keys",
    params(("key" = String, Path, description = "ID of the API key", format = Uuid)),
    responses((status = 204, description = "Revoked")))]
pub(super) async fn revoke(
    aegis: Aegis,
    context: OpContext,
    Path(key): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.revoke_api_key(&context, &key).await?))
}
