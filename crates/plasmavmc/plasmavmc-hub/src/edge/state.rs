//! The cached state from which the server computes which node serves each external (*edge*) address: a
//! floating IP or the address of a load balancer.

use std::collections::{BTreeMap, BTreeSet};

use hearth_types::{Labels, Name, ProjectId, VmId};
use plasmavmc_core::{Desired, NetworkMode};
use plasmavmc_store::Stored;
use plasmavmc_store::network::edge::{EdgeRecord, PoolsRecord, StatusRecord, Target};
use plasmavmc_store::records::{Port, VmRecord};

/// The fields of a VM that affect external addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmSummary {
    pub name: Name,
    pub labels: Labels,
    pub node: Name,
    pub migrating_to: Option<Name>,
    pub running: bool,
    /// The NICs whose traffic the VM's node routes, by index.
    pub nics: BTreeMap<u8, RoutedNic>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutedNic {
    /// Distinguishes this NIC from an earlier or later one at the same index.
    pub serial: u64,
    pub has_ipv6: bool,
}

impl VmSummary {
    /// Returns `None` for a VM that is being deleted.
    pub fn from_record(vm: &VmRecord) -> Option<Self> {
        if vm.desired == Desired::Deleted {
            return None;
        }
        let is_routed =
            |port: &Port| vm.placement.network_mode == NetworkMode::Routed && port.bridge().is_none();
        let nic = |port: Port| {
            let nic = RoutedNic {
                serial: port.options.serial,
                has_ipv6: port.options.ipv6.is_some(),
            };
            (port.index, nic)
        };
        Some(Self {
            name: vm.name.clone(),
            labels: vm.labels.clone(),
            node: vm.placement.node.clone(),
            migrating_to: vm.migration.as_ref().map(|migration| migration.to.clone()),
            running: vm.desired == Desired::Running,
            nics: vm.ports().into_iter().filter(is_routed).map(nic).collect(),
        })
    }

    /// Whether the VM still has the NIC that `target` names.
    pub fn has_nic(&self, target: Target) -> bool {
        self.nics
            .get(&target.nic)
            .is_some_and(|nic| nic.serial == target.serial)
    }

    /// Whether the VM is on `node` or is migrating to it.
    pub(super) fn is_on_or_migrating_to(&self, node: &Name) -> bool {
        self.node == *node || self.migrating_to.as_ref() == Some(node)
    }
}

#[derive(Debug, Default)]
pub(super) struct EdgeState {
    pub(super) pools: PoolsRecord,
    pub(super) projects: BTreeMap<ProjectId, Stored<EdgeRecord>>,
    pub(super) statuses: BTreeMap<Name, StatusRecord>,
    pub(super) vms: BTreeMap<ProjectId, BTreeMap<VmId, VmSummary>>,
    /// The nodes that hold their lease.
    pub(super) live_nodes: BTreeSet<Name>,
}

impl EdgeState {
    pub(super) fn vm(&self, project: ProjectId, vm: VmId) -> Option<&VmSummary> {
        self.vms.get(&project)?.get(&vm)
    }

    /// Whether a node has reported that it has no working link for an address.
    pub(super) fn lacks_link_for(&self, node: &Name, address: std::net::IpAddr) -> bool {
        self.statuses
            .get(node)
            .is_some_and(|status| status.unreachable.contains(&address))
    }

    /// Returns the VM of `target`, or `None` if the VM or its NIC no longer exists.
    pub(super) fn target_vm(&self, project: ProjectId, target: Target) -> Option<&VmSummary> {
        self.vm(project, target.vm).filter(|vm| vm.has_nic(target))
    }
}
