//! Endpoints that manage OAuth clients, and the public keys of clients and service accounts.

use axum::response::{IntoResponse as _, Response};
use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path};
use hearth_service::error::ApiError;
use iam_app::http::oauth::no_store;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::{
    ClientSecretRequest, OAuthClient, OAuthClientCreate, OAuthClientCredentials, OAuthClientUpdate, Page,
    PublicKeys,
};

use super::listing::{Unfiltered, page_of};
use super::responses::{Created, NoContent};

/// List OAuth clients
///
/// Lists the applications that can use Hearth for single sign-on.
#[utoipa::path(get, path = "/v1/clients", tag = "clients",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of clients", body = Page<OAuthClient>)))]
pub(super) async fn list_clients(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<OAuthClient>>, ApiError> {
    let clients = aegis.clients(&context).await?;
    Ok(page_of(query.page, clients, |client| client.name.to_string()))
}

/// Create OAuth client
///
/// Registers an application for single sign-on.
#[utoipa::path(post, path = "/v1/clients", tag = "clients",
    request_body = OAuthClientCreate,
    responses(
        (status = 201, description = "The client and its secret, which is shown only once", body = OAuthClientCredentials),
        (status = 409, description = "The name is in use"),
    ))]
pub(super) async fn create_client(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<OAuthClientCreate>,
) -> Result<Response, ApiError> {
    let credentials = aegis.create_client(&context, &body).await?;
    Ok(no_store(Created(credentials).into_response()))
}

/// Get OAuth client
///
/// Returns a client without its secrets.
#[utoipa::path(get, path = "/v1/clients/{client}", tag = "clients",
    params(
        ("client" = String, Path, description = "Name of the OAuth client", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The client", body = OAuthClient)))]
pub(super) async fn get_client(
    aegis: Aegis,
    context: OpContext,
    Path(client): Path<String>,
) -> Result<Json<OAuthClient>, ApiError> {
    Ok(Json(aegis.client(&context, &client).await?))
}

/// Update OAuth client
///
/// Changes URIs and settings. Tighter access rules also apply to the tokens that the client already has.
#[utoipa::path(patch, path = "/v1/clients/{client}", tag = "clients",
    params(
        ("client" = String, Path, description = "Name of the OAuth client", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = OAuthClientUpdate,
    responses((status = 200, description = "The client", body = OAuthClient)))]
pub(super) async fn update_client(
    aegis: Aegis,
    context: OpContext,
    Path(client): Path<String>,
    Json(body): Json<OAuthClientUpdate>,
) -> Result<WithRevision<OAuthClient>, ApiError> {
    aegis.update_client(&context, &client, &body).await
}

/// Delete OAuth client
///
/// Deletes a client and revokes its tokens.
#[utoipa::path(delete, path = "/v1/clients/{client}", tag = "clients",
    params(
        ("client" = String, Path, description = "Name of the OAuth client", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_client(
    aegis: Aegis,
    context: OpContext,
    Path(client): Path<String>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.delete_client(&context, &client).await?))
}

/// Rotate client secret
///
/// Creates a new secret. The old one stays valid only with `keep_old`.
#[utoipa::path(post, path = "/v1/clients/{client}/secrets", tag = "clients",
    params(
        ("client" = String, Path, description = "Name of the OAuth client", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = ClientSecretRequest,
    responses(
        (status = 201, description = "The new secret, which is shown only once", body = OAuthClientCredentials),
    ))]
pub(super) async fn create_client_secret(
    aegis: Aegis,
    context: OpContext,
    Path(client): Path<String>,
    Json(body): Json<ClientSecretRequest>,
) -> Result<Response, ApiError> {
    let credentials = aegis.create_client_secret(&context, &client, &body).await?;
    Ok(no_store(Created(credentials).into_response()))
}

/// Replace client public keys
///
/// Sets the keys that verify the client's `private_key_jwt` assertions.
#[utoipa::path(put, path = "/v1/clients/{client}/public-keys", tag = "clients",
    params(
        ("client" = String, Path, description = "Name of the OAuth client", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = PublicKeys,
    responses((status = 204, description = "Replaced")))]
pub(super) async fn set_client_keys(
    aegis: Aegis,
    context: OpContext,
    Path(client): Path<String>,
    Json(body): Json<PublicKeys>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.set_client_keys(&context, &client, &body).await?))
}

/// Replace service account public keys
///
/// Sets the keys that verify the account's `private_key_jwt` assertions. The caller must hold all of the
/// account's permissions.
#[utoipa::path(put, path = "/v1/projects/{project}/service-accounts/{account}/public-keys", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("account" = String, Path, description = "Name of the service account", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = PublicKeys,
    responses((status = 204, description = "Replaced")))]
pub(super) async fn set_account_keys(
    aegis: Aegis,
    context: OpContext,
    Path((project, account)): Path<(String, String)>,
    Json(body): Json<PublicKeys>,
) -> Result<NoContent, ApiError> {
    let update = aegis.set_account_keys(&context, &project, &account, &body);
    Ok(NoContent(update.await?))
}

/// Get client public keys
///
/// Returns the keys that verify the client's assertions.
#[utoipa::path(get, path = "/v1/clients/{client}/public-keys", tag = "clients",
    params(
        ("client" = String, Path, description = "Name of the OAuth client", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The client public keys", body = PublicKeys)))]
pub(super) async fn get_client_keys(
    aegis: Aegis,
    context: OpContext,
    Path(client): Path<String>,
) -> Result<Json<PublicKeys>, ApiError> {
    aegis.client_public_keys(&context, &client).await.map(Json)
}

/// Get service account public keys
///
/// Returns the keys that verify the account's assertions.
#[utoipa::path(get, path = "/v1/projects/{project}/service-accounts/{account}/public-keys", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("account" = String, Path, description = "Name of the service account", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The service account public keys", body = PublicKeys)))]
pub(super) async fn get_account_keys(
    aegis: Aegis,
    context: OpContext,
    Path((project, account)): Path<(String, String)>,
) -> Result<Json<PublicKeys>, ApiError> {
    aegis
        .account_public_keys(&context, &project, &account)
        .await
        .map(Json)
}

/// Tells the monitor which clients need a new import, as pairs of realm and client ID.
pub(super) async fn clients_needing_import(
    aegis: Aegis,
    context: OpContext,
) -> Result<Json<Vec<(String, String)>>, ApiError> {
    aegis.clients_needing_import(&context).await.map(Json)
}
