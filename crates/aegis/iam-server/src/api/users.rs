//! Endpoints for users, their password links and SSH keys, and groups.
//!
//! A token for the audience `hearth-credentials` is one that can create credentials. A user gets it only
//! shortly after signing in. The handlers' names are their published OpenAPI operation IDs.

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use hearth_api::{Json, ListQuery, OptionalJson, PageAlias, Pagination, Path, Query, routes};
use hearth_service::error::ApiError;
use iam_app::http::oauth::no_store;
use iam_app::import::{RealmExporter, UserImporter};
use iam_app::{Aegis, WithRevision};
use iam_client::OpContext;
use iam_client::wire::people::{
    Group, GroupUpdate, ImportOptions, ImportReport, MAX_IMPORT_BYTES, NewPasswordLink, NewSshKey,
    PasswordLink, ProfileUpdate, SshKey, User, UserAttributes, UserCreate, UserExport, UserExportOptions,
    UserUpdate,
};
use iam_client::wire::{GroupMembers, Page};
use utoipa_axum::router::OpenApiRouter;

use super::listing::{Unfiltered, page_of};
use super::responses::{Created, NoContent};
use super::upload::{self, File};

/// In place of a username, selects the caller's own SSH keys.
const CALLER: Option<&str> = None;

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(list_users, create_user))
        .routes(routes!(get_user, change_user, delete_user))
        .routes(routes!(reset))
        .routes(routes!(create_password_link))
        .routes(routes!(recover_administrator))
        .routes(routes!(import_users))
        .routes(routes!(export_users))
        .routes(routes!(get_user_attributes, set_user_attributes))
        .routes(routes!(get_profile, update_profile))
        .routes(routes!(list_own_ssh_keys, add_own_ssh_key))
        .routes(routes!(delete_own_ssh_key))
        .routes(routes!(list_user_ssh_keys, add_user_ssh_key))
        .routes(routes!(delete_user_ssh_key))
        .routes(routes!(list_groups))
        .routes(routes!(get_group, put_group, update_group, delete_group))
}

/// List users
///
/// Lists all users by name.
#[utoipa::path(get, path = "/v1/users", tag = "users",
    params(
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of users", body = Page<User>)))]
async fn list_users(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<User>>, ApiError> {
    // Fetch one user more than the page holds, to detect whether there is a next page.
    let count = query.page.limit.unwrap_or(hearth_types::MAX_PAGE_SIZE) as usize + 1;
    let after_name = query.page.after().unwrap_or_default();
    let users = aegis.users(&context, after_name, count)?;
    Ok(page_of(query.page, users, |user| user.name.to_string()))
}

/// Create user
///
/// Requires a token for the audience `hearth-credentials`. The user joins the default groups, so the caller must
/// be allowed to add members to them.
#[utoipa::path(post, path = "/v1/users", tag = "users",
    request_body = UserCreate,
    responses(
        (status = 201, description = "The user", body = User),
        (status = 409, description = "The name, a look-alike of it or the email address is in use"),
    ))]
async fn create_user(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<UserCreate>,
) -> Result<Created<User>, ApiError> {
    Ok(Created(aegis.create_user(&context, &body).await?))
}

/// Get user
///
/// Returns a user by name, whatever its case.
#[utoipa::path(get, path = "/v1/users/{user}", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    responses((status = 200, description = "The user", body = User)))]
async fn get_user(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
) -> Result<Json<User>, ApiError> {
    aegis.user(&context, &user).map(Json)
}

/// Update user
///
/// To change the username, email address or password, the caller needs a token for the audience
/// `hearth-credentials` and all of the user's permissions. Users cannot disable themselves.
#[utoipa::path(patch, path = "/v1/users/{user}", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    request_body = UserUpdate,
    responses((status = 200, description = "The user", body = User)))]
async fn change_user(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
    Json(body): Json<UserUpdate>,
) -> Result<WithRevision<User>, ApiError> {
    aegis.change_user(&context, &user, &body).await
}

/// Delete user
///
/// Also deletes the user's credentials, memberships and role bindings. Users cannot delete themselves.
#[utoipa::path(delete, path = "/v1/users/{user}", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    responses((status = 204, description = "Deleted")))]
async fn delete_user(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
) -> Result<NoContent, ApiError> {
    aegis.delete_user(&context, &user).await.map(NoContent)
}

/// Reset two-factor authentication
///
/// Removes the user's TOTP key, recovery codes and passkeys. The password is unchanged.
#[utoipa::path(delete, path = "/v1/users/{user}/factor", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    responses((status = 204, description = "Reset")))]
async fn reset(aegis: Aegis, context: OpContext, Path(user): Path<String>) -> Result<StatusCode, ApiError> {
    aegis.reset_factor(&context, &user).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Create invitation or reset link
///
/// The link sets the user's password once, and replaces the previous link. The caller needs a token for the audience
/// `hearth-credentials` and all of the user's permissions.
#[utoipa::path(post, path = "/v1/users/{user}/password-link", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    request_body = NewPasswordLink,
    responses((status = 201, description = "The link, which is shown only once", body = PasswordLink)))]
async fn create_password_link(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
    OptionalJson(body): OptionalJson<NewPasswordLink>,
) -> Result<Response, ApiError> {
    let link = aegis.create_password_link(&context, &user, &body).await?;
    Ok(no_store((StatusCode::CREATED, Json(link)).into_response()))
}

/// Recover administrator
///
/// Creates or enables the user, removes its credentials and grants it `admin` on the root scope. Requires the operator's
/// certificate.
#[utoipa::path(post, path = "/v1/users/{user}/recover", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    responses((status = 200, description = "A link that sets the password", body = PasswordLink)))]
async fn recover_administrator(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
) -> Result<Response, ApiError> {
    let link = aegis.recover_administrator(&context, &user).await?;
    Ok(no_store(link.into_response()))
}

/// Import users
///
/// Creates and updates up to 100000 users from a CSV file or a Keycloak realm export, whose files may be concatenated. A CSV
/// file with a mistake changes nothing. A realm requires the role `admin` on the root scope.
#[utoipa::path(post, path = "/v1/user-imports", tag = "users",
    params(
        ImportOptions,
    ),
    request_body(content = File, content_type = "application/octet-stream"),
    responses((status = 200, description = "What was imported", body = ImportReport)))]
async fn import_users(
    aegis: Aegis,
    context: OpContext,
    Query(options): Query<ImportOptions>,
    body: Body,
) -> Result<Response, ApiError> {
    // Refuse an unauthorized caller before reading the upload.
    context.check("iam.user.create", &iam_client::ResourceRef::Root)?;
    let file = upload::read(body, MAX_IMPORT_BYTES).await?;
    let report = UserImporter::new(&aegis).import(&context, file, &options).await?;
    Ok(no_store(Json(report).into_response()))
}

/// Export users
///
/// Returns the users, groups and OAuth clients as a Keycloak realm file. Requires the role `admin` on the root scope, and for
/// credentials a user who has signed in recently.
#[utoipa::path(post, path = "/v1/user-exports", tag = "users",
    request_body = UserExportOptions,
    responses((status = 200, description = "The export", body = UserExport)))]
async fn export_users(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<UserExportOptions>,
) -> Result<Response, ApiError> {
    let export = RealmExporter::new(&aegis).export(&context, &body).await?;
    Ok(no_store(Json(export).into_response()))
}

/// Get user attributes
///
/// Returns the values that custom claims can pass to applications.
#[utoipa::path(get, path = "/v1/users/{user}/attributes", tag = "users",
    params(("user" = String, Path, description = "The username")),
    responses((status = 200, description = "The attributes", body = UserAttributes)))]
async fn get_user_attributes(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
) -> Result<Json<UserAttributes>, ApiError> {
    Ok(Json(aegis.user_attributes(&context, &user).await?))
}

/// Set user attributes
///
/// Replaces all of them. Requires all of the user's permissions, and a token for the audience `hearth-credentials`.
#[utoipa::path(put, path = "/v1/users/{user}/attributes", tag = "users",
    params(("user" = String, Path, description = "The username")),
    request_body = UserAttributes,
    responses((status = 200, description = "The attributes", body = UserAttributes)))]
async fn set_user_attributes(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
    Json(body): Json<UserAttributes>,
) -> Result<WithRevision<UserAttributes>, ApiError> {
    aegis.set_user_attributes(&context, &user, &body).await
}

/// Get own profile
///
/// Returns the calling user.
#[utoipa::path(get, path = "/v1/whoami/profile", tag = "sign-in",
    responses((status = 200, description = "The user", body = User)))]
async fn get_profile(aegis: Aegis, context: OpContext) -> Result<Json<User>, ApiError> {
    aegis.own_profile(&context).map(Json)
}

/// Update own profile
///
/// A new email address requires SMTP and a token for the audience `hearth-credentials`.
#[utoipa::path(patch, path = "/v1/whoami/profile", tag = "sign-in",
    request_body = ProfileUpdate,
    responses((status = 200, description = "The user", body = User)))]
async fn update_profile(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<ProfileUpdate>,
) -> Result<Json<User>, ApiError> {
    aegis.update_own_profile(&context, &body).await.map(Json)
}

/// List own SSH keys
///
/// `hearth vm create` installs its caller's keys by default.
#[utoipa::path(get, path = "/v1/whoami/ssh-keys", tag = "sign-in",
    params(
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of keys", body = Page<SshKey>)))]
async fn list_own_ssh_keys(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<SshKey>>, ApiError> {
    let keys = aegis.ssh_keys(&context, CALLER).await?;
    Ok(page_of(query.page, keys, |key| key.id.clone()))
}

/// Add own SSH key
///
/// Requires a token for the audience `hearth-credentials`. A user can have 10 keys.
#[utoipa::path(post, path = "/v1/whoami/ssh-keys", tag = "sign-in",
    request_body = NewSshKey,
    responses((status = 201, description = "The key", body = SshKey)))]
async fn add_own_ssh_key(
    aegis: Aegis,
    context: OpContext,
    Json(body): Json<NewSshKey>,
) -> Result<(StatusCode, Json<SshKey>), ApiError> {
    let key = aegis.add_ssh_key(&context, CALLER, &body.public_key).await?;
    Ok((StatusCode::CREATED, Json(key)))
}

/// Delete own SSH key
///
/// VMs that have the key keep it.
#[utoipa::path(delete, path = "/v1/whoami/ssh-keys/{key}", tag = "sign-in",
    params(
        ("key" = String, Path, description = "ID or fingerprint of the key"),
    ),
    responses((status = 204, description = "Deleted")))]
async fn delete_own_ssh_key(
    aegis: Aegis,
    context: OpContext,
    Path(key): Path<String>,
) -> Result<StatusCode, ApiError> {
    aegis.delete_ssh_key(&context, CALLER, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List user's SSH keys
///
/// `hearth vm create` installs its caller's keys by default.
#[utoipa::path(get, path = "/v1/users/{user}/ssh-keys", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of keys", body = Page<SshKey>)))]
async fn list_user_ssh_keys(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<SshKey>>, ApiError> {
    let keys = aegis.ssh_keys(&context, Some(&user)).await?;
    Ok(page_of(query.page, keys, |key| key.id.clone()))
}

/// Add user's SSH key
///
/// Requires a token for the audience `hearth-credentials`. A user can have 10 keys.
#[utoipa::path(post, path = "/v1/users/{user}/ssh-keys", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
    ),
    request_body = NewSshKey,
    responses((status = 201, description = "The key", body = SshKey)))]
async fn add_user_ssh_key(
    aegis: Aegis,
    context: OpContext,
    Path(user): Path<String>,
    Json(body): Json<NewSshKey>,
) -> Result<(StatusCode, Json<SshKey>), ApiError> {
    let key = aegis.add_ssh_key(&context, Some(&user), &body.public_key).await?;
    Ok((StatusCode::CREATED, Json(key)))
}

/// Delete user's SSH key
///
/// VMs that have the key keep it.
#[utoipa::path(delete, path = "/v1/users/{user}/ssh-keys/{key}", tag = "users",
    params(
        ("user" = String, Path, description = "Name of the user"),
        ("key" = String, Path, description = "ID or fingerprint of the key"),
    ),
    responses((status = 204, description = "Deleted")))]
async fn delete_user_ssh_key(
    aegis: Aegis,
    context: OpContext,
    Path((user, key)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    aegis.delete_ssh_key(&context, Some(&user), &key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List groups
///
/// Lists the groups with their members.
#[utoipa::path(get, path = "/v1/groups", tag = "users",
    params(
        Pagination, PageAlias,
    ),
    responses((status = 200, description = "A page of groups", body = Page<Group>)))]
async fn list_groups(
    aegis: Aegis,
    context: OpContext,
    query: ListQuery<Unfiltered>,
) -> Result<Json<Page<Group>>, ApiError> {
    let groups = aegis.groups(&context)?;
    Ok(page_of(query.page, groups, |group| group.name.to_string()))
}

/// Get group
///
/// Returns a group with its members.
#[utoipa::path(get, path = "/v1/groups/{group}", tag = "users",
    params(
        ("group" = String, Path, description = "Name of the group"),
    ),
    responses((status = 200, description = "The group", body = Group)))]
async fn get_group(
    aegis: Aegis,
    context: OpContext,
    Path(group): Path<String>,
) -> Result<Json<Group>, ApiError> {
    aegis.group(&context, &group).map(Json)
}

/// Create or update group
///
/// Replaces all members. The caller must hold every permission that new members gain.
#[utoipa::path(put, path = "/v1/groups/{group}", tag = "users",
    params(
        ("group" = String, Path, description = "Name of the group"),
    ),
    request_body = GroupMembers,
    responses((status = 200, description = "The group", body = Group)))]
async fn put_group(
    aegis: Aegis,
    context: OpContext,
    Path(group): Path<String>,
    Json(body): Json<GroupMembers>,
) -> Result<WithRevision<Group>, ApiError> {
    aegis.put_group(&context, &group, &body).await
}

/// Update group
///
/// Adds or removes single members, renames the group, or requires a second factor of its members.
#[utoipa::path(patch, path = "/v1/groups/{group}", tag = "users",
    params(
        ("group" = String, Path, description = "Name of the group"),
    ),
    request_body = GroupUpdate,
    responses((status = 200, description = "The group", body = Group)))]
async fn update_group(
    aegis: Aegis,
    context: OpContext,
    Path(group): Path<String>,
    Json(body): Json<GroupUpdate>,
) -> Result<WithRevision<Group>, ApiError> {
    aegis.update_group(&context, &group, &body).await
}

/// Delete group
///
/// Also deletes its role bindings.
#[utoipa::path(delete, path = "/v1/groups/{group}", tag = "users",
    params(
        ("group" = String, Path, description = "Name of the group"),
    ),
    responses((status = 204, description = "Deleted")))]
async fn delete_group(
    aegis: Aegis,
    context: OpContext,
    Path(group): Path<String>,
) -> Result<NoContent, ApiError> {
    aegis.delete_group(&context, &group).await.map(NoContent)
}
