//! Endpoints that list and end the sessions of the caller or of another user.
//!
//! The application and the wire types call a session a sign-in. The handlers' names are their published
//! OpenAPI operation IDs.

use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path};
use hearth_service::error::ApiError;
use iam_app::Aegis;
use iam_client::OpContext;
use iam_client::wire::{Page, SignInView};

use super::listing::{Unfiltered, page_of};

/// In place of a username, selects the caller's own sessions.
const CALLER: Option<&str> = None;

async fn list_sessions(
    aegis: &Aegis,
    context: &OpContext,
    user: Option<&str>,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<SignInView>>, ApiError> {
    let sessions = aegis.sign_ins(context, user).await?;
    Ok(page_of(query.page, sessions, |session| session.id.clone()))
}

/// List own sessions
///
/// Lists the caller's sessions, oldest first.
#[utoipa::path(get, path = "/v1/whoami/sessions", tag = "sign-in",
    params(Pagination, PageAlias),
    responses((status = 200, description = "A page of sessions", body = Page<SignInView>)))]
pub(super) async fn own(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<SignInView>>, ApiError> {
    list_sessions(&aegis, &context, CALLER, query).await
}

/// End own session
///
/// Its access tokens are revoked with it.
#[utoipa::path(delete, path = "/v1/whoami/sessions/{session}", tag = "sign-in",
    params(("session" = String, Path, description = "ID of the session", format = Uuid)),
    responses((status = 204, description = "Ended")))]
pub(super) async fn end_own(
    aegis: Aegis,
    context: OpContext,
    Path(session): Path<String>,
) -> Result<StatusCode, ApiError> {
    aegis.end_sign_in(&context, CALLER, &session).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List user's sessions
///
/// Lists a user's sessions, oldest first.
#[utoipa::path(get, path = "/v1/users/{user}/sessions", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of sessions", body = Page<SignInView>)))]
pub(super) async fn of_user(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<SignInView>>, ApiError> {
    list_sessions(&aegis, &context, Some(&user), query).await
}

/// End user's session
///
/// Its access tokens are revoked with it.
#[utoipa::path(delete, path = "/v1/users/{user}/sessions/{session}", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
        ("session" = String, Path, description = "ID of the session", format = Uuid),
    ),
    responses((status = 204, description = "Ended")))]
pub(super) async fn end_of_user(
    aegis: Aegis,
    context: OpContext,
    Path((user, session)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    aegis.end_sign_in(&context, Some(&user), &session).await?;
    Ok(StatusCode::NO_CONTENT)
}
