//! The certificate authority, and its replacement.

use axum::Extension;
use axum::extract::State;
use hearth_service::error::ApiError;
use hearth_service::machines::PeerNames;
use iam_client::OpContext;
use iam_client::wire::{Authorities, AuthorityChange, Standing, TrustBundle};

use super::extract::Json;
use crate::app::{Aegis, Revised};

#[utoipa::path(get, path = "/v1/authorities", tag = "certificates", security(("bearer" = [])),
    responses((status = 200, body = Authorities)))]
pub(super) async fn show_authorities(
    State(aegis): State<Aegis>,
    context: OpContext,
) -> Result<axum::Json<Authorities>, ApiError> {
    aegis.authorities(&context).await.map(axum::Json)
}

#[utoipa::path(post, path = "/v1/authorities", tag = "certificates", security(("bearer" = [])), request_body = AuthorityChange,
    responses((status = 200, body = TrustBundle), (status = 412, description = "Out of order, or processes are behind")))]
pub(super) async fn change_authority(
    State(aegis): State<Aegis>,
    context: OpContext,
    Json(change): Json<AuthorityChange>,
) -> Result<Revised<TrustBundle>, ApiError> {
    aegis.change_authority(&context, &change).await
}

#[utoipa::path(post, path = "/v1/authorities/holders", tag = "certificates", request_body = Standing,
    responses((status = 200, body = TrustBundle), (status = 403, description = "Not signed in by certificate")))]
pub(super) async fn note_standing(
    State(aegis): State<Aegis>,
    context: OpContext,
    names: Option<Extension<PeerNames>>,
    Json(standing): Json<Standing>,
) -> Result<axum::Json<TrustBundle>, ApiError> {
    aegis
        .note_standing(&context, &names.unwrap_or_default(), standing)
        .await
        .map(axum::Json)
}
