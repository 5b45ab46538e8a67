//! The records of the catalog zones (RFC 9432, 4) that FlashDNS produces.

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{DnsName, RrSet, Rtype};

use crate::zones::ZoneError;

/// The name server of a catalog, which nobody is meant to query.
pub const NAMESERVER: &str = "invalid";

/// The record with the schema's version.
pub fn version(catalog: &DnsName) -> Result<(DnsName, RrSet), ZoneError> {
    const VERSION: &[u8] = b"\x012";
    Ok((
        catalog.child("version")?,
        RrSet::new(Rtype::TXT, 0, vec![VERSION.into()])?,
    ))
}

/// The record that lists a zone. Its label depends on the zone's name alone, so no zone is ever listed twice.
pub fn member(catalog: &DnsName, zone: &DnsName) -> Result<(DnsName, RrSet), ZoneError> {
    let label = hex::encode(&digest(&SHA256, zone.wire()).as_ref()[..16]);
    Ok((
        catalog.child("zones")?.child(&label)?,
        RrSet::new(Rtype::PTR, 0, vec![zone.wire().into()])?,
    ))
}

/// Whether a name in a catalog is that of its version or of a member. Properties, such as a member's group, are neither.
pub fn is_generated(catalog: &DnsName, name: &DnsName) -> bool {
    let labels: Vec<&[u8]> = name.labels().collect();
    let relative = &labels[..labels.len().saturating_sub(catalog.labels().count())];
    matches!(relative, [b"version"] | [_, b"zones"])
}
