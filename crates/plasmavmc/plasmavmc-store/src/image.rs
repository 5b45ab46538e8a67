//! Images in the store. Their bytes are in `plasmavmc_hub::images`.

use chainfire_client::{Compare, Op, Txn};
use hearth_types::{ImageId, Name, ProjectId};

use crate::records::{ImageRecord, Record, VERSION, VmRecord, VolumeRecord};
use crate::requests::WriteSet;
use crate::vm::is_unknown;
use crate::{Store, StoreError, Stored, decode, encode, keys, unchanged, while_doing};

/// The holder of an image's name.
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

    /// The record and the claim of its name.
    pub fn writes(&self) -> Result<[Op; 2], StoreError> {
        let holder = ImageNameRecord {
            version: VERSION,
            image: self.id,
        };
        Ok([encode(&self.key(), self)?, encode(&self.name_key(), &holder)?])
    }
}

impl VmRecord {
    /// The images that it needs.
    pub fn image_ids(&self) -> impl Iterator<Item = ImageId> {
        self.image
            .iter()
            .chain(&self.rescue)
            .chain(self.cdroms.values())
            .map(|image| image.id)
    }
}

impl Store {
    /// All images, public or not, by name; private ones before a public one of the same name.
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
        images.sort_by_cached_key(|image| (image.value.name.clone(), image.value.project.is_none()));
        Ok(images)
    }

    /// The image of that name in a project, or with `None` among the public ones.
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

    /// Registers an image under its name. False when the name is taken.
    pub async fn create_image(&self, image: &ImageRecord, write_set: WriteSet) -> Result<bool, StoreError> {
        let key = image.key();
        let txn = Txn::new()
            .when([Compare::absent(image.name_key()), Compare::absent(&key)])
            .when(write_set.guards)
            .then(image.writes()?)
            .then(write_set.writes);
        match self.txn("registering an image", txn).await {
            Ok(outcome) => Ok(outcome.succeeded),
            Err(error) if is_unknown(&error) => {
                let found: Option<Stored<ImageRecord>> = self.get(&key).await?;
                found.map_or(Err(error), |_| Ok(true))
            }
            Err(error) => Err(error),
        }
    }

    /// Replaces an image by `moved`, which has another owner. Creations that decided on the old record
    /// fail their guard. False when it has changed meanwhile or the name is taken there.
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

    /// Gives an image another name. False when it has changed meanwhile or the name is taken.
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

    /// Marks an image as being deleted, or takes the mark away. From the mark on no VM can be made from it, because
    /// every creation compares the image's revision. `None` when it has changed meanwhile.
    pub async fn mark_image(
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

    /// Removes an image that is marked. False when it has changed meanwhile.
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

    /// A VM that was made from the image, is being rescued with it or has it in a drive, if there is one.
    pub async fn user_of_image(&self, image: ImageId) -> Result<Option<VmRecord>, StoreError> {
        let listing = self
            .client()
            .list(keys::VMS)
            .await
            .map_err(while_doing("listing VMs"))?;
        for kv in &listing.kvs {
            let vm: Stored<VmRecord> = decode(kv)?;
            if vm.value.image_ids().any(|used| used == image) {
                return Ok(Some(vm.value));
            }
        }
        Ok(None)
    }

    /// A volume that is to be made from an image and is not yet.
    pub async fn volume_of_image(&self, image: ImageId) -> Result<Option<VolumeRecord>, StoreError> {
        let listing = self.client().list(keys::VOLUMES).await;
        for kv in &listing.map_err(while_doing("listing volumes"))?.kvs {
            let record: Stored<VolumeRecord> = decode(kv)?;
            let from = record.value.image.as_ref().is_some_and(|from| from.id == image);
            if from && !record.value.volume.made {
                return Ok(Some(record.value));
            }
        }
        Ok(None)
    }
}
