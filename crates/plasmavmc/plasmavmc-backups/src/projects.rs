//! PlasmaVMC's hooks for the project life cycle: quota usage, renaming, and purging a deleted project.

use std::collections::BTreeSet;

use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::projects::ResourceKind;
use iam_client::projects::service::{FormerName, ProjectResources};
use iam_client::projects::wire::ResourceQuota;
use plasmavmc_vms::error::precondition;

use crate::repositories::api_error;
use crate::{Backups, quota};

impl ProjectResources for Backups {
    async fn owners(&self) -> Result<BTreeSet<ProjectId>, ApiError> {
        Ok(self.store().owners().await?)
    }

    async fn usage(
        &self,
        project: ProjectId,
        kinds: &[ResourceKind],
    ) -> Result<Vec<ResourceQuota>, ApiError> {
        let (mut limits, inventory) = self.store().inventory(project).await?;
        limits.set_fallback(ResourceKind::ImageBytes, self.config().max_project_image_bytes);
        let mut resources = Vec::new();
        for &kind in kinds {
            let used = match (kind, inventory.get(&kind)) {
                (ResourceKind::Backups | ResourceKind::BackupBytes, _) => {
                    quota::usage(self, project, kind).await?
                }
                (_, Some(used)) => Some(*used),
                (_, None) => continue,
            };
            resources.push(ResourceQuota::new(kind, &limits, used));
        }
        Ok(resources)
    }

    async fn sync_names(&self, _: &[FormerName]) -> Result<(), ApiError> {
        Ok(self.store().sync_project_names(self.authorizer()).await?)
    }

    async fn purge(&self, project: ProjectId) -> Result<(), ApiError> {
        let store = self.store();
        let namespace = project.to_string();
        let is_in_use = store
            .backup_jobs(None)
            .await?
            .iter()
            .any(|job| job.namespace == namespace);
        if is_in_use || store.jobs(Some(project)).await?.records().count() > 0 {
            return Err(precondition(
                "an operation of the project, or on one of its backups, is still running",
            ));
        }
        // The repositories of a restore drill belong to the original cluster, so nothing is deleted from
        // them.
        let targets = if self.repositories.is_drill() {
            Vec::new()
        } else {
            store.backup_targets().await?
        };
        for target in targets {
            let repository = match self.repositories.open(&target.value).await {
                // An unreachable target that is not offered to the project does not block the purge. Any
                // backups there remain visible to cluster administrators.
                Err(_) if !target.value.is_offered_to(project) => continue,
                result => result?,
            };
            for id in repository.ids(&namespace).await.map_err(api_error)? {
                repository.delete(&namespace, &id).await.map_err(api_error)?;
            }
            if repository.stored_bytes(&namespace).await.map_err(api_error)? > 0 {
                store
                    .request_garbage_collection(&target.value.name, &namespace)
                    .await?;
            }
        }
        Ok(store.purge_project(project).await?)
    }
}
