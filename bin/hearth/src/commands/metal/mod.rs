//! `hearth metal`: discovers, approves and installs bare-metal machines that have no operating system yet.
//!
//! The commands talk to Kindling, the provisioning service. A machine is identified by the MAC address in its
//! `machine` field. `facts` is its hardware inventory, and `last` the latest entry of its installation log.

mod bmc;
mod os;
mod os_image;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use hearth_types::ErrorKind;
use kindling_client::metal::layout::Layout;
use kindling_client::metal::{
    ApprovalRequest, Disk, InstallRequest, LogEntry, Mac, MetalMachine, MetalSetup, MetalState, Outcome,
};
use serde::Serialize;

use super::env::Env;
use crate::cli::metal::Metal as Command;
#[cfg(target_os = "linux")]
use crate::cluster::metal;
use crate::failure::fail;
use crate::output::{Row, escape_lines, note, or_dash, print};

/// Log entries are numbered from 1, so this position is before all of them.
const LOG_START: u64 = 0;
/// How often `watch` polls the machines.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Row for MetalMachine {
    const HEADER: &'static [&'static str] = &["machine", "state", "node", "last", "disks", "memory", "model"];

    fn cells(&self) -> Vec<String> {
        let last_step = self
            .last
            .as_ref()
            .map(|last| format!("{} {}", last.step, last.outcome));
        let disks: Vec<String> = self.facts.disks.iter().map(format_disk_size).collect();
        vec![
            self.machine.to_string(),
            state_label(self.state).to_owned(),
            or_dash(self.node.as_ref()),
            or_dash(last_step),
            if disks.is_empty() {
                "-".to_owned()
            } else {
                disks.join(" + ")
            },
            format!("{} MiB", self.facts.memory_bytes >> 20),
            self.facts.model.clone(),
        ]
    }
}

impl Row for LogEntry {
    const HEADER: &'static [&'static str] = &["number", "step", "outcome", "log"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.number.to_string(),
            self.step.to_string(),
            self.outcome.to_string(),
            self.log.replace('\n', " | "),
        ]
    }
}

fn format_disk_size(disk: &Disk) -> String {
    format!("{} GiB", disk.size_bytes >> 30)
}

const fn state_label(state: MetalState) -> &'static str {
    match state {
        MetalState::Discovered => "discovered",
        MetalState::Approved => "approved",
        // The machine that has registered may not be the one that was approved.
        MetalState::Doubted => "approve again",
        MetalState::Installing => "installing",
        MetalState::Installed => "installed",
        MetalState::Joined => "joined",
        MetalState::Erasing => "to be erased",
    }
}

pub(super) async fn run(env: &Env, data_dir: &Path, command: Command) -> Result<()> {
    let kindling = || env.context.kindling();
    match command {
        Command::List => env.out.list(&kindling().await?.metal().await?.machines),
        Command::Show { machine } => show(env, &kindling().await?.metal_machine(&machine).await?).await,
        Command::Approve {
            machine,
            node,
            disk,
            fingerprint,
            wipe,
            roles,
            layout,
        } => {
            let mut approval = InstallRequest::from(ApprovalRequest {
                node,
                disk,
                fingerprint,
                wipe,
                roles: roles.roles,
            });
            approval.layout = (*layout).into();
            let approved = kindling().await?.install_machine(&machine, &approval).await?;
            // A machine has a fingerprint only while its installer is running.
            if approved.fingerprint.is_none() {
                note("the machine is not waiting; boot it from the network");
            }
            show(env, &approved).await
        }
        Command::Wipe { machine } => show(env, &kindling().await?.wipe_metal(&machine).await?).await,
        Command::Forget { machine } => Ok(kindling().await?.delete_metal(&machine).await?),
        Command::Os(command) => os::run(env, data_dir, command).await,
        Command::Bmc(command) => bmc::run(env, command).await,
        Command::Log { machine } => {
            let kindling = kindling().await?;
            // The result is not needed. The request only makes the command fail for an unknown machine.
            kindling.metal_machine(&machine).await?;
            env.out
                .list(&kindling.metal_log(&machine, LOG_START).await?.entries)
        }
        Command::Watch { machine } => watch(env, machine.as_ref()).await,
        #[cfg(not(target_os = "linux"))]
        Command::Publish { .. } | Command::Dhcp(_) => crate::failure::needs_linux(),
        #[cfg(target_os = "linux")]
        Command::Publish { folder, kernel_args } => metal::publish(data_dir, &folder, &kernel_args).await,
        #[cfg(target_os = "linux")]
        Command::Dhcp(args) if args.serve => metal::serve_dhcp(data_dir, &args).await,
        #[cfg(target_os = "linux")]
        Command::Dhcp(args) => print(metal::dnsmasq_config(data_dir, &args)?.trim_end()),
    }
}

/// What `watch` last printed about a machine.
#[derive(Clone, Copy)]
struct WatchPosition {
    state: MetalState,
    last_log_number: u64,
}

/// Prints installation log entries and state changes until all watched machines have joined the cluster.
async fn watch(env: &Env, filter: Option<&Mac>) -> Result<()> {
    let mut positions: BTreeMap<Mac, WatchPosition> = BTreeMap::new();
    loop {
        // A new client each time, because the access token may expire during an installation.
        let kindling = env.context.kindling().await?;
        let machines = match filter {
            Some(machine) => vec![kindling.metal_machine(machine).await?],
            None => kindling.metal().await?.machines,
        };
        if machines.is_empty() {
            return Err(fail(
                ErrorKind::NotFound,
                "no machine has booted from the network",
                "see docs/guides/bare-metal.md for the setup",
            ));
        }
        for machine in &machines {
            let previous = positions.get(&machine.machine).copied();
            let mut last_log_number = previous.map_or(LOG_START, |position| position.last_log_number);
            let has_new_entries = machine
                .last
                .as_ref()
                .is_some_and(|last| last.number > last_log_number);
            if has_new_entries {
                for entry in kindling
                    .metal_log(&machine.machine, last_log_number)
                    .await?
                    .entries
                {
                    last_log_number = entry.number;
                    print_log_entry(&machine.machine, &entry)?;
                }
            }
            if previous.is_none_or(|position| position.state != machine.state) {
                print(&escape_lines(&format!(
                    "{}  {}",
                    machine.machine,
                    state_label(machine.state)
                )))?;
            }
            let position = WatchPosition {
                state: machine.state,
                last_log_number,
            };
            positions.insert(machine.machine.clone(), position);
        }
        if machines.iter().all(|machine| machine.state == MetalState::Joined) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints an installation step, with its log if it failed.
fn print_log_entry(machine: &Mac, entry: &LogEntry) -> Result<()> {
    let failure_log = match entry.outcome {
        Outcome::Failed => entry.log.as_str(),
        _ => "",
    };
    let line = format!("{machine}  {} {} {failure_log}", entry.step, entry.outcome);
    print(&escape_lines(line.trim_end()))
}

/// The JSON output of `show`: the fields of two API responses in one object.
#[derive(Serialize)]
struct MachineWithSetup<'a> {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    machine: &'a MetalMachine,
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    setup: &'a MetalSetup,
}

/// Returns the output fields for the layout settings that differ from the default.
fn layout_rows(layout: &Layout) -> Vec<(&'static str, String)> {
    let mut data_disks = layout.data_disks.join(", ");
    if let Some(raid_level) = layout.data_level() {
        data_disks += &format!(" ({raid_level})");
    }
    let mut bond = layout.bond.join(", ");
    if !layout.bond.is_empty() {
        bond += &format!(" ({})", layout.bond_mode.unwrap_or_default());
    }
    let dns: Vec<String> = layout.dns.iter().map(ToString::to_string).collect();
    let mut rows = vec![
        ("mirror", layout.mirror.clone().unwrap_or_default()),
        ("data disks", data_disks),
        ("bonded with", bond),
        ("vlan", layout.vlan.map(|id| id.to_string()).unwrap_or_default()),
        ("address", layout.address.clone().unwrap_or_default()),
        (
            "gateway",
            layout.gateway.map(|ip| ip.to_string()).unwrap_or_default(),
        ),
        ("dns", dns.join(", ")),
        ("ntp", layout.ntp.join(", ")),
        ("console", layout.console.clone().unwrap_or_default()),
    ];
    rows.retain(|(_, value)| !value.is_empty());
    rows
}

async fn show(env: &Env, machine: &MetalMachine) -> Result<()> {
    let setup = match env.context.kindling().await?.metal_setup(&machine.machine).await {
        // An older server does not have this route, because it cannot configure disk and network layouts.
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => MetalSetup::default(),
        setup => setup?,
    };
    let devices = setup.devices.clone().unwrap_or_default();
    let facts = &machine.facts;
    let mut fields = vec![
        ("machine", machine.machine.to_string()),
        ("state", state_label(machine.state).to_owned()),
        (
            "node",
            machine.node.as_ref().map(ToString::to_string).unwrap_or_default(),
        ),
        ("disk", machine.disk.clone().unwrap_or_default()),
        ("fingerprint", machine.fingerprint.clone().unwrap_or_default()),
        ("model", facts.model.clone()),
        ("serial", facts.serial.clone()),
        ("firmware", facts.firmware.clone()),
        ("cpus", facts.cpus.to_string()),
        ("memory", format!("{} MiB", facts.memory_bytes >> 20)),
    ];
    fields.extend(layout_rows(&setup.layout));
    for disk in &facts.disks {
        let serial = match disk.serial.as_str() {
            "" => "no serial number",
            serial => serial,
        };
        let contents = if disk.in_use { "not empty" } else { "blank" };
        let summary = format!("{serial}: {}, {}, {contents}", format_disk_size(disk), disk.name);
        // Append the disk's WWID and path, if it has them.
        let mut parts = vec![summary.as_str()];
        parts.extend(devices.ids_of(&disk.name));
        fields.push(("found disk", parts.join(", ")));
    }

    for interface in &devices.interfaces {
        fields.push(("interface", format!("{}: {}", interface.name, interface.mac)));
    }
    if let Some(last) = &machine.last {
        fields.push(("last", format!("{} {} {}", last.step, last.outcome, last.log)));
    }
    env.out.show(
        &MachineWithSetup {
            machine,
            setup: &setup,
        },
        &fields,
    )
}
