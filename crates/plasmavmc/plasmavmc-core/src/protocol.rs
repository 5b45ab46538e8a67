//! Names and numbers of IP protocols, as IANA assigns them.

pub(crate) const ICMP: u8 = 1;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const ICMPV6: u8 = 58;
pub(crate) const SCTP: u8 = 132;

/// Protocol names. If a number has several, the first is used for display.
const NAMES: [(&str, u8); 23] = [
    ("icmp", ICMP),
    ("igmp", 2),
    ("ipip", 4),
    ("tcp", TCP),
    ("egp", 8),
    ("udp", UDP),
    ("dccp", 33),
    ("ipv6-encap", 41),
    ("rsvp", 46),
    ("gre", 47),
    ("esp", 50),
    ("ah", 51),
    ("icmpv6", ICMPV6),
    ("icmp6", ICMPV6),
    ("ipv6-icmp", ICMPV6),
    ("eigrp", 88),
    ("ospf", 89),
    ("pim", 103),
    ("vrrp", 112),
    ("carp", 112),
    ("l2tp", 115),
    ("sctp", SCTP),
    ("udplite", 136),
];

/// IPv6 extension headers. Rules match the protocol that follows them.
const EXTENSION_HEADERS: [u8; 4] = [0, 43, 44, 60];

/// Numbers that, on their own, are far more likely to be a port without its protocol than a protocol number.
const COMMON_PORTS: [u8; 19] = [
    20, 21, 22, 23, 25, 53, 67, 68, 69, 80, 81, 110, 111, 123, 135, 139, 143, 161, 179,
];

pub(crate) fn by_name(name: &str) -> Option<u8> {
    let entry = NAMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
    entry.map(|(_, number)| *number)
}

pub(crate) fn name_of(number: u8) -> Option<&'static str> {
    let entry = NAMES.iter().find(|(_, known)| *known == number);
    entry.map(|(name, _)| *name)
}

/// Parses the number in `proto:NUMBER`.
pub(crate) fn by_number(text: &str) -> Option<u8> {
    let number = text.trim().parse().ok();
    number.filter(|number| !EXTENSION_HEADERS.contains(number))
}

/// Parses a protocol number without the `proto:` prefix, rejecting common port numbers.
pub(crate) fn by_bare_number(text: &str) -> Option<u8> {
    by_number(text).filter(|number| !COMMON_PORTS.contains(number))
}
