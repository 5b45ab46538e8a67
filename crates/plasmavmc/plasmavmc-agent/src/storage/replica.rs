//! On-disk layout of a VM's replica. Each disk is stored as a layered disk on the file system where a
//! failover needs it. A run is one transfer of the VM's disks as of one point in time.
//!
//! ```text
//!   vms/.replicas/ID/              the root disk, and the record `replica.json`
//!   POOL/.replicas/ID/VOLUME/      a volume
//! ```
//!
//! A run has these steps:
//!
//! 1. It writes a new layer, `next.qcow2`, and a journal of its [`checksums`] for each changed disk.
//! 2. It writes the record with `staged` set. This commits the run for all disks at once.
//! 3. Each `next.qcow2` becomes the top layer of its disk, the journals are applied, and the record is written
//!    without `staged`.
//! 4. The layers are merged.
//!
//! A crash before step 2 leaves the previous replica untouched. `recover` repeats step 3 after a crash.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use hearth_disk::durable;
use hearth_service::format::Format;
use hearth_service::tasks::chain;
use plasmavmc_client::agent::{ReplicaState, VolumeCopy};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::fence::Owner;
use plasmavmc_hypervisor::kvm::layers::{LayerName, LayeredDisk};
use plasmavmc_hypervisor::kvm::{state_files, volume_file};
use plasmavmc_hypervisor::{DiskId, MachineId};
use serde::{Deserialize, Serialize};

use super::checksums::{self, CHECKSUMS_FILE, JOURNAL_FILE};
use super::copies;
use super::replica_stream::{Run, RunDisk, SyncMode};
use crate::error::VmError;
use crate::node::{DEFAULT_HYPERVISOR, Node};
use crate::trash::{self, Disposal, GuestDisk, blocking};
use crate::volumes::{DISK_FILE, OWNER_FILE, VolumeError, check_layers};

const REPLICAS_DIR: &str = ".replicas";
pub(crate) const RECORD_FILE: &str = "replica.json";
/// Describes a replica that a migration has prepared; see `replica_seed`.
pub(super) const SEED_FILE: &str = "seed.json";
pub(super) const NEXT_LAYER_FILE: &str = "next.qcow2";
/// An empty pool name selects the default pool.
pub(super) const DEFAULT_POOL: &str = "";

/// What is known about the data of one disk of a replica.
///
/// ```text
///                 scrub             compared run            scrub
///   Checksummed ────────> Mismatch ──────────────> Repaired ──────> Checksummed
///        ^                   │ the run fails          │ scrub finds a mismatch again
///        │ full run          v                        │
///        └─────────────── Unusable <──────────────────┘
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DiskHealth {
    Checksummed,
    /// The disk has no checksums and is due for a scrub. A compared run creates them.
    ComparisonDue,
    /// Some data differs from its checksums.
    Mismatch(String),
    Repaired,
    /// The file cannot be the base of a run.
    Unusable(String),
}

/// Contents of `replica.json`: the last committed replication run.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) run: Run,
    pub(super) sent_bytes: u64,
    pub(super) duration_ms: u64,
    /// The contents of the VM's UEFI and TPM state files, hex-encoded, by file name.
    pub(super) state_files: BTreeMap<String, String>,
    /// The backing file name by which each `next.qcow2` refers to the current top layer. It is set from the
    /// commit until every `next.qcow2` has been moved into place.
    pub(super) staged: Option<LayerName>,
    /// By the disk's name. A disk that is not listed has no checksums. The previous release drops this field when
    /// it writes the record, so checksums that it has outdated are never used.
    #[serde(default)]
    pub(super) health: BTreeMap<String, DiskHealth>,
}

impl Record {
    /// Describes the first damaged disk.
    pub(super) fn damage(&self) -> Option<&String> {
        self.health.values().find_map(|health| match health {
            DiskHealth::Mismatch(detail) | DiskHealth::Unusable(detail) => Some(detail),
            _ => None,
        })
    }

    pub(super) fn has_checksums(&self, disk: &str) -> bool {
        matches!(
            self.health.get(disk),
            Some(DiskHealth::Checksummed | DiskHealth::Repaired)
        )
    }

    /// Whether the next run must read all data, and not only what the guest has written.
    pub(super) fn needs_comparison(&self) -> bool {
        self.health.keys().any(|disk| !self.has_checksums(disk))
    }

    /// Describes the replica to the control plane.
    pub(super) fn state(&self) -> ReplicaState {
        ReplicaState {
            taken_at_ms: self.run.taken_at_ms,
            generation: self.run.generation,
            request: self.run.request,
            disks: self
                .run
                .disks
                .iter()
                .map(|disk| (disk.name.clone(), disk.pool.clone()))
                .collect(),
            state_files: self.state_files.keys().cloned().collect(),
            sent_bytes: self.sent_bytes,
            duration_ms: self.duration_ms,
            damaged: self.damage().is_some(),
        }
    }
}

/// Access to the files of one VM's replica. The caller must hold the storage lock for the replica's id.
pub(crate) struct Replica<'a> {
    pub(super) node: &'a Node,
    id: MachineId,
    /// The directory of the root disk and the record. A promotion makes it the VM's directory.
    pub(super) root_dir: PathBuf,
}

pub(super) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), VolumeError> {
    serde_json::to_vec(value)
        .map_err(io::Error::from)
        .and_then(|bytes| durable::write(path, &bytes, 0o600))
        .map_err(VolumeError::io("write", path))
}

fn remove(path: &Path) -> Result<(), VolumeError> {
    durable::remove_file(path).map_err(VolumeError::io("remove", path))
}

async fn destroy(directory: &Path) -> Result<(), VolumeError> {
    Box::pin(trash::retire(GuestDisk::Directory(directory), Disposal::Destroy)).await
}

/// Destroys all layers of the disk in `directory`, but keeps the directory and its other files.
async fn remove_layers(directory: &Path) -> Result<(), VolumeError> {
    trash::remove_moved_root(directory).await
}

/// Makes a disk's `next.qcow2` its top layer. Unless the run was a full copy, the previous top layer is kept
/// under the name `backing_layer`. The rename comes last, so this can be repeated after a crash.
async fn install_next_layer(
    files: &LayeredDisk,
    mode: SyncMode,
    backing_layer: &LayerName,
) -> Result<(), VolumeError> {
    let backing_path = files.dir().join(backing_layer.as_str());
    if mode == SyncMode::Full {
        // Remove the old layers, because a damaged layer would make every later merge fail.
        remove_layers(files.dir()).await?;
    } else if files.active.exists() && !backing_path.exists() {
        durable::hard_link(&files.active, &backing_path).map_err(VolumeError::io("link", &backing_path))?;
    }
    volume_file::rename_into_place(&files.dir().join(NEXT_LAYER_FILE), &files.active)?;
    Ok(())
}

/// Returns the directory that has a subdirectory for each replica, if this node can keep replicas.
pub(crate) fn parent_directory(node: &Node) -> Option<PathBuf> {
    // The directories of all VMs have the same parent.
    let any_vm = MachineId::try_from("any".to_owned()).ok()?;
    let root_disk = node.registry.get(DEFAULT_HYPERVISOR).ok()?.root_disk(&any_vm)?;
    Some(root_disk.dir().with_file_name(REPLICAS_DIR))
}

/// Applies the journal of a disk's checksums. Returns false if that fails, as on a full file system. The disk then
/// goes without checksums, because a promotion must not depend on them.
async fn install_checksums(files: &LayeredDisk, mode: SyncMode) -> bool {
    let directory = files.dir().to_owned();
    let describes_whole_disk = matches!(mode, SyncMode::Full | SyncMode::Compared);
    let applied = blocking(move || checksums::apply_journal(&directory, describes_whole_disk)).await;
    if let Err(error) = &applied {
        tracing::warn!(disk = %files.active.display(), %error, "cannot store the checksums of a replica");
    }
    applied.is_ok()
}

fn remove_uncommitted_files(directory: &Path) -> Result<(), VolumeError> {
    remove(&directory.join(NEXT_LAYER_FILE))?;
    remove(&directory.join(JOURNAL_FILE))
}

impl<'a> Replica<'a> {
    pub(crate) fn new(node: &'a Node, id: &str) -> Result<Self, VmError> {
        let id = MachineId::try_from(id.to_owned())?;
        let parent = parent_directory(node)
            .ok_or_else(|| VmError::Spec("this node cannot keep replicas".to_owned()))?;
        Ok(Self {
            root_dir: parent.join(id.as_str()),
            node,
            id,
        })
    }

    pub(crate) fn exists(&self) -> bool {
        self.root_dir.join(RECORD_FILE).exists()
    }

    /// Returns the files of a disk. `name` is a volume's id or [`ROOT_FILE`]; an empty `pool` is the default.
    pub(super) fn disk(&self, name: &str, pool: &str) -> Result<LayeredDisk, VolumeError> {
        let directory = match name {
            ROOT_FILE => self.root_dir.clone(),
            volume => self
                .node
                .volumes
                .pool_root("local", pool)?
                .join(REPLICAS_DIR)
                .join(self.id.as_str())
                .join(DiskId::try_from(volume.to_owned())?.as_str()),
        };
        Ok(LayeredDisk {
            volume: None,
            active: directory.join(DISK_FILE),
        })
    }

    /// Returns the replica's directory in each local pool, whether or not it exists.
    fn pool_directories(&self) -> Vec<PathBuf> {
        let volumes = &self.node.volumes;
        volumes
            .pool_directories()
            .chain(volumes.directory_of("local"))
            .map(|root| root.join(REPLICAS_DIR).join(self.id.as_str()))
            .collect()
    }

    /// Returns the directories of the replica's volumes that exist. Unreadable entries are skipped.
    fn volume_directories(&self) -> Vec<PathBuf> {
        let mut directories = Vec::new();
        for pool_directory in self.pool_directories() {
            if let Ok(entries) = fs::read_dir(pool_directory) {
                directories.extend(entries.flatten().map(|entry| entry.path()));
            }
        }
        directories
    }

    /// Durably replaces the record.
    pub(super) fn write(&self, record: &Record) -> Result<(), VolumeError> {
        self.disk(ROOT_FILE, DEFAULT_POOL)?.create_dir()?;
        write_json(&self.root_dir.join(RECORD_FILE), record)
    }

    /// Reads the record. Returns `None` if no run has been committed.
    fn read(&self) -> Result<Option<Record>, VolumeError> {
        let path = self.root_dir.join(RECORD_FILE);
        let result = fs::read(&path).and_then(|bytes| {
            // The location is empty because the error below names the path.
            Format::new("the replica's record", 1).check_json("", "version", &bytes)?;
            Ok(serde_json::from_slice(&bytes)?)
        });
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map_err(VolumeError::io("read", &path)),
        }
    }

    /// Finishes applying the last committed run, and removes files left by uncommitted runs. Returns the
    /// committed run's record, if there is one. It is safe to repeat after a crash.
    pub(super) async fn recover(&self) -> Result<Option<Record>, VolumeError> {
        let mut record = self.read()?;
        let mut recorded_directories = Vec::new();
        if let Some(record) = &mut record {
            for disk in &record.run.disks {
                let files = self.disk(&disk.name, &disk.pool)?;
                let next = files.dir().join(NEXT_LAYER_FILE);
                if let Some(layer) = &record.staged
                    && next.exists()
                {
                    install_next_layer(&files, disk.mode, layer).await?;
                    self.node.fail_points.reach("agent.replica.applying").await;
                }
                if record.staged.is_some() && !install_checksums(&files, disk.mode).await {
                    record.health.remove(&disk.name);
                }
                recorded_directories.push(files.dir().to_owned());
            }
            if record.staged.is_some() {
                record.staged = None;
                self.write(record)?;
            }
        }

        // Remove the layers and disks that the record does not list.
        remove_uncommitted_files(&self.root_dir)?;
        let has_root_disk = recorded_directories.contains(&self.root_dir);
        if !has_root_disk && self.root_dir.exists() {
            remove_layers(&self.root_dir).await?;
        }
        for directory in self.volume_directories() {
            if recorded_directories.contains(&directory) {
                remove_uncommitted_files(&directory)?;
            } else {
                destroy(&directory).await?;
            }
        }
        Ok(record)
    }

    /// Describes why a disk cannot be opened, if one of its files is missing, truncated or marked as corrupt.
    pub(super) fn structural_damage(&self, disk: &RunDisk) -> Option<String> {
        let checked = self
            .disk(&disk.name, &disk.pool)
            .and_then(|files| check_layers(&files.active));
        checked.err().map(|error| chain(&error))
    }

    /// Returns whether all recorded disks can be opened.
    pub(super) fn is_intact(&self, record: &Record) -> bool {
        record
            .run
            .disks
            .iter()
            .all(|disk| self.structural_damage(disk).is_none())
    }

    /// Merges the layers that the runs have added to each disk.
    pub(super) async fn merge(&self, record: &Record) -> Result<(), VolumeError> {
        for disk in &record.run.disks {
            let files = self.disk(&disk.name, &disk.pool)?;
            while let Some(step) = files.tree()?.next_step() {
                Box::pin(files.apply(&step)).await?;
            }
        }
        Ok(())
    }

    /// Turns the replica into the VM's disks by moving its directories to the VM's and the volumes' paths.
    /// The record is removed last, so an interrupted promotion can be resumed.
    pub(crate) async fn promote(&self, volumes: &[VolumeCopy], vm_directory: &Path) -> Result<(), VmError> {
        let node = self.node;
        let Some(record) = self.recover().await? else {
            return Ok(());
        };

        // Move each volume into place. A volume that an interrupted promotion has already moved is skipped.
        for copy in volumes {
            let volume = &copies::volume(copy);
            let files = self.disk(&volume.volume_id, &volume.pool)?;
            if !files.active.exists() {
                continue;
            }
            let _lock = node.storage.lock(&volume.volume_id).await;
            copies::clear(node, volume).await?;
            // The owner record holds the volume's epoch. With the current epoch in it, pending orders to
            // discard older copies of the volume are rejected as stale.
            let owner = Owner {
                epoch: volume.epoch,
                node: node.config.node.to_string(),
            };
            write_json(&files.dir().join(OWNER_FILE), &owner)?;
            remove(&files.dir().join(CHECKSUMS_FILE))?;
            let destination = copies::layered(&node.volumes.disk(volume)?);
            durable::rename(files.dir(), destination.dir()).map_err(VolumeError::io("move", files.dir()))?;
            node.fail_points.reach("agent.replica.promoting").await;
        }
        for directory in self.pool_directories() {
            destroy(&directory).await?;
        }

        // Turn the replica's own directory into the VM's.
        let record_path = self.root_dir.join(RECORD_FILE);
        for (name, text) in &record.state_files {
            let bytes = hex::decode(text)
                .map_err(io::Error::other)
                .map_err(VolumeError::io("read", &record_path))?;
            state_files::write(&self.root_dir, name, &bytes)?;
        }
        remove(&self.root_dir.join(CHECKSUMS_FILE))?;
        durable::rename(&self.root_dir, vm_directory).map_err(VolumeError::io("move", &self.root_dir))?;
        Ok(remove(&vm_directory.join(RECORD_FILE))?)
    }

    /// Deletes the replica. The record is removed first, so a partly deleted replica is never taken for a
    /// complete one.
    pub(crate) async fn delete(&self) -> Result<(), VmError> {
        remove(&self.root_dir.join(SEED_FILE))?;
        remove(&self.root_dir.join(RECORD_FILE))?;
        for directory in self.pool_directories().iter().chain([&self.root_dir]) {
            destroy(directory).await?;
        }
        Ok(())
    }
}
