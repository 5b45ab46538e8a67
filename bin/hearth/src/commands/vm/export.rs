//! `hearth vm export`: writes a VM and its disks to an OVA file.

use anyhow::{Context as _, Result};
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_image::vm::{Description, OvaWriter};

use super::name::parse_vm_name;
use crate::cli::vm::transfer::VmExport;
use crate::commands::env::Env;
use crate::commands::file_transfer::{PartialDownload, show_progress};
use crate::output::{Progress, bytes, note};

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, args: VmExport) -> Result<()> {
    let name = parse_vm_name(&args.name)?;
    let path = args.file.unwrap_or_else(|| format!("{name}.ova").into());
    let partial = PartialDownload::create(&path, args.force)?;
    let write_error = || format!("cannot write `{}`", path.display());
    let mut export = client.export_vm(project, &name).await?;
    // The stream's first extent describes the VM, and the others hold its disks.
    let (_offset, header) = export.next().await?.unwrap_or_default();
    let vm = Description::from_header(&header)?;
    let mut writer = OvaWriter::new(partial.file.try_clone()?, vm.clone());
    let mut progress = Progress::new();
    let progress_label = format!("exporting `{name}`");
    let total = vm.stream_bytes();
    while let Some((offset, data)) = export.next().await? {
        show_progress(&mut progress, &progress_label, offset, total);
        writer.write(offset, &data).with_context(write_error)?;
    }
    drop(progress);
    let file = writer.finish().with_context(write_error)?;
    partial.commit(&path, args.force)?;
    for warning in &vm.warnings {
        note(format!("warning: {warning}"));
    }

    let size_bytes = file.metadata()?.len();
    let file = path.display().to_string();
    let summary =
        serde_json::json!({ "vm": name, "file": file, "size_bytes": size_bytes, "warnings": vm.warnings });
    env.out.show(
        &summary,
        &[
            ("vm", name.to_string()),
            ("file", file),
            ("size", bytes(size_bytes)),
        ],
    )
}
