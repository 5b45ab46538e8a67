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
            let used = if matches!(kind, ResourceKind::Backups | ResourceKind::BackupBytes) {
                // Backups are measured in their repositories. `None` means that a target could not be
                // measured.
                quota::usage(self, project, kind).await?
            } else if let Some(used) = inventory.get(&kind) {
                Some(*used)
            } else {
                // PlasmaVMC does not count this kind of resource.
                continue;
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
        // In a repository, a project's backups are in the namespace that is named after its id.
        let namespace = project.to_string();

        // A job of any project can be using a backup of this project.
        let jobs_of_all_projects = store.backup_jobs(None).await?;
        let is_backup_in_use = jobs_of_all_projects.iter().any(|job| job.namespace == namespace);
        if is_backup_in_use || store.jobs(Some(project)).await?.records().count() > 0 {
            return Err(precondition(
                "an operation of the project, or on one of its backups, is still running",
            ));
        }

        // A restore drill is a copy of a cluster that was restored as a test. Its repositories belong to the
        // original cluster, so nothing is deleted from them.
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
            // Deleting a backup leaves its data chunks behind.
            if repository.stored_bytes(&namespace).await.map_err(api_error)? > 0 {
                store
                    .request_garbage_collection(&target.value.name, &namespace)
                    .await?;
            }
        }
        Ok(store.purge_project(project).await?)
    }
}
