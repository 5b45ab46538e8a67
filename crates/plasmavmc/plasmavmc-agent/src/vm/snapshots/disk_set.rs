//! Snapshot operations on all disks of a VM at once, whether they are layered files or RBD images.
//!
//! A capture freezes each disk's current contents. It becomes a snapshot when each frozen layer has a pin: a
//! file that keeps the layer from being merged.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use plasmavmc_client::agent::{VmSpec, Volume};
use plasmavmc_hypervisor::kvm::layers::{LayerName, LayeredDisk, Pin};
use plasmavmc_hypervisor::kvm::state_files;
use plasmavmc_hypervisor::{DiskId, HypervisorError, Machine, MachineId};

use super::storage::Storage;
use crate::disks;
use crate::error::VmError;
use crate::firmware_state;
use crate::node::Node;
use crate::vm::VmTask;
use crate::volumes::marks::{Mark, mark_after_rollback};
use crate::volumes::{VolumeClaim, check_layers};

/// File that holds the id of the last completed rollback or clone.
const APPLIED_FILE: &str = "applied";
/// Prefix of the names of firmware state files in a snapshot's directory.
const STATE_PREFIX: &str = "state-";

/// The disks of a VM, the boot disk first. Its volumes stay claimed (locked by this node as their owner)
/// until this is dropped.
#[derive(Debug)]
pub(super) struct DiskSet {
    pub(super) disks: Vec<Storage>,
    /// The disk whose directory stores per-VM data, such as saved firmware state. It is the boot disk if that
    /// is a file, so that the data stays with a boot volume on shared storage.
    metadata_disk: LayeredDisk,
    pub(super) vm_dir: PathBuf,
    _claims: Vec<VolumeClaim>,
}

/// The contents of a [`DiskSet`] at one point in time.
#[derive(Debug)]
pub(super) struct Capture {
    /// The name of the RBD snapshots, and of the pins if there are any.
    pub(super) id: DiskId,
    /// One element for each disk: the frozen layer of a file, or `None` for an RBD image.
    pub(super) layers: Vec<Option<LayerName>>,
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VmError {
    let path = path.to_owned();
    move |source| HypervisorError::Io { action, path, source }.into()
}

fn unsupported() -> VmError {
    VmError::Spec("this hypervisor does not support snapshots".to_owned())
}

/// Returns the boot volume, if there is one, followed by the volumes with these ids.
fn select_volumes<'a>(spec: &'a VmSpec, ids: &[String]) -> Result<Vec<&'a Volume>, VmError> {
    let mut volumes = Vec::from_iter(&spec.boot_volume);
    for id in ids {
        let Some(volume) = spec.volumes.iter().find(|volume| volume.volume_id == *id) else {
            return Err(VmError::Spec(format!("volume {id} is not attached to the VM")));
        };
        volumes.push(volume);
    }
    Ok(volumes)
}

/// Returns the location of a volume's data, without claiming the volume.
pub(super) fn storage(node: &Node, volume: &Volume) -> Result<Storage, VmError> {
    let disk = node.volumes.disk(volume)?;
    Ok(match disk.rbd {
        Some(image) => Storage::Rbd(image, Box::new(volume.clone())),
        None => Storage::File(LayeredDisk {
            volume: Some(disk.id),
            active: disk.path,
        }),
    })
}

impl VmTask {
    pub(super) fn root_disk(&self, spec: &VmSpec) -> Result<LayeredDisk, VmError> {
        let hypervisor = self.node.registry.get(&spec.hypervisor)?;
        hypervisor.root_disk(&self.id).ok_or_else(unsupported)
    }

    /// Claims the boot disk and the volumes with these ids.
    pub(super) async fn claim_disks(&self, spec: &VmSpec, volume_ids: &[String]) -> Result<DiskSet, VmError> {
        let root = self.root_disk(spec)?;
        let mut disks = Vec::new();
        let mut claims = Vec::new();
        if spec.boot_volume.is_none() {
            disks.push(Storage::File(root.clone()));
        }
        for volume in select_volumes(spec, volume_ids)? {
            claims.push(self.node.volumes.claim(volume).await?);
            disks.push(storage(&self.node, volume)?);
        }
        Ok(DiskSet {
            vm_dir: root.dir().to_owned(),
            metadata_disk: match disks.first() {
                Some(Storage::File(boot)) => boot.clone(),
                _ => root,
            },
            disks,
            _claims: claims,
        })
    }

    /// Creates the disks that do not exist yet. Disks are normally created at the first start, but a snapshot
    /// or clone can come before that.
    pub(super) async fn create_missing_disks(
        &self,
        spec: &VmSpec,
        volume_ids: &[String],
    ) -> Result<(), VmError> {
        self.presence.check()?;
        let root = self.root_disk(spec)?;
        if spec.boot_volume.is_none() && !root.active.exists() {
            let (disk_spec, _) = disks::root_disk(&self.node, spec).await?;
            root.create_root(&disk_spec).await?;
        }
        for volume in select_volumes(spec, volume_ids)? {
            let missing = match storage(&self.node, volume)? {
                Storage::File(disk) => !disk.active.exists(),
                Storage::Rbd(image, _) => image.size().await?.is_none(),
            };
            if missing {
                disks::prepare_volume(&self.node, volume).await?;
            }
        }
        Ok(())
    }
}

impl DiskSet {
    fn files(&self) -> impl Iterator<Item = &LayeredDisk> {
        self.disks.iter().filter_map(|disk| match disk {
            Storage::File(file) => Some(file),
            Storage::Rbd(..) => None,
        })
    }

    pub(super) fn has_rbd(&self) -> bool {
        self.files().count() < self.disks.len()
    }

    pub(super) async fn flush(&self) -> Result<(), VmError> {
        for file in self.files() {
            file.flush().await?;
        }
        Ok(())
    }

    /// Freezes the contents of every disk and saves the firmware state. `machine` is the running guest, which
    /// must be paused if there are RBD images.
    pub(super) async fn capture(
        &self,
        id: &DiskId,
        machine: Option<&mut (dyn Machine + 'static)>,
    ) -> Result<Capture, VmError> {
        // Save the firmware state.
        for (name, bytes) in state_files::read(&self.vm_dir)? {
            let snapshot_dir = self.metadata_disk.create_snapshot_dir(id)?;
            let path = snapshot_dir.join(format!("{STATE_PREFIX}{name}"));
            durable::write(&path, &bytes, 0o600).map_err(io_error("write", &path))?;
        }

        // QEMU freezes the files that the guest has open, in one transaction.
        let mut live_layers = Vec::new();
        if let Some(machine) = machine {
            // The root disk, which has no volume id, is always open. A volume that has only just been
            // attached may not be open yet.
            let plugged = machine.disks().await?;
            let is_plugged = |id: &DiskId| plugged.iter().any(|disk| disk.id == *id);
            let open_files: Vec<LayeredDisk> = self
                .files()
                .filter(|file| file.volume.as_ref().is_none_or(is_plugged))
                .cloned()
                .collect();
            let frozen = machine
                .layers()
                .ok_or_else(unsupported)?
                .freeze(&open_files)
                .await?;
            live_layers.extend(open_files.into_iter().zip(frozen));
        }

        // Freeze the remaining files and the RBD images one by one.
        let mut layers = Vec::new();
        for disk in &self.disks {
            layers.push(match disk {
                Storage::File(file) => match live_layers.iter().find(|(open, _)| open == file) {
                    Some((_, layer)) => Some(layer.clone()),
                    None => Some(file.freeze().await?),
                },
                Storage::Rbd(image, _) => {
                    image.create_snapshot(id.as_str()).await?;
                    None
                }
            });
        }
        Ok(Capture {
            id: id.clone(),
            layers,
        })
    }

    /// Turns a capture into a snapshot by pinning its layers, which protects them from being merged.
    pub(super) fn pin(&self, capture: &Capture, vm: &MachineId) -> Result<(), VmError> {
        for (file, layer) in self.files().zip(capture.layers.iter().flatten()) {
            file.pin(&capture.id, &Pin::new(layer.clone(), vm.clone()))?;
        }
        Ok(())
    }

    /// Looks up a snapshot. Returns `None` unless every disk has it.
    pub(super) async fn find(&self, id: &DiskId) -> Result<Option<Capture>, VmError> {
        let mut layers = Vec::new();
        for disk in &self.disks {
            match disk {
                Storage::File(file) => {
                    let Some(pin) = file.read_pin(id)? else {
                        return Ok(None);
                    };
                    let layer_path = file.dir().join(pin.layer.as_str());
                    if check_layers(&layer_path).is_err() {
                        return Ok(None);
                    }
                    layers.push(Some(pin.layer));
                }
                Storage::Rbd(image, _) => {
                    let snapshots = image.snapshots().await?;
                    if !snapshots.iter().any(|name| name == id.as_str()) {
                        return Ok(None);
                    }
                    layers.push(None);
                }
            }
        }
        Ok(Some(Capture {
            id: id.clone(),
            layers,
        }))
    }

    /// Removes a snapshot or capture, even if it is incomplete.
    pub(super) async fn delete(&self, id: &DiskId) -> Result<(), VmError> {
        for disk in &self.disks {
            match disk {
                Storage::File(file) => file.unpin(id)?,
                Storage::Rbd(image, _) => image.remove_snapshot(id.as_str()).await?,
            }
        }
        // If the VM boots from RBD, the metadata disk is not among `disks`.
        Ok(self.metadata_disk.unpin(id)?)
    }

    /// Rolls the disks of a stopped VM back to a snapshot. It is safe to repeat until the guest starts.
    pub(super) async fn roll_back(&self, capture: &Capture, node: &Node) -> Result<(), VmError> {
        for (disk, layer) in self.disks.iter().zip(&capture.layers) {
            match (disk, layer) {
                (Storage::File(file), Some(layer)) => {
                    let former_mark = Mark::find(&file.active);
                    file.roll_back(layer).await?;
                    let top = file.active.clone();
                    let marked = crate::trash::blocking(move || mark_after_rollback(&top, former_mark)).await;
                    marked.map_err(io_error("check", &file.active))?;
                }
                (Storage::Rbd(image, volume), _) => {
                    // Lock out all Ceph clients that may still write to the image.
                    if let Some(ceph) = node.volumes.ceph_for(&volume.class)? {
                        ceph.fence(volume)
                            .await
                            .map_err(crate::volumes::VolumeError::from)?;
                    }
                    image.rollback(capture.id.as_str()).await?;
                }
                (Storage::File(_), None) => unreachable!("a capture has a layer for each file"),
            }
            node.fail_points.reach("agent.rollback.disk").await;
        }
        self.restore_state(&capture.id, &self.vm_dir)
    }

    /// Replaces the firmware state in `vm_dir` with that of a capture.
    pub(super) fn restore_state(&self, id: &DiskId, vm_dir: &Path) -> Result<(), VmError> {
        firmware_state::expect_state_reset(vm_dir)?;
        state_files::clear(vm_dir)?;
        for path in self.metadata_disk.snapshot_files(id)? {
            let name = path
                .file_name()
                .and_then(|name| name.to_str()?.strip_prefix(STATE_PREFIX));
            if let Some(name) = name {
                let bytes = fs::read(&path).map_err(io_error("read", &path))?;
                state_files::write(vm_dir, name, &bytes)?;
            }
        }
        Ok(())
    }

    /// Returns whether the rollback or clone with this id is complete. It must not be repeated then, because
    /// the guest may have written data since.
    pub(super) fn has_applied(&self, id: &str) -> Result<bool, VmError> {
        let path = self.metadata_disk.dir().join(APPLIED_FILE);
        match fs::read(&path) {
            Ok(applied) => Ok(applied == id.as_bytes()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(io_error("read", &path)(error)),
        }
    }

    pub(super) fn mark_applied(&self, id: &str) -> Result<(), VmError> {
        self.metadata_disk.create_dir()?;
        let path = self.metadata_disk.dir().join(APPLIED_FILE);
        durable::write(&path, id.as_bytes(), 0o600).map_err(io_error("write", &path))
    }

    /// Merges the layers of all disks except the boot disk. No guest may have them open.
    pub(super) async fn compact_data_volumes(&self) -> Result<(), VmError> {
        for file in self.files().filter(|file| **file != self.metadata_disk) {
            while let Some(step) = file.tree()?.next_step() {
                file.apply(&step).await?;
            }
        }
        Ok(())
    }
}
