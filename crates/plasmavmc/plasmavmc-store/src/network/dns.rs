//! The DNS records that are published for a running VM.

use chainfire_client::Op;
use plasmavmc_client::names::{DEFAULT_TTL_S, PublishedName, PublishedNic};

use crate::StoreError;
use crate::records::VmRecord;

impl VmRecord {
    /// Returns the DNS record of the VM's NIC 0.
    pub(crate) fn published_name(&self) -> PublishedName {
        PublishedName {
            project: self.project.clone(),
            name: self.name.clone(),
            vm: self.id,
            addresses: self.primary_port().addresses(),
            ttl_s: DEFAULT_TTL_S,
            network: self.primary_port().dns_network(),
        }
    }
}

/// Returns the operation that publishes the VM's DNS records, or deletes them if there is nothing to publish.
pub(crate) fn publish(vm: &VmRecord) -> Result<Op, StoreError> {
    let name = vm.published_name();
    // A bridged NIC has no address until the LAN's DHCP server assigns one. A VM whose project was deleted
    // has only a placeholder for a project name.
    if name.addresses.is_empty() || iam_client::projects::is_placeholder(&name.project) {
        return Ok(Op::delete(name.key()));
    }
    // In each network, the name resolves to the first NIC there.
    let mut networks = std::collections::BTreeSet::new();
    let nics: Vec<PublishedNic> = vm
        .nics
        .secondary
        .iter()
        .filter(|port| networks.insert(port.network_number()))
        .map(|port| PublishedNic::new(port.dns_network(), port.addresses()))
        .filter(|nic| nic.network != name.network && !nic.addresses.is_empty())
        .collect();
    let value = name.value_with(&nics).map_err(|error| StoreError::Damaged {
        key: name.key(),
        reason: error.to_string(),
    })?;
    Ok(Op::put(name.key(), value))
}
