//! [`AegisClient`] methods for quotas and deleted projects.

use hearth_service::rest::segment;
use hearth_types::{Name, ProjectId};
use reqwest::Method;

use super::wire::{DeletedProject, ResourceQuotas, ResourceQuotasUpdate, UndeleteOptions};
use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::ProjectView;

fn quotas_path(project: Option<&Name>) -> String {
    match project {
        Some(name) => format!("/v1/projects/{name}/quotas"),
        None => "/v1/default-quotas".to_owned(),
    }
}

impl AegisClient {
    /// Gets a project's limits and usage, or the default quota if `project` is `None`.
    pub async fn quotas(&self, project: Option<&Name>) -> Result<ResourceQuotas> {
        self.json(self.request(Method::GET, &quotas_path(project))).await
    }

    /// Changes a project's limits, or the default quota if `project` is `None`.
    pub async fn update_quotas(
        &self,
        project: Option<&Name>,
        update: &ResourceQuotasUpdate,
    ) -> Result<ResourceQuotas> {
        self.json(self.request(Method::PATCH, &quotas_path(project)).json(update))
            .await
    }

    /// Deletes a project unless it still has resources in other services. A server of the older release
    /// `2da93797` (releases are named by commit) skips this check.
    pub async fn delete_empty_project(&self, name: &Name) -> Result<()> {
        self.json(self.request(Method::DELETE, &format!("/v1/projects/{name}?force=false")))
            .await
    }

    /// Deletes a project even if it still has resources in other services.
    pub async fn force_delete_project(&self, name: &Name) -> Result<()> {
        self.json(self.request(Method::DELETE, &format!("/v1/projects/{name}?force=true")))
            .await
    }

    /// Lists the deleted projects that can be restored.
    pub async fn deleted_projects(&self) -> Result<Vec<DeletedProject>> {
        self.list("/v1/deleted-projects").await
    }

    /// Restores a deleted project by its name or ID.
    pub async fn undelete_project(&self, project: &str, options: &UndeleteOptions) -> Result<ProjectView> {
        let path = format!("/v1/projects/{}/undelete", segment(project));
        self.json(self.request(Method::POST, &path).query(options)).await
    }

    /// Destroys a deleted project with its backups and trash.
    pub async fn purge_project(&self, id: ProjectId) -> Result<()> {
        self.json(self.request(Method::DELETE, &format!("/v1/deleted-projects/{id}")))
            .await
    }
}
