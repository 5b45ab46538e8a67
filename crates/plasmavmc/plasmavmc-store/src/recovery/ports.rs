//! Rebuilds an orphaned VM's NICs from its assignment, and adapts them to the project that adopts the VM.
//!
//! An *orphan* exists on a node but has no record. Its *assignment* is the desired state that the node last
//! received, in which 0 or an empty string means "not set". A *port* is the stored form of a NIC.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use hearth_types::Name;
use plasmavmc_client::agent::Nic;
use plasmavmc_core::DEFAULT_GROUP;
use plasmavmc_core::bridged_port::BridgedOptions;
use plasmavmc_core::nic::{AllowedAddress, MacAddress};

use crate::network::port_claims::{Claims, claims_of};
use crate::network::security::groups_exist_guards;
use crate::records::{NetworkOptions, Port, PortOptions, VmNetwork, VmRecord};
use crate::{Store, StoreError, WriteSet, keys, unchanged};

/// Rebuilds a port from an assignment's NIC; the inverse of `plasmavmc_hub::ports::nic`. `groups` are the IDs
/// of its security groups.
pub fn port_from_nic(nic: &Nic, groups: &[String]) -> Option<Port> {
    let address: Ipv4Addr = nic.address.parse().ok()?;
    let mac: MacAddress = nic.mac.parse().ok()?;

    // A group ID is `PROJECT_ID/NAME`. A port that has only the default group stores an empty list.
    let mut names: Vec<&str> = groups
        .iter()
        .filter_map(|id| id.split_once('/'))
        .map(|(_, name)| name)
        .collect();
    if names.iter().all(|name| *name == DEFAULT_GROUP) {
        names.clear();
    }
    let group_names = names.into_iter().map(|name| name.parse().ok());

    let allowed = nic.allowed_addresses.iter().map(|allowed| {
        Some(AllowedAddress {
            range: allowed.range.parse().ok()?,
            mac: allowed.mac.parse().ok(),
        })
    });
    Some(Port {
        index: nic.index.try_into().ok()?,
        network: match nic.network {
            // The shared network has no number.
            0 => None,
            _ => Some(network(nic, address)?),
        },
        address,
        security_groups: group_names.collect::<Option<_>>()?,
        options: PortOptions {
            serial: nic.serial,
            // A MAC address in the reserved range is derived from the IP address, and is not stored.
            mac: Some(mac).filter(|mac| !mac.is_reserved()),
            fixed_address: nic.static_ipv4,
            bridged: BridgedOptions {
                static_ipv4: nic.static_ipv4,
                static_ipv6: nic.static_ipv6.parse().ok(),
                trunk_vlans: nic
                    .trunk_vlans
                    .iter()
                    .filter_map(|vlan| u16::try_from(*vlan).ok())
                    .collect(),
                unfiltered: nic.unfiltered,
            },
            ipv6: nic.ipv6_address.parse().ok(),
            allowed: allowed.collect::<Option<_>>()?,
            mtu: mtu(nic.mtu),
            ingress_bits_per_second: Some(nic.ingress_bits_per_second).filter(|rate| *rate > 0),
            egress_bits_per_second: Some(nic.egress_bits_per_second).filter(|rate| *rate > 0),
        },
    })
}

fn mtu(mtu: u32) -> Option<u16> {
    u16::try_from(mtu).ok().filter(|mtu| *mtu > 0)
}

/// Rebuilds a NIC's network. An assignment does not name a private network, so that gets a generated name.
fn network(nic: &Nic, address: Ipv4Addr) -> Option<VmNetwork> {
    let mask = u32::MAX.checked_shl(u32::BITS.checked_sub(nic.prefix_length)?)?;
    let base = Ipv4Addr::from_bits(address.to_bits() & mask);
    let ranges = nic.secondary_ranges.iter().map(|range| range.parse().ok());
    Some(VmNetwork {
        name: match nic.bridged_network.as_str() {
            "" => format!("network-{}", nic.network).parse().ok()?,
            name => name.parse().ok()?,
        },
        number: nic.network.try_into().ok()?,
        subnet: format!("{base}/{}", nic.prefix_length).parse().ok()?,
        options: NetworkOptions {
            ipv6: nic.ipv6_address.parse().ok().map(plasmavmc_core::Subnet6::of),
            mtu: mtu(nic.network_mtu),
            bridge: (!nic.bridged_network.is_empty()).then(Default::default),
            secondary_ranges: ranges.collect::<Option<_>>()?,
        },
    })
}

impl Store {
    /// Returns the writes that claim an adopted VM's additional addresses. Secondary NICs, MAC addresses and
    /// allowed addresses that the VM cannot keep are removed, with an entry in `notes` for each.
    ///
    /// The caller has already set the network and address of NIC 0. `reported` is the VM as its node reported
    /// it.
    pub async fn adopt_ports(
        &self,
        reported: &VmRecord,
        vm: &mut VmRecord,
        notes: &mut Vec<String>,
    ) -> Result<WriteSet, StoreError> {
        let project = vm.project_id;
        let networks = self.networks(project).await?;
        self.adopt_primary_port(reported, vm, notes).await?;

        let groups = self.adopt_secondary_ports(vm, notes).await?;

        // `released` leaves out the retained claims, so those are written again for the adopting project.
        let retained = vm.additional_claims();
        let mut released = reported.additional_claims();
        released.retain(|key, _| !retained.contains_key(key));
        let mut write_set = self.claim_updates(vm.id, &released, &retained).await?;
        write_set
            .guards
            .push(unchanged(&keys::networks(project), networks.revision));
        write_set.guards.extend(groups_exist_guards(project, &groups));
        Ok(write_set)
    }

    /// Keeps each secondary NIC whose network, addresses and security groups are available. Returns the
    /// security groups of those NICs.
    async fn adopt_secondary_ports(
        &self,
        vm: &mut VmRecord,
        notes: &mut Vec<String>,
    ) -> Result<BTreeSet<Name>, StoreError> {
        let project = vm.project_id;
        let mut groups: BTreeSet<Name> = BTreeSet::new();
        for mut port in std::mem::take(&mut vm.nics.secondary) {
            let project_network = self
                .network_of(project, &port)
                .await?
                .filter(|project_network| Some(project_network.number) == port.network_number());
            let has_same_network = match (&project_network, &port.network) {
                (Some(current), Some(former)) => current.subnet == former.subnet || port.bridge().is_some(),
                (None, None) => true,
                _ => false,
            };
            let mut is_usable = has_same_network
                && port.network_number() != vm.network_number()
                && self.can_claim_port(vm, &port).await?;
            for name in &port.security_groups {
                is_usable &= self.security_group(project, name).await?.is_some();
            }
            if is_usable {
                port.network = project_network;
                groups.extend(port.security_groups.iter().cloned());
                vm.nics.secondary.push(port);
            } else {
                notes.push(format!(
                    "NIC {} ({}) was removed, because its network, \
                     security groups or addresses are not available",
                    port.index, port.address
                ));
            }
        }
        Ok(groups)
    }

    /// Removes the chosen addresses of NIC 0 if the VM cannot keep them.
    async fn adopt_primary_port(
        &self,
        reported: &VmRecord,
        vm: &mut VmRecord,
        notes: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        let has_same_address = vm.network_number() == reported.network_number()
            && vm.placement.address == reported.placement.address;
        // A bridged port needs its MAC address even if its network has changed.
        let is_bridged = vm.primary_port().bridge().is_some();
        let keeps_options =
            (has_same_address || is_bridged) && self.can_claim_port(vm, &vm.primary_port()).await?;
        if !keeps_options {
            let primary = &mut vm.nics.primary;
            if let Some(address) = primary.bridged.static_ipv6.take() {
                notes.push(format!("NIC 0 lost its address {address}"));
            }
            if primary.mac.is_some() || !primary.allowed.is_empty() {
                primary.allowed.clear();
                notes.push("NIC 0 lost its chosen MAC address and its allowed addresses".to_owned());
                // This restarts the guest with the changed NIC.
                vm.boot_generation = vm.generation;
            }
            vm.nics.primary.mac = is_bridged.then(|| MacAddress::bridged(rand::random()));
        }
        Ok(())
    }

    /// Looks up a port's network in the project's current networks: by number and subnet, or else by name.
    pub async fn network_of(
        &self,
        project: hearth_types::ProjectId,
        port: &Port,
    ) -> Result<Option<VmNetwork>, StoreError> {
        let Some(reported) = &port.network else {
            return Ok(None);
        };
        if port.bridge().is_some() {
            let bridges = self.bridges().await?.value.networks;
            return Ok(bridges
                .get(&reported.name)
                .filter(|bridge| bridge.is_offered_to(project))
                .map(|bridge| bridge.to_vm_network(&reported.name)));
        }
        let networks = self.networks(project).await?.value.networks;
        let same_network = networks
            .iter()
            .find(|(_, network)| network.number == reported.number && network.subnet == reported.subnet);
        Ok(same_network
            .or_else(|| networks.get_key_value(&reported.name))
            .map(|(name, network)| network.to_vm_network(name)))
    }

    /// Whether none of a port's claims conflicts with another VM's.
    pub async fn can_claim_port(&self, vm: &VmRecord, port: &Port) -> Result<bool, StoreError> {
        let claims = claims_of(vm.project_id, vm.id, std::slice::from_ref(port));
        Ok(self.claim_changes(vm.id, &Claims::new(), &claims).await?.is_ok())
    }
}
