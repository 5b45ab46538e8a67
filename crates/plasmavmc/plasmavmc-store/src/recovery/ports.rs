//! Rebuilds an orphaned VM's NICs from its assignment, and adapts them to the project that adopts the VM.
//!
//! An *orphan* exists on a node but has no record. Its *assignment* is the desired state that the node last
//! received, in which 0 or an empty string means "not set". A *port* is the stored form of a NIC. A *claim*
//! is a key that reserves one of a port's addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use hearth_types::Name;
use plasmavmc_client::agent::Nic;
use plasmavmc_core::bridged_port::BridgedOptions;
use plasmavmc_core::nic::{AllowedAddress, MacAddress};
use plasmavmc_core::{DEFAULT_GROUP, Network};

use crate::network::port_claims::{Claims, claims_of};
use crate::network::security::groups_exist_guards;
use crate::records::{NetworkOptions, Port, PortOptions, VmBridge, VmNetwork, VmRecord};
use crate::{Store, StoreError, WriteSet, keys, unchanged};

/// The network number with which an assignment denotes the network that all projects share.
const SHARED_NETWORK: u32 = 0;

/// Rebuilds a port from an assignment's NIC; the inverse of `plasmavmc_hub::ports::nic`. `groups` are the IDs
/// of its security groups. Returns `None` if a field is malformed.
pub fn port_from_nic(nic: &Nic, groups: &[String]) -> Option<Port> {
    let address: Ipv4Addr = nic.address.parse().ok()?;
    let network = if nic.network == SHARED_NETWORK {
        None
    } else {
        Some(network_from_nic(nic, address)?)
    };
    Some(Port {
        index: nic.index.try_into().ok()?,
        network,
        address,
        security_groups: group_names(groups)?,
        options: options_from_nic(nic)?,
    })
}

/// Extracts the names from security group IDs, which have the form `PROJECT_ID/NAME`.
fn group_names(ids: &[String]) -> Option<BTreeSet<Name>> {
    let names: Vec<&str> = ids
        .iter()
        .filter_map(|id| id.split_once('/'))
        .map(|(_, name)| name)
        .collect();
    // A port that has only the default group stores an empty set.
    if names.iter().all(|name| *name == DEFAULT_GROUP) {
        return Some(BTreeSet::new());
    }
    names.into_iter().map(|name| name.parse::<Name>().ok()).collect()
}

fn options_from_nic(nic: &Nic) -> Option<PortOptions> {
    let mac: MacAddress = nic.mac.parse().ok()?;
    // The MAC address that is derived from the IP address is not stored.
    let is_derived = mac == MacAddress::derived(nic.address.parse().ok()?);
    let chosen_mac = (!is_derived).then_some(mac);

    let mut allowed = Vec::new();
    for entry in &nic.allowed_addresses {
        allowed.push(AllowedAddress {
            range: entry.range.parse().ok()?,
            mac: entry.mac.parse().ok(),
        });
    }
    Some(PortOptions {
        serial: nic.serial,
        mac: chosen_mac,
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
        allowed,
        mtu: optional_mtu(nic.mtu),
        ingress_bits_per_second: optional_rate(nic.ingress_bits_per_second),
        egress_bits_per_second: optional_rate(nic.egress_bits_per_second),
    })
}

fn optional_mtu(mtu: u32) -> Option<u16> {
    u16::try_from(mtu).ok().filter(|mtu| *mtu > 0)
}

fn optional_rate(bits_per_second: u64) -> Option<u64> {
    (bits_per_second > 0).then_some(bits_per_second)
}

/// Rebuilds a NIC's network. An assignment does not name a private network, so such a network gets a
/// generated name.
fn network_from_nic(nic: &Nic, address: Ipv4Addr) -> Option<VmNetwork> {
    let is_bridged = !nic.bridged_network.is_empty();
    let name: Name = if is_bridged {
        nic.bridged_network.parse().ok()?
    } else {
        format!("network-{}", nic.network).parse().ok()?
    };

    let host_bits = u32::BITS.checked_sub(nic.prefix_length)?;
    let mask = u32::MAX.checked_shl(host_bits)?;
    let base = Ipv4Addr::from_bits(address.to_bits() & mask);
    let ranges = nic.secondary_ranges.iter().map(|range| range.parse().ok());
    let subnet: Network = format!("{base}/{}", nic.prefix_length).parse().ok()?;
    let gateway = nic.gateway.parse().ok();
    Some(VmNetwork {
        name,
        number: nic.network.try_into().ok()?,
        subnet,
        options: NetworkOptions {
            gateway: gateway.filter(|gateway| *gateway != subnet.gateway()),
            ipv6: nic.ipv6_address.parse().ok().map(plasmavmc_core::Subnet6::of),
            mtu: optional_mtu(nic.network_mtu),
            bridge: is_bridged.then(VmBridge::default),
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

        // `claim_updates` skips a claim that is the same in both of its arguments. The retained claims are
        // left out of `released`, so that they are written again for the adopting project.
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
            // The running guest keeps its NIC, so the network must still have the same number and subnet. The
            // subnet of a bridged network is that of the LAN, and is not compared.
            let project_network = self
                .network_of(project, &port)
                .await?
                .filter(|project_network| Some(project_network.number) == port.network_number());
            let has_same_network = match (&project_network, &port.network) {
                (Some(current), Some(former)) => {
                    current.subnet.includes(former.subnet) || port.bridge().is_some()
                }
                // The shared network always exists.
                (None, None) => true,
                _ => false,
            };
            let mut is_usable = has_same_network && self.can_claim_port(vm, &port).await?;
            for name in &port.security_groups {
                if self.security_group(project, name).await?.is_none() {
                    is_usable = false;
                }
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
        // A bridged port has no derived MAC address, so it keeps its own even if its network has changed.
        let is_bridged = vm.primary_port().bridge().is_some();
        let keeps_options =
            (has_same_address || is_bridged) && self.can_claim_port(vm, &vm.primary_port()).await?;
        if keeps_options {
            return Ok(());
        }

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
        // A bridged port gets a random MAC address. Any other port derives one from its IP address.
        vm.nics.primary.mac = is_bridged.then(|| MacAddress::bridged(rand::random()));
        Ok(())
    }

    /// Looks up a port's network among those that the project may use now. A bridged network is found by
    /// name, and a private one by number and subnet, or else by name. Returns `None` if there is no such
    /// network, and for a port in the shared network.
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
        let same_network = networks.iter().find(|(_, network)| {
            network.number == reported.number && network.subnet.includes(reported.subnet)
        });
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
