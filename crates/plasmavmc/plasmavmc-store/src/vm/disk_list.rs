//! A VM's list of disks: first the disk that it boots from, then its other volumes in the order of attachment.

use hearth_types::VolumeId;
use plasmavmc_client::agent::VmSpec;
use plasmavmc_client::disks::{DiskOptions, VmDisk};

use crate::records::{VmRecord, VmVolume};

/// Returns `options` in their stored form: without buses, and without the defaults at the end.
pub fn stored_options(options: impl IntoIterator<Item = DiskOptions>) -> Vec<DiskOptions> {
    let mut stored = Vec::from_iter(options);
    for disk in &mut stored {
        disk.bus = None;
    }
    while stored.last() == Some(&DiskOptions::default()) {
        stored.pop();
    }
    stored
}

/// Returns the options that a node has been given.
pub(crate) fn options_in(spec: &VmSpec) -> Vec<DiskOptions> {
    let volumes = spec.volumes.iter();
    let of_volumes = volumes.map(|volume| spec.volume_options.get(&volume.volume_id).copied());
    let all = [spec.root_options].into_iter().chain(of_volumes);
    stored_options(all.map(|options| options.unwrap_or_default().into()))
}

impl VmRecord {
    /// Returns the volumes other than the boot volume, each with its position in the list of disks.
    pub fn further_disks(&self) -> impl Iterator<Item = (usize, &VmVolume)> {
        (1..).zip(self.volumes.iter().filter(|volume| !volume.boot))
    }

    /// Returns the ID and boot index of each disk, in the order of the list. The first disk has an empty ID.
    pub fn boot_indexes(&self) -> impl Iterator<Item = (String, Option<u8>)> {
        let further = self
            .further_disks()
            .map(|(position, volume)| (position, volume.id.to_string()));
        let all = [(0, String::new())].into_iter().chain(further);
        all.map(|(position, id)| (id, self.options_of_disk(position).boot_index))
    }

    pub fn options_of_disk(&self, position: usize) -> DiskOptions {
        self.disk_options.get(position).copied().unwrap_or_default()
    }

    /// Returns the options of a volume other than the boot volume.
    pub fn options_of_volume(&self, id: VolumeId) -> DiskOptions {
        let position = self.position_of(id);
        position
            .map(|position| self.options_of_disk(position))
            .unwrap_or_default()
    }

    fn position_of(&self, id: VolumeId) -> Option<usize> {
        let found = self.further_disks().find(|(_, volume)| volume.id == id);
        found.map(|(position, _)| position)
    }

    pub fn disk_list(&self) -> Vec<VmDisk> {
        let further = self
            .further_disks()
            .map(|(position, volume)| (position, Some(volume)));
        let all = [(0, self.boot_volume())].into_iter().chain(further);
        all.map(|(position, volume)| {
            VmDisk::new(
                volume.map(|volume| volume.name.to_string()),
                volume.map_or(self.resources.disk_bytes, |volume| volume.size_bytes),
                self.settings.bus_of_disk(position),
                self.options_of_disk(position),
            )
        })
        .collect()
    }

    /// Removes a volume with its bus and options. Returns whether that changed the settings or disk options.
    pub(crate) fn remove_volume(&mut self, id: VolumeId) -> bool {
        let position = self.position_of(id);
        self.volumes.retain(|volume| volume.id != id);
        position.is_some_and(|position| self.forget_disk(position))
    }

    /// For a caller that fills `volumes` again in their former order: leaves out the one that would come next.
    pub fn skip_volume(&mut self, volume: &VmVolume) {
        if !volume.boot {
            self.forget_disk(1 + self.further_disks().count());
        }
    }

    /// Forgets the bus and the options of a volume that leaves the list at `position`, so that the later
    /// volumes keep theirs. Returns whether that changed anything.
    fn forget_disk(&mut self, position: usize) -> bool {
        let has_options = position < self.disk_options.len();
        if has_options {
            self.disk_options.remove(position);
            self.disk_options = stored_options(std::mem::take(&mut self.disk_options));
        }
        let has_changed_buses = self.settings.remove_volume_bus(position - 1);
        has_options || has_changed_buses
    }
}
