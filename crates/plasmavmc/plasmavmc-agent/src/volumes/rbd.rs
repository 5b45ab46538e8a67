//! Creates and copies volumes of the class `rbd`.
//!
//! Like any other volume, an RBD volume has a directory on each node that uses it, but the directory holds
//! only the lock and temporary files.

use std::fs::{self, File};
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use plasmavmc_client::agent::Volume;
use plasmavmc_hypervisor::ImageFormat;
use plasmavmc_hypervisor::kvm::volume_file;

use super::{LOCK_FILE, ReadyVolume, VolumeCopyPaths, VolumeError, Volumes};
use crate::ceph::{CLASS, Ceph, CephError};

/// Returns the name of the source's snapshot from which `copy` is created.
fn copy_snapshot(copy: &Volume) -> String {
    format!("copy-{}", copy.volume_id)
}

impl Volumes {
    /// Returns the Ceph client for the `rbd` class, or `None` for the file-based classes.
    pub(crate) fn ceph_for(&self, class: &str) -> Result<Option<&Ceph>, VolumeError> {
        if class != CLASS {
            return Ok(None);
        }
        match &self.ceph {
            Some(ceph) => Ok(Some(ceph)),
            None => Err(VolumeError::Class(class.to_owned())),
        }
    }

    /// [`Self::prepare`] for an RBD volume. It also blocklists the volume's earlier clients.
    pub(super) async fn prepare_rbd(
        &self,
        ceph: &Ceph,
        volume: &Volume,
        contents: Option<(&Path, ImageFormat)>,
    ) -> Result<ReadyVolume, VolumeError> {
        let claim = self.claim(volume).await?;
        let image = ceph.image(&volume.volume_id)?;
        let size_bytes = match image.size().await? {
            Some(size_bytes) => size_bytes,
            // Never recreate a missing image: an empty replacement would hide that the data is gone.
            None if volume.exists => return Err(CephError::Missing(image.spec()).into()),
            None => {
                image.create(volume.size_bytes, contents, volume.epoch).await?;
                volume.size_bytes
            }
        };
        self.fail_points.reach("agent.volume.made").await;
        ceph.fence(volume).await?;
        if size_bytes < volume.size_bytes {
            image.grow(volume.size_bytes).await?;
            self.fail_points.reach("agent.volume.grown").await;
        }
        Ok(ReadyVolume {
            disk: self.disk(volume)?,
            size_bytes: size_bytes.max(volume.size_bytes),
            _claim: claim,
        })
    }

    /// Copies a volume without involving the source's VM, and returns whether that was possible. It is
    /// possible for a clone within Ceph, an export from Ceph, and a copy that is already complete.
    pub(crate) async fn copy_rbd(
        &self,
        volume: &Volume,
        paths: &VolumeCopyPaths,
    ) -> Result<bool, VolumeError> {
        // The copy is an RBD image or, if this is `None`, a file.
        let target_image = self.disk(volume)?.rbd;
        let is_already_copied = match &target_image {
            Some(image) => image.size().await?.is_some(),
            None => false,
        };
        let Some(ceph) = self.ceph_for(&volume.source_class)? else {
            // The source is a file, which the caller must copy.
            return Ok(is_already_copied);
        };

        let source = ceph.image(&volume.source_id)?;
        let snapshot = copy_snapshot(volume);
        if !is_already_copied {
            source.create_snapshot(&snapshot).await?;
            match &target_image {
                Some(image) => image.create_clone(&source, &snapshot, volume.epoch).await?,
                None => source.export(&snapshot, &paths.partial_path).await?,
            }
            self.fail_points.reach("agent.volume.copied").await;
        }
        source.remove_snapshot(&snapshot).await?;
        if target_image.is_none() {
            volume_file::rename_into_place(&paths.partial_path, &paths.target_path)?;
        }
        Ok(true)
    }

    /// Installs the file `copying.partial_path` as the contents of the new volume.
    pub(crate) async fn finish_copy(
        &self,
        volume: &Volume,
        paths: &VolumeCopyPaths,
    ) -> Result<(), VolumeError> {
        let Some(target) = self.disk(volume)?.rbd else {
            return Ok(volume_file::rename_into_place(
                &paths.partial_path,
                &paths.target_path,
            )?);
        };
        // The source may have grown since the copy was requested.
        let copied_bytes = volume_file::size(&paths.partial_path).await?.unwrap_or(0);
        let contents = Some((paths.partial_path.as_path(), ImageFormat::Qcow2));
        let size_bytes = volume.size_bytes.max(copied_bytes);
        target.create(size_bytes, contents, volume.epoch).await?;
        fs::remove_file(&paths.partial_path).map_err(VolumeError::io("remove", &paths.partial_path))
    }

    /// Removes the snapshot that an unfinished copy has left on its source.
    pub(super) async fn remove_copy_snapshot(&self, volume: &Volume) -> Result<(), VolumeError> {
        if let Some(ceph) = &self.ceph
            && volume.source_class == CLASS
        {
            let source = ceph.image(&volume.source_id)?;
            source.remove_snapshot(&copy_snapshot(volume)).await?;
        }
        Ok(())
    }

    /// Removes the directories of volumes that another node has deleted.
    pub(crate) async fn prune_rbd(&self, ceph: &Ceph) -> Result<(), VolumeError> {
        // List the directories before reading the owners. Each listed volume is then either still locked or
        // already has its owner record, so a volume that is being created is not pruned.
        let directories: Vec<_> = match fs::read_dir(self.root(CLASS)?) {
            Ok(entries) => entries.flatten().collect(),
            Err(_) => Vec::new(),
        };
        let owners = ceph.owners().await?;
        for directory in directories {
            let path = directory.path();
            let lock_file = File::open(path.join(LOCK_FILE)).ok();
            let lock = lock_file.and_then(|file| Flock::lock(file, FlockArg::LockExclusiveNonblock).ok());
            let has_owner = owners.contains_key(&*directory.file_name().to_string_lossy());
            // The lock is held during the removal. If it could not be taken, the volume may be in use.
            if lock.is_some() && !has_owner {
                fs::remove_dir_all(&path).map_err(VolumeError::io("remove", &path))?;
            }
        }
        Ok(())
    }
}
