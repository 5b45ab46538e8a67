//! The internal API that Aegis, the identity service, calls on every service that stores resources of
//! projects. Aegis uses it to count a project's resources and to clean up after deleting a project.
//!
//! A deleted project can be restored until it is purged. Meanwhile its resources are kept under a placeholder
//! name, so that a new project can take the real name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::{FromRef, State};
use axum::routing::post;
use axum::{Json, Router};
use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};
use serde::{Deserialize, Serialize};

use super::wire::ResourceQuota;
use super::{ResourceKind, placeholder_name};
use crate::records::project_key;
use crate::{Authorizer, OpContext};

/// The route of the internal API. It takes a [`Request`] and returns an [`Inventory`].
pub const PATH: &str = "/internal/projects";
/// How long the service waits for its policy snapshot to reach the request's revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Usage by project. It is empty for the calls that return nothing.
pub type Inventory = BTreeMap<ProjectId, Vec<ResourceQuota>>;

/// A request from Aegis.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The policy revision that the service must reach before it handles the call.
    pub revision: i64,
    pub call: Call,
}

/// The operation that Aegis requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Call {
    /// Returns a project's usage of the named kinds.
    Usage(ProjectId, Vec<String>),
    /// Returns the resources that block deletion but belong to projects that no longer exist.
    Stranded,
    /// Calls [`ProjectResources::sync_names`].
    SyncNames(Vec<FormerName>),
    /// Calls [`ProjectResources::purge`].
    Purge(ProjectId),
}

/// The name that a deleted project had.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FormerName {
    pub id: ProjectId,
    pub name: Name,
    /// When the project was deleted, in Unix milliseconds.
    pub deleted_ms: u64,
}

/// The operations that a service implements for project deletion and quotas. Every method must be safe to
/// interrupt and repeat.
pub trait ProjectResources: Clone + Send + Sync + 'static {
    /// Returns the projects that have a deletion-blocking resource in this service. The set may include
    /// other projects as well.
    fn owners(&self) -> impl Future<Output = Result<BTreeSet<ProjectId>, ApiError>> + Send;

    /// Counts the project's usage of the `kinds` that this service stores. The counts must include every
    /// committed creation.
    fn usage(
        &self,
        project: ProjectId,
        kinds: &[ResourceKind],
    ) -> impl Future<Output = Result<Vec<ResourceQuota>, ApiError>> + Send;

    /// Brings the service's data up to date after projects were deleted or restored. Whatever the service
    /// stores or serves under a project's name must move to that project's [`current_name`]. `deleted` lists
    /// the deleted projects with their former names, sorted by deletion time.
    fn sync_names(&self, deleted: &[FormerName]) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Destroys the data that was retained for restoring an empty deleted project.
    fn purge(&self, project: ProjectId) -> impl Future<Output = Result<(), ApiError>> + Send;
}

/// Returns a project's name, or its placeholder if it is deleted. Also returns transaction conditions that
/// fail if the project has been deleted or restored since the snapshot.
#[must_use]
pub fn current_name(authorizer: &Authorizer, project: ProjectId) -> (Name, Vec<Compare>) {
    let snapshot = authorizer.snapshot();
    let key = project_key(project);
    let Some(existing) = snapshot.world().project(project) else {
        return (placeholder_name(project), vec![Compare::absent(&key)]);
    };
    // Deleting and restoring the project would create its key again, at a revision after the snapshot's.
    let is_not_recreated = Compare::create_revision(&key).less(snapshot.revision() + 1);
    (
        existing.name.clone(),
        vec![Compare::exists(&key), is_not_recreated],
    )
}

/// Serves [`PATH`].
pub fn router<S: ProjectResources>(service: S) -> Router
where
    Authorizer: FromRef<S>,
{
    Router::new().route(PATH, post(handle::<S>)).with_state(service)
}

async fn handle<S: ProjectResources>(
    ctx: OpContext,
    State(service): State<S>,
    Json(request): Json<Request>,
) -> Result<Json<Inventory>, ApiError> {
    if !ctx.actor().is_service("aegis") {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "this route requires Aegis's certificate",
        ));
    }
    ctx.authorizer()
        .wait_for_revision(request.revision, CATCH_UP_TIMEOUT)
        .await?;
    let mut inventory = Inventory::new();
    match request.call {
        Call::Usage(project, names) => {
            let kinds: Vec<_> = names
                .iter()
                .filter_map(|name| ResourceKind::named(name))
                .collect();
            inventory.insert(project, service.usage(project, &kinds).await?);
        }
        Call::Stranded => {
            let kinds: Vec<_> = ResourceKind::all()
                .filter(|kind| kind.info().blocks_deletion)
                .collect();
            for project in service.owners().await? {
                if ctx.authorizer().project_by_id(project).is_none() {
                    inventory.insert(project, service.usage(project, &kinds).await?);
                }
            }
        }
        Call::SyncNames(deleted) => service.sync_names(&deleted).await?,
        Call::Purge(project) => service.purge(project).await?,
    }
    Ok(Json(inventory))
}
