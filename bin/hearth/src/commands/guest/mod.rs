//! Commands that interact with a VM's guest, and the guest fields of `hearth vm show`.

pub(super) mod boot;
mod copy;
mod exec;
mod ssh;

use std::time::Duration;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guest::{GuestAgentState, GuestInfo};
use plasmavmc_client::types::{Vm, VmState};

use super::{Env, usage};
use crate::cli::VmGuest;

/// Timeout for a guest info request. It is longer than the node's own timeout for the guest agent.
const INFO_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn run(env: &Env, client: &PlasmaClient, project: &Name, command: VmGuest) -> Result<()> {
    match command {
        VmGuest::Exec(args) => exec::run(env, client, project, args).await,
        VmGuest::Cp { source, destination } => copy::run(client, project, &source, &destination).await,
        VmGuest::Ssh { target, args } => ssh::run(client, project, &target, &args).await,
        VmGuest::Metrics(query) => {
            let history = client.vm_metrics(project, &query.name, query.since).await?;
            usage::show(env, &history, query.since)
        }
    }
}

/// Returns the guest's state if the VM is running and its node can report it.
pub(super) async fn info(client: &PlasmaClient, vm: &Vm) -> Option<GuestInfo> {
    if vm.state != VmState::Running {
        return None;
    }
    let info = tokio::time::timeout(INFO_TIMEOUT, client.guest_info(&vm.project, &vm.name));
    info.await.ok()?.ok()
}

const fn describe_agent_state(agent: GuestAgentState) -> &'static str {
    match agent {
        GuestAgentState::NoChannel => "no channel",
        GuestAgentState::NotRunning => "not running",
        GuestAgentState::Unresponsive => "not responding",
        GuestAgentState::Connected => "connected",
        _ => "unknown",
    }
}

/// Returns the guest fields of `hearth vm show`.
pub(super) fn details(guest: &GuestInfo) -> [(&'static str, String); 5] {
    let interfaces = guest.interfaces.iter();
    let addresses =
        interfaces.map(|interface| format!("{} ({})", interface.addresses.join(" "), interface.name));
    [
        ("guest agent", describe_agent_state(guest.agent).to_owned()),
        ("guest hostname", guest.hostname.clone().unwrap_or_default()),
        ("guest os", guest.os_name.clone().unwrap_or_default()),
        ("guest kernel", guest.kernel.clone().unwrap_or_default()),
        ("guest addresses", Vec::from_iter(addresses).join(", ")),
    ]
}
