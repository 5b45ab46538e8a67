//! The IPv6 rules of a guest's nftables chains.
//!
//! ICMPv6 is protocol 58. Its types 133 and 134 are router solicitations and advertisements, and 135 and 136
//! are neighbor solicitations and advertisements. DHCPv6 servers use UDP port 547, and clients 546.
//! `@th,OFFSET,LENGTH` reads bits of the transport header.

use std::net::Ipv6Addr;

use plasmavmc_core::Subnet6;
use plasmavmc_core::trace::FOREIGN_METADATA;

use super::settings::ROUTER;
use crate::net::layout::SHARED_NETWORK;
use crate::net::private_network;

/// The inputs of a dual-stack guest's IPv6 rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::net) struct Rules6 {
    pub(in crate::net) address: Ipv6Addr,
    /// The ports on which the guest's DNS relay listens; port 53 is redirected to them.
    pub(super) dns_udp_port: u16,
    pub(super) dns_tcp_port: u16,
}

/// Rules for the traffic that the host accepts from a guest, besides replies and DNS: pings, neighbor
/// discovery and DHCPv6. The last rule drops multicast listener reports, which need no answer.
pub(in crate::net) const GUEST_INPUT_RULES: &str = "\
    meta nfproto ipv6 icmpv6 type echo-request accept\n\
    meta nfproto ipv6 icmpv6 type 133-136 accept\n\
    ip6 daddr ff02::1:2 udp dport 547 accept\n\
    ip6 daddr ff02::/16 meta l4proto 58 drop\n";

/// Rules for the traffic that a guest receives from its node regardless of its security groups. Forwarded
/// packets cannot match, because they have a lower hop limit and no link-local source.
pub(in crate::net) const INGRESS_EXEMPTIONS: &str = "\
    ip6 hoplimit 255 icmpv6 type 134-136 accept\n\
    ip6 saddr fe80::1 udp sport 547 udp dport 546 accept\n\
    ip6 daddr ff02::/16 meta l4proto 58 drop\n";

/// Rules for the traffic that the host accepts from a tunnel.
pub(in crate::net) const TUNNEL_INPUT_RULES: &str = "ip6 hoplimit 255 icmpv6 type 135-136 accept\n";

impl Rules6 {
    pub(in crate::net) const fn subnet(&self) -> Subnet6 {
        Subnet6::of(self.address)
    }

    /// Returns the anti-spoofing rules for every IPv6 packet from the guest. The kernel has already
    /// reassembled fragments at this point, and nftables finds the protocol behind any extension headers.
    ///
    /// `network` is the network that all projects share, or a private one. Each drop is counted by tap and
    /// reason.
    pub(in crate::net) fn anti_spoofing_rules(&self, tap: &str, macs: &[[u8; 6]], network: u16) -> String {
        let address = self.address;
        let subnet = self.subnet();
        let gateway = subnet.gateway();
        let is_private = network != SHARED_NETWORK;

        // A guest may not use routing headers or fragments, pose as a router or DHCP server, or reach the
        // metadata service of a public cloud in which the host itself runs.
        let [ec2, gce] = FOREIGN_METADATA;
        let forbidden_traffic = format!(
            "exthdr rt exists counter name {tap}_ipv6 drop\n\
             exthdr frag exists counter name {tap}_ipv6 drop\n\
             icmpv6 type nd-router-advert counter name {tap}_router_advert drop\n\
             icmpv6 type nd-redirect counter name {tap}_router_advert drop\n\
             udp sport 547 counter name {tap}_dhcp_server drop\n\
             ip6 daddr {ec2} counter name {tap}_metadata drop\n\
             ip6 daddr {gce} counter name {tap}_metadata drop\n"
        );

        // Neighbor discovery may claim only the guest's own address, a link-local address other than the
        // router's, and the guest's own MAC addresses. nft 1.0.6 has no names for these fields:
        // - bits 64 to 191 are the target address
        // - bits 192 to 199 are the type of the first option, where 1 and 2 mean a MAC address
        // - bits 208 to 255 are that MAC address
        let address_bits = address.to_bits();
        let router_bits = ROUTER.to_bits();
        let has_foreign_mac: String = macs
            .iter()
            .map(|mac| format!("@th,208,48 != 0x{} ", hex::encode(mac)))
            .collect();
        let forged_claims = format!(
            "icmpv6 type 133-136 ip6 saddr != :: ip6 saddr != fe80::/64 ip6 saddr != {address} \
                 counter name {tap}_ndp drop\n\
             icmpv6 type nd-neighbor-advert @th,64,128 != {address_bits:#x} @th,64,64 != 0xfe80000000000000 \
                 counter name {tap}_ndp drop\n\
             icmpv6 type nd-neighbor-advert @th,64,128 {router_bits:#x} counter name {tap}_ndp drop\n\
             icmpv6 type 135-136 @th,192,8 1-2 {has_foreign_mac}counter name {tap}_ndp drop\n\
             ip6 saddr {ROUTER} counter name {tap}_source drop\n"
        );

        // The packets of a private network get the mark that selects its routing table.
        let on_link_ranges = [subnet.to_string(), "fe80::/64".to_owned(), "ff02::/16".to_owned()];
        let mark_rules = if is_private {
            private_network::mark_and_zone_rules(network, "ip6", &on_link_ranges)
        } else {
            String::new()
        };

        // Solicitations for the subnet are redirected to `ff02::1`, where the agent answers them. The shared
        // network's gateway (`::1` in the subnet) is exempt, because the kernel answers for it.
        let prefix = address_bits >> 64;
        let unless_gateway = if is_private { "" } else { "@th,128,64 != 1 " };
        let solicitation_redirect = format!(
            "icmpv6 type nd-neighbor-solicit ip6 saddr != :: @th,64,64 {prefix:#x} {unless_gateway}\
                 ip6 daddr set ff02::1 accept\n"
        );

        // Unspecified and link-local sources may reach only multicast groups and this node. Every other
        // packet must come from the guest's address.
        let source_checks = format!(
            "ip6 saddr :: ip6 daddr ff02::/16 accept\n\
             ip6 saddr fe80::/64 ip6 daddr ff02::/16 accept\n\
             ip6 saddr fe80::/64 ip6 daddr {ROUTER} accept\n\
             ip6 saddr fe80::/64 ip6 daddr {gateway} icmpv6 type 135-136 accept\n\
             ip6 saddr != {address} counter name {tap}_source drop\n"
        );

        [
            forbidden_traffic,
            forged_claims,
            mark_rules,
            solicitation_redirect,
            source_checks,
        ]
        .concat()
    }

    /// Returns the rules that redirect the guest's DNS queries to its relay.
    pub(in crate::net) fn dns_redirect_rules(&self) -> String {
        let gateway = self.subnet().gateway();
        [("udp", self.dns_udp_port), ("tcp", self.dns_tcp_port)]
            .map(|(protocol, port)| {
                format!("ip6 daddr {gateway} {protocol} dport 53 dnat ip6 to [{gateway}]:{port}\n")
            })
            .concat()
    }
}
