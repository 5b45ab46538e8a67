//! Presents one VM of a cluster backup as an ordinary VM backup, so that it can be restored or downloaded on
//! its own.

use hearth_backup::{BackupWriter, Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::backups::BackupLocator;
use plasmavmc_hub::transfer::Export;
use plasmavmc_store::records::VmRecord;
use plasmavmc_vms::error::{invalid, precondition};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::manifest::{item_file, parse_metadata};
use crate::metadata::{Metadata, file_name};
use crate::repositories::api_error;

/// Prefix of the files that hold a [`VmEntry`]. It is followed by the VM's `PROJECT/NAME`.
const VM_ENTRY_PREFIX: &str = "vm-settings/";

/// The metadata and file list of one VM in a cluster backup.
#[derive(Serialize, Deserialize)]
pub(super) struct VmEntry {
    metadata: Value,
    /// For each file, its name in the cluster backup and its name in a VM backup.
    files: Vec<(String, String)>,
}

pub(super) fn entry_file(vm: &VmRecord) -> String {
    format!("{VM_ENTRY_PREFIX}{}/{}", vm.project, vm.name)
}

impl VmEntry {
    pub(super) fn new(vm: &VmRecord, mut metadata: Metadata, export: &Export) -> Result<Self, ApiError> {
        metadata.record_export(export);
        let mut files = Vec::new();
        for info in &export.items {
            let name_in_cluster_backup = item_file(vm, &info.item);
            let name_in_vm_backup = file_name(vm, &info.item)?;
            files.push((name_in_cluster_backup, name_in_vm_backup));
        }
        Ok(Self {
            metadata: json!(metadata),
            files,
        })
    }

    pub(super) async fn write(&self, name: &str, writer: &mut BackupWriter) -> Result<(), ApiError> {
        let text = json!(self).to_string();
        let mut file = writer
            .file(name, text.len() as u64, None)
            .await
            .map_err(api_error)?;
        file.write(0, text.as_bytes()).await.map_err(api_error)?;
        file.finish().await.map_err(api_error)
    }
}

/// Returns the `PROJECT/NAME` of each VM in a cluster backup.
pub(crate) fn vm_names(backup: &Manifest) -> Vec<String> {
    backup
        .files
        .iter()
        .filter_map(|file| file.name.strip_prefix(VM_ENTRY_PREFIX))
        .map(str::to_owned)
        .collect()
}

/// Reduces a cluster backup's manifest to one VM, given as `PROJECT/NAME`. The result must not be written to
/// the repository.
#[hearth_service::boxed]
pub(crate) async fn select_vm(
    repository: &Repository,
    mut backup: Manifest,
    vm: &str,
) -> Result<Manifest, ApiError> {
    let has_disks = parse_metadata(&backup)?.disks;
    let name = format!("{VM_ENTRY_PREFIX}{vm}");
    if backup.file(&name).is_none() {
        let hint = if !has_disks {
            "it was taken without --disks; use another backup"
        } else if vm_names(&backup).is_empty() {
            "if an older release took it, restore it with `hearth cluster restore --drill`, and export the VM there"
        } else {
            "give PROJECT/NAME as `hearth cluster backup show` lists it"
        };
        return Err(ApiError::new(
            ErrorKind::NotFound,
            format!("VM `{vm:.130}` not found in cluster backup `{}`", backup.id),
        )
        .hint(hint));
    }

    let mut text = Vec::new();
    repository
        .extract(&backup, &name, &mut text)
        .await
        .map_err(api_error)?;
    let unreadable = || {
        precondition(format!("this build cannot read `{name}` of the backup"))
            .hint("use the build that took it")
    };
    let entry: VmEntry = serde_json::from_slice(&text).map_err(|_| unreadable())?;

    // Keep only this VM's files, under the names that they have in a VM backup.
    let mut files = Vec::new();
    for (name_in_cluster_backup, name_in_vm_backup) in entry.files {
        let mut file = backup
            .file(&name_in_cluster_backup)
            .ok_or_else(unreadable)?
            .clone();
        file.name = name_in_vm_backup;
        files.push(file);
    }
    backup.files = files;
    backup.metadata = entry.metadata;
    backup.added_bytes = 0;
    Ok(backup)
}

/// Fails if the locator selects one VM of a cluster backup, for operations that apply only to a whole backup.
pub(crate) fn reject_single_vm(locator: &BackupLocator, verb: &str) -> Result<(), ApiError> {
    match locator.from_vm {
        Some(_) => Err(
            invalid(format!("cannot {verb} one VM of a cluster backup")).hint(format!(
                "`hearth cluster backup {verb}` applies to the whole backup"
            )),
        ),
        None => Ok(()),
    }
}
