//! `hearth vm update`: changes a VM's name, size, labels and settings.

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::update::VmUpdate;

use super::name::parse_vm_name;
use super::show::{comparing, print_warnings};
use super::wait::wait_and_show;
use crate::cli::vm::update::VmUpdateArgs;
use crate::commands::env::Env;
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
    update.labels = args.labels.patch()?;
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
