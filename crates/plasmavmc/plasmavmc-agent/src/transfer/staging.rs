//! Makes an import atomic across several disks and state files, and across a crash.
//!
//! ```text
//! DATA/imports/ID/import.json       names the staged files; ID is that of the VM or of the detached volume
//! DATA/imports/ID/...               the new state files
//! DISK-DIRECTORY/import-NODE.part   a disk's new contents, on the file system of the disk
//! ```
//!
//! The record is written before the files that it names. Saving it with `committed` set is the commit point.
//! After a crash before that point, recovery removes the staged files. After a crash past it, recovery moves
//! the remaining files into place before the VM may do anything else.
//!
//! *State files* hold a VM's UEFI variables and TPM state.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use hearth_service::format::Format;
use hearth_service::tasks::chain;
use plasmavmc_client::agent::VmSpec;
use plasmavmc_hypervisor::kvm::state_files;
use serde::{Deserialize, Serialize};

use super::disks::Disk;
use super::{TransferError, volumes_of};
use crate::firmware_state;
use crate::node::Node;

const RECORD_FILE: &str = "import.json";
const FORMAT_VERSION: u32 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    format: u32,
    /// Set at the commit point.
    committed: bool,
    /// `None` for a detached volume.
    vm_directory: Option<PathBuf>,
    /// Whether the VM's state files are removed before the new ones are written.
    clear_state: bool,
    disks: Vec<StagedDisk>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StagedDisk {
    /// `None` for a root disk in the VM's directory.
    volume_id: Option<String>,
    path: PathBuf,
}

/// What an import writes to.
#[derive(Clone, Copy)]
pub(super) enum Destination<'a> {
    DetachedVolume,
    Vm {
        directory: &'a Path,
        replaces_boot_disk: bool,
    },
}

/// The staged files of an import.
#[derive(Debug)]
pub(crate) struct Staging {
    directory: PathBuf,
    record: Record,
    /// Dropping this value removes the staged files, unless a later recovery needs them.
    keep_files_on_drop: bool,
}

/// Returns the path of a disk's staged contents. It includes the node's name, so that a node that cleans up
/// late cannot remove another node's file on shared storage.
pub(super) fn staged_path(node: &Node, disk: &Disk) -> PathBuf {
    disk.path()
        .with_file_name(format!("import-{}.part", node.config.node))
}

fn create_private_dir(directory: &Path) -> Result<(), TransferError> {
    durable::create_dir_all(directory, durable::PRIVATE_DIR_MODE).map_err(TransferError::write(directory))
}

pub(super) fn remove(path: &Path) -> Result<(), TransferError> {
    durable::remove_file(path).map_err(TransferError::write(path))
}

/// Returns the directory that holds all imports, creating it if needed.
pub(super) fn imports_dir(node: &Node) -> Result<PathBuf, TransferError> {
    let directory = node.data_dir.join("imports");
    create_private_dir(&directory)?;
    Ok(directory)
}

/// Removes the imports into detached volumes that an earlier agent process left behind. Imports into VMs are
/// recovered by each VM's task.
pub(crate) fn discard_volume_imports(node: &Node) {
    let Ok(entries) = fs::read_dir(node.data_dir.join("imports")) else {
        return;
    };
    for entry in entries.flatten() {
        match Staging::find(node, &entry.file_name().to_string_lossy()) {
            Ok(Some(staging)) if staging.is_for_detached_volume() => staging.discard(),
            Ok(Some(staging)) => staging.leave_for_vm_task(),
            Ok(None) => {}
            Err(error) => tracing::warn!(error = %chain(&error), "cannot read an interrupted import"),
        }
    }
}

/// Reads an import's record. A missing record counts as an uncommitted import, which is removed on drop.
fn read_record(path: &Path) -> io::Result<Record> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
        Err(error) => return Err(error),
    };
    // The location is empty because the caller's error names the path.
    let location = "";
    Format::new("the record of a disk import", FORMAT_VERSION).check_json(location, "format", &bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

impl Staging {
    /// Starts an import and saves its uncommitted record.
    pub(super) fn create(
        node: &Node,
        id: &str,
        destination: Destination<'_>,
        disks: &[Disk],
    ) -> Result<Self, TransferError> {
        let (vm_directory, clear_state) = match destination {
            Destination::DetachedVolume => (None, false),
            // The state files belong to the operating system on the boot disk, and are replaced with it.
            Destination::Vm {
                directory,
                replaces_boot_disk,
            } => (Some(directory.to_owned()), replaces_boot_disk),
        };
        let staged = |disk: &Disk| StagedDisk {
            volume_id: disk.volume_id().map(str::to_owned),
            path: staged_path(node, disk),
        };
        let staging = Self {
            directory: imports_dir(node)?.join(id),
            record: Record {
                format: FORMAT_VERSION,
                committed: false,
                vm_directory,
                clear_state,
                disks: disks.iter().map(staged).collect(),
            },
            keep_files_on_drop: false,
        };
        create_private_dir(&staging.directory)?;
        staging.save()?;
        // Remove any staged files that an earlier attempt left at these paths.
        staging.remove_staged_disks()?;
        Ok(staging)
    }

    /// Loads the interrupted import of a VM or volume, if there is one.
    pub(crate) fn find(node: &Node, id: &str) -> Result<Option<Self>, TransferError> {
        let directory = node.data_dir.join("imports").join(id);
        if !directory.is_dir() {
            return Ok(None);
        }
        let path = directory.join(RECORD_FILE);
        let record = read_record(&path)
            .map_err(|error| TransferError::Refused(format!("cannot read `{}`: {error}", path.display())))?;
        Ok(Some(Self {
            keep_files_on_drop: record.committed,
            directory,
            record,
        }))
    }

    fn is_for_detached_volume(&self) -> bool {
        self.record.vm_directory.is_none()
    }

    pub(super) fn put_state(&self, name: &str, bytes: &[u8]) -> Result<(), TransferError> {
        Ok(state_files::write(&self.directory, name, bytes)?)
    }

    /// Moves the old disks to the trash, commits the import, and moves the staged files into place. The
    /// staged files must be complete and synced.
    pub(super) async fn commit(mut self, node: &Node, disks: &[Disk]) -> Result<(), TransferError> {
        for disk in &self.record.disks {
            durable::sync_parent(&disk.path).map_err(TransferError::write(&disk.path))?;
        }
        node.fail_points.reach("agent.import.staged").await;

        // The contents of the VM's directory go to the trash only if the boot disk is replaced.
        let replaces_boot_disk = self.record.clear_state;
        let replaced_vm_directory = if replaces_boot_disk {
            self.record.vm_directory.as_deref()
        } else {
            None
        };
        Box::pin(super::disks::retire_replaced(node, replaced_vm_directory, disks))
            .await
            .map_err(crate::error::VmError::from)?;

        // A detached volume needs no commit record: it is a single disk, and it has no VM task that would
        // resume the import.
        if !self.is_for_detached_volume() {
            self.keep_files_on_drop = true;
            self.record.committed = true;
            self.save()?;
            node.fail_points.reach("agent.import.committed").await;
        }
        self.apply(node, disks).await
    }

    /// Finishes a VM's interrupted import if it was committed. Otherwise `Drop` removes the staged files.
    pub(crate) async fn recover(self, node: &Node, spec: &VmSpec) -> Result<(), TransferError> {
        if !self.record.committed {
            return Ok(());
        }
        let Some(directory) = self.record.vm_directory.clone() else {
            return Ok(());
        };
        let mut disks = Vec::new();
        for staged in &self.record.disks {
            let is_root_disk = staged.volume_id.is_none();
            let attached_volume =
                volumes_of(spec).find(|volume| Some(&volume.volume_id) == staged.volume_id.as_ref());
            // A volume that has since been detached no longer belongs to this VM and must not be written.
            if is_root_disk || attached_volume.is_some() {
                disks.push(Disk::of_vm_for_import(node, attached_volume, &directory).await?);
            }
        }
        self.apply(node, &disks).await
    }

    /// Removes the import's files, even if it was committed.
    pub(crate) fn discard(mut self) {
        self.keep_files_on_drop = false;
    }

    /// Leaves the import's files for the VM's task to recover.
    fn leave_for_vm_task(mut self) {
        self.keep_files_on_drop = true;
    }

    /// Moves the staged files into place. Disks whose staged file is gone are skipped, so this can be
    /// repeated after a crash.
    async fn apply(mut self, node: &Node, disks: &[Disk]) -> Result<(), TransferError> {
        for disk in disks {
            let staged = staged_path(node, disk);
            if staged.try_exists().map_err(TransferError::write(&staged))? {
                disk.replace(node, &staged).await?;
            }
            node.fail_points.reach("agent.import.replaced").await;
        }
        if let Some(directory) = &self.record.vm_directory {
            let files = state_files::read(&self.directory)?;
            if self.record.clear_state {
                firmware_state::expect_state_reset(directory)?;
                state_files::clear(directory)?;
            }
            for (name, bytes) in files {
                state_files::write(directory, name, &bytes)?;
            }
        }
        // Clean up here rather than in `Drop`, which only logs errors. If the record survived, a later
        // recovery would repeat the import and undo the guest's writes.
        self.remove_staged_disks()?;
        remove(&self.directory.join(RECORD_FILE))?;
        // Let `Drop` remove the rest of the directory.
        self.keep_files_on_drop = false;
        Ok(())
    }

    fn save(&self) -> Result<(), TransferError> {
        let path = self.directory.join(RECORD_FILE);
        let bytes = serde_json::to_vec(&self.record).map_err(io::Error::from);
        let write_result = bytes.and_then(|bytes| durable::write(&path, &bytes, 0o600));
        write_result.map_err(TransferError::write(&path))
    }

    fn remove_staged_disks(&self) -> Result<(), TransferError> {
        self.record.disks.iter().try_for_each(|disk| remove(&disk.path))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.keep_files_on_drop {
            return;
        }
        let result = self.remove_staged_disks().and_then(|()| {
            durable::remove_dir_all(&self.directory).map_err(TransferError::write(&self.directory))
        });
        if let Err(error) = result {
            tracing::warn!(error = %chain(&error), "cannot remove the files of an import");
        }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_image::Qcow2Writer;

    use super::*;

    #[tokio::test]
    async fn an_import_is_committed_only_after_its_files_are_durable() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let node = crate::vm_tests::node_with_disks(scenario.dir()).await;
        let vm_directory = scenario.dir().join("vms/vm-1");
        fs::create_dir(&vm_directory).unwrap();
        scenario.assume_durable();
        let disks = [Disk::Root(vm_directory.clone())];
        for (step, state_file) in [("first import", "efivars.fd"), ("overwrite", "tpm2-00.permall")] {
            let destination = Destination::Vm {
                directory: &vm_directory,
                replaces_boot_disk: true,
            };
            let staging = Staging::create(&node, "vm-1", destination, &disks).unwrap();
            staging.put_state(state_file, b"state").unwrap();
            let file = fs::File::create(staged_path(&node, &disks[0])).unwrap();
            let mut writer = Qcow2Writer::new(file, 1 << 20).unwrap();
            writer.write(0, &vec![7; 64 << 10]).unwrap();
            writer.finish().unwrap();
            staging.commit(&node, &disks).await.unwrap();
            // The import must be durable from this point on.
            scenario.acknowledge(step);
        }
    }
}
