//! `hearth vm`: dispatches the VM commands, implements `create` and `show`, and has the helpers that wait for
//! a VM's operations.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Labels, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guest::GuestInfo;
use plasmavmc_client::hardware::DataDisk;
use plasmavmc_client::settings::{VmConfig, VmDetails};
use plasmavmc_client::types::{
    Explanation, NodeExplanation, Vm, VmCreate, VmMigrate, VmRescue, VmSecurityGroups, VmStop, VmUsage,
};
use plasmavmc_client::update::VmReboot;

use super::vm_batch::{self, Action};
use super::{Env, console, guest_data, op, vm_backup, vnc};
use crate::cli::{BootWait, Vm as Command, VmCreate as CreateArgs, Wait, WaitFor, vm_settings};
use crate::failure::fail;
use crate::output::{Format, Progress, Row, bytes, note};
use crate::vm_wait::{VM_POLL_INTERVAL, wait_settled};

/// Maximum number of VMs in a listing.
const LIST_LIMIT: usize = 100_000;

impl Row for Vm {
    const HEADER: &'static [&'static str] = &[
        "name", "state", "address", "node", "cpus", "memory", "image", "dns",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            state_label(self),
            self.address.map_or_else(|| "-".to_owned(), |a| a.to_string()),
            self.node.clone().unwrap_or_else(|| "-".to_owned()),
            self.vcpus.to_string(),
            bytes(self.memory_bytes),
            self.image.clone(),
            self.dns_name.clone(),
        ]
    }
}

impl Row for VmDetails {
    const HEADER: &'static [&'static str] = &[
        "name",
        "state",
        "address",
        "node",
        "cpus",
        "memory",
        "image",
        "dns",
        "floating ip",
    ];

    fn cells(&self) -> Vec<String> {
        let mut cells = self.vm.cells();
        cells.push(floating_ips(self).join(","));
        cells
    }
}

pub(super) fn floating_ips(vm: &VmDetails) -> Vec<String> {
    vm.floating_ips.iter().map(|ip| ip.address.to_string()).collect()
}

/// Formats a VM's state. The API reports a paused VM as running, but users should see it as paused.
fn state_label(vm: &Vm) -> String {
    if vm.paused {
        "paused".to_owned()
    } else if vm.rescue_image.is_some() {
        format!("{} (rescue)", vm.state)
    } else {
        vm.state.to_string()
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    let batch = |vms, action, wait| vm_batch::run(env, &client, &project, vms, action, wait);
    match command {
        Command::Create(args) => create(env, &client, &project, *args).await,
        Command::Import(args) => {
            super::local_disk::until_terminated(super::vm_import::run(env, &project, *args)).await
        }
        Command::Export(args) => {
            super::local_disk::until_terminated(super::vm_export::run(env, &client, &project, args)).await
        }
        Command::List { selector, projects } => {
            super::listing::print(env, projects, async |project| {
                let mut vms = client.all_vm_details(project, LIST_LIMIT).await?;
                vms.retain(|vm| selector.matches(&vm.labels));
                Ok(vms)
            })
            .await
        }
        Command::Show { name } => {
            let vm = client.get_vm_details(&project, &parse_vm_name(&name)?).await?;
            show_with_guest(env, &vm, super::guest::info(&client, &vm).await)
        }
        Command::Guest(command) => super::guest::run(env, &client, &project, command).await,
        Command::Usage { month } => show_usage(env, client.vm_usage(&project).await?, month.as_deref()),
        Command::Start { vms, wait, boot } => batch(vms, Action::Start(boot), wait).await,
        Command::Stop {
            vms,
            force,
            grace: timeout_s,
            wait,
        } => batch(vms, Action::Stop(VmStop { force, timeout_s }), wait).await,
        Command::Update(args) => super::vm_update::run(env, &client, &project, *args).await,
        Command::Reboot { vms, grace, wait } => {
            let mut request = VmReboot::default();
            request.timeout_s = grace;
            batch(vms, Action::Reboot(request), wait).await
        }
        Command::Reset { vms, wait } => batch(vms, Action::Reset, wait).await,
        Command::Migrate { vms, to, wait } => batch(vms, Action::Migrate(VmMigrate { to }), wait).await,
        Command::MoveDisk { name, to, wait } => {
            wait_and_show(
                env,
                &client,
                client
                    .move_root_disk(&project, &parse_vm_name(&name)?, &to.into_request(None))
                    .await?,
                &wait,
            )
            .await
        }
        Command::Replication(command) => super::replication::run(env, &client, &project, command).await,
        Command::Pause { vms, wait } => batch(vms, Action::Pause, wait).await,
        Command::Resume { vms, wait } => batch(vms, Action::Resume, wait).await,
        Command::Snapshot(command) => super::vm_snapshot::run(env, &client, &project, command).await,
        Command::Clone(args) => super::vm_snapshot::clone(env, &client, &project, args).await,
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
        Command::Nic(command) => super::nic::run(env, &client, &project, command).await,
        Command::Cdrom(command) => super::cdrom::run(env, &client, &project, command).await,
        Command::Vnc { name, port } => vnc::forward(&client, &project, &parse_vm_name(&name)?, port).await,
        Command::Backup {
            name,
            folder,
            volume,
            full,
        } => {
            vm_backup::run(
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
        Command::Restore(args) => super::backup::restore(env, &client, &project, *args).await,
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
            show(
                env,
                &client
                    .set_vm_security_groups(&project, &parse_vm_name(&name)?, &groups)
                    .await?
                    .into(),
            )
        }
    }
}

impl Row for VmUsage {
    const HEADER: &'static [&'static str] = &[
        "month",
        "vm",
        "running h",
        "vcpu h",
        "memory gib h",
        "disk gib h",
        "cpu used h",
        "received",
        "sent",
        "size",
    ];

    /// Formats only the first month. `show_usage` splits each VM into one entry per month beforehand.
    fn cells(&self) -> Vec<String> {
        let Some(month) = self.months.first() else {
            return Vec::new();
        };
        let hours = |seconds: u64| seconds as f64 / 3600.0;
        let gib = |bytes: u64| bytes as f64 / (1_u64 << 30) as f64;
        vec![
            month.month.clone(),
            self.name.to_string(),
            format!("{:.2}", hours(month.on_s)),
            format!("{:.2}", hours(month.on_s) * f64::from(self.vcpus)),
            format!("{:.2}", hours(month.on_s) * gib(self.memory_bytes)),
            format!("{:.2}", hours(month.here_s) * gib(self.disk_bytes)),
            format!("{:.2}", hours(month.cpu_s)),
            bytes(month.received_bytes),
            bytes(month.sent_bytes),
            format!(
                "{} cpus, {}, {} disk",
                self.vcpus,
                bytes(self.memory_bytes),
                bytes(self.disk_bytes)
            ),
        ]
    }
}

/// Prints one row per VM and month, optionally only for `month`.
fn show_usage(env: &Env, usages: Vec<VmUsage>, month: Option<&str>) -> Result<()> {
    let mut rows: Vec<VmUsage> = Vec::new();
    for vm in usages {
        let selected = vm
            .months
            .iter()
            .filter(|entry| month.is_none_or(|month| entry.month == month));
        rows.extend(selected.map(|entry| VmUsage {
            months: vec![entry.clone()],
            ..vm.clone()
        }));
    }
    rows.sort_by_key(|vm| (vm.months.first().map(|entry| entry.month.clone()), vm.id));
    env.out.list(&rows)
}

/// Parses the name of an existing VM. An invalid name gets an error that explains it, which is more helpful
/// than "not found".
pub(super) fn parse_vm_name(name: &str) -> Result<Name> {
    name.parse().map_err(|error| {
        fail(
            ErrorKind::InvalidArgument,
            format!("`{name}` is not a valid VM name: {error}"),
            "`hearth vm list` shows the names",
        )
    })
}

async fn create(env: &Env, client: &PlasmaClient, project: &Name, args: CreateArgs) -> Result<()> {
    let mut request = VmConfig::from(VmCreate::new(args.name, args.image.unwrap_or_default()));
    args.settings.apply(&mut request.settings)?;
    request.boot_volume = args.boot_volume;
    request.volume_class = args.volume_class;
    request.pool = args.pool;
    request.cdroms = args.cdrom;
    request.default_vcpus = args.cpus.is_none();
    request.default_memory = args.memory.is_none();
    request.vcpus = args.cpus.unwrap_or(request.vcpus);
    request.memory_bytes = args.memory.unwrap_or(request.memory_bytes);
    request.disk_bytes = args.disk.unwrap_or(0);
    for size_bytes in args.data_disk {
        request
            .data_disks
            .get_or_insert_default()
            .push(DataDisk::new(None, size_bytes));
    }
    request.description = args.description.unwrap_or_default();
    request.start = !args.no_start;
    request.ssh_keys = guest_data::ssh_keys(&args.ssh_key)?;
    if args.ssh_key.is_empty() && !args.no_ssh_keys {
        request.ssh_keys = super::iam::users::profile_ssh_keys(env).await;
    }
    if let Some(file) = &args.user_data {
        request.user_data = guest_data::user_data(file)?;
    }
    request.labels = parse_labels(args.label)?;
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
    let vm = client.create_vm_from(project, &request).await?;
    super::vm_update::print_warnings(&vm);
    if args.no_start {
        return wait_and_show(env, client, vm, &args.wait).await;
    }
    boot_and_show(env, client, vm, &args.wait, &args.boot).await
}

fn parse_labels(pairs: Vec<(String, String)>) -> Result<Labels> {
    let pairs: BTreeMap<String, String> = pairs.into_iter().collect();
    Labels::try_from(pairs).map_err(|error| {
        fail(
            ErrorKind::InvalidArgument,
            error.to_string(),
            "labels are KEY=VALUE",
        )
    })
}

impl Row for NodeExplanation {
    const HEADER: &'static [&'static str] = &["node", "fits", "score", "reason"];

    fn cells(&self) -> Vec<String> {
        // Scores are in millionths.
        let percent = |weight: u64| format!("{}.{:02} %", weight / 10_000, weight / 100 % 100);
        let reason = match &self.weight {
            Some(weight) => {
                let parts = [
                    ("capacity", weight.room),
                    ("groups", weight.groups),
                    ("image", weight.image),
                ];
                let parts = parts.iter().filter(|(_, weight)| *weight > 0);
                let parts: Vec<_> = parts
                    .map(|(label, weight)| format!("{label} {}", percent(*weight)))
                    .collect();
                parts.join(", ")
            }
            None => self.reasons.join(", "),
        };
        vec![
            format!("{}{}", self.node, if self.current { " (current)" } else { "" }),
            if self.fits { "yes" } else { "no" }.to_owned(),
            self.weight
                .map_or_else(|| "-".to_owned(), |weight| percent(weight.total)),
            reason,
        ]
    }
}

/// Prints a placement explanation: a table of the nodes, and notes for reasons that apply to all of them.
fn show_explanation(env: &Env, explanation: &Explanation) -> Result<()> {
    if env.out.format != Format::Table {
        return env.out.show(explanation, &[]);
    }
    if let Some(quota) = &explanation.quota {
        note(format!("it would exceed the quota: {quota}"));
    } else if !explanation.placeable {
        note("no node can take it");
    }
    if let Some(restart) = &explanation.restart_elsewhere {
        note(format!("restart on another node: {restart}"));
    }
    env.out.list(&explanation.nodes)
}

/// Waits for the VM's operation if `--wait` is in effect, then prints the VM.
pub(super) async fn wait_and_show(
    env: &Env,
    client: &PlasmaClient,
    vm: impl Into<VmDetails>,
    wait: &Wait,
) -> Result<()> {
    let vm = vm.into();
    if !wait.wait {
        return show(env, &vm);
    }
    show(env, &wait_for_operation(client, vm, wait).await?)
}

/// Like [`wait_and_show`], for a VM that is starting. With `--wait-for`, it also waits until the guest has booted.
pub(super) async fn boot_and_show(
    env: &Env,
    client: &PlasmaClient,
    vm: VmDetails,
    wait: &Wait,
    boot: &BootWait,
) -> Result<()> {
    let vm = wait_for_boot(client, vm, wait, boot).await?;
    let guest = match boot.wait_for {
        Some(WaitFor::Guest) => super::guest::info(client, &vm).await,
        _ => None,
    };
    show_with_guest(env, &vm, guest)
}

pub(super) async fn wait_for_boot(
    client: &PlasmaClient,
    vm: VmDetails,
    wait: &Wait,
    boot: &BootWait,
) -> Result<VmDetails> {
    if !wait.wait && boot.wait_for.is_none() {
        return Ok(vm);
    }
    let started = Instant::now();
    let vm = wait_for_operation(client, vm, wait).await?;
    let remaining = Duration::from_secs(wait.timeout).saturating_sub(started.elapsed());
    super::guest::boot::wait(client, &vm.project, &vm.name, boot.wait_for, remaining).await?;
    Ok(vm)
}

pub(super) async fn wait_for_operation(
    client: &PlasmaClient,
    vm: VmDetails,
    wait: &Wait,
) -> Result<VmDetails> {
    let mut progress = Progress::new();
    let limit = Duration::from_secs(wait.timeout);
    let vm = match &vm.operation {
        Some(operation) => {
            let finished = op::wait(client, &vm.project, operation, limit, &mut progress).await?;
            if let Some(detail) = &finished.detail {
                note(detail);
            }
            client.get_vm_details(&vm.project, &vm.name).await?
        }
        // Older servers have no operations, so poll the VM's state instead.
        None => wait_settled(client, &vm.project, &vm.name, limit, &mut progress)
            .await?
            .into(),
    };
    Ok(vm)
}

pub(super) async fn wait_for_deletion(client: &PlasmaClient, vm: &VmDetails, wait: &Wait) -> Result<()> {
    let project = &vm.project;
    let name = &vm.name;
    if !wait.wait {
        note(format!("deleting the VM `{name}`"));
        if let Some(id) = &vm.operation
            && let Ok(operation) = client.get_operation(project, id).await
            && let Some(detail) = operation.detail
        {
            note(detail);
        }
        return Ok(());
    }
    let mut progress = Progress::new();
    let limit = Duration::from_secs(wait.timeout);
    if let Some(operation) = &vm.operation {
        op::wait(client, project, operation, limit, &mut progress).await?;
        drop(progress);
        note(format!("deleted the VM `{name}`"));
        return Ok(());
    }
    let started = Instant::now();
    while started.elapsed() < limit {
        match client.get_vm(project, name).await {
            Err(error) if error.is_not_found() => {
                drop(progress);
                note(format!("deleted the VM `{name}`"));
                return Ok(());
            }
            // Another client has created a new VM with the same name, so the original has been deleted.
            Ok(current) if current.id != vm.id => return Ok(()),
            Ok(current) => progress.show(format!("{name}: {}", current.state)),
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show(format!("{name}: waiting for PlasmaVMC"));
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(VM_POLL_INTERVAL).await;
    }
    Err(fail(
        ErrorKind::DeadlineExceeded,
        format!("the VM `{name}` was still being deleted after {} s", wait.timeout),
        "the deletion continues; run the command again to resume waiting",
    ))
}

pub(super) fn show(env: &Env, vm: &VmDetails) -> Result<()> {
    show_with_guest(env, vm, None)
}

fn show_with_guest(env: &Env, vm: &VmDetails, guest: Option<GuestInfo>) -> Result<()> {
    #[derive(serde::Serialize)]
    struct VmWithGuestInfo<'a> {
        #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
        vm: &'a VmDetails,
        #[serde(skip_serializing_if = "Option::is_none")]
        guest: Option<GuestInfo>,
    }
    let mut fields = vec![
        ("name", vm.name.to_string()),
        ("id", vm.id.to_string()),
        ("project", vm.project.to_string()),
        ("description", vm.description.clone()),
        ("state", state_label(vm)),
        ("reason", vm.state_reason.clone().unwrap_or_default()),
        ("address", vm.address.map(|a| a.to_string()).unwrap_or_default()),
        ("floating ips", floating_ips(vm).join(", ")),
        ("dns name", vm.dns_name.clone()),
        ("node", vm.node.clone().unwrap_or_default()),
        ("migrating to", vm.moving_to.clone().unwrap_or_default()),
        ("groups", vm.groups.join(", ")),
        (
            "on node failure",
            match (vm.ha, &vm.boot_volume) {
                (true, Some(_)) => "restart on another node, with its disk",
                (true, None) => "restart on another node, from its image",
                (false, _) => "wait for the node",
            }
            .to_owned(),
        ),
        ("restart", vm.restart.as_str().to_owned()),
        ("rescue image", vm.rescue_image.clone().unwrap_or_default()),
        ("boot volume", vm.boot_volume.clone().unwrap_or_default()),
        ("volumes", vm.volumes.join(", ")),
        ("pool", vm.pool.clone().unwrap_or_default()),
        (
            "replica",
            vm.replication
                .as_ref()
                .map(|replica| replica.node.clone())
                .unwrap_or_default(),
        ),
        ("cpus", vm.vcpus.to_string()),
        ("memory", bytes(vm.memory_bytes)),
        ("disk", bytes(vm.disk_bytes)),
        ("image", vm.image.clone()),
        ("cdrom", super::cdrom::format_cdroms(&vm.cdroms)),
        ("hypervisor", vm.hypervisor.clone()),
        ("accelerator", vm.accelerator.clone().unwrap_or_default()),
        ("created", vm.created_at.clone()),
        ("started", vm.started_at.clone().unwrap_or_default()),
    ];
    fields.extend(super::nic::rows(&vm.nics));
    fields.extend(vm_settings::rows(&vm.settings));
    fields.extend(crate::host_features::vm_rows(&vm.platform));
    fields.extend(super::vm_update::rows(vm));
    fields.extend(guest.iter().flat_map(super::guest::details));
    env.out.show(&VmWithGuestInfo { vm, guest }, &fields)
}
