//! Keeps the copy of a private network in each VM's record up to date. A VM's node learns the network's
//! settings from that copy.
//!
//! A request writes the network first, and then each VM. If the server dies in between, the sweep finishes
//! the work.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use plasmavmc_core::Desired;

use crate::records::{NetworksRecord, Port, VmRecord};
use crate::{Store, StoreError, Stored, keys, retry, unchanged};

impl Port {
    /// Returns this port with the current settings of its private network.
    #[must_use]
    pub fn in_current_network(&self, networks: &NetworksRecord) -> Self {
        let mut port = self.clone();
        let current = networks.networks.iter().find(|(_, network)| {
            self.network_number() == Some(network.number) && network.subnet.contains(self.address)
        });
        if let Some((name, network)) = current {
            port.network = Some(network.to_vm_network(name));
            let shared_ipv6 = None;
            port.derive_ipv6(shared_ipv6);
        }
        port
    }
}

impl VmRecord {
    /// Returns the next generation of the record if one of its copies is outdated.
    fn with_current_networks(&self, networks: &NetworksRecord) -> Option<Self> {
        let mut after = self.clone();
        for port in self.ports() {
            after.set_port(port.in_current_network(networks));
        }
        for port in &mut after.nics.pending {
            *port = port.in_current_network(networks);
        }
        let is_outdated = after != *self && self.desired != Desired::Deleted;
        is_outdated.then(|| after.next_generation())
    }

    fn has_named_network(&self) -> bool {
        self.network.is_some() || !self.nics.secondary.is_empty() || !self.nics.pending.is_empty()
    }
}

impl Store {
    /// Updates the copies in the stored record of `listed`, which may itself be outdated.
    pub async fn refresh_network_copies(&self, listed: &VmRecord) -> Result<(), StoreError> {
        let project = listed.project_id;
        retry("updating a NIC", || async {
            let networks = self.networks(project).await?;
            let Some(vm) = self.get::<VmRecord>(&keys::vm(project, listed.id)).await? else {
                return Ok(Some(()));
            };
            let Some(after) = vm.value.with_current_networks(&networks.value) else {
                return Ok(Some(()));
            };
            // The claim of an address also holds the NIC's IPv6 address.
            let mut write_set = self
                .claim_updates(after.id, &vm.value.port_claims(), &after.port_claims())
                .await?;
            write_set
                .guards
                .push(unchanged(&keys::networks(project), networks.revision));
            let committed = self.change_desired(&vm, &after, write_set).await?;
            Ok(committed.then_some(()))
        })
        .await
    }

    /// Updates the copies that an interrupted request has left outdated. Returns the number of such VMs.
    pub(crate) async fn sweep_network_copies(&self, vms: &[Stored<VmRecord>]) -> Result<u64, StoreError> {
        let mut networks_by_project = BTreeMap::new();
        let mut refreshed = 0;
        for vm in vms.iter().map(|vm| &vm.value).filter(|vm| vm.has_named_network()) {
            let networks = match networks_by_project.entry(vm.project_id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(self.networks(vm.project_id).await?.value),
            };
            if vm.with_current_networks(networks).is_some() {
                self.refresh_network_copies(vm).await?;
                refreshed += 1;
            }
        }
        Ok(refreshed)
    }
}
