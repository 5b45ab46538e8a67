//! Endpoints for bootstrap, password sign-in, the caller's own identity and service accounts.

use axum::response::{IntoResponse as _, Response};
use hearth_api::{Json, LabeledJson, ListQuery, PageAlias, Pagination, Path};
use hearth_service::error::ApiError;
use iam_app::http::oauth::no_store;
use iam_app::{Aegis, Caller, WithRevision};
use iam_client::OpContext;
use iam_client::labels::{Labeled, LabelsUpdate};
use iam_client::wire::people::User;
use iam_client::wire::{
    BootstrapRequest, NewSecret, NewServiceAccount, Page, PasswordChange, ServiceAccountView, SessionRequest,
    TokenResponse, WhoAmI,
};

use super::listing::{Unfiltered, page_of};
use super::responses::{Created, NoContent};

/// Create first administrator
///
/// Works once per cluster, with the bootstrap token.
#[utoipa::path(post, path = "/v1/bootstrap", tag = "sign-in",
    request_body = BootstrapRequest,
    responses(
        (status = 201, description = "The administrator", body = User),
        (status = 403, description = "Invalid bootstrap token"),
        (status = 412, description = "The first administrator already exists"),
    ))]
pub(super) async fn bootstrap(
    aegis: Aegis,
    caller: Caller,
    Json(body): Json<BootstrapRequest>,
) -> Result<Created<User>, ApiError> {
    let created = aegis.bootstrap(&body, &caller).await?;
    Ok(Created(WithRevision {
        value: User::new(created.value.id, created.value.name),
        revision: created.revision,
    }))
}

/// Sign in with password
///
/// Starts a session and returns an access token and a refresh token.
#[utoipa::path(post, path = "/v1/sessions", tag = "sign-in",
    request_body = SessionRequest,
    responses(
        (status = 200, description = "The tokens", body = TokenResponse),
        (status = 401, description = "Incorrect username, password or code"),
        (status = 429, description = "Too many attempts"),
    ))]
pub(super) async fn sign_in(
    aegis: Aegis,
    caller: Caller,
    Json(body): Json<SessionRequest>,
) -> Result<Response, ApiError> {
    let tokens: TokenResponse = aegis.sign_in(&body, &caller).await?;
    Ok(no_store(Json(tokens).into_response()))
}

/// Get current identity
///
/// Returns the caller's subject, role bindings and projects.
#[utoipa::path(get, path = "/v1/whoami", tag = "sign-in",
    responses((status = 200, description = "The caller's identity", body = WhoAmI)))]
pub(super) async fn whoami(aegis: Aegis, context: OpContext) -> Json<WhoAmI> {
    Json(aegis.whoami(&context))
}

/// Change own password
///
/// Ends all of the user's sessions and revokes the user's API keys.
#[utoipa::path(post, path = "/v1/whoami/password", tag = "sign-in",
    request_body = PasswordChange,
    responses((status = 204, description = "Changed")))]
pub(super) async fn change_password(
    aegis: Aegis,
    context: OpContext,
    caller: Caller,
    Json(body): Json<PasswordChange>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(aegis.change_password(&context, &body, &caller).await?))
}

/// List service accounts
///
/// Lists a project's service accounts by name.
#[utoipa::path(get, path = "/v1/projects/{project}/service-accounts", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of service accounts", body = Page<ServiceAccountView>)))]
pub(super) async fn list_service_accounts(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<Labeled<ServiceAccountView>>>, ApiError> {
    let accounts = aegis.service_accounts(&context, &project).await?;
    Ok(page_of(query.page, accounts, |account| account.name.to_string()))
}

/// Create service account
///
/// The account has no credentials or roles at first.
#[utoipa::path(post, path = "/v1/projects/{project}/service-accounts", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = NewServiceAccount,
    responses((status = 201, description = "The service account", body = ServiceAccountView)))]
pub(super) async fn create_service_account(
    aegis: Aegis,
    context: OpContext,
    Path(project): Path<String>,
    LabeledJson(body): LabeledJson<NewServiceAccount>,
) -> Result<Created<Labeled<ServiceAccountView>>, ApiError> {
    Ok(Created(
        aegis.create_service_account(&context, &project, &body).await?,
    ))
}

/// Get service account
///
/// Returns the account without its credentials.
#[utoipa::path(get, path = "/v1/projects/{project}/service-accounts/{account}", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("account" = String, Path, description = "Name of the service account", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The service account", body = ServiceAccountView)))]
pub(super) async fn get_service_account(
    aegis: Aegis,
    context: OpContext,
    Path((project, account)): Path<(String, String)>,
) -> Result<Json<Labeled<ServiceAccountView>>, ApiError> {
    aegis
        .service_account(&context, &project, &account)
        .await
        .map(Json)
}

/// Update service account
///
/// Changes its labels.
#[utoipa::path(patch, path = "/v1/projects/{project}/service-accounts/{account}", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("account" = String, Path, description = "Name of the service account", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = LabelsUpdate,
    responses((status = 200, description = "The service account", body = ServiceAccountView)))]
pub(super) async fn update_service_account(
    aegis: Aegis,
    context: OpContext,
    Path((project, account)): Path<(String, String)>,
    Json(body): Json<LabelsUpdate>,
) -> Result<Json<Labeled<ServiceAccountView>>, ApiError> {
    aegis
        .update_service_account(&context, &project, &account, &body)
        .await
        .map(Json)
}

/// Delete service account
///
/// Also deletes its secrets, API keys and role bindings.
#[utoipa::path(delete, path = "/v1/projects/{project}/service-accounts/{account}", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("account" = String, Path, description = "Name of the service account", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 204, description = "Deleted")))]
pub(super) async fn delete_service_account(
    aegis: Aegis,
    context: OpContext,
    Path((project, account)): Path<(String, String)>,
) -> Result<NoContent, ApiError> {
    Ok(NoContent(
        aegis.delete_service_account(&context, &project, &account).await?,
    ))
}

/// Create service account secret
///
/// The caller must hold all of the account's permissions. An account can have 10 secrets.
#[utoipa::path(post, path = "/v1/projects/{project}/service-accounts/{account}/secrets", tag = "users",
    params(
        ("project" = String, Path, description = "Name of the project", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
        ("account" = String, Path, description = "Name of the service account", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 201, description = "The secret, which is shown only once", body = NewSecret)))]
pub(super) async fn create_secret(
    aegis: Aegis,
    context: OpContext,
    Path((project, account)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let secret = aegis.create_secret(&context, &project, &account).await?;
    Ok(no_store(Created(secret).into_response()))
}
