//! The certificate authority, and its replacement.

use axum::Extension;
use hearth_api::Json;
use hearth_service::error::ApiError;
use hearth_service::machines::PeerNames;
use iam_app::app::{Aegis, Revised};
use iam_client::OpContext;
use iam_client::wire::{Authorities, AuthorityChange, Standing, TrustBundle};

/// Get CA rotation status
///
/// Returns the trusted CAs and the processes that are behind.
#[utoipa::path(get, path = "/v1/authorities", tag = "certificates",
    responses((status = 200, description = "The status", body = Authorities)))]
pub(super) async fn show_authorities(
    aegis: Aegis,
    context: OpContext,
) -> Result<Json<Authorities>, ApiError> {
    aegis.authorities(&context).await.map(Json)
}

/// Rotate CA
///
/// Performs one step of a rotation: prepare, activate or retire.
#[utoipa::path(post, path = "/v1/authorities", tag = "certificates",
    request_body = AuthorityChange,
    responses(
        (status = 200, description = "The trusted CAs after the step", body = TrustBundle),
        (status = 412, description = "The step is out of order, or processes are behind"),
    ))]
pub(super) async fn change_authority(
    aegis: Aegis,
    context: OpContext,
    Json(change): Json<AuthorityChange>,
) -> Result<Revised<TrustBundle>, ApiError> {
    aegis.change_authority(&context, &change).await
}

/// Report certificate status
///
/// A process reports which CAs it uses, and learns which ones to trust.
#[utoipa::path(post, path = "/v1/authorities/holders", tag = "certificates", security(("certificate" = [])),
    request_body = Standing,
    responses(
        (status = 200, description = "The trusted CAs", body = TrustBundle),
        (status = 403, description = "The caller did not authenticate with a certificate"),
    ))]
pub(super) async fn note_standing(
    aegis: Aegis,
    context: OpContext,
    names: Option<Extension<PeerNames>>,
    Json(standing): Json<Standing>,
) -> Result<Json<TrustBundle>, ApiError> {
    aegis
        .note_standing(&context, &names.unwrap_or_default(), standing)
        .await
        .map(Json)
}
