//! Finds the VM of an unfinished warm import, and checks that a request continues that import.
//!
//! The VM's hold belongs to no job, so it outlasts every failure. Only the cutover releases it.

use feature_tables::tables::plasmavmc::WARM_IMPORTS;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::vm_transfer::{ImportedDisk, VmImport, VmImportQuery};
use plasmavmc_core::Desired;
use plasmavmc_image::vm::Description;
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::records::{VmRecord, WarmImport};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::plan::derived_name;
use crate::error::{invalid, precondition};
use crate::jobs::{Transfer, new_job};
use crate::{App, Scope};

/// Every import brings in arbitrary disk contents, so it also needs the permission to import an image.
pub(super) fn authorize<'a>(app: &'a App, ctx: &OpContext, project: &str) -> Result<Scope<'a>, ApiError> {
    app.authorize_in_project(ctx, "vmc.vm.create", project)?;
    app.authorize_in_project(ctx, "vmc.projectimage.import", project)
}

pub(super) async fn check_supported(scope: &Scope<'_>, query: &VmImportQuery) -> Result<(), ApiError> {
    if !query.sparse {
        return Err(
            invalid("a warm import takes a VM stream, not an archive").hint("use `hearth vm import --sync`")
        );
    }
    scope.require(&WARM_IMPORTS).await
}

fn digest(value: &Value) -> String {
    hex::encode(Sha256::digest(value.to_string()))
}

pub(super) fn fingerprint(source: &Description, query: &VmImportQuery) -> WarmImport {
    let identity = source.uuid.as_ref().unwrap_or(&source.name);
    let disk_names = Vec::from_iter(source.disks.iter().map(|disk| &disk.name));
    // These fields depend on the firmware state, or on whether the source runs.
    let settings = Description {
        secure_boot: false,
        uefi_variables_bytes: 0,
        tpm_state_bytes: 0,
        warnings: Vec::new(),
        ..source.clone()
    };
    let mut options = query.clone();
    options.name = None;
    options.dry_run = false;
    options.sparse = false;
    options.warm = false;
    WarmImport {
        source: digest(&json!([identity, disk_names, source.uefi, source.tpm])),
        settings: digest(&json!(settings)),
        options: digest(&json!(options)),
    }
}

pub(super) fn unfinished_import(vm: &VmRecord) -> Result<&WarmImport, ApiError> {
    let import = vm.warm_import().filter(|_| vm.desired != Desired::Deleted);
    import.ok_or_else(|| {
        precondition(format!(
            "VM `{}` is not an unfinished import, so its disks are not overwritten",
            vm.name
        ))
        .hint("if its cutover is done, start it; to import another copy, choose a name with --name")
    })
}

/// Starts a job on the VM of an unfinished import. The import may have ended by the time this returns.
pub(super) async fn begin_job(
    app: &App,
    ctx: &OpContext,
    scope: &Scope<'_>,
    vm: &VmRecord,
    kind: TransferKind,
) -> Result<Transfer, ApiError> {
    unfinished_import(vm)?;
    let mut job = new_job(&scope.project, ctx.actor().name(), Task::Transfer(kind));
    job.vm = Some(vm.id);
    Transfer::begin(app, job, &vm.name).await
}

/// Returns the report on the import that the request continues, or `None` if there is no VM of that name.
pub(super) async fn resume(
    scope: &Scope<'_>,
    source: &Description,
    query: &VmImportQuery,
) -> Result<Option<VmImport>, ApiError> {
    let name = query.name.clone().unwrap_or_else(|| derived_name(&source.name));
    // The creation reports an invalid name.
    let Ok(name) = name.parse() else { return Ok(None) };
    let Some(view) = scope.store.vm_by_name(scope.project.id, &name).await? else {
        return Ok(None);
    };
    check_source(&view.record.value, source, query).map(Some)
}

/// Fails unless `source` is the one that the VM's import began with. Returns the report on the VM.
pub(super) fn check_source(
    vm: &VmRecord,
    source: &Description,
    query: &VmImportQuery,
) -> Result<VmImport, ApiError> {
    let first = unfinished_import(vm)?;
    let current = fingerprint(source, query);
    let has_changed = |first: &str, current: &str| !first.is_empty() && first != current;
    let disks = vm.disk_list();
    if has_changed(&first.source, &current.source) || disks.len() != source.disks.len() {
        return Err(precondition(format!(
            "the import of VM `{}` began with another source, or with other disks or firmware",
            vm.name
        ))
        .hint("give the same --skip-disk as before, choose another --name, or delete the VM to start over"));
    }

    let mut report = VmImport::default();
    report.name = vm.name.to_string();
    report.vcpus = vm.resources.vcpus;
    report.memory_bytes = vm.resources.memory_bytes;
    report.settings = vm.settings.clone();
    report.labels = vm.labels.clone();
    for (source_disk, disk) in source.disks.iter().zip(disks) {
        if source_disk.size_bytes > disk.size_bytes {
            // A resize takes whole MiB.
            let mib = source_disk.size_bytes.div_ceil(1 << 20);
            let command = match &disk.volume {
                Some(volume) => format!("volume resize {volume} {mib}MiB"),
                None => format!("vm update {} --disk {mib}MiB", vm.name),
            };
            return Err(precondition(format!(
                "disk {} has grown since the import began",
                source_disk.name
            ))
            .hint(format!("run `hearth {command}`, and try again")));
        }
        if source_disk.size_bytes < disk.size_bytes {
            report.warnings.push(format!(
                "disk {} grows from {} to {} bytes",
                source_disk.name, source_disk.size_bytes, disk.size_bytes
            ));
        }
        let mut imported_disk = ImportedDisk::default();
        imported_disk.source.clone_from(&source_disk.name);
        imported_disk.volume = disk.volume;
        imported_disk.size_bytes = disk.size_bytes;
        report.disks.push(imported_disk);
    }

    if has_changed(&first.settings, &current.settings) {
        let warning = "not kept: changes to the source's settings since the import began; \
            make them with `hearth vm update` after the cutover";
        report.warnings.push(warning.to_owned());
    }
    let has_options = current.options != fingerprint(source, &VmImportQuery::default()).options;
    if has_options && has_changed(&first.options, &current.options) {
        let warning = "the VM keeps the options that its import began with; \
            change it with `hearth vm update` after the cutover";
        report.warnings.push(warning.to_owned());
    }
    Ok(report)
}
