//! `hearth vm`: dispatches the VM commands.

mod batch;
mod cdrom;
mod console;
mod create;
mod disk;
mod explain;
mod export;
mod guest;
mod import;
mod local_backup;
mod logs;
mod name;
pub(super) mod nic;
mod relay;
mod replication;
pub(super) mod run;
pub(super) mod show;
mod snapshot;
mod update;
mod usage;
mod vnc;
mod wait;

use anyhow::Result;
use plasmavmc_client::migration::MigrationRequest;
use plasmavmc_client::types::{VmRescue, VmSecurityGroups, VmStop};
use plasmavmc_client::update::VmReboot;

use self::batch::Action;
use self::explain::show_explanation;
use self::name::parse_vm_name;
use self::show::show_with_guest;
use self::usage::show_usage;
use self::wait::wait_and_show;
use super::env::Env;
use super::{backup, listing};
use crate::cli::vm::Vm as Command;
use crate::output::note;
use crate::signals::until_terminated;
use plasmavmc_client::settings::VmDetails;

/// Maximum number of VMs in a listing.
const LIST_LIMIT: usize = 100_000;

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    let batch = |vms, action, wait| batch::run(env, &client, &project, vms, action, wait);
    match command {
        Command::Create(args) => create::run(env, &client, &project, *args).await,
        Command::Import(args) => until_terminated(import::run(env, &project, *args)).await,
        Command::Export(args) => until_terminated(export::run(env, &client, &project, args)).await,
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                client.all_vm_details(project, LIST_LIMIT).await
            })
            .await
        }
        Command::Show { name } => {
            let vm = client.get_vm_details(&project, &parse_vm_name(&name)?).await?;
            show_with_guest(env, &vm, guest::info::fetch(&client, &vm).await)
        }
        Command::Guest(command) => guest::run(env, &client, &project, command).await,
        Command::Usage { month } => show_usage(env, client.vm_usage(&project).await?, month.as_deref()),
        Command::Start { vms, wait, boot } => batch(vms, Action::Start(boot), wait).await,
        Command::Stop {
            vms,
            force,
            grace: timeout_s,
            wait,
        } => batch(vms, Action::Stop(VmStop { force, timeout_s }), wait).await,
        Command::Update(args) => update::run(env, &client, &project, *args).await,
        Command::Rebuild(args) => update::rebuild(env, &client, &project, *args).await,
        Command::Reboot { vms, grace, wait } => {
            let mut request = VmReboot::default();
            request.timeout_s = grace;
            batch(vms, Action::Reboot(request), wait).await
        }
        Command::Reset { vms, wait } => batch(vms, Action::Reset, wait).await,
        Command::Migrate {
            vms,
            to,
            bandwidth,
            wait,
        } => {
            let mut request = MigrationRequest::default();
            request.to = to;
            request.bytes_per_second = bandwidth;
            batch(vms, Action::Migrate(request), wait).await
        }
        Command::MoveDisk { name, to, wait } => {
            let target_node = None;
            let updated = client
                .move_root_disk(&project, &parse_vm_name(&name)?, &to.into_request(target_node))
                .await?;
            wait_and_show(env, &client, updated, &wait).await
        }
        Command::Replication(command) => replication::run(env, &client, &project, command).await,
        Command::Pause { vms, wait } => batch(vms, Action::Pause, wait).await,
        Command::Resume { vms, wait } => batch(vms, Action::Resume, wait).await,
        Command::Snapshot(command) => snapshot::run(env, &client, &project, command).await,
        Command::Clone(args) => snapshot::clone(env, &client, &project, args).await,
        Command::Rescue { name, image, wait } => {
            let vm = client
                .rescue_vm(&project, &parse_vm_name(&name)?, &VmRescue { image })
                .await?;
            wait_and_show(env, &client, vm, &wait).await
        }
        Command::Unrescue { name, wait } => {
            let vm = client.unrescue_vm(&project, &parse_vm_name(&name)?).await?;
            wait_and_show(env, &client, vm, &wait).await
        }
        Command::Delete { vms, purge, wait } => batch(vms, Action::Delete { purge }, wait).await,
        Command::Nic(command) => nic::run(env, &client, &project, command).await,
        Command::Disk(command) => disk::run(env, &client, &project, command).await,
        Command::Cdrom(command) => cdrom::run(env, &client, &project, command).await,
        Command::Vnc { name, port } => vnc::forward(&client, &project, &parse_vm_name(&name)?, port).await,
        Command::Backup {
            name,
            folder,
            volume,
            full,
        } => {
            local_backup::run(
                &client,
                &project,
                &parse_vm_name(&name)?,
                volume.as_ref(),
                &folder,
                full,
            )
            .await
        }
        Command::Console { name } => console::run(&client, &project, &parse_vm_name(&name)?).await,
        Command::Logs { name, lines } => logs::run(&client, &project, &parse_vm_name(&name)?, lines).await,
        Command::Restore(args) => backup::restore(env, &client, &project, *args).await,
        Command::Explain { name } => {
            show_explanation(env, &client.explain_vm(&project, &parse_vm_name(&name)?).await?)
        }
        Command::Secure { name, groups } => {
            if groups.is_empty() {
                note(
                    "warning: no group was given, so the VM joins `default`; to admit nothing, use a group without ingress rules",
                );
            }
            let groups = VmSecurityGroups { groups };
            let name = parse_vm_name(&name)?;
            let updated = client.set_vm_security_groups(&project, &name, &groups).await?;
            let groups = updated.security_groups.join(", ");
            env.out
                .show(&VmDetails::from(updated), &[("security groups", groups)])
        }
    }
}
