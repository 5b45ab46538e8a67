//! Zone serial numbers, which are 32 bits wide and wrap around (RFC 1982).

use std::cmp::Ordering;

use crate::rr::{RrSet, Rtype, SOA_NUMBERS_LEN};

/// Returns the serial for a revision of the cluster's store (Chainfire): its low 32 bits. Revisions increase
/// in small steps, so successive serials increase in the sense of RFC 1982.
#[must_use]
pub fn from_revision(revision: u64) -> u32 {
    let [.., a, b, c, d] = revision.to_be_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// Compares serials as in RFC 1982, section 3.2. Returns `None` where the order is undefined (exactly 2^31
/// apart).
#[must_use]
pub fn compare(a: u32, b: u32) -> Option<Ordering> {
    const HALF: u32 = 1 << 31;
    match b.wrapping_sub(a) {
        0 => Some(Ordering::Equal),
        HALF => None,
        distance if distance < HALF => Some(Ordering::Less),
        _ => Some(Ordering::Greater),
    }
}

/// Whether serial `a` comes after serial `b`.
#[must_use]
pub fn is_newer(a: u32, b: u32) -> bool {
    compare(a, b) == Some(Ordering::Greater)
}

/// Whether a zone's serial may change from `current` to `requested`. A new zone has serial 1 and accepts any
/// higher one, even one that is too far ahead for RFC 1982.
#[must_use]
pub fn may_follow(requested: u32, current: u32) -> bool {
    is_newer(requested, current) || (current == 1 && requested > 1)
}

/// Returns the serial in SOA RDATA: the first of the five 32-bit numbers at its end.
pub(crate) fn in_rdata(rdata: &[u8]) -> Option<u32> {
    let numbers: &[u8; SOA_NUMBERS_LEN] = rdata.last_chunk()?;
    numbers.first_chunk().map(|serial| u32::from_be_bytes(*serial))
}

/// Returns the serial of an SOA set, or `None` for a set of another type.
#[must_use]
pub fn of_soa(soa: &RrSet) -> Option<u32> {
    if soa.rtype() != Rtype::SOA {
        return None;
    }
    in_rdata(soa.rdatas().first()?)
}

/// Returns the SOA with its serial replaced. A set of another type is returned unchanged.
#[must_use]
pub fn with_serial(soa: &RrSet, serial: u32) -> RrSet {
    if soa.rtype() != Rtype::SOA {
        return soa.clone();
    }
    let try_replace = || {
        let mut rdata = soa.rdatas().first()?.clone();
        let numbers = rdata.last_chunk_mut::<SOA_NUMBERS_LEN>()?;
        numbers[..4].copy_from_slice(&serial.to_be_bytes());
        RrSet::new(Rtype::SOA, soa.ttl_s(), vec![rdata]).ok()
    };
    try_replace().unwrap_or_else(|| soa.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_follows_rfc_1982() {
        assert_eq!(compare(1, 1), Some(Ordering::Equal));
        assert_eq!(compare(1, 2), Some(Ordering::Less));
        assert_eq!(compare(u32::MAX, 0), Some(Ordering::Less));
        assert_eq!(compare(0, u32::MAX), Some(Ordering::Greater));
        assert_eq!(compare(0, 1 << 31), None);
        assert_eq!(compare(100, 100 + (1 << 31) - 1), Some(Ordering::Less));
        assert_eq!(compare(100, 100 + (1 << 31) + 1), Some(Ordering::Greater));
    }

    #[test]
    fn revisions_keep_their_order_across_the_wrap() {
        let before = from_revision(u64::from(u32::MAX));
        let after = from_revision(u64::from(u32::MAX) + 3);
        assert_eq!(compare(before, after), Some(Ordering::Less));
    }
}
