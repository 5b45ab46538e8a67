//! Builds and inspects DNSKEY, DS, CDS and CDNSKEY records.

use aws_lc_rs::digest::{SHA256, digest};

use super::{ALGORITHM, KEY_TTL_S};
use crate::{
    name::DnsName,
    rr::{RrSet, RrSetError, Rtype},
};

/// DNSKEY flags of a zone-signing key: the Zone Key bit.
const ZSK_FLAGS: u16 = 256;
/// DNSKEY flags of a key-signing key: the Zone Key and Secure Entry Point bits.
const KSK_FLAGS: u16 = 257;
/// The DNSKEY protocol field, which is always 3 (RFC 4034, 2.1.2).
const PROTOCOL: u8 = 3;
/// The DS digest type of SHA-256 (RFC 4509).
const DIGEST_TYPE_SHA256: u8 = 2;
/// Length of a P-256 public key, which consists of both coordinates.
pub const PUBLIC_KEY_LEN: usize = 64;

/// Builds DNSKEY RDATA for the default algorithm. `is_ksk` sets the Secure Entry Point flag, for a key that
/// the parent's DS refers to.
#[must_use]
pub fn dnskey(is_ksk: bool, public: &[u8; PUBLIC_KEY_LEN]) -> Box<[u8]> {
    dnskey_with_algorithm(is_ksk, ALGORITHM, public)
}

/// Like [`dnskey`], for a key of any algorithm.
#[must_use]
pub fn dnskey_with_algorithm(is_ksk: bool, algorithm: u8, public: &[u8]) -> Box<[u8]> {
    let flags = if is_ksk { KSK_FLAGS } else { ZSK_FLAGS };
    [&flags.to_be_bytes()[..], &[PROTOCOL, algorithm], public]
        .concat()
        .into()
}

/// Returns the algorithm field of DNSKEY RDATA.
#[must_use]
pub fn algorithm(dnskey: &[u8]) -> u8 {
    dnskey.get(3).copied().unwrap_or(0)
}

/// Whether DNSKEY RDATA has the Secure Entry Point flag.
#[must_use]
pub fn is_secure_entry_point(dnskey: &[u8]) -> bool {
    dnskey.get(1).is_some_and(|flags| flags & 1 != 0)
}

/// Computes a key's tag (RFC 4034, appendix B).
#[must_use]
pub fn tag(dnskey: &[u8]) -> u16 {
    let sum = dnskey.iter().enumerate().fold(0_u32, |sum, (index, byte)| {
        let byte = u32::from(*byte);
        sum.wrapping_add(if index % 2 == 0 { byte << 8 } else { byte })
    });
    let [_, _, a, b] = sum.wrapping_add(sum >> 16 & 0xffff).to_be_bytes();
    u16::from_be_bytes([a, b])
}

/// Builds the RDATA of the DS record that the parent zone should publish for a key (RFC 4034, 5.1; SHA-256).
#[must_use]
pub fn ds(zone: &DnsName, dnskey: &[u8]) -> Box<[u8]> {
    let digest = digest(&SHA256, &[zone.wire(), dnskey].concat());
    [
        &tag(dnskey).to_be_bytes()[..],
        &[algorithm(dnskey), DIGEST_TYPE_SHA256],
        digest.as_ref(),
    ]
    .concat()
    .into()
}

/// What the zone's CDS and CDNSKEY records request from the parent zone (RFC 7344, RFC 8078).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DsRequest {
    /// No CDS or CDNSKEY is published.
    Unpublished,
    /// Request DS records for these keys, given as DNSKEY RDATA.
    Keys(Vec<Box<[u8]>>),
    /// Request removal of all DS records, because the zone is being unsigned.
    Delete,
}

impl DsRequest {
    /// Builds the CDS and CDNSKEY sets for this request.
    pub(super) fn records(&self, zone: &DnsName) -> Result<Vec<RrSet>, RrSetError> {
        let (cds, cdnskeys) = match self {
            Self::Unpublished => return Ok(Vec::new()),
            Self::Keys(keys) => (keys.iter().map(|key| ds(zone, key)).collect(), keys.clone()),
            // RFC 8078, 4: algorithm 0.
            Self::Delete => (
                vec![Box::from([0, 0, 0, 0, 0])],
                vec![Box::from([0, 0, PROTOCOL, 0, 0])],
            ),
        };
        Ok(vec![
            RrSet::new(Rtype::CDS, KEY_TTL_S, cds)?,
            RrSet::new(Rtype::CDNSKEY, KEY_TTL_S, cdnskeys)?,
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text;

    /// The example of RFC 6605, 6.1.
    #[test]
    fn tag_and_ds_match_rfc_6605_example() {
        let key = "257 3 13 GojIhhXUN/u4v54ZQqGSnyhWJwaubCvTmeexv7bR6edbkrSqQpF64cYbcB7wNcP+e+MAnLr+Wi9xMWyQLc8NAA==";
        let key = text::parse_rdata(Rtype::DNSKEY, key).unwrap();
        assert_eq!(tag(&key), 55648);
        let ds = ds(&"example.net".parse().unwrap(), &key);
        assert_eq!(
            text::format_rdata(Rtype::DS, &ds).to_lowercase(),
            "55648 13 2 b4c8c1fe2e7477127b27115656ad6256f424625bf5c1e2770ce6d6e37df61d17"
        );
    }
}
