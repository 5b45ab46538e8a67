//! The issuer URLs whose tokens the cluster accepts.

use hearth_api::{Json, ListQuery, Pagination, Query};
use hearth_service::error::ApiError;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::{IssuerUrl, IssuerView, Page};

use super::listing::{Unfiltered, page_of};
use super::responses::NoContent;

/// List issuers
///
/// Lists the issuer URLs whose tokens the cluster accepts. A former issuer expires 90 days after its last use.
#[utoipa::path(get, path = "/v1/issuers", tag = "certificates", params(Pagination),
    responses((status = 200, description = "A page of issuers", body = Page<IssuerView>)))]
pub(super) async fn list_issuers(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<IssuerView>>, ApiError> {
    Ok(page_of(query.page, aegis.issuers(&context)?, |issuer| {
        issuer.url.clone()
    }))
}

/// Add or extend issuer
///
/// Accepts an issuer URL for 90 days from now. Requires a token for the audience `hearth-credentials`.
#[utoipa::path(post, path = "/v1/issuers", tag = "certificates", request_body = IssuerUrl,
    responses((status = 200, description = "The issuer", body = IssuerView)))]
pub(super) async fn add_issuer(
    aegis: Aegis,
    context: OpContext,
    Json(issuer): Json<IssuerUrl>,
) -> Result<WithRevision<IssuerView>, ApiError> {
    aegis.add_issuer(&context, &issuer.url).await
}

/// Delete issuer
///
/// Stops accepting a former issuer. A server that still uses it publishes it again.
#[utoipa::path(delete, path = "/v1/issuers", tag = "certificates", params(IssuerUrl),
    responses((status = 204, description = "Deleted"), (status = 412, description = "It is the current issuer")))]
pub(super) async fn delete_issuer(
    aegis: Aegis,
    context: OpContext,
    Query(issuer): Query<IssuerUrl>,
) -> Result<NoContent, ApiError> {
    aegis.delete_issuer(&context, &issuer.url).await.map(NoContent)
}
