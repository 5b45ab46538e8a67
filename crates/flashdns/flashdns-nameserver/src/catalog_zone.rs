//! The records of the catalog zones (RFC 9432, 4) that FlashDNS produces.

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{DnsName, RrSet, Rtype};

use crate::zones::ZoneError;

/// The NS target of a catalog zone. It is deliberately unresolvable, because catalogs are not meant to be
/// queried.
pub const NAMESERVER: &str = "invalid";

/// Returns the owner and TXT record that state the catalog's schema version.
pub fn version(catalog: &DnsName) -> Result<(DnsName, RrSet), ZoneError> {
    // The text "2", preceded by its length.
    const VERSION: &[u8] = b"\x012";
    Ok((
        catalog.child("version")?,
        RrSet::new(Rtype::TXT, 0, vec![VERSION.into()])?,
    ))
}

/// Returns the owner and PTR record that list a member zone. The label depends only on the zone's name, so a
/// zone is never listed twice.
pub fn member(catalog: &DnsName, zone: &DnsName) -> Result<(DnsName, RrSet), ZoneError> {
    let label = hex::encode(&digest(&SHA256, zone.wire()).as_ref()[..16]);
    Ok((
        catalog.child("zones")?.child(&label)?,
        RrSet::new(Rtype::PTR, 0, vec![zone.wire().into()])?,
    ))
}

/// Returns whether `name` is the catalog's version record or a member record. Properties, such as a member's
/// group, are neither.
pub fn is_generated(catalog: &DnsName, name: &DnsName) -> bool {
    let labels: Vec<&[u8]> = name.labels().collect();
    let relative_count = labels.len().saturating_sub(catalog.labels().count());
    let relative = &labels[..relative_count];
    // These are `version.CATALOG` and `LABEL.zones.CATALOG`.
    matches!(relative, [b"version"] | [_, b"zones"])
}
