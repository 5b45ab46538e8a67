//! Record sets in wire form.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use crate::{dnssec::canonical, limits::MAX_RRSET_BYTES, name};

/// Length of the fields between a record's owner and its RDATA: type, class, TTL and RDATA length.
pub(crate) const RECORD_FIELDS_LEN: usize = 10;
/// Offset of the RDATA length within those fields.
pub(crate) const RDATA_LENGTH_OFFSET: usize = 8;
/// Length of the five 32-bit numbers that end SOA RDATA: serial, refresh, retry, expire and minimum.
pub(crate) const SOA_NUMBERS_LEN: usize = 20;

/// Offset of the host name in MX RDATA, after the preference.
const MX_NAME_OFFSET: usize = 2;
/// Offset of the target in SRV RDATA, after the priority, weight and port.
const SRV_NAME_OFFSET: usize = 6;

// Offsets in RRSIG RDATA (RFC 4034, 3.1).
pub(crate) const RRSIG_ORIGINAL_TTL_OFFSET: usize = 4;
pub(crate) const RRSIG_EXPIRATION_OFFSET: usize = 8;
pub(crate) const RRSIG_INCEPTION_OFFSET: usize = 12;

/// A record type's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Rtype(pub u16);

impl Rtype {
    /// IPv4 address.
    pub const A: Self = Self(1);
    /// Name server.
    pub const NS: Self = Self(2);
    /// Canonical name.
    pub const CNAME: Self = Self(5);
    /// Start of a zone of authority.
    pub const SOA: Self = Self(6);
    /// Pointer from a reverse name to a host name.
    pub const PTR: Self = Self(12);
    /// Mail exchanger.
    pub const MX: Self = Self(15);
    /// Text.
    pub const TXT: Self = Self(16);
    /// IPv6 address.
    pub const AAAA: Self = Self(28);
    /// Service location.
    pub const SRV: Self = Self(33);
    /// Redirection of a subtree (RFC 6672).
    pub const DNAME: Self = Self(39);
    /// EDNS pseudo-record.
    pub const OPT: Self = Self(41);
    /// Delegation signer. It is the only type that the parent zone answers at a zone cut.
    pub const DS: Self = Self(43);
    /// Signature (RFC 4034).
    pub const RRSIG: Self = Self(46);
    /// The next name in the zone, and the types at this name (RFC 4034).
    pub const NSEC: Self = Self(47);
    /// Public key of a zone (RFC 4034).
    pub const DNSKEY: Self = Self(48);
    /// The next hashed name in the zone, and the types at this name (RFC 5155).
    pub const NSEC3: Self = Self(50);
    /// The zone's NSEC3 hash parameters (RFC 5155).
    pub const NSEC3PARAM: Self = Self(51);
    /// The DS record that the parent zone should publish (RFC 7344).
    pub const CDS: Self = Self(59);
    /// The key from which the parent zone should derive a DS record (RFC 7344).
    pub const CDNSKEY: Self = Self(60);
    /// In an NSEC type bitmap: the name does not exist (RFC 9824).
    pub const NXNAME: Self = Self(128);
    /// Incremental transfer.
    pub const IXFR: Self = Self(251);
    /// Full transfer.
    pub const AXFR: Self = Self(252);
    /// Any type.
    pub const ANY: Self = Self(255);
    /// Service binding (RFC 9460).
    pub const SVCB: Self = Self(64);
    /// Service binding for HTTPS (RFC 9460).
    pub const HTTPS: Self = Self(65);
    /// Resolves to the addresses of another name. This is PowerDNS's type code, from the private-use range.
    pub const ALIAS: Self = Self(65_401);

    /// Whether this is a query or meta type, which cannot be stored in a zone: OPT and 128..=255 (RFC 6895,
    /// 3.1).
    #[must_use]
    pub fn is_meta(self) -> bool {
        matches!(self.0, 128..=255) || self == Self::OPT
    }
}

/// All records of one type at one name. They share one TTL (RFC 2181, 5.2).
#[derive(Clone, PartialEq, Eq)]
pub struct RrSet {
    rtype: Rtype,
    ttl_s: u32,
    rdatas: Vec<Box<[u8]>>,
}

/// The reason why records do not form a valid record set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RrSetError {
    #[error("a record set needs at least one record")]
    Empty,
    /// More than one record of type CNAME, DNAME, ALIAS or SOA.
    #[error("a name can have only one record of this type")]
    SingletonType,
    /// A query type (ANY, AXFR) or a type that exists only in messages (OPT, TSIG).
    #[error("records of this type cannot be stored")]
    Type,
    /// Time to live above 2^31 - 1 seconds (RFC 2181, 8).
    #[error("a TTL must not exceed 2147483647 seconds")]
    Ttl,
    /// The RDATA is malformed for its type.
    #[error("the data is invalid for its record type")]
    Data,
    /// The set does not fit into one reply.
    #[error("a record set must not exceed 60000 bytes")]
    TooLarge,
}

impl RrSet {
    /// Creates a validated record set, sorted by RDATA bytes. Of duplicates (see [`same_record`]), the first
    /// is kept.
    pub fn new(rtype: Rtype, ttl_s: u32, mut rdatas: Vec<Box<[u8]>>) -> Result<Self, RrSetError> {
        if rtype.is_meta() || rtype.0 == 0 {
            return Err(RrSetError::Type);
        }
        if ttl_s > i32::MAX.unsigned_abs() {
            return Err(RrSetError::Ttl);
        }
        if rdatas.len() > 1 {
            let mut seen = BTreeSet::new();
            rdatas.retain(|rdata| seen.insert(comparison_key(rtype, rdata)));
            rdatas.sort_unstable();
        }
        if rdatas.is_empty() {
            return Err(RrSetError::Empty);
        }
        if rdatas.len() > 1 && matches!(rtype, Rtype::CNAME | Rtype::DNAME | Rtype::ALIAS | Rtype::SOA) {
            return Err(RrSetError::SingletonType);
        }
        if !rdatas.iter().all(|rdata| is_well_formed(rtype, rdata)) {
            return Err(RrSetError::Data);
        }
        // Each record takes 12 bytes besides its RDATA: name pointer, type, class, TTL and length.
        if rdatas.iter().map(|rdata| rdata.len() + 12).sum::<usize>() > MAX_RRSET_BYTES {
            return Err(RrSetError::TooLarge);
        }
        Ok(Self { rtype, ttl_s, rdatas })
    }

    #[must_use]
    pub fn rtype(&self) -> Rtype {
        self.rtype
    }

    /// Time to live in seconds, at most 2^31 - 1.
    #[must_use]
    pub fn ttl_s(&self) -> u32 {
        self.ttl_s
    }

    /// The RDATA of each record: not empty, sorted, and without duplicates.
    #[must_use]
    pub fn rdatas(&self) -> &[Box<[u8]>] {
        &self.rdatas
    }

    /// Whether `rdatas` are the same records as this set's, in any order.
    #[must_use]
    pub fn has_same_records(&self, rdatas: &[Box<[u8]>]) -> bool {
        let keys = |rdatas: &[Box<[u8]>]| -> BTreeSet<Vec<u8>> {
            rdatas
                .iter()
                .map(|rdata| comparison_key(self.rtype, rdata))
                .collect()
        };
        keys(&self.rdatas) == keys(rdatas)
    }
}

/// Whether two records of a type have the same data. Domain names in the data compare without regard to case,
/// and all other fields exactly (RFC 2136, 1.1.1 and 1.1.2; RFC 4343, 3).
#[must_use]
pub fn same_record(rtype: Rtype, a: &[u8], b: &[u8]) -> bool {
    // The first comparison rejects most pairs without allocating the keys.
    a.eq_ignore_ascii_case(b) && comparison_key(rtype, a) == comparison_key(rtype, b)
}

/// Returns the RDATA with its domain names in lower case.
pub(crate) fn comparison_key(rtype: Rtype, rdata: &[u8]) -> Vec<u8> {
    // DNSSEC's canonical form converts names to lower case only for a fixed list of older types. A newer type
    // is therefore passed as an older type that has its name at the same offset.
    let layout = match rtype {
        Rtype::ALIAS => Rtype::CNAME,
        Rtype::SVCB | Rtype::HTTPS => Rtype::MX,
        other => other,
    };
    canonical::rdata(layout, rdata)
}

impl fmt::Debug for RrSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}s x{}", self.rtype.0, self.ttl_s, self.rdatas.len())
    }
}

/// For types whose RDATA names may be compressed (RFC 3597, 4), returns the offset of the first name and the
/// number of names.
pub(crate) fn compressible_names(rtype: Rtype) -> Option<(usize, usize)> {
    match rtype {
        Rtype::NS | Rtype::CNAME | Rtype::PTR => Some((0, 1)),
        Rtype::SOA => Some((0, 2)),
        Rtype::MX => Some((MX_NAME_OFFSET, 1)),
        _ => None,
    }
}

/// Returns the name in a record's RDATA whose addresses belong in the additional section.
pub(crate) fn additional_target(rtype: Rtype, rdata: &[u8]) -> Option<&[u8]> {
    match rtype {
        Rtype::NS => Some(rdata),
        Rtype::MX => rdata.get(MX_NAME_OFFSET..),
        Rtype::SRV => rdata.get(SRV_NAME_OFFSET..),
        _ => None,
    }
}

/// Validates the RDATA of the types that the serving path parses. Other types are only checked for length.
fn is_well_formed(rtype: Rtype, rdata: &[u8]) -> bool {
    let is_exactly_one_name = |wire: &[u8]| name::wire_len(wire) == Some(wire.len());
    match rtype {
        Rtype::A => rdata.len() == 4,
        Rtype::AAAA => rdata.len() == 16,
        Rtype::NS | Rtype::CNAME | Rtype::DNAME | Rtype::PTR | Rtype::ALIAS => is_exactly_one_name(rdata),
        Rtype::MX => rdata.get(MX_NAME_OFFSET..).is_some_and(is_exactly_one_name),
        Rtype::SRV => rdata.get(SRV_NAME_OFFSET..).is_some_and(is_exactly_one_name),
        Rtype::SOA => {
            let Some(mname_len) = name::wire_len(rdata) else {
                return false;
            };
            let rname_len = rdata.get(mname_len..).and_then(name::wire_len);
            rname_len.is_some_and(|rname_len| mname_len + rname_len + SOA_NUMBERS_LEN == rdata.len())
        }
        Rtype::TXT => is_string_sequence(rdata),
        _ => rdata.len() <= usize::from(u16::MAX),
    }
}

/// Whether `rdata` is one or more length-prefixed strings.
fn is_string_sequence(mut rdata: &[u8]) -> bool {
    if rdata.is_empty() {
        return false;
    }
    while let Some((&length, rest)) = rdata.split_first() {
        match rest.get(usize::from(length)..) {
            Some(next) => rdata = next,
            None => return false,
        }
    }
    true
}

/// The address in an A or AAAA record.
#[must_use]
pub fn ip_address(rtype: Rtype, rdata: &[u8]) -> Option<IpAddr> {
    match rtype {
        Rtype::A => <[u8; 4]>::try_from(rdata).ok().map(Into::into),
        Rtype::AAAA => <[u8; 16]>::try_from(rdata).ok().map(Into::into),
        _ => None,
    }
}

/// Groups addresses into A and AAAA sets. A set is omitted if it would be empty or too large, or if the TTL
/// is out of range.
pub(crate) fn address_sets(addresses: &[IpAddr], ttl_s: u32) -> Vec<RrSet> {
    let mut v4 = Vec::new();
    let mut v6 = Vec::new();
    for address in addresses {
        match address {
            IpAddr::V4(address) => v4.push(Box::from(address.octets())),
            IpAddr::V6(address) => v6.push(Box::from(address.octets())),
        }
    }
    let sets = [
        RrSet::new(Rtype::A, ttl_s, v4),
        RrSet::new(Rtype::AAAA, ttl_s, v6),
    ];
    sets.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(rtype: Rtype, rdatas: &[&[u8]]) -> Result<RrSet, RrSetError> {
        RrSet::new(rtype, 60, rdatas.iter().map(|rdata| (*rdata).into()).collect())
    }

    #[test]
    fn records_are_deduplicated_and_sorted() {
        let deduplicated = set(Rtype::A, &[&[2, 0, 0, 1], &[1, 0, 0, 1], &[2, 0, 0, 1]]).unwrap();
        assert_eq!(
            deduplicated.rdatas(),
            [Box::from([1u8, 0, 0, 1]), Box::from([2u8, 0, 0, 1])]
        );
    }

    /// The two values of each pair differ only in the case of ASCII letters. In a numeric field, such a
    /// letter is just a byte of the number.
    #[test]
    fn only_names_compare_without_case() {
        // Each row has a type, two RDATA values, and whether they are the same record.
        let table: [(u16, &[u8], &[u8], bool); 16] = [
            // A: the address differs.
            (1, b"\xc0\0\x02A", b"\xc0\0\x02a", false),
            // NS: the name.
            (2, b"\x01A\0", b"\x01a\0", true),
            // MX: the preference, then the name.
            (15, b"\0F\x01a\0", b"\0f\x01a\0", false),
            (15, b"\0F\x01A\0", b"\0F\x01a\0", true),
            // TXT: the text.
            (16, b"\x01A", b"\x01a", false),
            // RP: both names.
            (17, b"\x01A\0\x01B\0", b"\x01a\0\x01b\0", true),
            // SRV: the port, then the name.
            (33, b"\0\0\0\0\x1fA\x01a\0", b"\0\0\0\0\x1fa\x01a\0", false),
            (33, b"\0\0\0\0\x1fA\x01A\0", b"\0\0\0\0\x1fA\x01a\0", true),
            // NAPTR: the regular expression, then the name.
            (
                35,
                b"\0\0\0\0\0\0\x01X\x01a\0",
                b"\0\0\0\0\0\0\x01x\x01a\0",
                false,
            ),
            (35, b"\0\0\0\0\0\0\x01X\x01A\0", b"\0\0\0\0\0\0\x01X\x01a\0", true),
            // KX: the name.
            (36, b"\0F\x01A\0", b"\0F\x01a\0", true),
            // HTTPS: the name, then the port.
            (
                65,
                b"\0\x01\x01A\0\0\x03\0\x02\x1fA",
                b"\0\x01\x01a\0\0\x03\0\x02\x1fA",
                true,
            ),
            (
                65,
                b"\0\x01\x01a\0\0\x03\0\x02\x1fA",
                b"\0\x01\x01a\0\0\x03\0\x02\x1fa",
                false,
            ),
            // CAA: the value.
            (257, b"\0\x05issueA", b"\0\x05issuea", false),
            // An unknown type is opaque, even if it looks like a name.
            (65_280, b"\x01A\0", b"\x01a\0", false),
            // ALIAS: the name.
            (65_401, b"\x01A\0", b"\x01a\0", true),
        ];
        for (rtype, a, b, is_same) in table {
            let rtype = Rtype(rtype);
            assert_eq!(same_record(rtype, a, b), is_same, "{rtype:?} {a:?}");
            assert_eq!(
                set(rtype, &[a]).unwrap().has_same_records(&[b.into()]),
                is_same,
                "{rtype:?} {a:?}"
            );
            // A set keeps the first of two duplicates, and sorts distinct records.
            let expected: &[Box<[u8]>] = if is_same {
                &[b.into()]
            } else {
                &[a.into(), b.into()]
            };
            assert_eq!(set(rtype, &[b, a]).unwrap().rdatas(), expected, "{rtype:?}");
        }
    }

    #[test]
    fn refuses_data_its_type_does_not_allow() {
        assert_eq!(set(Rtype::A, &[]), Err(RrSetError::Empty));
        assert_eq!(set(Rtype::A, &[&[1, 2, 3]]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::AAAA, &[&[0; 15]]), Err(RrSetError::Data));
        assert_eq!(
            set(Rtype::CNAME, &[b"\x01a\0", b"\x01b\0"]),
            Err(RrSetError::SingletonType)
        );
        assert_eq!(set(Rtype::CNAME, &[b"\x01a\0x"]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::MX, &[b"\0"]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::SRV, &[b"\0\0\0\0\0\0"]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::TXT, &[b""]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::TXT, &[b"\x05abc"]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::SOA, &[b"\0\0"]), Err(RrSetError::Data));
        assert_eq!(set(Rtype::ANY, &[b""]), Err(RrSetError::Type));
        assert_eq!(set(Rtype::OPT, &[b""]), Err(RrSetError::Type));
        assert_eq!(set(Rtype::DNAME, &[b"\x01a"]), Err(RrSetError::Data));
        assert_eq!(set(Rtype(65280), &[&vec![0; 60_000]]), Err(RrSetError::TooLarge));
        assert_eq!(
            RrSet::new(Rtype::A, 1 << 31, vec![[0; 4].into()]),
            Err(RrSetError::Ttl)
        );
        assert!(set(Rtype(65280), &[b""]).is_ok());
    }
}
