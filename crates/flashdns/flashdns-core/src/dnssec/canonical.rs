//! Canonical form and order (RFC 4034, section 6, with RFC 6840, 5.1).

use crate::{name, rr::Rtype};

const CLASS_IN: [u8; 2] = [0, 1];
/// Size of a record's type, class, TTL and data length.
const FIXED_FIELDS_BYTES: usize = 10;

/// Returns RDATA in canonical form: names are lower-cased for the types that RFC 4034, 6.2, lists. Other
/// types are unchanged.
pub(crate) fn rdata(rtype: Rtype, rdata: &[u8]) -> Vec<u8> {
    let mut data = rdata.to_vec();
    let Some(mut offset) = first_name_offset(rtype, rdata) else {
        return data;
    };
    for _ in 0..name_count(rtype) {
        let Some(length) = data.get(offset..).and_then(name::wire_len) else {
            break;
        };
        // Label lengths are at most 63, so lower-casing does not change them.
        if let Some(name) = data.get_mut(offset..offset + length) {
            name.make_ascii_lowercase();
        }
        offset += length;
    }
    data
}

/// Returns the number of consecutive names in a type's RDATA.
const fn name_count(rtype: Rtype) -> usize {
    match rtype.0 {
        // SOA, MINFO, RP, PX.
        6 | 14 | 17 | 26 => 2,
        _ => 1,
    }
}

/// Returns the offset of the first name in the RDATA, for types whose names are lower-cased.
fn first_name_offset(rtype: Rtype, rdata: &[u8]) -> Option<usize> {
    match rtype.0 {
        // NS, MD, MF, CNAME, SOA, MB, MG, MR, PTR, MINFO, RP, DNAME.
        2..=9 | 12 | 14 | 17 | 39 => Some(0),
        // MX, AFSDB, RT, PX, KX.
        15 | 18 | 21 | 26 | 36 => Some(2),
        // SRV.
        33 => Some(6),
        // NAPTR: the name follows two 16-bit numbers and three length-prefixed strings.
        35 => {
            let mut offset = 4;
            for _ in 0..3 {
                offset += 1 + usize::from(*rdata.get(offset)?);
            }
            Some(offset)
        }
        _ => None,
    }
}

/// Encodes a record set in the form that is signed. `owner` must be lower case.
pub(crate) fn encode_set<'d>(
    owner: &[u8],
    rtype: Rtype,
    ttl_s: u32,
    rdatas: impl Iterator<Item = &'d [u8]>,
) -> Vec<u8> {
    let mut canonical: Vec<Vec<u8>> = rdatas.map(|data| rdata(rtype, data)).collect();
    canonical.sort_unstable();
    canonical.dedup();
    let record_sizes = canonical
        .iter()
        .map(|data| owner.len() + FIXED_FIELDS_BYTES + data.len());
    let mut set = Vec::with_capacity(record_sizes.sum());
    for data in canonical {
        set.extend_from_slice(owner);
        set.extend(rtype.0.to_be_bytes());
        set.extend(CLASS_IN);
        set.extend(ttl_s.to_be_bytes());
        // A record's data is at most 60000 bytes.
        set.extend(u16::try_from(data.len()).unwrap_or(u16::MAX).to_be_bytes());
        set.extend(data);
    }
    set
}

/// Counts a name's labels for an RRSIG, excluding the root and a leading asterisk (RFC 4034, 3.1.3).
pub(crate) fn label_count(owner: &[u8]) -> u8 {
    let mut count = 0;
    let mut rest = owner;
    while let Some(parent_name) = name::parent(rest) {
        count += 1;
        rest = parent_name;
    }
    let is_wildcard = owner.starts_with(b"\x01*");
    if is_wildcard { count - 1 } else { count }
}

/// Returns a key whose byte order is the canonical order of lower-case names (RFC 4034, 6.1): label by label
/// from the root. `name` may also be only the first labels of a name.
pub(crate) fn sort_key(mut name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.len() + 4);
    // In the key, each label ends with the byte 0, so that a label sorts before longer ones that start with
    // it. To keep that byte the lowest, the bytes 0 and 1 within a label are escaped as `1 0` and `1 1`.
    //
    // The wire form has the labels in the opposite order. So the loop writes everything backwards, including
    // the escapes, and the key is reversed at the end.
    while let Some((&length, rest)) = name.split_first()
        && length > 0
        && let Some((label, parent_name)) = rest.split_at_checked(length.into())
    {
        key.push(0);
        for &byte in label.iter().rev() {
            key.push(byte);
            if byte <= 1 {
                key.push(1);
            }
        }
        name = parent_name;
    }
    key.reverse();
    key
}

#[cfg(test)]
pub(crate) fn order(a: &[u8], b: &[u8]) -> std::cmp::Ordering {
    sort_key(a).cmp(&sort_key(b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DnsName;

    #[test]
    fn sorts_like_the_example_of_rfc_4034() {
        let names = [
            "example.",
            "a.example.",
            "yljkjljk.a.example.",
            "z.a.example.",
            "zabc.a.example.",
            "z.example.",
            "\\001.z.example.",
            "*.z.example.",
            "\\200.z.example.",
        ];
        let names = names.map(|name| name.parse::<DnsName>().unwrap());
        for (index, a) in names.iter().enumerate() {
            for (other, b) in names.iter().enumerate() {
                assert_eq!(order(a.wire(), b.wire()), index.cmp(&other), "{a} {b}");
            }
        }
    }

    #[test]
    fn rdata_names_are_lower_cased_only_for_listed_types() {
        let check = |rtype: u16, data: &[u8], expected: &[u8]| {
            assert_eq!(rdata(Rtype(rtype), data), expected, "type {rtype}");
        };
        // NS, SOA, MX, SRV and NAPTR. The letters that stay in upper case are numbers or strings.
        check(2, b"\x01A\x02bC\0", b"\x01a\x02bc\0");
        check(
            6,
            b"\x01A\0\x01B\0AAAABBBBCCCCDDDDEEEE",
            b"\x01a\0\x01b\0AAAABBBBCCCCDDDDEEEE",
        );
        check(15, b"AB\x01A\0", b"AB\x01a\0");
        check(33, b"ABCDEF\x01A\0", b"ABCDEF\x01a\0");
        check(35, b"ABCD\x01U\x03SIP\x00\x01A\0", b"ABCD\x01U\x03SIP\x00\x01a\0");
        // TXT and SVCB are not listed.
        check(16, b"\x01A", b"\x01A");
        check(64, b"AB\x01A\0", b"AB\x01A\0");
        // A truncated NAPTR is left as it is.
        check(35, b"ABCD\xff", b"ABCD\xff");
    }

    #[test]
    fn labels_are_counted_without_root_and_asterisk() {
        assert_eq!(
            [&b"\0"[..], b"\x01a\0", b"\x01*\x01a\0", b"\x01a\x01*\0"].map(label_count),
            [0, 1, 1, 2]
        );
    }
}
