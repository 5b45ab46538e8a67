//! Each project's share of the trash, by which a node decides what to purge when it is short of space.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;
use hearth_types::{Name, ProjectId};
use iam_client::projects::ResourceKind;
use plasmavmc_client::agent::TrashShare;
use plasmavmc_core::StorageClass;
use uuid::Uuid;

use super::{TrashPart, TrashRecord};
use crate::Store;

impl TrashRecord {
    /// Returns the bytes that count against the project's share.
    pub(crate) fn counted_bytes(&self) -> u64 {
        let parts = self.parts.iter();
        parts.fold(0, |sum, part| self.counted_bytes_of(part).saturating_add(sum))
    }

    /// Nodes do not measure RBD images, so those count with their full size.
    fn counted_bytes_of(&self, part: &TrashPart) -> u64 {
        if part.class != StorageClass::Rbd {
            return part.used_bytes;
        }
        let mut volumes = self.volumes.iter();
        let volume = volumes.find(|record| *record.id.as_uuid() == part.disk);
        volume.map_or(0, |record| record.volume.size_bytes)
    }
}

impl Store {
    /// Returns the shares of the projects that have entries in one storage class of `node`.
    pub async fn trash_shares(&self, node: &Name, class: StorageClass) -> Result<Vec<TrashShare>, ApiError> {
        let mut shares = BTreeMap::<ProjectId, TrashShare>::new();
        for stored in self.trash(None).await? {
            let item = stored.value;
            for part in item.parts.iter().filter(|part| part.is_on(node, class)) {
                let share = shares.entry(item.project_id).or_default();
                share
                    .disks
                    .insert(part.disk.to_string(), item.counted_bytes_of(part));
            }
        }
        for (project, share) in &mut shares {
            share.project_id = project.to_string();
            share.share_bytes = self.trash_share_bytes(*project).await?;
        }
        Ok(shares.into_values().collect())
    }

    /// Returns the share of a project that has no limit of its own.
    pub async fn default_trash_share_bytes(&self) -> Result<u64, ApiError> {
        let no_project = ProjectId::from_uuid(Uuid::nil());
        self.trash_share_bytes(no_project).await
    }

    async fn trash_share_bytes(&self, project: ProjectId) -> Result<u64, ApiError> {
        let limits = self.limits(project).await?;
        Ok(limits.get(ResourceKind::TrashBytes).unwrap_or(u64::MAX))
    }
}
