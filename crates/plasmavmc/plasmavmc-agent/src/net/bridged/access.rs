//! The effective permissions of a bridged port, which connects a guest's NIC to a LAN. A NIC requests
//! options, such as static addresses or VLANs, and gets only those that an administrator has granted on its
//! network.
//!
//! The node computes the permissions, so revoking a grant takes effect immediately, and a copy of a VM cannot
//! carry a grant with it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use plasmavmc_core::bridged_port::{Ipv6Prefix, interface_id};

use super::networks::Network;
use super::rules::Port;

/// The names of a packet's headers in nftables' raw payload syntax.
const NETWORK_HEADER: &str = "nh";
const TRANSPORT_HEADER: &str = "th";
/// Bit offset of the source address in an IPv6 header.
const SOURCE_ADDRESS_BIT: u32 = 64;
/// Bit offset of the target address in a neighbor advertisement.
const TARGET_ADDRESS_BIT: u32 = 64;
/// Length of each half of an IPv6 address: the prefix, and the interface identifier after it.
const HALF_ADDRESS_BITS: u32 = 64;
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
    /// The granted static address, if any.
    static_address: Option<Ipv6Addr>,
}

impl Access {
    /// Computes a port's permissions. Nothing is granted if the network is unknown, as it may be after a
    /// restore of the control plane.
    pub(super) fn of(port: &Port, network: Option<&Network>) -> Self {
        let grants = network.map(|network| network.grants.clone()).unwrap_or_default();
        let is_trusted = network.is_some_and(|network| network.trusted_macs.contains(&port.mac));
        let requested = port.options.clone().unwrap_or_default();

        // The network's administrator grants the ranges from which a port may choose addresses. A grant is
        // needed only where the LAN's DHCP server assigns the addresses, not where the control plane does.
        let may_choose = |address: Ipv4Addr| !port.lan_dhcp || grants.is_static(address.into());
        let mut access = Self::default();
        for range in &port.allowed {
            if may_choose(range.net().addr()) {
                access.sources.push(range.to_string());
            }
        }

        // `port.address` is the address that the control plane knows. If the NIC requests it as a static
        // address, the rule above applies. Otherwise it is valid only until the port has a lease.
        let may_use_assigned = if requested.static_ipv4 {
            may_choose(port.address)
        } else {
            port.lease.is_none()
        };
        if may_use_assigned && !port.address.is_unspecified() {
            access.sources.push(port.address.to_string());
        }
        if let Some(lease) = port.lease
            && !lease.is_revoked()
        {
            access.sources.push(lease.address.to_string());
        }

        // Only a port that the network trusts may turn off the filters or carry VLAN tags.
        if is_trusted {
            access.is_unfiltered = requested.unfiltered;
            access.trunk_vlans = requested
                .trunk_vlans
                .intersection(&grants.trunk_vlans)
                .copied()
                .collect();
        }

        // A port without options was created by an older agent. Its devices do not pass IPv6 to the security
        // groups, so the port gets no IPv6.
        let can_filter_ipv6 = port.options.is_some();
        if can_filter_ipv6 && !grants.ipv6_prefixes.is_empty() {
            access.ipv6 = Some(Ipv6Access {
                interface_id: interface_id(port.mac),
                prefixes: grants.ipv6_prefixes.clone(),
                static_address: requested
                    .static_ipv6
                    .filter(|address| grants.is_static((*address).into())),
            });
        }
        access
    }
}

impl Ipv6Access {
    /// Returns rules that apply `verdict` if the address at offset `bit` of `header` belongs to the port.
    /// `header` is [`NETWORK_HEADER`] or [`TRANSPORT_HEADER`].
    fn match_port_address(&self, header: &str, bit: u32, verdict: &str) -> String {
        // `@header,offset,length` is nftables' raw payload syntax, in bits.
        let whole_address = format!("@{header},{bit},128");
        let upper_half = format!("@{header},{bit},{HALF_ADDRESS_BITS}");
        let lower_half = format!("@{header},{},{HALF_ADDRESS_BITS}", bit + HALF_ADDRESS_BITS);
        let has_interface_id = format!("{lower_half} {:#x}", self.interface_id);

        // The port owns its link-local address, its SLAAC addresses and its static address.
        let mut rules = format!("{upper_half} {LINK_LOCAL_PREFIX:#x} {has_interface_id} {verdict}\n");
        for net in self.prefixes.iter().map(|prefix| prefix.net()) {
            let mask = net.netmask().to_bits() >> HALF_ADDRESS_BITS;
            let prefix = net.network().to_bits() >> HALF_ADDRESS_BITS;
            rules += &format!("{upper_half} & {mask:#x} == {prefix:#x} {has_interface_id} {verdict}\n");
        }
        if let Some(address) = self.static_address {
            rules += &format!("{whole_address} {:#x} {verdict}\n", address.to_bits());
        }
        rules
    }

    /// Returns the chain `TAP_from6`, which sees every IPv6 frame from the guest. Frames may be fragments, so
    /// it checks only the source address.
    ///
    /// ICMPv6 (protocol 58) may also come from `::`, which duplicate address detection uses.
    pub(super) fn frame_chain(&self, tap: &str) -> String {
        let accept_own_source = self.match_port_address(NETWORK_HEADER, SOURCE_ADDRESS_BIT, "accept");
        format!(
            "chain {tap}_from6 {{\n\
             {accept_own_source}\
             ip6 saddr :: ip6 daddr ff02::/16 meta l4proto 58 accept\n\
             counter name {tap}_source drop\n\
             }}\n"
        )
    }

    /// Returns the chain `TAP_sends6` for the guest's reassembled packets. It keeps the guest from acting as
    /// a router and from advertising addresses other than its own.
    pub(super) fn packet_chains(&self, tap: &str) -> String {
        let drop = format!("counter name {tap}_egress drop");
        let accept_own_target =
            self.match_port_address(TRANSPORT_HEADER, TARGET_ADDRESS_BIT, "ip6 hoplimit 255 accept");
        let [ec2_metadata, gce_metadata] = plasmavmc_core::trace::FOREIGN_METADATA;
        // The rules of `TAP_sends6`, in order:
        // 1. Drop routing headers, fragments, and the messages that only a router sends.
        // 2. Drop DHCPv6 server traffic (from port 547, or to port 546), and anything for the DHCPv4 port 67.
        // 3. Drop packets for the metadata addresses of other clouds.
        // 4. Check the target of a neighbor advertisement in `TAP_advertises`.
        // 5. Accept neighbor discovery (ICMPv6 types 133-135) and multicast membership (131, 132 and 143).
        // 6. Drop any other packet from `::`.
        // 7. Of the DHCPv6 requests, accept only Information-request: `@th,64,8` is the type, and must be 11.
        format!(
            "chain {tap}_advertises {{\n\
             {accept_own_target}\
             {drop}\n\
             }}\n\
             chain {tap}_sends6 {{\n\
             exthdr rt exists {drop}\n\
             exthdr frag exists {drop}\n\
             icmpv6 type nd-router-advert {drop}\n\
             icmpv6 type nd-redirect {drop}\n\
             icmpv6 type mld-listener-query {drop}\n\
             udp sport 547 counter name {tap}_dhcp_server drop\n\
             udp dport 546 counter name {tap}_dhcp_server drop\n\
             udp dport 67 {drop}\n\
             ip6 daddr {ec2_metadata} counter name {tap}_metadata drop\n\
             ip6 daddr {gce_metadata} counter name {tap}_metadata drop\n\
             icmpv6 type nd-neighbor-advert goto {tap}_advertises\n\
             ip6 hoplimit 255 icmpv6 type 133-135 accept\n\
             ip6 daddr ff00::/8 icmpv6 type 131-132 accept\n\
             ip6 daddr ff02::16 icmpv6 type 143 accept\n\
             ip6 saddr :: {drop}\n\
             ip6 daddr ff02::1:2 udp dport 547 @th,64,8 11 accept\n\
             udp dport 547 counter name {tap}_dhcp_client drop\n\
             }}\n"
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

        // An unknown network grants nothing.
        let unknown = Access::of(&port, None);
        assert!(!unknown.is_unfiltered);
        assert!(unknown.trunk_vlans.is_empty());
        assert!(unknown.sources.is_empty());
        assert!(unknown.ipv6.is_none());

        // The network trusts another MAC address, so the port gets only its IPv4 addresses in the granted
        // range.
        let untrusted = Access::of(&port, Some(&network));
        assert!(!untrusted.is_unfiltered);
        assert!(untrusted.trunk_vlans.is_empty());
        assert_eq!(untrusted.sources, ["192.0.2.12", "192.0.2.11"]);
        assert!(untrusted.ipv6.unwrap().static_address.is_none());

        // A trusted port also gets the VLANs that are both requested and granted.
        network.trusted_macs.insert(port.mac);
        network
            .grants
            .static_ranges
            .insert("2001:db8::10".parse().unwrap());
        let trusted = Access::of(&port, Some(&network));
        assert!(trusted.is_unfiltered);
        assert_eq!(trusted.trunk_vlans, BTreeSet::from([10]));
        assert!(trusted.ipv6.unwrap().static_address.is_some());

        // A port of an older agent has requested nothing.
        port.options = None;
        let plain = Access::of(&port, Some(&network));
        assert!(!plain.is_unfiltered);
        assert!(plain.trunk_vlans.is_empty());
        assert!(plain.ipv6.is_none());
    }
}
