//! Names the block nodes and devices of volumes in QEMU, and hot-plugs, unplugs and resizes volumes over QMP.
//!
//! Plugging and unplugging start by querying QEMU, so they can resume from a partial state: a block node
//! without a device (the agent exited between adding the two), or a device that the guest has not released
//! yet.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Value, json};

use super::machine::KvmMachine;
use super::{buses, layers, ports};
use crate::rbd::EraseKeyOnDrop;
use crate::{DiskId, HypervisorError, PluggedDisk, QmpErrorKind, VolumeDisk};

/// Length of a volume's node name: one letter, then the UUID in base 32. QEMU requires a node name to start
/// with a letter and to have at most 31 characters.
const NAME_CHARS: usize = 27;
const BASE_32: &[u8; 32] = b"0123456789abcdefghijklmnopqrstuv";

/// Returns the name of a volume's block node: `v`, followed by the volume's ID in base 32.
pub(crate) fn node_name(id: &DiskId) -> String {
    let mut number = id.to_u128();
    let mut digits = Vec::with_capacity(NAME_CHARS);
    for _ in 1..NAME_CHARS {
        let digit = BASE_32[(number % 32) as usize];
        digits.push(char::from(digit));
        number /= 32;
    }
    std::iter::once('v').chain(digits.into_iter().rev()).collect()
}

/// Parses the volume id from a block node name (prefix `v`) or device name (prefix `d`). Returns `None` for
/// any other name.
pub(super) fn parse_volume_id(name: &str, prefix: char) -> Option<DiskId> {
    if name.len() != NAME_CHARS {
        return None;
    }
    let digits = name.strip_prefix(prefix)?;
    let mut number: u128 = 0;
    for byte in digits.bytes() {
        let digit = BASE_32.iter().position(|symbol| *symbol == byte)?;
        number = number.checked_mul(32)?.checked_add(digit as u128)?;
    }
    Some(DiskId::from_u128(number))
}

/// Splits a block node's name into the volume and a counter. Each snapshot puts a new node on top of the
/// volume, whose name ends in the next counter. Returns `None` for a node that is not a volume's.
pub(super) fn parse_node_name(name: &str) -> Option<(DiskId, u16)> {
    let volume_name = name.get(..NAME_CHARS)?;
    let id = parse_volume_id(volume_name, 'v')?;
    let counter = layers::counter(name, volume_name)?;
    Some((id, counter))
}

/// Returns the ID of a volume's guest device, which is its node name with the prefix `d`.
pub(super) fn device_name(id: &DiskId) -> String {
    node_name(id).replacen('v', "d", 1)
}

/// The block graph of a volume, for the QEMU of the VM in `vm_dir`.
pub(crate) fn blockdev(volume: &VolumeDisk, vm_dir: &Path) -> Result<Value, HypervisorError> {
    if let Some(image) = &volume.rbd {
        return image.guest_blockdev(&node_name(&volume.id), vm_dir);
    }
    let no_base_image = None;
    layers::blockdev(&node_name(&volume.id), &volume.path, no_base_image)
}

/// Returns the `device_add` arguments for a volume.
pub(super) fn device(disk: &VolumeDisk, port: &str) -> Value {
    let id = &disk.id;
    let serial = disk.serial.as_deref().unwrap_or_else(|| id.serial());
    buses::attach_to_port(
        json!({ "id": device_name(id), "drive": node_name(id), "serial": serial }),
        port,
    )
}

/// The volumes that QEMU reports over QMP.
pub(super) struct VolumeInventory {
    /// Volumes that have a block node, with their virtual size in bytes.
    pub(super) nodes: Vec<(DiskId, u64)>,
    /// Volumes that have a guest device.
    pub(super) devices: Vec<DiskId>,
}

impl KvmMachine {
    pub(super) async fn query_volumes(&mut self) -> Result<VolumeInventory, HypervisorError> {
        Ok(VolumeInventory {
            nodes: self.query_volume_sizes().await?,
            devices: self.query_volume_devices().await?,
        })
    }

    async fn query_volume_sizes(&mut self) -> Result<Vec<(DiskId, u64)>, HypervisorError> {
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        // A volume can have several nodes. Its current size is that of the node with the highest counter.
        let mut newest: BTreeMap<DiskId, (u16, u64)> = BTreeMap::new();
        for node in nodes.as_array().into_iter().flatten() {
            let Some((id, counter)) = node["node-name"].as_str().and_then(parse_node_name) else {
                continue;
            };
            let size_bytes = node["image"]["virtual-size"].as_u64().unwrap_or(0);
            let is_newest = newest.get(&id).is_none_or(|(highest, _)| counter > *highest);
            if is_newest {
                newest.insert(id, (counter, size_bytes));
            }
        }
        let sizes = newest.into_iter().map(|(id, (_, size_bytes))| (id, size_bytes));
        Ok(sizes.collect())
    }

    async fn query_volume_devices(&mut self) -> Result<Vec<DiskId>, HypervisorError> {
        let devices = self.device_ids().await?;
        let mut devices: Vec<_> = devices
            .iter()
            .filter_map(|device| parse_volume_id(device, 'd'))
            .collect();
        // A root disk that was converted to a volume keeps its old device, which is not named after the
        // volume.
        if let Some(boot) = &self.spec().boot_volume
            && !devices.contains(&boot.id)
        {
            devices.push(boot.id.clone());
        }
        Ok(devices)
    }

    /// Lists the volumes that QEMU has open.
    pub(super) async fn open_disks(&mut self) -> Result<Vec<PluggedDisk>, HypervisorError> {
        let inventory = self.query_volumes().await?;
        let disks = inventory.nodes.into_iter().map(|(id, size_bytes)| PluggedDisk {
            in_guest: inventory.devices.contains(&id),
            id,
            size_bytes,
        });
        Ok(disks.collect())
    }

    /// Returns an unused SCSI target if the next volume belongs on SCSI, or else an unused PCIe root port.
    async fn free_port(&mut self, plugged: &[DiskId]) -> Result<String, HypervisorError> {
        if let Some(port) = self.free_scsi_port(plugged).await? {
            return Ok(port);
        }
        let mut candidates = Vec::new();
        // The extra ports come first, because NICs cannot use them.
        if self.profile().guest.extra_ports {
            candidates.extend(ports::EXTRA_PORTS.map(|port| format!("rp{port}")));
        }
        candidates.extend(ports::all());
        let free = self.first_free_port(candidates).await?;
        free.ok_or_else(|| {
            let message = "the guest has no free port for another disk; it gets more with `hearth vm reboot`";
            HypervisorError::Monitor(message.to_owned())
        })
    }

    /// Opens a volume's block node without giving the guest a device, and adjusts QEMU's cgroup limits.
    pub(super) async fn add_node(&mut self, disk: &VolumeDisk) -> Result<(), HypervisorError> {
        // For an RBD volume, `blockdev` writes a Ceph key, which QEMU needs only to open the node.
        let _erase_key_on_drop = EraseKeyOnDrop(self.dir().to_owned());
        let node = blockdev(disk, self.dir())?;
        self.qmp_command("blockdev-add", node).await?;
        self.refresh_limits().await
    }

    pub(super) async fn plug_disk(&mut self, disk: &VolumeDisk) -> Result<(), HypervisorError> {
        self.require_guest("attach a disk").await?;
        let inventory = self.query_volumes().await?;
        if inventory.devices.contains(&disk.id) {
            return Ok(());
        }
        let name = node_name(&disk.id);
        if !inventory.nodes.iter().any(|(id, _)| *id == disk.id) {
            self.add_node(disk).await?;
        }
        let result = self.add_disk_device(disk, &inventory.devices).await;
        if result.is_err() {
            // Close the node again. Ignore a cleanup failure so that the original error is reported.
            let _ = self
                .qmp_command("blockdev-del", json!({ "node-name": name }))
                .await;
        }
        result
    }

    async fn add_disk_device(
        &mut self,
        disk: &VolumeDisk,
        plugged: &[DiskId],
    ) -> Result<(), HypervisorError> {
        let port = self.free_port(plugged).await?;
        self.qmp_command("device_add", device(disk, &port))
            .await
            .map(drop)
    }

    /// Performs the next step of an unplug: requests removal of the device or, once the device is gone,
    /// closes the block nodes and revokes QEMU's access to the files. `Ok` does not mean that the unplug is
    /// complete.
    pub(super) async fn unplug_disk(&mut self, id: &DiskId) -> Result<(), HypervisorError> {
        let inventory = self.query_volumes().await?;
        if inventory.devices.contains(id) {
            // QEMU would remove a SCSI disk without asking the guest, so a paused guest keeps it for now.
            if self.must_keep_scsi_disk(id).await? {
                return Ok(());
            }
            let requested = self
                .qmp_command("device_del", json!({ "id": device_name(id) }))
                .await;
            return match requested {
                Err(error) if error.is_qmp(QmpErrorKind::UnplugPending) => Ok(()),
                // A SATA disk stays attached, as if the guest had not released it.
                Err(error) if error.is_qmp(QmpErrorKind::HotplugUnsupported) => Ok(()),
                result => result.map(drop),
            };
        }

        // The guest has released the device.
        for node in self.nodes_of(Some(id)).await? {
            let arguments = json!({ "node-name": node["node-name"] });
            match self.qmp_command("blockdev-del", arguments).await {
                Ok(_) => {}
                // The device was removed only a moment ago. A later call closes the node.
                Err(error) if error.is_qmp(QmpErrorKind::NodeInUse) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.revoke_volume(id)
    }

    pub(super) async fn grow_disk(&mut self, id: &DiskId, size_bytes: u64) -> Result<(), HypervisorError> {
        let resize = json!({ "node-name": self.active_name(Some(id)).await?, "size": size_bytes });
        self.qmp_command("block_resize", resize).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_qemu_limit_and_round_trip() {
        for text in [
            "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d",
            "00000000-0000-0000-0000-000000000000",
            "ffffffff-ffff-ffff-ffff-ffffffffffff",
        ] {
            let id = DiskId::try_from(text.to_owned()).unwrap();
            assert_eq!(node_name(&id).len(), NAME_CHARS);
            assert_eq!(parse_volume_id(&node_name(&id), 'v'), Some(id.clone()));
            assert_eq!(parse_volume_id(&device_name(&id), 'd'), Some(id));
        }
        for foreign in ["root", "seed", "#block123", "v", "vzzzzzzzzzzzzzzzzzzzzzzzzzz"] {
            assert_eq!(parse_volume_id(foreign, 'v'), None, "{foreign}");
        }
    }
}
