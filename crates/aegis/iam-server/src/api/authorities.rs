//! Endpoints that rotate the CA and the cluster's other keys. Among those are the seal keys, which encrypt
//! stored secrets.
//!
//! Every process reports which CAs it uses. It is "behind" if the next step of the rotation would lock it
//! out. The handlers' names are their published OpenAPI operation IDs.

use axum::Extension;
use hearth_api::Json;
use hearth_service::error::ApiError;
use hearth_service::machines::PeerNames;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::rotation::{RotationRequest, RotationStatus, SealKeyring};
use iam_client::wire::{Authorities, AuthorityChange, CertificateStatus, TrustBundle};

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
) -> Result<WithRevision<TrustBundle>, ApiError> {
    aegis.change_authority(&context, &change).await
}

/// Report certificate status
///
/// A process reports which CAs it uses, and learns which ones to trust.
#[utoipa::path(post, path = "/v1/authorities/holders", tag = "certificates", security(("certificate" = [])),
    request_body = CertificateStatus,
    responses(
        (status = 200, description = "The trusted CAs", body = TrustBundle),
        (status = 403, description = "The caller did not authenticate with a certificate"),
    ))]
pub(super) async fn note_standing(
    aegis: Aegis,
    context: OpContext,
    names: Option<Extension<PeerNames>>,
    Json(status): Json<CertificateStatus>,
) -> Result<Json<TrustBundle>, ApiError> {
    aegis
        .record_certificate_status(&context, &names.unwrap_or_default(), status)
        .await
        .map(Json)
}

/// Get key rotation status
///
/// Returns the progress of a key rotation, and the removed machines that make one necessary.
#[utoipa::path(get, path = "/v1/key-rotation", tag = "certificates",
    responses((status = 200, description = "The status", body = RotationStatus)))]
pub(super) async fn get_key_rotation(
    aegis: Aegis,
    context: OpContext,
) -> Result<Json<RotationStatus>, ApiError> {
    aegis.key_rotation(&context).await.map(Json)
}

/// Rotate cluster keys
///
/// Starts to replace the seal keys, the token signing key and the CA, unless that is in progress. All access tokens and
/// database certificates become invalid, and clients should get the new CA certificate.
#[utoipa::path(post, path = "/v1/key-rotation", tag = "certificates",
    request_body = RotationRequest,
    responses((status = 200, description = "The rotation is in progress", body = RotationStatus),
        (status = 412, description = "A control-plane node runs an older release")))]
pub(super) async fn rotate_cluster_keys(
    aegis: Aegis,
    context: OpContext,
    Json(request): Json<RotationRequest>,
) -> Result<Json<RotationStatus>, ApiError> {
    aegis.rotate_keys(&context, &request).await.map(Json)
}

/// Get seal keys
///
/// Hands a new seal key to the other Aegis servers. Requires the client certificate of Aegis.
#[utoipa::path(get, path = "/v1/key-rotation/keyring", tag = "certificates", security(("certificate" = [])),
    responses(
        (status = 200, description = "The keys", body = SealKeyring),
        (status = 403, description = "The caller is not Aegis"),
    ))]
pub(super) async fn get_seal_keyring(
    aegis: Aegis,
    context: OpContext,
    names: Option<Extension<PeerNames>>,
) -> Result<Json<SealKeyring>, ApiError> {
    aegis
        .seal_keyring(&context, &names.unwrap_or_default())
        .await
        .map(Json)
}
