//! Image records. The image contents are managed by `plasmavmc_hub::images`.
//!
//! An image is either private to a project or public, in which case its `project` is `None`. A second key
//! claims the image's name among the images of the same owner.

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{ImageId, Name, ProjectId};

use crate::db::codec::{Record, VERSION};
use crate::db::deferred::DeferredDeletion;
use crate::db::error::is_outcome_unknown;
use crate::records::{ImageRecord, VmRecord, VolumeRecord};
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged, while_doing};

/// Claims an image name and maps it to the image's ID.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
struct ImageNameRecord {
    version: u32,
    image: ImageId,
}

impl Record for ImageNameRecord {}

impl ImageRecord {
    pub fn key(&self) -> String {
        keys::image(self.project, self.id)
    }

    fn name_key(&self) -> String {
        keys::image_name(self.project, &self.name)
    }

    /// Returns the marker that is stored while the image is retired.
    pub fn deletion_marker(&self) -> DeferredDeletion {
        DeferredDeletion::new(self.project, &self.name, self.created_at_ms)
    }

    /// Returns the writes of the record and of its name claim.
    pub fn writes(&self) -> Result<[Op; 2], StoreError> {
        let holder = ImageNameRecord {
            version: VERSION,
            image: self.id,
        };
        Ok([encode(&self.key(), self)?, encode(&self.name_key(), &holder)?])
    }
}

impl VmRecord {
    /// Returns the images that the VM uses: its boot image, rescue image, CD-ROMs, kernel and container image.
    pub fn image_ids(&self) -> impl Iterator<Item = ImageId> {
        self.image
            .iter()
            .chain(&self.rescue)
            .chain(self.cdroms.values())
            .chain(self.microvm.images())
            .map(|image| image.id)
    }
}

impl Store {
    /// Returns all images sorted by name, with private images before a public one of the same name.
    pub async fn images(&self) -> Result<Vec<Stored<ImageRecord>>, StoreError> {
        let listing = self
            .client()
            .list(keys::ALL_IMAGES)
            .await
            .map_err(while_doing("listing images"))?;
        let mut images = listing
            .kvs
            .iter()
            .map(decode::<ImageRecord>)
            .collect::<Result<Vec<_>, StoreError>>()?;
        images.sort_by_cached_key(|image| {
            let is_public = image.value.project.is_none();
            (image.value.name.clone(), is_public)
        });
        Ok(images)
    }

    /// Looks up an image by name in `project`, or among the public images for `None`.
    pub async fn image_by_name(
        &self,
        project: Option<ProjectId>,
        name: &Name,
    ) -> Result<Option<Stored<ImageRecord>>, StoreError> {
        match self
            .get::<ImageNameRecord>(&keys::image_name(project, name))
            .await?
        {
            Some(holder) => self.get(&keys::image(project, holder.value.image)).await,
            None => Ok(None),
        }
    }

    /// Registers an image and claims its name. Returns false if the name is taken or a guard of `write_set`
    /// fails.
    pub async fn create_image(&self, image: &ImageRecord, write_set: WriteSet) -> Result<bool, StoreError> {
        let key = image.key();
        let txn = Txn::new()
            .when([Compare::absent(image.name_key()), Compare::absent(&key)])
            .when(write_set.guards)
            .then(image.writes()?)
            .then(write_set.writes);
        match self.txn("registering an image", txn).await {
            Ok(outcome) => Ok(outcome.succeeded),
            Err(error) if is_outcome_unknown(&error) => {
                // The outcome is unknown. The key is new, so it exists only if the transaction was applied.
                let stored: Option<Stored<ImageRecord>> = self.get(&key).await?;
                if stored.is_some() { Ok(true) } else { Err(error) }
            }
            Err(error) => Err(error),
        }
    }

    /// Replaces `image` with `moved`, which has another owner. Returns false if the image changed since it
    /// was read or the new owner already uses the name.
    ///
    /// The creation of a VM is guarded on the image's record, so a concurrent creation that read the old
    /// record fails.
    pub async fn move_image(
        &self,
        image: &Stored<ImageRecord>,
        moved: &ImageRecord,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = image.value.key();
        let txn = Txn::new()
            .when([unchanged(&key, image.revision), Compare::absent(moved.name_key())])
            .when(write_set.guards)
            .then([Op::delete(&key), Op::delete(image.value.name_key())])
            .then(moved.writes()?)
            .then(write_set.writes);
        Ok(self.txn("changing an image's visibility", txn).await?.succeeded)
    }

    /// Renames an image. Returns false if it changed since it was read or the new name is taken.
    pub async fn rename_image(
        &self,
        image: &Stored<ImageRecord>,
        renamed: &ImageRecord,
        mut change: WriteSet,
    ) -> Result<bool, StoreError> {
        change.guards.extend([
            unchanged(&image.value.key(), image.revision),
            Compare::absent(renamed.name_key()),
        ]);
        change.writes.push(Op::delete(image.value.name_key()));
        change.writes.extend(renamed.writes()?);
        self.commit("renaming an image", change).await
    }

    /// Sets or clears an image's `deleting` flag. Once it is set, no VM can be created from the image,
    /// because every creation is guarded on the image's revision. Returns `None` if the image changed since
    /// it was read.
    pub async fn set_image_deleting(
        &self,
        image: &Stored<ImageRecord>,
        deleting: bool,
    ) -> Result<Option<Stored<ImageRecord>>, StoreError> {
        let record = ImageRecord {
            deleting,
            ..image.value.clone()
        };
        let key = record.key();
        let txn = Txn::new()
            .when([unchanged(&key, image.revision)])
            .then([encode(&key, &record)?]);
        let outcome = self.txn("marking an image", txn).await?;
        Ok(outcome.succeeded.then_some(Stored {
            value: record,
            revision: outcome.revision,
        }))
    }

    /// Removes an image that is marked as deleting, and its name claim. Returns false if it changed since it
    /// was read.
    pub async fn remove_image(
        &self,
        image: &Stored<ImageRecord>,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        let key = image.value.key();
        let txn = Txn::new()
            .when([unchanged(&key, image.revision)])
            .when(write_set.guards)
            .then([Op::delete(&key), Op::delete(image.value.name_key())])
            .then(write_set.writes);
        Ok(self.txn("removing an image", txn).await?.succeeded)
    }

    /// Returns a VM that uses the image as its boot image, rescue image or CD-ROM, if there is one.
    pub async fn find_vm_using_image(&self, image: ImageId) -> Result<Option<VmRecord>, StoreError> {
        let listing = self
            .client()
            .list(keys::VMS)
            .await
            .map_err(while_doing("listing VMs"))?;
        for kv in &listing.kvs {
            let vm: Stored<VmRecord> = decode(kv)?;
            if vm.value.image_ids().any(|id| id == image) {
                return Ok(Some(vm.value));
            }
        }
        Ok(None)
    }

    /// Returns a volume that is still to be created from the image, if there is one.
    pub async fn find_volume_awaiting_image(
        &self,
        image: ImageId,
    ) -> Result<Option<VolumeRecord>, StoreError> {
        let listing = self.client().list(keys::VOLUMES).await;
        let listing = listing.map_err(while_doing("listing volumes"))?;
        for kv in &listing.kvs {
            let record: Stored<VolumeRecord> = decode(kv)?;
            let uses_image = record
                .value
                .image
                .as_ref()
                .is_some_and(|source| source.id == image);
            if uses_image && !record.value.volume.provisioned {
                return Ok(Some(record.value));
            }
        }
        Ok(None)
    }
}
