//! The record of the rate limits and allowed addresses that are in effect on each port (a guest's NIC).

use std::collections::BTreeMap;
use std::sync::Mutex;

use plasmavmc_hypervisor::MachineId;
use tokio_util::sync::DropGuard;

use super::Guest;

/// The traffic of one or more ports, from the guest's point of view.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TrafficCounters {
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

impl std::ops::AddAssign for TrafficCounters {
    fn add_assign(&mut self, other: Self) {
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
    }
}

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
    pub(super) removed_traffic: Mutex<BTreeMap<MachineId, TrafficCounters>>,
}
