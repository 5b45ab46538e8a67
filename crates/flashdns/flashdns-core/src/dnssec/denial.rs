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
pub(crate) fn next(owner: &[u8], apex: &[u8]) -> Vec<u8> {
    if owner.len() + 2 <= MAX_NAME {
        return [b"\x01\0", owner].concat();
    }
    behind(owner, apex)
}

/// Returns the first possible name after `owner` and all of its descendants. Wraps around to `apex` if there
/// is none.
pub(crate) fn behind(owner: &[u8], apex: &[u8]) -> Vec<u8> {
    let mut at = owner;
    while at.len() > apex.len() {
        let Some(above) = name::parent(at) else { break };
        let label = at.get(1..at.len() - above.len()).unwrap_or(&[]);
        if let Some(next) = next_label(label, MAX_NAME - above.len() - 1) {
            // A label has at most 63 bytes.
            let length = u8::try_from(next.len()).unwrap_or(0);
            return [&[length][..], &next, above].concat();
        }
        at = above;
    }
    apex.to_vec()
}

/// Returns the label of at most `room` bytes that immediately follows `label` in canonical order, if there is
/// one.
fn next_label(label: &[u8], room: usize) -> Option<Vec<u8>> {
    let mut next = label.to_vec();
    if next.len() < room.min(MAX_LABEL) {
        next.push(0);
        return Some(next);
    }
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
pub(crate) fn nsec(next: &[u8], types: &mut Vec<u16>) -> Vec<u8> {
    types.sort_unstable();
    types.dedup();
    let mut data = next.to_vec();
    let mut rest = &types[..];
    while let Some(first) = rest.first() {
        let window = first >> 8;
        let end = rest.partition_point(|rtype| rtype >> 8 == window);
        let (here, behind) = rest.split_at(end);
        let mut bits = [0_u8; 32];
        let mut length = 0_u8;
        for rtype in here {
            let [_, low] = rtype.to_be_bytes();
            if let Some(byte) = bits.get_mut(usize::from(low / 8)) {
                *byte |= 0x80 >> (low % 8);
            }
            length = low / 8 + 1;
        }
        let [_, window] = window.to_be_bytes();
        data.extend([window, length]);
        data.extend(bits.iter().take(usize::from(length)));
        rest = behind;
    }
    data
}

/// Whether signing generates records of this type. Stored records of such a type are ignored in a zone that
/// is signed here.
pub(crate) fn is_made(rtype: Rtype) -> bool {
    matches!(rtype, Rtype::RRSIG | Rtype::NSEC | Rtype::NSEC3)
}

/// Converts the types of a name's NSEC record into those of its NSEC3 record. The NSEC3 record has a
/// different owner, so an empty non-terminal or an unsigned delegation has no RRSIG.
pub(crate) fn hashed_types(types: &mut Vec<u16>) {
    types.retain(|rtype| !is_made(Rtype(*rtype)));
    if types.iter().any(|rtype| *rtype != Rtype::NS.0) {
        types.push(Rtype::RRSIG.0);
    }
}

/// Returns how long a denial may be cached: the lower of the SOA's TTL and its MINIMUM field (RFC 2308, 5;
/// RFC 9077).
pub(crate) fn negative_ttl(ttl_s: u32, soa: &[u8]) -> u32 {
    ttl_s.min(soa.last_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dnssec::canonical::order;
    use std::cmp::Ordering;

    /// Builds a name from the label `first` and `rest` bytes of filler labels.
    fn long(first: &[u8], rest: usize) -> Vec<u8> {
        // Filler labels have 62 bytes, except at the end.
        let mut name = vec![u8::try_from(first.len()).unwrap()];
        name.extend(first);
        let mut left = rest;
        while left > 0 {
            // Never leave a single byte, which is too short for a label.
            let label = if left == 64 { 31 } else { left.min(63) - 1 };
            name.push(u8::try_from(label).unwrap());
            name.extend(vec![b'x'; label]);
            left -= label + 1;
        }
        name.push(0);
        name
    }

    #[test]
    fn the_next_name_stands_behind_and_nothing_fits_between() {
        let apex = b"\0";
        assert_eq!(next(b"\x01a\0", apex), b"\x01\0\x01a\0");
        for name in [
            long(b"a", 250),
            long(b"a", 251),
            long(b"@", 252),
            long(&[255], 252),
            long(&[b'a'; 63], 190),
            long(&[255; 63], 190),
            long(&[b'a', 255, 255], 250),
        ] {
            assert!(name::wire_len(&name).is_some(), "{name:?}");
            let next = next(&name, apex);
            assert_eq!(name::wire_len(&next), Some(next.len()), "{next:?}");
            assert_eq!(order(&name, &next), Ordering::Less);
            assert_eq!(next.to_ascii_lowercase(), next);
        }
        // The successor of the last possible name of a zone wraps around to the apex.
        let apex = b"\x02zz\0";
        let mut last = Vec::new();
        for label in [63, 63, 63, 57] {
            last.push(label);
            last.extend(vec![255; usize::from(label)]);
        }
        last.extend(apex);
        assert_eq!(name::wire_len(&last), Some(MAX_NAME - 1));
        last.splice(192..193, [58, 255]);
        assert_eq!(name::wire_len(&last), Some(MAX_NAME));
        let next = next(&last, apex);
        assert!(next == apex || order(&last, &next) == Ordering::Less, "{next:?}");
    }

    #[test]
    fn bitmaps_as_in_rfc_4034() {
        // Section 4.3's example: A MX RRSIG NSEC TYPE1234.
        let mut types = vec![1234, 47, 1, 15, 46];
        let data = nsec(b"\x04host\x07example\x03com\0", &mut types);
        let mut wanted = b"\x04host\x07example\x03com\0".to_vec();
        wanted.extend([0, 6, 0x40, 0x01, 0, 0, 0, 0x03]);
        wanted.extend([4, 27]);
        wanted.extend([0; 26]);
        wanted.push(0x20);
        assert_eq!(data, wanted);
    }
}
