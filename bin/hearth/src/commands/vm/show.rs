//! Prints VMs, for `hearth vm list` and `show` and after a change.

use anyhow::Result;
use plasmavmc_client::container::ContainerDetails;
use plasmavmc_client::guest::GuestInfo;
use plasmavmc_client::settings::{PendingChange, VmDetails};
use plasmavmc_client::types::Vm;
use serde_json::Value;

use super::{guest, nic};
use crate::cli::vm::settings;
use crate::commands::env::Env;
use crate::commands::{integrity, usage};
use crate::output::time::{date_and_age, since};
use crate::output::{Row, bytes, format_labels, list_cell, note};
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;

/// Formats the inserted CDs for `hearth vm show`.
fn format_cdroms(cdroms: &[plasmavmc_client::hardware::Cdrom]) -> String {
    let drives = cdroms
        .iter()
        .map(|cdrom| format!("{} (drive {})", cdrom.image, cdrom.drive));
    drives.collect::<Vec<_>>().join(", ")
}

impl Row for VmDetails {
    const HEADER: &'static [&'static str] = &[
        "name",
        "state",
        "address",
        "node",
        "cpus",
        "memory",
        "cpu use",
        "memory use",
        "image",
        "age",
        "floating ip",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            state_label(self),
            self.address.map_or_else(|| "-".to_owned(), |a| a.to_string()),
            self.node.clone().unwrap_or_else(|| "-".to_owned()),
            self.vcpus.to_string(),
            bytes(self.memory_bytes),
            usage::cpu_cell(self.usage.as_ref()),
            usage::memory_cell(self.usage.as_ref()),
            self.image.clone(),
            since(&self.created_at),
            list_cell(&floating_ips(self), ",", "addresses"),
        ]
    }
}

pub(crate) fn floating_ips(vm: &VmDetails) -> Vec<String> {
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

/// Describes what happens to the VM if its node fails. Only a VM with high availability (HA) is restarted.
fn describe_node_failure(vm: &VmDetails) -> &'static str {
    if !vm.ha {
        "wait for the node"
    } else if vm.boot_volume.is_some() {
        "restart on another node, with its disk"
    } else if vm.replication.is_some() {
        "restart on another node, from its replica"
    } else {
        "restart on another node, from its image"
    }
}

pub(super) fn show(env: &Env, vm: &VmDetails) -> Result<()> {
    show_with_guest(env, vm, None)
}

/// Returns an environment in which [`show`] prints only how the VM differs from its present state.
pub(super) async fn comparing(env: &Env, client: &PlasmaClient, project: &Name, name: &Name) -> Env {
    env.comparing(async |env| show(env, &client.get_vm_details(project, name).await?))
        .await
}

/// Names the program that runs the VM. The API calls QEMU `kvm`, even on a node that lacks KVM.
fn describe_hypervisor(vm: &Vm) -> String {
    if vm.hypervisor != "kvm" {
        return vm.hypervisor.clone();
    }
    match vm.accelerator.as_deref() {
        None => "QEMU",
        Some("kvm") => "QEMU with KVM",
        Some(_) => "QEMU without KVM (emulated, slow)",
    }
    .to_owned()
}

pub(super) fn show_with_guest(env: &Env, vm: &VmDetails, guest: Option<GuestInfo>) -> Result<()> {
    #[derive(serde::Serialize)]
    struct VmWithGuestInfo<'a> {
        #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
        vm: &'a VmDetails,
        #[serde(skip_serializing_if = "Option::is_none")]
        guest: Option<GuestInfo>,
    }
    let node_labels = vm
        .node_selector
        .iter()
        .map(|(key, value)| format!("{key}={value}"));
    let data_disks = vm
        .data_disks
        .iter()
        .map(|disk| format!("{} ({})", disk.volume, bytes(disk.size_bytes)));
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
        ("node labels", node_labels.collect::<Vec<_>>().join(", ")),
        ("security groups", vm.security_groups.join(", ")),
        ("on node failure", describe_node_failure(vm).to_owned()),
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
        ("data disks", data_disks.collect::<Vec<_>>().join(", ")),
        ("integrity", integrity::describe(vm.integrity.as_ref())),
        ("image", vm.image.clone()),
        ("kernel", vm.kernel.clone().unwrap_or_default()),
        ("cdrom", format_cdroms(&vm.cdroms)),
        ("hypervisor", describe_hypervisor(vm)),
        ("accelerator", vm.accelerator.clone().unwrap_or_default()),
        ("created", date_and_age(&vm.created_at)),
        (
            "started",
            date_and_age(vm.started_at.as_deref().unwrap_or_default()),
        ),
    ];
    fields.push(("expires", vm.expires_at.clone().unwrap_or_default()));
    fields.extend(vm.container.iter().flat_map(container_rows));
    fields.extend(usage::rows(vm.usage.as_ref()));
    fields.extend(nic::view::rows(&vm.nics));
    fields.extend(settings::rows(&vm.settings));
    fields.extend(crate::host_features::vm_rows(&vm.platform));
    fields.extend(label_and_pending_rows(vm));
    if let Some(info) = &guest {
        fields.extend(guest::info::rows(info));
    }
    env.out.show(&VmWithGuestInfo { vm, guest }, &fields)
}

fn container_rows(container: &ContainerDetails) -> [(&'static str, String); 5] {
    let mounts = container.mounts.iter().map(|mount| {
        let mode = if mount.read_only { ":ro" } else { "" };
        format!("{}:{}{mode}", mount.volume.as_deref().unwrap_or("-"), mount.path)
    });
    [
        ("command", container.command.join(" ")),
        ("environment", container.env_names.join(", ")),
        ("user", container.user.clone()),
        ("workdir", container.working_dir.clone()),
        ("mounts", mounts.collect::<Vec<_>>().join(", ")),
    ]
}

pub(super) fn print_warnings(vm: &VmDetails) {
    for warning in &vm.warnings {
        note(format!("warning: {warning}"));
    }
}

/// Returns the `hearth vm show` fields for labels and pending changes. Empty values are not printed.
fn label_and_pending_rows(vm: &VmDetails) -> [(&'static str, String); 2] {
    let pending: Vec<String> = vm.pending.iter().map(describe_change).collect();
    // Until the node has observed a change, it is not known whether the change needs a reboot.
    let heading = if vm.observed_generation < vm.generation {
        "pending"
    } else {
        "pending reboot"
    };
    [
        ("labels", format_labels(&vm.labels)),
        (heading, pending.join(", ")),
    ]
}

/// Formats a change as `NAME CURRENT -> DESIRED`, such as `memory 1 GiB -> 2 GiB`.
fn describe_change(change: &PendingChange) -> String {
    // `change.field` is a dotted path. Only its last part is shown.
    let field = change.field.rsplit('.').next().unwrap_or_default();
    if field == "guest_data" {
        return "SSH keys and user data".to_owned();
    }
    let is_size = field.ends_with("_bytes");
    let format_value = |value: &Value| {
        if is_size && let Some(size) = value.as_u64() {
            return bytes(size);
        }
        match value {
            Value::Null => "default".to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        }
    };
    let without_unit = field.strip_suffix("_bytes").unwrap_or(field);
    let name = without_unit.replace("vcpus", "cpus").replace('_', " ");
    format!(
        "{name} {} -> {}",
        format_value(&change.current),
        format_value(&change.desired)
    )
}
