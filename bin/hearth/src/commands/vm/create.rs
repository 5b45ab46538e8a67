//! `hearth vm create`: builds the request from the options, and creates the VM or explains its placement.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::hardware::DataDisk;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::VmCreate;

use super::explain::show_explanation;
use super::show::print_warnings;
use super::wait::{boot_and_show, wait_and_show};
use crate::cli::labels::parse_labels;
use crate::cli::vm::VmCreate as CreateArgs;
use crate::commands::env::Env;
use crate::commands::iam::users;
use crate::commands::image::suggest_import;
use crate::commands::input::guest_data;

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, args: CreateArgs) -> Result<()> {
    let mut request = VmConfig::from(VmCreate::new(args.name, args.image.unwrap_or_default()));
    args.settings.apply(&mut request.settings)?;
    request.boot_volume = args.boot_volume;
    request.volume_class = args.volume_class;
    request.pool = args.pool;
    request.cdroms = args.cdrom;
    request.kernel = args.kernel;
    request.ttl_s = args.ttl;

    // These flags leave the value out of the request, so that the default of the image or OS applies.
    request.default_vcpus = args.cpus.is_none();
    request.default_memory = args.memory.is_none();
    request.vcpus = args.cpus.unwrap_or(request.vcpus);
    request.memory_bytes = args.memory.unwrap_or(request.memory_bytes);
    // A size of 0 selects the image's size.
    request.disk_bytes = args.disk.unwrap_or(0);
    for size_bytes in args.data_disk {
        let source_image = None;
        let empty_disk = DataDisk::new(source_image, size_bytes);
        request.data_disks.get_or_insert_default().push(empty_disk);
    }

    request.description = args.description.unwrap_or_default();
    request.start = !args.no_start;
    request.ssh_keys = guest_data::ssh_keys(&args.ssh_key)?;
    if args.ssh_key.is_empty() && !args.no_ssh_keys {
        request.ssh_keys = users::profile_ssh_keys(env).await;
    }
    if let Some(file) = &args.user_data {
        request.user_data = guest_data::user_data(file)?;
    }

    request.labels = args.labels.parse()?;
    request.node_selector = parse_labels(args.node_label)?;
    request.groups = args.group;
    request.security_groups = args.security_group;
    request.network = args.network;
    request.nics = args.nics.into_requests();
    request.architecture = args.architecture;
    request.features = args.feature;
    request.one_numa_cell = args.one_numa_cell;
    request.ha = args.ha;
    request.restart = args.restart;
    request.hypervisor = args.hypervisor.unwrap_or_default();
    if args.explain {
        return show_explanation(env, &client.explain_config(project, &request).await?);
    }

    let created = client.create_vm_from(project, &request).await;
    let vm = suggest_import(env, &request.image, created).await?;
    print_warnings(&vm);
    if args.no_start {
        return wait_and_show(env, client, vm, &args.wait).await;
    }
    boot_and_show(env, client, vm, &args.wait, &args.boot).await
}
