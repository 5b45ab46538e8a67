//! Applications that define their own permissions.

use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::{Application, ApplicationSpec, Page};

use super::listing::page_of;
use super::responses::NoContent;

/// List applications
///
/// Lists the applications that define permissions for roles.
#[utoipa::path(get, path = "/v1/applications", tag = "applications",
    params(Pagination),
    responses((status = 200, description = "A page of applications", body = Page<Application>)))]
pub(super) async fn list_applications(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery,
) -> Result<Json<Page<Application>>, ApiError> {
    let applications = aegis.applications(&context)?;
    Ok(page_of(query.page, applications, |application| {
        application.name.to_string()
    }))
}

/// Get application
///
/// Returns an application's actions and resources.
#[utoipa::path(get, path = "/v1/applications/{application}", tag = "applications",
    params(
        ("application" = String, Path, description = "Name of the application", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The application", body = Application)))]
pub(super) async fn get_application(
    aegis: Aegis,
    context: OpContext,
    Path(application): Path<String>,
) -> Result<Json<Application>, ApiError> {
    aegis.application(&context, &application).map(Json)
}

/// Create or update application
///
/// Defines permissions that roles can have and that the application checks through AuthZEN.
#[utoipa::path(put, path = "/v1/applications/{application}", tag = "applications",
    params(
        ("application" = String, Path, description = "Name of the application", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = ApplicationSpec,
    responses(
        (status = 200, description = "The application", body = Application),
        (status = 412, description = "A role has an action that would be removed"),
    ))]
pub(super) async fn set_application(
    aegis: Aegis,
    context: OpContext,
    Path(application): Path<String>,
    Json(spec): Json<ApplicationSpec>,
) -> Result<WithRevision<Application>, ApiError> {
    aegis.set_application(&context, &application, &spec).await
}

/// Delete application
///
/// Deletes an application whose permissions no custom role has.
#[utoipa::path(delete, path = "/v1/applications/{application}", tag = "applications",
    params(
        ("application" = String, Path, description = "Name of the application", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses(
        (status = 204, description = "Deleted"),
        (status = 412, description = "A role has one of its permissions"),
    ))]
pub(super) async fn delete_application(
    aegis: Aegis,
    context: OpContext,
    Path(application): Path<String>,
) -> Result<NoContent, ApiError> {
    aegis
        .delete_application(&context, &application)
        .await
        .map(NoContent)
}
