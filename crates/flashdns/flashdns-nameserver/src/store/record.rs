//! FlashDNS's key layout in Chainfire, and the stored form of records.
//!
//! ```text
//! /flashdns/v1/zones/ZONE/names/NAME   JSON of all record sets at NAME (StoredName)
//! /flashdns/v1/serial                  decimal: revision that the serial has reached (see `state`)
//! /flashdns/v1/settle                  empty: its revision realigns the servers' serials (see `state`)
//! /flashdns/v1/served                  JSON: the configured zones; rewritten when they change
//! /flashdns/v1/transfer-inputs         signing time and ALIAS addresses of the built-in zones (see `inputs`)
//! /flashdns/v1/cookies                 secrets of DNS cookies (see `cookies`)
//! /flashdns/v1/keys/NAME               a TSIG key (see `keys`)
//! /flashdns/v1/dnssec/ZONE             keys of a signed zone (see `dnssec`)
//! /flashdns/v1/secondary/ZONE          settings of a secondary zone (see `secondary`)
//! /flashdns/v1/primaries/, runs/       projects' primary zones (see `primary`)
//! /flashdns/requests/v1/...            idempotency records and locks of the API (see `hearth_api::RequestStore`)
//! ```
//! ZONE and NAME are in presentation format with a trailing dot. A slash inside a label is escaped, so keys
//! can be split at slashes. All RRsets of a name are stored in one value, so a single compare-and-swap can
//! enforce that a CNAME has no other records next to it.

use flashdns_core::{DnsName, RrSet, Rtype, name::NameError, rr::RrSetError};
use hearth_service::format::{Format, VersionError};
use serde::{Deserialize, Serialize};

use crate::model::{Annotation, Comment, Follow, NameData};

/// The prefix of all FlashDNS keys that servers watch.
pub(crate) const PREFIX: &str = "/flashdns/v1/";
/// Holds the revision that the SOA serial has reached. A deletion raises the serial but leaves no entry, so
/// a server that starts later needs this key to compute the same serial.
pub(crate) const SERIAL_KEY: &str = "/flashdns/v1/serial";
/// Written when changes arrived out of order. The revision of the write becomes the serial on all servers.
pub(crate) const SETTLE_KEY: &str = "/flashdns/v1/settle";
/// Written when the configured zones change.
pub(crate) const CONFIGURED_ZONES_KEY: &str = "/flashdns/v1/served";
/// The key prefix of the records of the built-in zones, which the cluster's configuration defines.
pub const ZONES_PREFIX: &str = "/flashdns/v1/zones/";
/// The version of [`StoredName`] that is written. Version 1 is a subset of it.
const VERSION: u32 = 2;
const FORMAT: Format = Format::new("the DNS record", VERSION);

/// The key of a name's records.
pub fn key(zone: &DnsName, name: &DnsName) -> String {
    format!("{}{name}", zone_prefix(zone))
}

/// Returns the key prefix of a zone's names.
pub fn zone_prefix(zone: &DnsName) -> String {
    format!("{ZONES_PREFIX}{zone}/names/")
}

/// An error while parsing a stored key or value.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("the key does not have the form `{ZONES_PREFIX}ZONE/names/NAME`")]
    Key,
    #[error("the key holds no domain name")]
    Name(#[from] NameError),
    #[error("the value is not a stored name")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("the value is not hexadecimal")]
    Hex,
    #[error("the value holds an invalid record set")]
    Set(#[from] RrSetError),
    #[error("the value holds a type twice, or a CNAME beside other records")]
    ConflictingSets,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredName {
    version: u32,
    sets: Vec<StoredSet>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    extras: Option<Extras>,
}

/// The data at a name other than its served records.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Extras {
    annotations: Vec<StoredAnnotation>,
    /// The VM or floating IP with whose addresses the name's A and AAAA records are kept in sync.
    follows: Option<Follow>,
}

/// The stored form of an [`Annotation`]: what is kept for one record type at a name, but never served.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredAnnotation {
    disabled: StoredSet,
    comments: Vec<Comment>,
    /// Record data exactly as a client sent it, where that differs from the presentation format.
    spellings: Vec<String>,
}

impl Extras {
    /// Returns `None` if the name has nothing but served records.
    pub(crate) fn from_name_data(data: &NameData) -> Option<Self> {
        if data.is_plain() {
            return None;
        }
        let stored = |annotation: &Annotation| StoredAnnotation {
            disabled: StoredSet::new(annotation.rtype, annotation.ttl_s, &annotation.disabled),
            comments: annotation.comments.clone(),
            spellings: annotation.spellings.clone(),
        };
        Some(Self {
            annotations: data.annotations.iter().map(stored).collect(),
            follows: data.follows.clone(),
        })
    }

    pub(crate) fn add_to(self, data: &mut NameData) -> Result<(), RecordError> {
        data.follows = self.follows;
        for annotation in self.annotations {
            data.annotations.push(Annotation {
                rtype: Rtype(annotation.disabled.rtype),
                ttl_s: annotation.disabled.ttl_s,
                disabled: annotation.disabled.rdatas()?,
                comments: annotation.comments,
                spellings: annotation.spellings,
            });
        }
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSet {
    #[serde(rename = "type")]
    rtype: u16,
    ttl_s: u32,
    /// Each record's data in wire format, hex-encoded.
    data: Vec<String>,
}

impl StoredSet {
    fn new(rtype: Rtype, ttl_s: u32, rdatas: &[Box<[u8]>]) -> Self {
        Self {
            rtype: rtype.0,
            ttl_s,
            data: rdatas.iter().map(|rdata| hex(rdata)).collect(),
        }
    }

    fn rdatas(&self) -> Result<Vec<Box<[u8]>>, RecordError> {
        self.data
            .iter()
            .map(|text| unhex(text).ok_or(RecordError::Hex))
            .collect()
    }
}

/// Parses the zone and the name from a key.
pub fn parse_key(key: &[u8]) -> Result<(DnsName, DnsName), RecordError> {
    let text = std::str::from_utf8(key).map_err(|_| RecordError::Key)?;
    let rest = text.strip_prefix(ZONES_PREFIX).ok_or(RecordError::Key)?;
    let (zone_text, rest) = rest.split_once('/').ok_or(RecordError::Key)?;
    let name_text = rest.strip_prefix("names/").ok_or(RecordError::Key)?;
    let zone: DnsName = zone_text.parse()?;
    let name: DnsName = name_text.parse()?;
    // Accept only the canonical spelling. Otherwise two keys could hold the same name.
    if !is_canonical(zone_text, &zone) || !is_canonical(name_text, &name) {
        return Err(RecordError::Key);
    }
    Ok((zone, name))
}

/// Returns whether `text` is the canonical spelling of `name`. Plain lower-case text is accepted without
/// formatting the name.
fn is_canonical(text: &str, name: &DnsName) -> bool {
    let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    (text.ends_with('.') && text.bytes().all(is_plain)) || name.to_string() == text
}

/// Parses and validates a stored value.
pub fn parse_value(value: &[u8]) -> Result<NameData, RecordError> {
    FORMAT.check_json("", "version", value)?;
    let stored: StoredName = serde_json::from_slice(value)?;
    let mut sets: Vec<RrSet> = Vec::with_capacity(stored.sets.len());
    for set in stored.sets {
        let set = RrSet::new(Rtype(set.rtype), set.ttl_s, set.rdatas()?)?;
        if sets.iter().any(|other| other.rtype() == set.rtype()) {
            return Err(RecordError::ConflictingSets);
        }
        sets.push(set);
    }
    if sets.len() > 1 && sets.iter().any(|set| set.rtype() == Rtype::CNAME) {
        return Err(RecordError::ConflictingSets);
    }
    let mut data = NameData::from(sets);
    if let Some(extras) = stored.extras {
        extras.add_to(&mut data)?;
    }
    Ok(data)
}

/// Encodes a name's data for storage.
pub fn value(data: &NameData) -> Result<Vec<u8>, serde_json::Error> {
    let sets = data.sets.iter();
    serde_json::to_vec(&StoredName {
        version: VERSION,
        sets: sets
            .map(|set| StoredSet::new(set.rtype(), set.ttl_s(), set.rdatas()))
            .collect(),
        extras: Extras::from_name_data(data),
    })
}

pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

pub fn unhex(text: &str) -> Option<Box<[u8]>> {
    hex::decode(text).ok().map(Vec::into_boxed_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let sets = vec![
            RrSet::new(Rtype::A, 60, vec![[192, 0, 2, 1].into()]).unwrap(),
            RrSet::new(Rtype::TXT, 5, vec![b"\x01a".as_slice().into()]).unwrap(),
        ];
        let mut data = NameData::from(sets);
        assert!(value(&data).unwrap().starts_with(br#"{"version":2,"#));
        assert_eq!(parse_value(&value(&data).unwrap()).unwrap(), data);
        data.annotations.push(Annotation {
            rtype: Rtype::A,
            ttl_s: 9,
            disabled: vec![[192, 0, 2, 2].into()],
            comments: Vec::new(),
            spellings: vec!["x".to_owned()],
        });
        assert_eq!(parse_value(&value(&data).unwrap()).unwrap(), data);
    }

    #[test]
    fn keys_round_trip_and_have_one_spelling() {
        let zone: DnsName = "d".parse().unwrap();
        let name: DnsName = "a\\/names\\/b.d".parse().unwrap();
        let text = key(&zone, &name);
        assert_eq!(text, "/flashdns/v1/zones/d./names/a\\047names\\047b.d.");
        assert_eq!(parse_key(text.as_bytes()).unwrap(), (zone, name));
        for text in [
            "/flashdns/v1/zones/d./names/A.d.",
            "/flashdns/v1/zones/d/names/a.d.",
            "/x",
            SERIAL_KEY,
        ] {
            assert!(
                matches!(parse_key(text.as_bytes()), Err(RecordError::Key)),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_values_are_rejected() {
        let parse_error = |text: &str| parse_value(text.as_bytes()).unwrap_err();
        assert!(matches!(parse_error("{"), RecordError::Json(_)));
        assert!(matches!(
            parse_error(r#"{"version":3,"sets":[],"added":1}"#),
            RecordError::Version(VersionError::Newer { found: 3, .. })
        ));
        let value_with_sets = |data: &str| format!(r#"{{"version":1,"sets":[{data}]}}"#);
        let a_set = r#"{"type":1,"ttl_s":1,"data":["01020304"]}"#;
        // This CNAME's data has a stray byte after the root name.
        let malformed_cname = r#"{"type":5,"ttl_s":1,"data":["0000"]}"#;
        assert!(matches!(
            parse_error(&value_with_sets(&format!("{a_set},{a_set}"))),
            RecordError::ConflictingSets
        ));
        assert!(matches!(
            parse_error(&value_with_sets(&a_set.replace("01", "+1"))),
            RecordError::Hex
        ));
        assert!(matches!(
            parse_error(&value_with_sets(&a_set.replace("01020304", "0102"))),
            RecordError::Set(_)
        ));
        assert!(matches!(
            parse_error(&value_with_sets(malformed_cname)),
            RecordError::Set(_)
        ));
    }
}
