//! The images that trash items need. A root disk is an overlay of its image, so a VM that is restored without
//! that image cannot leave its node.
//!
//! Deleting such an image retires it instead. A retired image that no VM uses is *held* for the trash: it is
//! not listed, and counts as part of the trash instead of as an image.

use std::collections::BTreeSet;

use hearth_types::{ImageId, ProjectId};

use super::{TrashItemState, TrashRecord};
use crate::db::deferred::{self, DeferredDeletion};
use crate::records::{ImageRecord, VmRecord};
use crate::{Store, StoreError, keys};

/// A project's images, or the public ones.
#[derive(Debug, Default)]
pub struct OwnedImages {
    pub live: Vec<ImageRecord>,
    pub held_for_trash: Vec<ImageRecord>,
}

impl OwnedImages {
    pub fn held_bytes(&self) -> u64 {
        self.held_for_trash.iter().map(|image| image.size_bytes).sum()
    }
}

impl TrashRecord {
    /// Returns the images that a restore of the item needs.
    fn image_ids(&self) -> impl Iterator<Item = ImageId> {
        // A restore ends rescue mode, so the rescue image is left out.
        let of_vm = self.vm.iter().flat_map(|vm| {
            vm.image
                .iter()
                .chain(vm.cdroms.values())
                .chain(vm.microvm.images())
        });
        let unwritten_volumes = self.volumes.iter().filter(|record| !record.volume.provisioned);
        let of_volumes = unwritten_volumes.filter_map(|record| record.image.as_ref());
        of_vm
            .map(|image| image.id)
            .chain(of_volumes.map(|image| image.id))
    }
}

impl Store {
    /// Returns the images that the trash of any project needs.
    ///
    /// One transaction turns a VM into an item. A caller that looks for an image's users must therefore read
    /// the VMs first, so that a VM that is deleted meanwhile is seen in one of the two reads.
    pub async fn images_needed_by_trash(&self) -> Result<BTreeSet<ImageId>, StoreError> {
        let mut items = self.trash(None).await?;
        items.retain(|item| item.value.state != TrashItemState::Purging);
        Ok(items.iter().flat_map(|item| item.value.image_ids()).collect())
    }

    pub async fn images_used_by_vms(&self) -> Result<BTreeSet<ImageId>, StoreError> {
        let vms = self.list_all::<VmRecord>(keys::VMS).await?;
        Ok(vms.iter().flat_map(|vm| vm.value.image_ids()).collect())
    }

    /// Separates the images that are held for the trash from the others. All `images` belong to `owner`,
    /// which is `None` for public images.
    pub async fn classify_images(
        &self,
        owner: Option<ProjectId>,
        images: Vec<ImageRecord>,
    ) -> Result<OwnedImages, StoreError> {
        let marker_prefix = deferred::prefix(deferred::IMAGES, owner);
        let markers = self.list_all::<DeferredDeletion>(&marker_prefix).await?;
        let used = if markers.is_empty() {
            BTreeSet::new()
        } else {
            self.images_used_by_vms().await?
        };
        let (held_for_trash, live) = images.into_iter().partition(|image| {
            let marker = image.deletion_marker();
            let is_retired = markers.iter().any(|stored| stored.value == marker);
            is_retired && !used.contains(&image.id)
        });
        Ok(OwnedImages { live, held_for_trash })
    }
}
