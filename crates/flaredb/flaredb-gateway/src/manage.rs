//! Handlers that create, update and delete databases.
//!
//! These requests also set a database's quotas, so their permissions are checked on the root, which is the
//! scope of the whole cluster, and not on the project that owns the database.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::StatusCode;
use flaredb_client::NamingError;
use flaredb_client::gateway::DatabaseDescription;
use flaredb_client::wire::own::{ChangeRequest, CreateRequest, Project};
use flaredb_client::{Error, Pd};
use hearth_api::labels;
use hearth_api::{Json, Path};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, Name};
use iam_client::{Denied, OpContext, ResourceRef};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::app::App;

/// Parameters for creating a database.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DatabaseCreate {
    /// Name, unique in the cluster: a DNS label of 1 to 63 characters.
    name: String,
    /// The project whose roles control access. Default: only cluster-wide roles apply.
    project: Option<String>,
    /// Size quota in bytes. Default or 0: no limit.
    quota_bytes: Option<u64>,
    /// Quota in requests per second. Default or 0: no limit.
    quota_rps: Option<u64>,
    /// Seconds for which overwritten versions stay readable, at most 365 days. Default or 0: the cluster's setting.
    gc_life_time_s: Option<u64>,
    /// Key-value pairs by which lists can select it.
    #[serde(default)]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    labels: Labels,
}

/// Changes to a database. What is omitted stays as it is.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DatabaseUpdate {
    /// The project whose roles control access. Moving a database revokes its client certificates.
    project: Option<String>,
    /// Size quota in bytes. 0 removes the limit.
    quota_bytes: Option<u64>,
    /// Quota in requests per second. 0 removes the limit.
    quota_rps: Option<u64>,
    /// Seconds for which overwritten versions stay readable, at most 365 days. 0 restores the cluster's setting.
    gc_life_time_s: Option<u64>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default)]
    labels: BTreeMap<String, Option<String>>,
}

/// Checks that the caller has `action` on the root, and returns the placement driver client.
fn authorize<'a>(app: &'a App, ctx: &OpContext, action: &'static str) -> Result<&'a Pd, ApiError> {
    match ctx.check(action, &ResourceRef::Root) {
        Ok(_) => Ok(app.catalog.pd()),
        Err(stale @ Denied::Stale) => Err(stale.into()),
        Err(_) => {
            let message = format!("you lack the permission `{action}` on the root");
            Err(ApiError::new(ErrorKind::PermissionDenied, message)
                .hint("ask an administrator of the cluster"))
        }
    }
}

/// Fills in the request's audit record. The permission is checked on the root, but the record belongs to the
/// database's project.
fn audit(app: &App, action: &'static str, database: &str, project_name: Option<&str>) {
    let project_id = project_name
        .and_then(|name| name.parse::<Name>().ok())
        .and_then(|name| app.authorizer.project(&name))
        .map(|project| project.id);
    let no_detail = String::new();
    iam_client::access::describe(action, format!("database/{database}"), project_id, no_detail);
}

fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse::<Name>()
        .map_err(|error| ApiError::new(ErrorKind::InvalidArgument, error.to_string()))
}

fn find_project(app: &App, name: Option<&str>) -> Result<Option<Project>, ApiError> {
    let Some(name) = name else { return Ok(None) };
    let project = app.authorizer.project(&parse_name(name)?).ok_or_else(|| {
        ApiError::new(ErrorKind::NotFound, format!("there is no project `{name}`"))
            .hint("`hearth project list` shows the projects")
    })?;
    Ok(Some(Project {
        id: project.id.to_string(),
        name: project.name.to_string(),
    }))
}

/// Converts a client error. The client reports every rejection by the placement driver as [`Error::Invalid`],
/// with its message.
fn api_error(error: Error) -> ApiError {
    match error {
        Error::Invalid(message) => ApiError::new(ErrorKind::InvalidArgument, message),
        Error::Unknown(_) => ApiError::new(
            ErrorKind::DeadlineExceeded,
            "the placement driver did not respond in time; the outcome is unknown",
        )
        .hint("check with `hearth db list` before retrying"),
        other => other.into(),
    }
}

/// Create database
///
/// Responds when the database can be used, or after a minute with the state `making`. Requires `db.database.create` on the root.
#[utoipa::path(post, path = "/v1/databases", tag = "databases", request_body = DatabaseCreate,
    responses((status = 201, body = DatabaseDescription)))]
pub(crate) async fn create_database(
    ctx: OpContext,
    State(app): State<App>,
    Json(body): Json<DatabaseCreate>,
) -> Result<(StatusCode, Json<DatabaseDescription>), ApiError> {
    let pd = authorize(&app, &ctx, "db.database.create")?;
    labels::require_support(&app.chainfire, !body.labels.is_empty()).await?;
    let request = CreateRequest {
        name: parse_name(&body.name)?.into(),
        identities: Vec::new(),
        quota_bytes: body.quota_bytes.unwrap_or(0),
        quota_rps: body.quota_rps.unwrap_or(0),
        project: find_project(&app, body.project.as_deref())?,
        gc_life_time_s: body.gc_life_time_s.unwrap_or(0),
    };
    audit(&app, "db.database.create", &request.name, body.project.as_deref());
    // The response names the ports for clients of TiKV's API V1. Fetch them first, so that this step cannot
    // fail after the database has been created.
    let (v1_txn_port, v1_raw_port) = app.catalog.v1_ports(&ctx).await?;
    // Check the project's database quota. The guard keeps other requests from passing that check meanwhile.
    let _admission_guard = app.admit(request.project.as_ref(), &request.name).await?;
    let created = pd
        .try_create_database(&request)
        .await
        .map_err(|error| match error {
            NamingError::Taken(message) => {
                ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name")
            }
            other => api_error(other.into()),
        })?;
    // A project that is being deleted is closed to new resources. The placement driver cannot check that
    // when it creates the database, so check now and undo the creation.
    if app.is_closed(request.project.as_ref()).await {
        pd.delete_database(&request.name).await.map_err(api_error)?;
        return Err(iam_client::projects::closed_error());
    }
    // The labels are a second write. Without them, a selector could miss the database or wrongly select it.
    if !body.labels.is_empty()
        && let Err(error) = pd
            .change_database_labels(created.keyspace, &labels::patch_setting(&body.labels))
            .await
    {
        pd.delete_database(&request.name).await.map_err(api_error)?;
        return Err(api_error(error));
    }
    let mut description = DatabaseDescription::new(created, app.public_pd.to_vec(), v1_txn_port, v1_raw_port);
    description.labels = body.labels;
    Ok((StatusCode::CREATED, Json(description)))
}

/// Update database
///
/// Changes its quotas, its GC life time, its labels or its project. Requires `db.database.update` on the root.
#[utoipa::path(patch, path = "/v1/databases/{name}", tag = "databases", request_body = DatabaseUpdate,
    params(("name" = String, Path, description = "Name of the database.")),
    responses((status = 200, body = DatabaseDescription)))]
pub(crate) async fn update_database(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    Json(body): Json<DatabaseUpdate>,
) -> Result<Json<DatabaseDescription>, ApiError> {
    let pd = authorize(&app, &ctx, "db.database.update")?;
    let current = app.catalog.describe(&ctx, &name, &app.public_pd).await?;
    audit(
        &app,
        "db.database.update",
        &name,
        current.database.project.as_deref(),
    );
    // The labels are a second write, so check them before the first.
    labels::require_support(&app.chainfire, !body.labels.is_empty()).await?;
    let mut new_labels = app
        .labels()
        .await?
        .remove(&current.database.keyspace)
        .unwrap_or_default();
    labels::patched(&new_labels, &body.labels)?;
    let request = ChangeRequest {
        name,
        quota_bytes: body.quota_bytes,
        quota_rps: body.quota_rps,
        project: find_project(&app, body.project.as_deref())?,
        gc_life_time_s: body.gc_life_time_s,
        ..ChangeRequest::default()
    };
    let (v1_txn_port, v1_raw_port) = app.catalog.v1_ports(&ctx).await?;
    // A database that moves to another project must fit into that project's database quota.
    let _admission_guard = app.admit(request.project.as_ref(), &request.name).await?;
    let changed = pd.change_database(&request).await.map_err(api_error)?;
    if !body.labels.is_empty() {
        let labeled = pd.change_database_labels(changed.keyspace, &body.labels).await;
        new_labels = labeled.map_err(api_error)?;
    }
    let changed = crate::projects::with_current_name(&app.authorizer, changed);
    let mut description = DatabaseDescription::new(changed, app.public_pd.to_vec(), v1_txn_port, v1_raw_port);
    description.labels = new_labels;
    Ok(Json(description))
}

/// Delete database
///
/// Clients lose access at once, and all keys are removed in the background. Requires `db.database.delete` on the root.
#[utoipa::path(delete, path = "/v1/databases/{name}", tag = "databases",
    params(("name" = String, Path, description = "Name of the database.")),
    responses((status = 204, description = "Deleted")))]
pub(crate) async fn delete_database(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let pd = authorize(&app, &ctx, "db.database.delete")?;
    let current = app.catalog.describe(&ctx, &name, &app.public_pd).await?;
    audit(
        &app,
        "db.database.delete",
        &name,
        current.database.project.as_deref(),
    );
    pd.delete_database(&name).await.map_err(api_error)?;
    Ok(StatusCode::NO_CONTENT)
}
