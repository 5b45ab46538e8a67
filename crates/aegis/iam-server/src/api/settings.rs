//! The sign-in settings, the SMTP server and LDAP directories.
//!
//! A token for the audience `hearth-credentials` is one that can create credentials. A user gets it only
//! shortly after signing in.

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use hearth_api::{Json, ListQuery, PageAlias, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_app::ldap::Ldap;
use iam_app::{Aegis, MAX_LOGO_BYTES, WithRevision};
use iam_client::OpContext;
use iam_client::wire::Page;
use iam_client::wire::settings::{
    Directory, DirectorySettings, DirectorySync, SignInSettings, SignInSettingsUpdate, SmtpSettings,
    TestEmail,
};
use utoipa_axum::router::OpenApiRouter;

use super::listing::{Unfiltered, page_of};
use super::responses::NoContent;
use super::upload::{self, File};

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(get_sign_in_settings, update_sign_in_settings))
        .routes(routes!(set_logo, delete_logo))
        .routes(routes!(get_smtp, set_smtp, delete_smtp))
        .routes(routes!(send_test_email))
        .routes(routes!(list_directories))
        .routes(routes!(get_directory, set_directory, delete_directory))
        .routes(routes!(sync_directory))
}

/// Get sign-in settings
///
/// Every authenticated caller can read them.
#[utoipa::path(get, path = "/v1/sign-in-settings", tag = "sign-in",
    responses((status = 200, description = "The settings", body = SignInSettings)))]
async fn get_sign_in_settings(aegis: Aegis, _: OpContext) -> Result<Json<SignInSettings>, ApiError> {
    Ok(Json(aegis.sign_in_settings()))
}

/// Update sign-in settings
///
/// Requires the role `admin` on the root scope and a token for the audience `hearth-credentials`.
#[utoipa::path(patch, path = "/v1/sign-in-settings", tag = "sign-in",
    request_body = SignInSettingsUpdate,
    responses((status = 200, description = "The settings", body = SignInSettings)))]
async fn update_sign_in_settings(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<SignInSettingsUpdate>,
) -> Result<WithRevision<SignInSettings>, ApiError> {
    aegis.update_sign_in_settings(&context, &body).await
}

/// Set logo
///
/// A PNG, JPEG, GIF, WebP or SVG image of up to 128 KiB, which is served at `/logo`.
/// Requires the role `admin` on the root scope and a token for the audience `hearth-credentials`.
#[utoipa::path(put, path = "/v1/sign-in-settings/logo", tag = "sign-in",
    request_body(content = File, content_type = "application/octet-stream"),
    responses((status = 204, description = "Set")))]
async fn set_logo(aegis: Aegis, context: OpContext, body: Body) -> Result<NoContent, ApiError> {
    // Refuse an unauthorized caller before reading the upload.
    context.check("iam.provider.set", &iam_client::ResourceRef::Root)?;
    let image = upload::read(body, MAX_LOGO_BYTES).await?;
    aegis.set_logo(&context, Some(&image)).await.map(NoContent)
}

/// Delete logo
///
/// Requires the role `admin` on the root scope and a token for the audience `hearth-credentials`.
#[utoipa::path(delete, path = "/v1/sign-in-settings/logo", tag = "sign-in",
    responses((status = 204, description = "Deleted")))]
async fn delete_logo(aegis: Aegis, context: OpContext) -> Result<NoContent, ApiError> {
    aegis.set_logo(&context, None).await.map(NoContent)
}

/// Get SMTP settings
///
/// The password is not returned.
#[utoipa::path(get, path = "/v1/smtp", tag = "sign-in",
    responses((status = 200, description = "The settings", body = SmtpSettings)))]
async fn get_smtp(aegis: Aegis, context: OpContext) -> Result<Json<SmtpSettings>, ApiError> {
    aegis.smtp(&context).await.map(Json)
}

/// Set SMTP settings
///
/// Replaces all settings, including the password.
/// Requires the role `admin` on the root scope and a token for the audience `hearth-credentials`.
#[utoipa::path(put, path = "/v1/smtp", tag = "sign-in",
    request_body = SmtpSettings,
    responses((status = 200, description = "The settings", body = SmtpSettings)))]
async fn set_smtp(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<SmtpSettings>,
) -> Result<WithRevision<SmtpSettings>, ApiError> {
    aegis.set_smtp(&context, &body).await
}

/// Delete SMTP settings
///
/// Requires the role `admin` on the root scope and a token for the audience `hearth-credentials`.
#[utoipa::path(delete, path = "/v1/smtp", tag = "sign-in",
    responses((status = 204, description = "Deleted")))]
async fn delete_smtp(aegis: Aegis, context: OpContext) -> Result<NoContent, ApiError> {
    aegis.delete_smtp(&context).await.map(NoContent)
}

/// Send test email
///
/// Reports the SMTP server's error, if any.
#[utoipa::path(post, path = "/v1/smtp/test", tag = "sign-in",
    request_body = TestEmail,
    responses(
        (status = 204, description = "The server accepted the message"),
        (status = 412, description = "It could not be sent"),
    ))]
async fn send_test_email(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<TestEmail>,
) -> Result<StatusCode, ApiError> {
    aegis.send_test_email(&context, &body.to).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List LDAP directories
///
/// Lists the directories with their last synchronization.
#[utoipa::path(get, path = "/v1/directories", tag = "users",
    params(
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of directories", body = Page<Directory>)))]
async fn list_directories(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<Directory>>, ApiError> {
    let directories = Ldap::new(&aegis).directories(&context).await?;
    Ok(page_of(query.page, directories, |directory| {
        directory.name.clone()
    }))
}

/// Get LDAP directory
///
/// The bind password is not returned.
#[utoipa::path(get, path = "/v1/directories/{directory}", tag = "users",
    params(
        ("directory" = String, Path, description = "Name of the directory", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 200, description = "The directory", body = Directory)))]
async fn get_directory(
    aegis: Aegis,
    context: OpContext,
    Path(directory): Path<String>,
) -> Result<([(HeaderName, HeaderValue); 1], Json<Directory>), ApiError> {
    let view = Ldap::new(&aegis).directory(&context, &directory).await?;
    // The ETag covers only the settings, so that a synchronization does not change it.
    let etag = hearth_api::etag_of(&view.settings);
    Ok(([(header::ETAG, etag)], Json(view)))
}

/// Create or update LDAP directory
///
/// Tries the settings, then replaces all of them, including the bind password.
/// Requires the role `admin` on the root scope and a token for the audience `hearth-credentials`.
#[utoipa::path(put, path = "/v1/directories/{directory}", tag = "users",
    params(
        ("directory" = String, Path, description = "Name of the directory", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    request_body = DirectorySettings,
    responses(
        (status = 200, description = "The directory", body = Directory),
        (status = 412, description = "The directory cannot be read with these settings"),
    ))]
async fn set_directory(
    aegis: Aegis,
    context: OpContext,
    Path(directory): Path<String>,
    Json(body): Json<DirectorySettings>,
) -> Result<Json<Directory>, ApiError> {
    Ldap::new(&aegis)
        .set_directory(&context, &directory, &body)
        .await
        .map(Json)
}

/// Delete LDAP directory
///
/// Disables its users. They and its groups keep their role bindings.
#[utoipa::path(delete, path = "/v1/directories/{directory}", tag = "users",
    params(
        ("directory" = String, Path, description = "Name of the directory", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses((status = 204, description = "Deleted")))]
async fn delete_directory(
    aegis: Aegis,
    context: OpContext,
    Path(directory): Path<String>,
) -> Result<StatusCode, ApiError> {
    Ldap::new(&aegis).delete_directory(&context, &directory).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Synchronize LDAP directory
///
/// Updates users and groups now instead of at the next interval.
#[utoipa::path(post, path = "/v1/directories/{directory}/sync", tag = "users",
    params(
        ("directory" = String, Path, description = "Name of the directory", pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$"),
    ),
    responses(
        (status = 200, description = "The result", body = DirectorySync),
        (status = 412, description = "The directory cannot be read"),
    ))]
async fn sync_directory(
    aegis: Aegis,
    context: OpContext,
    Path(directory): Path<String>,
) -> Result<Json<DirectorySync>, ApiError> {
    Ldap::new(&aegis)
        .sync_directory(&context, &directory)
        .await
        .map(Json)
}

/// Tells the monitor which directories fail to synchronize, as pairs of name and reason.
pub(super) async fn failing_directories(
    aegis: Aegis,
    context: OpContext,
) -> Result<Json<Vec<(hearth_types::Name, String)>>, ApiError> {
    Ldap::new(&aegis).failing_directories(&context).await.map(Json)
}
