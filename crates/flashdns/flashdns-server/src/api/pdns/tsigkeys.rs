//! TSIG keys. Unlike in PowerDNS, a secret is returned only when its key is created.

use axum::{Json, body::Body, http::StatusCode};
use flashdns_client::keys::CreateKey;
use flashdns_nameserver::store::key_scope::KeyScope;

use super::{
    extract::{PdnsCall, PdnsResult, json, unprocessable},
    names,
    wire::{PowerDnsTsigKey, PowerDnsTsigKeyRequest, ServerPath},
};

fn to_tsig_key(name: &str, algorithm: String, secret: String) -> PowerDnsTsigKey {
    PowerDnsTsigKey {
        object: "TSIGKey",
        id: names::to_id(name),
        name: names::unescape_slashes(name.trim_end_matches('.')),
        algorithm,
        key: secret,
    }
}

/// List TSIG keys
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/tsigkeys", operation_id = "powerdns_list_tsigkeys", tag = "powerdns",
    params(ServerPath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsTsigKey>))
)]
pub(super) async fn list(call: PdnsCall) -> PdnsResult<Json<Vec<PowerDnsTsigKey>>> {
    call.require_unlimited_key()?;
    let keys = call.app.list_keys(&call.ctx).into_iter();
    Ok(Json(
        keys.map(|key| to_tsig_key(&key.name, key.algorithm, String::new()))
            .collect(),
    ))
}

/// Create TSIG key
///
/// As in PowerDNS, the key works only for transfers and dynamic updates of the zones that list it. It is not an API key.
#[utoipa::path(
    post, path = "/api/v1/servers/{server}/tsigkeys", operation_id = "powerdns_create_tsigkey", tag = "powerdns",
    params(ServerPath), request_body = PowerDnsTsigKeyRequest,
    responses((status = 201, description = "Created", body = PowerDnsTsigKey))
)]
pub(super) async fn create(call: PdnsCall, body: Body) -> PdnsResult<(StatusCode, Json<PowerDnsTsigKey>)> {
    call.require_unlimited_key()?;
    let request: PowerDnsTsigKeyRequest = json(body).await?;
    let mut new_key = CreateKey::default();
    new_key.name = request.name;
    new_key.algorithm = request.algorithm;
    new_key.secret = request.key.filter(|secret| !secret.is_empty());
    let key = call
        .app
        .create_scoped_key(
            &call.ctx,
            new_key,
            KeyScope::only_zones_listing_key(),
            Some(&call.key),
        )
        .await?;
    Ok((
        StatusCode::CREATED,
        Json(to_tsig_key(&key.name, key.algorithm, key.secret)),
    ))
}

/// Get TSIG key
///
/// Returns the key without its secret.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/tsigkeys/{key}", operation_id = "powerdns_get_tsigkey", tag = "powerdns",
    params(ServerPath, ("key" = String, Path, description = "ID of the key.", min_length = 1)),
    responses((status = 200, description = "Success", body = PowerDnsTsigKey))
)]
pub(super) async fn get(call: PdnsCall) -> PdnsResult<Json<PowerDnsTsigKey>> {
    call.require_unlimited_key()?;
    let key = call
        .app
        .get_key(&call.ctx, &names::from_id(call.parameter("key")))?;
    Ok(Json(to_tsig_key(&key.name, key.algorithm, String::new())))
}

/// Always fails. The route exists to return a helpful error, and is left out of the OpenAPI document.
pub(super) async fn update(call: PdnsCall) -> PdnsResult<StatusCode> {
    let Json(key) = get(call).await?;
    unprocessable(format!(
        "the key `{}` cannot be changed; delete it and create it again",
        key.name
    ))
}

/// Delete TSIG key
#[utoipa::path(
    delete, path = "/api/v1/servers/{server}/tsigkeys/{key}", operation_id = "powerdns_delete_tsigkey", tag = "powerdns",
    params(ServerPath, ("key" = String, Path, description = "ID of the key.", min_length = 1)),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(call: PdnsCall) -> PdnsResult<StatusCode> {
    call.require_unlimited_key()?;
    call.app
        .delete_key(&call.ctx, &names::from_id(call.parameter("key")))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
