//! The metadata of a VM or database backup. It is stored in the repository, and every later release must be
//! able to read it.

use std::collections::{BTreeMap, BTreeSet};

use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_service::format::Format;
use hearth_types::{Name, VmId};
use plasmavmc_client::backups::cluster::format::NAMESPACE_PREFIX;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::{DEFAULT_GROUP, Hypervisor, SecurityRule};
use plasmavmc_hub::transfer::{Export, Item};
use plasmavmc_store::Store;
use plasmavmc_store::jobs::backup::{BackupTask, SavedDatabase};
use plasmavmc_store::records::{VmRecord, VmVolume};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::disk_list::stored_options;
use plasmavmc_store::vm::identity::Identity;
use plasmavmc_vms::error::{contended, precondition};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::repositories::api_error;

pub(super) const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the VM backup", VERSION);

/// The name of the root disk's file in a backup. The other files are named with the prefixes below.
pub(super) const ROOT_FILE: &str = "root";
pub(super) const VOLUME_PREFIX: &str = "volume/";
pub(super) const STATE_PREFIX: &str = "state/";
pub(super) const DATABASE_PREFIX: &str = "database/";

/// Returns the name of the file that holds a disk or state file in a VM's backup.
pub(crate) fn file_name(vm: &VmRecord, item: &Item) -> Result<String, ApiError> {
    Ok(match item {
        Item::Root => ROOT_FILE.to_owned(),
        Item::State(name) => format!("{STATE_PREFIX}{name}"),
        Item::Volume(id) => {
            // The volume is not found if it was detached concurrently.
            let volume = vm
                .volumes
                .iter()
                .find(|volume| volume.id == *id)
                .ok_or_else(contended)?;
            format!("{VOLUME_PREFIX}{}", volume.name)
        }
    })
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Metadata {
    pub(super) version: u32,
    pub(super) project: Name,
    pub(super) vm: Name,
    pub(super) vm_id: VmId,
    pub(super) created_at_ms: i64,
    pub(super) schedule: Option<Name>,
    pub(super) description: String,
    /// `stopped`, `filesystem` or `crash` for a VM; `transaction` for a database.
    pub(super) consistency: String,
    /// The name under which the VM's node tracks the changes since this backup.
    pub(super) checkpoint: String,
    pub(super) incremental: bool,
    pub(super) read_bytes: u64,
    /// A [`VmConfig`]. It is parsed only for a restore, so that a release can list backups whose settings it
    /// does not understand.
    pub(super) config: Value,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) vm_description: String,
    /// Absent in backups from older releases.
    pub(super) identity: Option<Identity>,
    /// The machine type that the VM was pinned to.
    pub(super) machine_type: Option<String>,
    /// The VM's volumes, in the order in which they were attached.
    pub(super) volumes: Vec<SavedVolume>,
    /// The rules of the VM's security groups at the time of the backup.
    pub(super) security_rules: BTreeMap<Name, BTreeSet<SecurityRule>>,
    /// Descriptions of the ISO images and excluded volumes, which the VM had but the backup does not contain.
    pub(super) omitted: Vec<String>,
    pub(super) verification: Option<Verification>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) excluded_volumes: BTreeSet<Name>,
    /// Set for a database backup, in which case the VM fields other than `vm` are blank.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) database: Option<SavedDatabase>,
    /// When the backup was copied from another target. `None` for an original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copied_at_ms: Option<i64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedVolume {
    pub(super) name: Name,
    pub(super) class: String,
    /// Whether the VM booted from this volume. If so, its data is in [`ROOT_FILE`].
    pub(super) boot: bool,
    /// The named storage pool of a local volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pool: Option<String>,
    /// Whether the volume is deleted with its VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "own")]
    pub(super) delete_with_vm: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) protected: bool,
}

/// The result of the last verification of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Verification {
    pub(super) intact: bool,
    /// The result of the boot test, if one was run.
    pub(super) booted: Option<bool>,
    pub(super) detail: String,
    pub(super) at_ms: i64,
}

impl Metadata {
    /// Creates the metadata of a backup that starts now. `subject`, the name of the VM or database, is stored
    /// in `vm`; the other VM fields are blank.
    pub(super) fn new(project: &Name, subject: &Name, task: &BackupTask) -> Self {
        Self {
            version: VERSION,
            project: project.clone(),
            vm: subject.clone(),
            vm_id: VmId::from_uuid(uuid::Uuid::nil()),
            created_at_ms: now_ms(),
            schedule: task.schedule.clone(),
            description: task.description.clone(),
            consistency: String::new(),
            checkpoint: String::new(),
            incremental: false,
            read_bytes: 0,
            config: Value::Null,
            vm_description: String::new(),
            identity: None,
            machine_type: None,
            volumes: Vec::new(),
            security_rules: BTreeMap::new(),
            omitted: Vec::new(),
            verification: None,
            excluded_volumes: BTreeSet::new(),
            database: task.database.clone(),
            copied_at_ms: None,
        }
    }

    pub(super) async fn from_vm(store: &Store, vm: &VmRecord, task: &BackupTask) -> Result<Self, ApiError> {
        let mut groups = store.security_groups(vm.project_id).await?;
        groups.retain(|group| {
            let is_implicit_default = vm.security_groups.is_empty() && group.name.as_str() == DEFAULT_GROUP;
            is_implicit_default || vm.security_groups.contains(&group.name)
        });

        let volume_records = store.volumes_of_vm(vm).await?;
        let volumes = vm.volumes.iter().map(|volume| SavedVolume {
            protected: volume_records
                .iter()
                .any(|stored| stored.value.id == volume.id && stored.value.volume.protected),
            name: volume.name.clone(),
            class: volume.class.as_str().to_owned(),
            boot: volume.boot,
            pool: volume.pool.clone(),
            // Despite its name, `is_root_disk` marks every volume that was created with the VM.
            delete_with_vm: volume.is_root_disk,
        });
        let (volumes, excluded): (Vec<_>, Vec<_>) =
            volumes.partition(|volume| volume.boot || !task.excluded_volumes.contains(&volume.name));

        let isos = vm
            .cdroms
            .iter()
            .map(|(drive, iso)| format!("the ISO image `{}` of CD-ROM drive {drive}", iso.display_name()));
        let mut omitted: Vec<String> = isos.collect();
        for image in vm.microvm.images() {
            omitted.push(format!(
                "the image `{}`, which a restore needs",
                image.display_name()
            ));
        }
        for volume in &excluded {
            omitted.push(format!("the excluded volume `{}`", volume.name));
        }

        // The saved options follow the order of the saved volumes.
        let mut config = vm.config();
        let included = vm
            .further_disks()
            .filter(|(_, volume)| !task.excluded_volumes.contains(&volume.name));
        let positions = [0].into_iter().chain(included.map(|(position, _)| position));
        config.disks = stored_options(positions.map(|position| vm.options_of_disk(position)));

        Ok(Self {
            vm_id: vm.id,
            config: serde_json::json!(config),
            vm_description: vm.description.clone(),
            identity: Some(vm.identity()),
            machine_type: if vm.hypervisor == Hypervisor::KVM {
                vm.last_machine_type().map(str::to_owned)
            } else {
                None
            },
            volumes,
            security_rules: groups
                .into_iter()
                .map(|group| (group.name, group.rules))
                .collect(),
            omitted,
            excluded_volumes: excluded.into_iter().map(|volume| volume.name).collect(),
            ..Self::new(&vm.project, &vm.name, task)
        })
    }

    /// Records whether the export was incremental, and how consistent its disks are.
    pub(super) fn record_export(&mut self, export: &Export) {
        self.incremental = export.items.iter().any(|item| item.incremental);
        let consistency = if !export.running {
            "stopped"
        } else if export.frozen {
            // The guest agent had frozen the file systems.
            "filesystem"
        } else {
            "crash"
        };
        self.consistency = consistency.to_owned();
    }

    pub(super) fn from_manifest(backup: &Manifest) -> Result<Self, ApiError> {
        let version = backup.metadata["version"].as_u64().unwrap_or(1);
        FORMAT
            .check(&backup.id, version)
            .map_err(|error| precondition(error.to_string()))?;
        Self::deserialize(&backup.metadata)
            .map_err(|error| precondition(format!("`{}` is not a backup of a VM: {error}", backup.id)))
    }

    pub(super) fn config(&self) -> Result<VmConfig, ApiError> {
        VmConfig::deserialize(&self.config).map_err(|error| {
            precondition(format!(
                "this build cannot read the VM's settings in the backup: {error}"
            ))
            .hint("restore it with the build that took it, or a newer one")
        })
    }

    /// Returns the metadata for a copy of `backup`, preserving fields that this release does not know. The
    /// original's verification says nothing about the copy, so it is left out.
    pub(super) fn for_copy_of(backup: &Manifest) -> Value {
        let mut metadata = backup.metadata.clone();
        if let Some(fields) = metadata.as_object_mut() {
            fields.insert("verification".to_owned(), Value::Null);
            fields.insert("copied_at_ms".to_owned(), now_ms().into());
        }
        metadata
    }

    /// Whether each data volume of `vm` that the backup may hold still has the name that it has there.
    pub(super) fn has_same_volume_names(&self, vm: &VmRecord) -> bool {
        let mut data_volumes = vm.volumes.iter().filter(|volume| !volume.boot);
        data_volumes.all(|volume| {
            // Without the serial numbers, a rename cannot be ruled out.
            let Some(identity) = &self.identity else {
                return false;
            };
            let serial = volume.guest_serial();
            let mut saved = identity.serials.iter();
            saved.all(|(name, saved_serial)| (*name == volume.name) == (*saved_serial == serial))
        })
    }

    /// Returns the index of the one among `volumes` that the saved volume `name` is restored into. It must hold
    /// at least `size_bytes`.
    pub(super) fn find_counterpart(
        &self,
        name: &str,
        size_bytes: u64,
        volumes: &[&VmVolume],
    ) -> Option<usize> {
        let saved_serial = self.serial_of(name);
        let is_large_enough = |volume: &VmVolume| volume.size_bytes >= size_bytes;

        // The volume may have been renamed, or restored under another name, so the serial is tried first.
        let same_serial = volumes.iter().position(|volume| {
            Some(volume.guest_serial().as_str()) == saved_serial && is_large_enough(volume)
        });
        same_serial.or_else(|| {
            volumes.iter().position(|volume| {
                let serial = volume.guest_serial();
                let is_another_saved_volume = self.serials().any(|(_, saved)| *saved == serial);
                volume.name.as_str() == name && !is_another_saved_volume && is_large_enough(volume)
            })
        })
    }

    /// Returns the serial number of the saved volume `name`.
    pub(super) fn serial_of(&self, name: &str) -> Option<&str> {
        let (_, serial) = self.serials().find(|(saved, _)| saved.as_str() == name)?;
        Some(serial)
    }

    fn serials(&self) -> impl Iterator<Item = (&Name, &String)> {
        self.identity.iter().flat_map(|identity| &identity.serials)
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.verification.as_ref().is_some_and(|last| !last.intact)
    }
}

impl Verification {
    /// Stores this result in the backup's metadata, preserving fields that this release does not know. Does
    /// nothing if the repository is read-only, or if `backup` is a single VM within a cluster backup.
    pub(super) async fn record(&self, repository: &Repository, backup: &Manifest) -> Result<(), ApiError> {
        if repository.check_writable().is_err() || backup.namespace.starts_with(NAMESPACE_PREFIX) {
            return Ok(());
        }
        let mut metadata = backup.metadata.clone();
        if let Some(fields) = metadata.as_object_mut() {
            fields.insert("verification".to_owned(), serde_json::json!(self));
        }
        repository
            .set_metadata(&backup.namespace, &backup.id, metadata)
            .await
            .map(drop)
            .map_err(api_error)
    }
}
