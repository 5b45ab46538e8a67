//! The effective permissions of a bridged port, beyond sending IPv4 from its assigned address: the options
//! that its NIC requests, limited to what its network currently grants.
//!
//! The node computes them, so revoking a grant takes effect immediately, and a copy of a VM cannot carry a
//! grant with it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use plasmavmc_core::bridged_port::{Ipv6Prefix, interface_id};

use super::networks::Network;
use super::rules::Port;

/// Bit offset of the source address in an IPv6 header.
const SOURCE_ADDRESS_BIT: u32 = 64;
/// Bit offset of the target address in a neighbor advertisement.
const TARGET_ADDRESS_BIT: u32 = 64;
/// The upper half of an address in `fe80::/64`.
const LINK_LOCAL_PREFIX: u128 = 0xfe80 << 48;

#[derive(Debug, Default)]
pub(super) struct Access {
    pub(super) is_unfiltered: bool,
    pub(super) trunk_vlans: BTreeSet<u16>,
    /// The IPv4 addresses and ranges that the port may use as its source.
    pub(super) sources: Vec<String>,
    pub(super) ipv6: Option<Ipv6Access>,
}

#[derive(Debug)]
pub(super) struct Ipv6Access {
    /// The low 64 bits of the port's link-local address, and of its SLAAC addresses in `prefixes`.
    interface_id: u64,
    prefixes: BTreeSet<Ipv6Prefix>,
    address: Option<Ipv6Addr>,
}

impl Access {
    /// Computes a port's permissions. Nothing is granted if the network is unknown, as it may be after a
    /// restore of the control plane.
    pub(super) fn of(port: &Port, network: Option<&Network>) -> Self {
        let grants = network.map(|network| network.grants.clone()).unwrap_or_default();
        let is_trusted = network.is_some_and(|network| network.trusted_macs.contains(&port.mac));
        let requested = port.options.clone().unwrap_or_default();
        let is_granted = |address: &Ipv4Addr| !port.lan_dhcp || grants.is_static((*address).into());
        let allowed = port
            .allowed
            .iter()
            .filter(|range| is_granted(&range.net().addr()));
        let mut access = Self {
            sources: allowed.map(ToString::to_string).collect(),
            ..Self::default()
        };

        // A static address needs a grant. Any other assigned address is valid only until the port has a
        // lease.
        let may_use_assigned = if requested.static_ipv4 {
            is_granted(&port.address)
        } else {
            port.lease.is_none()
        };
        if may_use_assigned && !port.address.is_unspecified() {
            access.sources.push(port.address.to_string());
        }
        if let Some(lease) = port.lease
            && !lease.address.is_unspecified()
        {
            access.sources.push(lease.address.to_string());
        }

        if is_trusted {
            access.is_unfiltered = requested.unfiltered;
            access.trunk_vlans = requested
                .trunk_vlans
                .intersection(&grants.trunk_vlans)
                .copied()
                .collect();
        }

        // A port without options was created by an older agent, so its bridge does not filter IPv6.
        if port.options.is_some() && !grants.ipv6_prefixes.is_empty() {
            access.ipv6 = Some(Ipv6Access {
                interface_id: interface_id(port.mac),
                prefixes: grants.ipv6_prefixes.clone(),
                address: requested
                    .static_ipv6
                    .filter(|address| grants.is_static((*address).into())),
            });
        }
        access
    }
}

impl Ipv6Access {
    /// Returns rules that apply `verdict` if the address at offset `bit` of `header` belongs to the port.
    fn match_port_address(&self, header: &str, bit: u32, verdict: &str) -> String {
        // `@header,offset,length` is nftables' raw payload syntax, in bits.
        let field_equals =
            |offset: u32, length: u8, value: u128| format!("@{header},{},{length} {value:#x}", bit + offset);
        // `nh` is the network header and `th` the transport header.
        let id = field_equals(64, 64, self.interface_id.into());
        let mut matches = vec![format!("{} {id}", field_equals(0, 64, LINK_LOCAL_PREFIX))];
        for net in self.prefixes.iter().map(|prefix| prefix.net()) {
            let mask = net.netmask().to_bits() >> 64;
            let prefix = net.network().to_bits() >> 64;
            matches.push(format!("@{header},{bit},64 & {mask:#x} == {prefix:#x} {id}"));
        }
        matches.extend(
            self.address
                .map(|address| field_equals(0, 128, address.to_bits())),
        );
        Vec::from_iter(matches.iter().map(|condition| format!("{condition} {verdict}\n"))).concat()
    }

    /// Returns the chain `TAP_from6`, which sees every IPv6 frame from the guest. Frames may be fragments, so
    /// it checks only the source address.
    /// ICMPv6 (protocol 58) may also come from `::`, which duplicate address detection uses.
    pub(super) fn frame_chain(&self, tap: &str) -> String {
        format!(
            "chain {tap}_from6 {{\n{}ip6 saddr :: ip6 daddr ff02::/16 meta l4proto 58 accept\ncounter name {tap}_source drop\n}}\n",
            self.match_port_address("nh", SOURCE_ADDRESS_BIT, "accept")
        )
    }

    /// Returns the chain `TAP_sends6` for the guest's reassembled packets. It keeps the guest from acting as
    /// a router and from advertising addresses other than its own.
    pub(super) fn packet_chains(&self, tap: &str) -> String {
        // ICMPv6 types 133-135 are neighbor discovery; 131, 132 and 143 report multicast membership. DHCPv6
        // uses port 546 (client) and 547 (server). Only its message type 11, Information-request, is allowed.
        let drop = format!("counter name {tap}_egress drop");
        let [ec2, gce] = plasmavmc_core::trace::FOREIGN_METADATA;
        format!(
            "chain {tap}_advertises {{\n{}{drop}\n}}\n\
             chain {tap}_sends6 {{\n\
             exthdr rt exists {drop}\nexthdr frag exists {drop}\n\
             icmpv6 type nd-router-advert {drop}\nicmpv6 type nd-redirect {drop}\nicmpv6 type mld-listener-query {drop}\n\
             udp sport 547 counter name {tap}_dhcp_server drop\nudp dport 546 counter name {tap}_dhcp_server drop\n\
             udp dport 67 {drop}\n\
             ip6 daddr {ec2} counter name {tap}_metadata drop\nip6 daddr {gce} counter name {tap}_metadata drop\n\
             icmpv6 type nd-neighbor-advert goto {tap}_advertises\n\
             ip6 hoplimit 255 icmpv6 type 133-135 accept\n\
             ip6 daddr ff00::/8 icmpv6 type 131-132 accept\nip6 daddr ff02::16 icmpv6 type 143 accept\n\
             ip6 saddr :: {drop}\n\
             ip6 daddr ff02::1:2 udp dport 547 @th,64,8 11 accept\n\
             udp dport 547 counter name {tap}_dhcp_client drop\n}}\n",
            self.match_port_address("th", TARGET_ADDRESS_BIT, "ip6 hoplimit 255 accept")
        )
    }
}

/// Rules for the traffic that a guest with IPv6 receives regardless of its security groups: neighbor
/// discovery, multicast queries and stateless DHCPv6.
pub(super) const IPV6_INGRESS_EXEMPTIONS: &str = "ip6 hoplimit 255 icmpv6 type 134-137 accept\n\
    ip6 saddr fe80::/64 icmpv6 type mld-listener-query accept\n\
    ip6 saddr fe80::/64 udp sport 547 udp dport 546 accept\n";

#[cfg(test)]
mod tests {
    use plasmavmc_core::bridged_port::{BridgedOptions, Grants};

    use super::*;

    #[test]
    fn access_is_limited_to_requested_and_granted_options() {
        let mut port = Port {
            network: 1,
            vlan: None,
            lan_dhcp: true,
            mac: "02:00:00:00:00:09".parse().unwrap(),
            address: Ipv4Addr::new(192, 0, 2, 11),
            lease: None,
            allowed: vec!["192.0.2.12".parse().unwrap(), "192.0.2.13".parse().unwrap()],
            allowed_macs: Vec::new(),
            groups: Vec::new(),
            options: Some(BridgedOptions {
                static_ipv4: true,
                static_ipv6: Some("2001:db8::10".parse().unwrap()),
                trunk_vlans: BTreeSet::from([10, 20]),
                unfiltered: true,
            }),
        };
        let mut network = Network {
            name: "lan".to_owned(),
            generation: 1,
            bridge: "br0".to_owned(),
            uplink: None,
            vlan: None,
            dhcp: None,
            macs: BTreeSet::from([port.mac]),
            grants: Grants {
                static_ranges: BTreeSet::from(["192.0.2.11-192.0.2.12".parse().unwrap()]),
                ipv6_prefixes: BTreeSet::from(["2001:db8::/48".parse().unwrap()]),
                trunk_vlans: BTreeSet::from([10, 30]),
            },
            trusted_macs: BTreeSet::from(["02:00:00:00:00:08".parse().unwrap()]),
        };
        let unknown = Access::of(&port, None);
        assert!(!unknown.is_unfiltered);
        assert!(unknown.trunk_vlans.is_empty());
        assert!(unknown.sources.is_empty());
        assert!(unknown.ipv6.is_none());

        let untrusted = Access::of(&port, Some(&network));
        assert!(!untrusted.is_unfiltered);
        assert!(untrusted.trunk_vlans.is_empty());
        assert_eq!(untrusted.sources, ["192.0.2.12", "192.0.2.11"]);
        assert!(untrusted.ipv6.unwrap().address.is_none());

        network.trusted_macs.insert(port.mac);
        network
            .grants
            .static_ranges
            .insert("2001:db8::10".parse().unwrap());
        let trusted = Access::of(&port, Some(&network));
        assert!(trusted.is_unfiltered);
        assert_eq!(trusted.trunk_vlans, BTreeSet::from([10]));
        assert!(trusted.ipv6.unwrap().address.is_some());

        port.options = None;
        let plain = Access::of(&port, Some(&network));
        assert!(!plain.is_unfiltered);
        assert!(plain.trunk_vlans.is_empty());
        assert!(plain.ipv6.is_none());
    }
}
