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
    let lowest_label = b"\x01\0";
    if owner.len() + lowest_label.len() <= MAX_NAME {
        return [lowest_label, owner].concat();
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
        // The name's limit must also hold the parent and the label's length byte.
        let max_label_len = MAX_NAME - parent_name.len() - 1;
        if let Some(next) = next_label(label, max_label_len) {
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
            u8::MAX => continue,
            // `A` to `Z` lie between `@` and `[`. They are skipped, because they sort as `a` to `z`.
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

    // Types with the same high byte form a window (RFC 4034, 4.1.2).
    let mut data = next.to_vec();
    for window_types in types.chunk_by(|a, b| a >> 8 == b >> 8) {
        append_window(&mut data, window_types);
    }
    data
}

/// Appends one window of a type bitmap: its number, its length, and one bit for each type. `types` must be
/// sorted and have the same high byte, which is the window's number.
fn append_window(data: &mut Vec<u8>, types: &[u16]) {
    let Some(highest_type) = types.last() else {
        return;
    };
    let mut bitmap = [0_u8; 32];
    for rtype in types {
        let [_, bit_index] = rtype.to_be_bytes();
        if let Some(byte) = bitmap.get_mut(usize::from(bit_index / 8)) {
            *byte |= 0x80 >> (bit_index % 8);
        }
    }
    // The bitmap ends with the byte that has the highest type's bit.
    let [window_number, highest_bit_index] = highest_type.to_be_bytes();
    let length = highest_bit_index / 8 + 1;
    data.extend([window_number, length]);
    data.extend(bitmap.iter().take(usize::from(length)));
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

    /// Builds a name of `total_len` bytes in wire format: `first_label`, filler labels, and the root.
    fn long_name(first_label: &[u8], total_len: usize) -> Vec<u8> {
        // The size of a filler label includes its length byte.
        const FILLER_SIZE: usize = 63;
        let root = [0];
        let mut name = vec![u8::try_from(first_label.len()).unwrap()];
        name.extend(first_label);
        let mut remaining = total_len - name.len() - root.len();
        while remaining > 0 {
            // A single byte is too short for a label, so two half-sized fillers avoid leaving one.
            let size = if remaining == FILLER_SIZE + 1 {
                remaining / 2
            } else {
                remaining.min(FILLER_SIZE)
            };
            name.push(u8::try_from(size - 1).unwrap());
            name.extend(vec![b'x'; size - 1]);
            remaining -= size;
        }
        name.extend(root);
        name
    }

    /// Builds a name below `apex` whose labels have the given lengths and consist of 0xff bytes.
    fn name_of_highest_bytes(label_lengths: [u8; 4], apex: &[u8]) -> Vec<u8> {
        let mut name = Vec::new();
        for length in label_lengths {
            name.push(length);
            name.extend(vec![0xff; usize::from(length)]);
        }
        name.extend(apex);
        name
    }

    #[test]
    fn successor_is_a_valid_name_that_sorts_later() {
        let apex = b"\0";
        assert_eq!(successor(b"\x01a\0", apex), b"\x01\0\x01a\0");
        for name in [
            // The longest name that can still have a child.
            long_name(b"a", MAX_NAME - 2),
            // No child fits, but the first label can grow by a byte.
            long_name(b"a", MAX_NAME - 1),
            // The name cannot grow, so a label is incremented.
            long_name(b"@", MAX_NAME),
            long_name(&[0xff], MAX_NAME),
            long_name(&[b'a'; 63], MAX_NAME),
            long_name(&[0xff; 63], MAX_NAME),
            long_name(&[b'a', 0xff, 0xff], MAX_NAME),
        ] {
            assert!(name::wire_len(&name).is_some(), "{name:?}");
            let next = successor(&name, apex);
            assert_eq!(name::wire_len(&next), Some(next.len()), "{next:?}");
            assert_eq!(order(&name, &next), Ordering::Less);
            assert_eq!(next.to_ascii_lowercase(), next);
        }

        // The successor of a name of maximum length whose labels are all 0xff may wrap around to the apex.
        let apex = b"\x02zz\0";
        let one_byte_short = name_of_highest_bytes([63, 63, 63, 57], apex);
        assert_eq!(name::wire_len(&one_byte_short), Some(MAX_NAME - 1));
        let last = name_of_highest_bytes([63, 63, 63, 58], apex);
        assert_eq!(name::wire_len(&last), Some(MAX_NAME));
        let next = successor(&last, apex);
        assert!(next == apex || order(&last, &next) == Ordering::Less, "{next:?}");
    }

    #[test]
    fn bitmaps_as_in_rfc_4034() {
        // Section 4.3's example: A MX RRSIG NSEC TYPE1234.
        let mut types = vec![1234, Rtype::NSEC.0, Rtype::A.0, Rtype::MX.0, Rtype::RRSIG.0];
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
