//! Fetches and formats what a VM's guest agent reports.

use std::time::Duration;

use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guest::{GuestAgentState, GuestInfo};
use plasmavmc_client::types::{Vm, VmState};

/// Timeout for a guest info request. It is longer than the node's own timeout for the guest agent.
const INFO_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the guest's state if the VM is running and its node can report it.
pub(crate) async fn fetch(client: &PlasmaClient, vm: &Vm) -> Option<GuestInfo> {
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
pub(crate) fn rows(guest: &GuestInfo) -> [(&'static str, String); 5] {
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
