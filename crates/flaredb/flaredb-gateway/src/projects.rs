//! Databases as project resources: the per-project quota, and the hooks for renaming and deleting a project.

use std::collections::BTreeSet;

use flaredb_client::wire::own::{Database, DatabaseState, Project};
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::Authorizer;
use iam_client::projects::service::{FormerName, ProjectResources, current_name};
use iam_client::projects::wire::ResourceQuota;
use iam_client::projects::{Limits, ResourceKind};
use tokio::sync::MutexGuard;

use crate::app::App;

fn parse_project_id(project: Option<&Project>) -> Option<ProjectId> {
    project?.id.parse().ok()
}

/// Replaces the stored project name with the current one. After a rename, the stored name may belong to
/// another project.
pub(crate) fn with_current_name(authorizer: &Authorizer, mut database: Database) -> Database {
    if let Some(id) = parse_project_id(database.project.as_ref())
        && let Some(project) = &mut database.project
    {
        let (name, _) = current_name(authorizer, id);
        project.name = name.into();
    }
    database
}

impl App {
    /// Returns the project ID and name of every database that belongs to a project and is not being deleted.
    async fn project_databases(&self) -> Result<Vec<(ProjectId, String)>, ApiError> {
        let databases = self.catalog.pd().database_list().await?.databases.into_iter();
        let live = databases.filter(|database| database.state() != DatabaseState::Deleting);
        Ok(live
            .filter_map(|database| Some((parse_project_id(database.project.as_ref())?, database.name)))
            .collect())
    }

    /// Checks that the project's quota allows the database `name`. The caller must hold the returned guard
    /// until the database is added. Without a project there is no quota, and therefore no guard.
    pub(crate) async fn admit(
        &self,
        project: Option<&Project>,
        name: &str,
    ) -> Result<Option<MutexGuard<'_, ()>>, ApiError> {
        let Some(project) = parse_project_id(project) else {
            return Ok(None);
        };
        let lock = self.admission.lock().await;
        let mut databases = self.project_databases().await?;
        databases.retain(|(owner, _)| *owner == project);
        let is_new_to_project = databases.iter().all(|(_, other)| other != name);
        if is_new_to_project {
            Limits::read(&self.chainfire, project)
                .await?
                .admit_one(ResourceKind::Databases, databases.len())?;
        }
        Ok(Some(lock))
    }

    /// Whether the project is known to accept no new resources, because it is being deleted. A failed lookup
    /// counts as open.
    pub(crate) async fn is_closed(&self, project: Option<&Project>) -> bool {
        let Some(project) = parse_project_id(project) else {
            return false;
        };
        Limits::read(&self.chainfire, project)
            .await
            .is_ok_and(|limits| limits.check_open().is_err())
    }
}

impl ProjectResources for App {
    async fn owners(&self) -> Result<BTreeSet<ProjectId>, ApiError> {
        Ok(self
            .project_databases()
            .await?
            .into_iter()
            .map(|(owner, _)| owner)
            .collect())
    }

    async fn usage(
        &self,
        project: ProjectId,
        kinds: &[ResourceKind],
    ) -> Result<Vec<ResourceQuota>, ApiError> {
        if !kinds.contains(&ResourceKind::Databases) {
            return Ok(Vec::new());
        }
        let limits = Limits::read(&self.chainfire, project).await?;
        let used = self
            .project_databases()
            .await?
            .iter()
            .filter(|(owner, _)| *owner == project)
            .count();
        Ok(vec![ResourceQuota::new(
            ResourceKind::Databases,
            &limits,
            Some(used as u64),
        )])
    }

    /// Nothing to do: access is decided by the project's ID, and [`with_current_name`] corrects the displayed
    /// name.
    async fn sync_names(&self, _: &[FormerName]) -> Result<(), ApiError> {
        Ok(())
    }

    /// Nothing to do: the gateway stores nothing for a project besides its databases.
    async fn purge(&self, _: ProjectId) -> Result<(), ApiError> {
        Ok(())
    }
}
