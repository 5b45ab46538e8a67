//! `hearth metal`: discovers, approves and installs bare-metal machines that have no operating system yet.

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

use super::Env;
use crate::cli::metal::Metal as Command;
#[cfg(target_os = "linux")]
use crate::cluster::metal;
use crate::failure::fail;
use crate::output::{Row, escape_lines, note, print};

/// How often `watch` polls the machines.
const LOOK: Duration = Duration::from_secs(1);

impl Row for MetalMachine {
    const HEADER: &'static [&'static str] = &["machine", "state", "node", "last", "disks", "memory", "model"];

    fn cells(&self) -> Vec<String> {
        let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let disks: Vec<String> = self.facts.disks.iter().map(gib).collect();
        vec![
            self.machine.to_string(),
            state(self.state).to_owned(),
            or_none(self.node.as_ref().map(ToString::to_string)),
            or_none(
                self.last
                    .as_ref()
                    .map(|last| format!("{} {}", last.step, last.outcome)),
            ),
            or_none(Some(disks.join(" + ")).filter(|disks| !disks.is_empty())),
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

fn gib(disk: &Disk) -> String {
    format!("{} GiB", disk.size_bytes >> 30)
}

const fn state(state: MetalState) -> &'static str {
    match state {
        MetalState::Discovered => "discovered",
        MetalState::Approved => "approved",
        MetalState::Doubted => "approve again",
        MetalState::Installing => "installing",
        MetalState::Installed => "installed",
        MetalState::Joined => "joined",
        MetalState::Erasing => "to be erased",
    }
}

pub(crate) async fn run(env: &Env, data: &Path, command: Command) -> Result<()> {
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
            if approved.fingerprint.is_none() {
                note("the machine is not waiting; boot it from the network");
            }
            show(env, &approved).await
        }
        Command::Wipe { machine } => show(env, &kindling().await?.wipe_metal(&machine).await?).await,
        Command::Forget { machine } => Ok(kindling().await?.forget_metal(&machine).await?),
        Command::Os(command) => super::upgrade::os::run(env, data, command).await,
        Command::Bmc(command) => super::bmc::run(env, command).await,
        Command::Log { machine } => {
            let kindling = kindling().await?;
            kindling.metal_machine(&machine).await?;
            env.out.list(&kindling.metal_log(&machine, 0).await?.entries)
        }
        Command::Watch { machine } => watch(env, machine.as_ref()).await,
        #[cfg(not(target_os = "linux"))]
        Command::Publish { .. } | Command::Dhcp(_) => crate::failure::needs_linux(),
        #[cfg(target_os = "linux")]
        Command::Publish { folder, kernel_args } => metal::publish(data, &folder, &kernel_args).await,
        #[cfg(target_os = "linux")]
        Command::Dhcp(wanted) if wanted.serve => metal::serve_dhcp(data, &wanted).await,
        #[cfg(target_os = "linux")]
        Command::Dhcp(wanted) => print(metal::dnsmasq(data, &wanted)?.trim_end()),
    }
}

/// Prints installation log entries and state changes until all watched machines have joined the cluster.
async fn watch(env: &Env, only: Option<&Mac>) -> Result<()> {
    // For each machine: the last state and the number of the last log entry that were printed.
    let mut states: BTreeMap<Mac, (MetalState, u64)> = BTreeMap::new();
    loop {
        // A new client each time, because the access token may expire during an installation.
        let kindling = env.context.kindling().await?;
        let machines = match only {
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
            let before = states.get(&machine.machine).copied();
            let mut shown = before.map_or(0, |(_, number)| number);
            if machine.last.as_ref().is_some_and(|last| last.number > shown) {
                for entry in kindling.metal_log(&machine.machine, shown).await?.entries {
                    shown = entry.number;
                    let why = match entry.outcome {
                        Outcome::Failed => entry.log.as_str(),
                        _ => "",
                    };
                    let line = format!("{}  {} {} {why}", machine.machine, entry.step, entry.outcome);
                    print(&escape_lines(line.trim_end()))?;
                }
            }
            if before.is_none_or(|(state, _)| state != machine.state) {
                print(&escape_lines(&format!(
                    "{}  {}",
                    machine.machine,
                    state(machine.state)
                )))?;
            }
            states.insert(machine.machine.clone(), (machine.state, shown));
        }
        if machines.iter().all(|machine| machine.state == MetalState::Joined) {
            return Ok(());
        }
        tokio::time::sleep(LOOK).await;
    }
}

#[derive(Serialize)]
struct MachineWithSetup<'a> {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    machine: &'a MetalMachine,
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    setup: &'a MetalSetup,
}

/// Returns the output fields for the layout settings that differ from the default.
fn layout_rows(layout: &Layout) -> Vec<(&'static str, String)> {
    let level = layout.data_level().map(|level| format!(" ({level})"));
    let mode = (!layout.bond.is_empty()).then(|| format!(" ({})", layout.bond_mode.unwrap_or_default()));
    let dns: Vec<String> = layout.dns.iter().map(ToString::to_string).collect();
    let mut rows = vec![
        ("mirror", layout.mirror.clone().unwrap_or_default()),
        (
            "data disks",
            layout.data_disks.join(", ") + &level.unwrap_or_default(),
        ),
        ("bonded with", layout.bond.join(", ") + &mode.unwrap_or_default()),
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
        // An older server has no layouts.
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => MetalSetup::default(),
        setup => setup?,
    };
    let devices = setup.devices.clone().unwrap_or_default();
    let facts = &machine.facts;
    let mut people = vec![
        ("machine", machine.machine.to_string()),
        ("state", state(machine.state).to_owned()),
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
    people.extend(layout_rows(&setup.layout));
    for disk in &facts.disks {
        let serial = match disk.serial.as_str() {
            "" => "no serial number",
            serial => serial,
        };
        let holds = if disk.in_use { "not empty" } else { "blank" };
        let line = format!("{serial}: {}, {}, {holds}", gib(disk), disk.name);
        let parts = [vec![line.as_str()], devices.ids_of(&disk.name)].concat();
        people.push(("found disk", parts.join(", ")));
    }
    for interface in &devices.interfaces {
        people.push(("interface", format!("{}: {}", interface.name, interface.mac)));
    }
    if let Some(last) = &machine.last {
        people.push(("last", format!("{} {} {}", last.step, last.outcome, last.log)));
    }
    env.out.one(
        &MachineWithSetup {
            machine,
            setup: &setup,
        },
        &people,
    )
}
