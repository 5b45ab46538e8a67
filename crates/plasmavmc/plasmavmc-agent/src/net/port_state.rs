//! The record of the rate limits and allowed addresses that are in effect on each port (a guest's NIC).

use std::collections::BTreeMap;
use std::sync::Mutex;

use plasmavmc_hypervisor::MachineId;
use tokio_util::sync::DropGuard;

use super::Guest;

/// A port whose options are in effect.
#[derive(Debug)]
pub(super) struct AppliedPort {
    pub(super) guest: Guest,
    /// Dropping this guard stops the task that routes the port's allowed addresses.
    pub(super) _routes: DropGuard,
}

/// The port options that this process has applied, and the traffic counters of removed NICs.
#[derive(Debug, Default)]
pub(super) struct PortState {
    pub(super) applied: Mutex<BTreeMap<MachineId, AppliedPort>>,
    /// The bytes received and sent by a VM's removed NICs, keyed by the port of the VM's NIC 0.
    pub(super) removed_traffic: Mutex<BTreeMap<MachineId, (u64, u64)>>,
}
