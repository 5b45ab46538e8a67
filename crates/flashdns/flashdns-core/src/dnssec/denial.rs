//! Compact denial of existence (RFC 9824): one NSEC record, generated per query, proves both NXDOMAIN and
//! NODATA.
//!
//! The record's owner is the query name, and its next name is the immediate successor. It says nothing about
//! any other name, so the zone cannot be walked and no search is needed.

use crate::{
    limits::{MAX_LABEL, MAX_NAME},
    name,
    rr::Rtype,
};

/// Returns the immediate successor of the lower-case name `owner` in canonical order, within the zone.
///
/// This is normally its child `\000`. If that would be too long, `owner` can have no descendants, and the
/// successor is the first name after its subtree (the inverse of RFC 4471, 3.1.2 and 3.2.2).
pub(crate) fn successor(owner: &[u8], apex: &[u8]) -> Vec<u8> {
    let first_label = b"\x01\0";
    if owner.len() + first_label.len() <= MAX_NAME {
        return [first_label, owner].concat();
    }
    successor_of_subtree(owner, apex)
}

/// Returns the first possible name after `owner` and all of its descendants. Wraps around to `apex` if there
/// is none.
pub(crate) fn successor_of_subtree(owner: &[u8], apex: &[u8]) -> Vec<u8> {
    // Look for the next sibling of the name. If there can be none, continue with the parent.
    let mut current = owner;
    while current.len() > apex.len() {
        let Some(parent_name) = name::parent(current) else {
            break;
        };
        let label = current.get(1..current.len() - parent_name.len()).unwrap_or(&[]);
        if let Some(next) = next_label(label, MAX_NAME - parent_name.len() - 1) {
            // A label has at most 63 bytes.
            let length = u8::try_from(next.len()).unwrap_or(0);
            return [&[length][..], &next, parent_name].concat();
        }
        current = parent_name;
    }
    apex.to_vec()
}

/// Returns the label of at most `max_len` bytes that immediately follows `label` in canonical order, if there
/// is one.
fn next_label(label: &[u8], max_len: usize) -> Option<Vec<u8>> {
    let mut next = label.to_vec();
    if next.len() < max_len.min(MAX_LABEL) {
        next.push(0);
        return Some(next);
    }
    // The label cannot grow, so increment it like a counter. Trailing bytes that would overflow are dropped.
    while let Some(last) = next.pop() {
        let last = match last {
            255 => continue,
            // Skip the upper-case letters, which sort as their lower-case forms.
            b'@' => b'[',
            other => other + 1,
        };
        next.push(last);
        return Some(next);
    }
    None
}

/// Encodes NSEC RDATA: the next name and the type bitmap. `types` need not be sorted.
pub(crate) fn nsec_rdata(next: &[u8], types: &mut Vec<u16>) -> Vec<u8> {
    types.sort_unstable();
    types.dedup();

    // Types with the same high byte form a window. Each window is written as its number, its length and a
    // bitmap of the low bytes (RFC 4034, 4.1.2).
    let mut data = next.to_vec();
    let mut rest = &types[..];
    while let Some(first) = rest.first() {
        let window = first >> 8;
        let end = rest.partition_point(|rtype| rtype >> 8 == window);
        let (window_types, later_types) = rest.split_at(end);
        let mut bits = [0_u8; 32];
        let mut length = 0_u8;
        for rtype in window_types {
            let [_, low] = rtype.to_be_bytes();
            if let Some(byte) = bits.get_mut(usize::from(low / 8)) {
                *byte |= 0x80 >> (low % 8);
            }
            length = low / 8 + 1;
        }
        let [_, window_number] = window.to_be_bytes();
        data.extend([window_number, length]);
        data.extend(bits.iter().take(usize::from(length)));
        rest = later_types;
    }
    data
}

/// Whether signing generates records of this type. Stored records of such a type are ignored in a zone that
/// is signed here.
pub(crate) fn is_signer_generated(rtype: Rtype) -> bool {
    matches!(rtype, Rtype::RRSIG | Rtype::NSEC | Rtype::NSEC3)
}

/// Converts the types of a name's NSEC record into those of its NSEC3 record.
///
/// An NSEC record is stored at the name itself, so the name always has an RRSIG. An NSEC3 record is stored
/// elsewhere, so the name has an RRSIG only if it has signed data. The NS set of a delegation is not signed.
pub(crate) fn convert_to_nsec3_types(types: &mut Vec<u16>) {
    types.retain(|rtype| !is_signer_generated(Rtype(*rtype)));
    let has_signed_data = types.iter().any(|rtype| *rtype != Rtype::NS.0);
    if has_signed_data {
        types.push(Rtype::RRSIG.0);
    }
}

/// Returns how long a denial may be cached: the lower of the SOA's TTL and its MINIMUM field (RFC 2308, 5;
/// RFC 9077).
pub(crate) fn negative_ttl(ttl_s: u32, soa: &[u8]) -> u32 {
    let minimum_s = soa.last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    ttl_s.min(minimum_s)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dnssec::canonical::order;
    use std::cmp::Ordering;

    /// Builds a name from the label `first` and `rest` bytes of filler labels.
    fn long_name(first: &[u8], rest: usize) -> Vec<u8> {
        // Filler labels have 62 bytes, except at the end.
        let mut name = vec![u8::try_from(first.len()).unwrap()];
        name.extend(first);
        let mut remaining = rest;
        while remaining > 0 {
            // Never leave a single byte, which is too short for a label.
            let label = if remaining == 64 {
                31
            } else {
                remaining.min(63) - 1
            };
            name.push(u8::try_from(label).unwrap());
            name.extend(vec![b'x'; label]);
            remaining -= label + 1;
        }
        name.push(0);
        name
    }

    #[test]
    fn successor_is_a_valid_name_that_sorts_later() {
        let apex = b"\0";
        assert_eq!(successor(b"\x01a\0", apex), b"\x01\0\x01a\0");
        // Names of 253 to 255 bytes, around the length at which a child no longer fits.
        for name in [
            long_name(b"a", 250),
            long_name(b"a", 251),
            long_name(b"@", 252),
            long_name(&[255], 252),
            long_name(&[b'a'; 63], 190),
            long_name(&[255; 63], 190),
            long_name(&[b'a', 255, 255], 250),
        ] {
            assert!(name::wire_len(&name).is_some(), "{name:?}");
            let next = successor(&name, apex);
            assert_eq!(name::wire_len(&next), Some(next.len()), "{next:?}");
            assert_eq!(order(&name, &next), Ordering::Less);
            assert_eq!(next.to_ascii_lowercase(), next);
        }
        // Build the last possible name of the zone, whose labels are all 0xff. Its successor may wrap around
        // to the apex.
        let apex = b"\x02zz\0";
        let mut last = Vec::new();
        for label in [63, 63, 63, 57] {
            last.push(label);
            last.extend(vec![255; usize::from(label)]);
        }
        last.extend(apex);
        assert_eq!(name::wire_len(&last), Some(MAX_NAME - 1));
        // Grow the fourth label, whose length byte is at offset 192, from 57 to 58 bytes.
        last.splice(192..193, [58, 255]);
        assert_eq!(name::wire_len(&last), Some(MAX_NAME));
        let next = successor(&last, apex);
        assert!(next == apex || order(&last, &next) == Ordering::Less, "{next:?}");
    }

    #[test]
    fn bitmaps_as_in_rfc_4034() {
        // Section 4.3's example: A MX RRSIG NSEC TYPE1234.
        let mut types = vec![1234, 47, 1, 15, 46];
        let data = nsec_rdata(b"\x04host\x07example\x03com\0", &mut types);
        let mut expected = b"\x04host\x07example\x03com\0".to_vec();
        // Window 0 has 6 bytes, with the bits of the first four types.
        expected.extend([0, 6, 0x40, 0x01, 0, 0, 0, 0x03]);
        // Window 4 has 27 bytes, and only the bit of TYPE1234 is set.
        expected.extend([4, 27]);
        expected.extend([0; 26]);
        expected.push(0x20);
        assert_eq!(data, expected);
    }
}
