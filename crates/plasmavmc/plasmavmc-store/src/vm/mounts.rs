//! Ties a container's mounts to its volumes.

use hearth_types::VolumeId;
use plasmavmc_client::container::{Container, Mount};

use crate::records::{VmRecord, VmVolume};

impl VmRecord {
    fn volume_of(&self, mount: &Mount) -> Option<&VmVolume> {
        let id: VolumeId = mount.volume.as_ref()?.parse().ok()?;
        self.volumes.iter().find(|volume| volume.id == id)
    }

    /// Returns the container's settings, in which each mount has its volume's name, or none if that is not attached.
    pub fn container_settings(&self) -> Option<Container> {
        let mut settings = self.microvm.container.as_ref()?.settings.clone();
        for mount in &mut settings.mounts {
            mount.volume = self.volume_of(mount).map(|volume| volume.name.to_string());
        }
        Some(settings)
    }

    /// Gives a newly attached volume the mount that it had before, or else the first mount that lacks its volume.
    pub fn assign_mount(&mut self, volume: VolumeId) {
        let Some(container) = &self.microvm.container else {
            return;
        };
        let mounts = &container.settings.mounts;
        if mounts
            .iter()
            .any(|mount| mount.volume == Some(volume.to_string()))
        {
            return;
        }
        if let Some(mount) = mounts.iter().find(|mount| self.volume_of(mount).is_none()) {
            let path = mount.path.clone();
            self.mount_at(&path, volume);
        }
    }

    pub fn mount_at(&mut self, path: &str, volume: VolumeId) {
        let containers = self.microvm.container.iter_mut();
        let mut mounts = containers.flat_map(|container| &mut container.settings.mounts);
        if let Some(mount) = mounts.find(|mount| mount.path == path) {
            mount.volume = Some(volume.to_string());
        }
    }
}
