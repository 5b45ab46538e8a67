//! Converts a VM's network ports to NICs of the agent protocol, in which 0 or an empty string means "not set".

use plasmavmc_client::agent::{self, Nic};
use plasmavmc_core::NetworkMode;
use plasmavmc_store::records::{Port, VmNetwork, VmRecord};

use crate::config::PlasmaConfig;
use crate::firewall::group_ids;

/// Builds the agent's description of one port.
///
/// A port belongs to a project's private network, to a bridged network (a LAN), or else to the network that
/// all projects share.
///
/// On routed networks the gateway is also the resolver (the agent relays queries to FlashDNS). In QEMU's
/// user-mode network the hypervisor assigns the guest's addresses, so the gateway and resolvers stay empty.
pub(super) fn nic(vm: &VmRecord, port: &Port, config: &PlasmaConfig) -> Nic {
    let is_routed = vm.placement.network_mode == NetworkMode::Routed;
    // This is `None` for the shared network.
    let named_network = port.network.as_ref();
    let subnet = match named_network {
        Some(network) => network.subnet,
        None if is_routed => config.routed_network,
        None => config.user_network,
    };
    let gateway = named_network
        .map_or(subnet.gateway(), VmNetwork::gateway)
        .to_string();
    let options = &port.options;
    let allowed = options.allowed.iter().map(|allowed| agent::AllowedAddress {
        range: allowed.range.to_string(),
        mac: allowed.mac.map(String::from).unwrap_or_default(),
    });
    let secondary_ranges = named_network
        .iter()
        .flat_map(|network| &network.options.secondary_ranges);
    Nic {
        mac: port.mac().to_string(),
        address: port.address.to_string(),
        prefix_length: subnet.prefix_length().into(),
        resolvers: if is_routed {
            vec![gateway.clone()]
        } else {
            Vec::new()
        },
        gateway: if is_routed { gateway } else { String::new() },
        search_domain: format!("{}.{}", vm.project, config.domain),
        network: port.network_number().unwrap_or(0).into(),
        bridged_network: match named_network {
            Some(network) if port.bridge().is_some() => network.name.to_string(),
            _ => String::new(),
        },
        index: port.index.into(),
        serial: options.serial,
        static_ipv4: options.bridged.static_ipv4,
        static_ipv6: options
            .bridged
            .static_ipv6
            .map(|address| address.to_string())
            .unwrap_or_default(),
        trunk_vlans: options
            .bridged
            .trunk_vlans
            .iter()
            .copied()
            .map(u32::from)
            .collect(),
        unfiltered: options.bridged.unfiltered,
        // The primary NIC's security groups are sent in the VM's spec instead.
        security_groups: if port.index == 0 {
            Vec::new()
        } else {
            group_ids(vm.project_id, &port.security_groups)
        },
        allowed_addresses: allowed.collect(),
        mtu: options.mtu.unwrap_or(0).into(),
        network_mtu: named_network
            .and_then(|network| network.options.mtu)
            .unwrap_or(0)
            .into(),
        secondary_ranges: secondary_ranges.map(ToString::to_string).collect(),
        ingress_bits_per_second: options.ingress_bits_per_second.unwrap_or(0),
        egress_bits_per_second: options.egress_bits_per_second.unwrap_or(0),
        ipv6_address: options
            .ipv6
            .map(|address| address.to_string())
            .unwrap_or_default(),
    }
}
