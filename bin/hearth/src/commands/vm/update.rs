//! `hearth vm update` and `hearth vm rebuild`: change a VM in place.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::hardware::DataDisk;
use plasmavmc_client::update::{VmRebuild, VmUpdate};

use super::name::parse_vm_name;
use super::show::{comparing, print_warnings};
use super::wait::{wait_and_show, wait_for_operation};
use crate::cli::labels::parse_labels;
use crate::cli::vm::update::{VmRebuildArgs, VmUpdateArgs};
use crate::commands::env::Env;
use crate::commands::image::suggest_import;
use crate::commands::input::guest_data;

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, args: VmUpdateArgs) -> Result<()> {
    let name = parse_vm_name(&args.vm)?;
    let mut update = VmUpdate::default();
    update.name = args.name;
    update.description = args.description;
    update.vcpus = args.cpus;
    update.memory_bytes = args.memory;
    update.disk_bytes = args.disk;
    update.restart = args.restart;
    update.ha = args.ha;
    update.new_generation_id = args.new_generation_id;
    update.labels = args.labels.patch()?;
    if args.clear_groups || !args.group.is_empty() {
        update.groups = Some(args.group);
    }
    if args.clear_node_labels || !args.node_label.is_empty() {
        update.node_selector = Some(parse_labels(args.node_label)?.into());
    }
    if args.clear_data_disks || !args.data_disk.is_empty() {
        let source_image = None;
        let disks = args
            .data_disk
            .iter()
            .map(|size| DataDisk::new(source_image.clone(), *size));
        update.data_disks = Some(disks.collect());
    }
    if args.clear_ssh_keys || !args.ssh_key.is_empty() {
        update.ssh_keys = Some(guest_data::ssh_keys(&args.ssh_key)?);
    }

    update.user_data = match &args.user_data {
        Some(file) => Some(guest_data::user_data(file)?),
        None if args.clear_user_data => Some(String::new()),
        None => None,
    };
    update.settings = args.settings.patch()?;
    let env = &comparing(env, client, project, &name).await;
    let expected_etag = None;
    let vm = client.update_vm(project, &name, &update, expected_etag).await?;
    print_warnings(&vm);
    wait_and_show(env, client, vm, &args.wait).await
}

pub(super) async fn rebuild(
    env: &Env,
    client: &PlasmaClient,
    project: &Name,
    args: VmRebuildArgs,
) -> Result<()> {
    let name = parse_vm_name(&args.name)?;
    let mut request = VmRebuild::default();
    request.image = args.image;
    request.boot_volume = args.boot_volume;
    request.clone = args.clone;
    request.clone_snapshot = args.snapshot;
    request.disk_bytes = args.disk;
    request.start = args.start;
    request.update.user_data = args.user_data.as_deref().map(guest_data::user_data).transpose()?;

    let rebuilt = client.rebuild_vm(project, &name, &request).await;
    let mut vm = suggest_import(env, request.image.as_deref().unwrap_or_default(), rebuilt).await?;
    print_warnings(&vm);
    if args.wait.wait {
        vm = wait_for_operation(client, vm, &args.wait).await?;
    }
    env.out.row(&vm)
}
