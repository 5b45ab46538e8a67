//! Secondary zones: their configuration in Chainfire, and their refresh status on this server.
//!
//! ```text
//! /flashdns/v1/secondary/ZONE   JSON: the primaries, and the TSIG key to query them with (StoredSecondary)
//! ```

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock, PoisonError},
};

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::DnsName;
use hearth_service::format::{Format, VersionError};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

/// Definitions begin with this.
pub(crate) const PREFIX: &str = "/flashdns/v1/secondary/";
/// Version of [`StoredSecondary`] that is written. A reader refuses a newer one.
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the secondary zone", VERSION);
/// Zones that are copied.
pub const MAX_ZONES: usize = 1000;

/// Where a zone is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecondaryConfig {
    /// The revision of its last change; for a catalog's member, a hash of its node. When it changes, the zone is transferred
    /// again in full.
    pub since: i64,
    /// Servers that have it; all are asked whether there is something new.
    pub primaries: Vec<SocketAddr>,
    /// Name of the key that queries are signed with.
    pub key: Option<DnsName>,
    /// It lists other zones, which are copied too (RFC 9432).
    pub is_catalog: bool,
    /// The catalog that it is a member of.
    pub catalog: Option<DnsName>,
}

pub type SecondaryConfigs = BTreeMap<DnsName, SecondaryConfig>;

/// The zones to be copied.
#[derive(Clone, Debug, Default)]
pub struct DesiredZones {
    pub zones: SecondaryConfigs,
    /// Every catalog has said which others there are.
    pub(crate) is_whole: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSecondary {
    version: u32,
    primaries: Vec<SocketAddr>,
    key: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    catalog: bool,
}

/// Why a stored definition cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecondaryError {
    #[error("the zone name is not in canonical form")]
    Name,
    #[error("the value is not a secondary zone configuration")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("invalid key name")]
    Key(#[from] flashdns_core::name::NameError),
    #[error("the zone overlaps a primary zone")]
    Overlap,
}

pub fn key(zone: &DnsName) -> String {
    format!("{PREFIX}{zone}")
}

/// The zone of a definition's key.
pub(crate) fn parse_key(key: &[u8]) -> Option<DnsName> {
    let text = std::str::from_utf8(key).ok()?;
    let zone: DnsName = text.strip_prefix(PREFIX)?.parse().ok()?;
    (self::key(&zone) == text).then_some(zone)
}

impl SecondaryConfig {
    pub fn value(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(&StoredSecondary {
            version: VERSION,
            primaries: self.primaries.clone(),
            key: self.key.as_ref().map(ToString::to_string),
            catalog: self.is_catalog,
        })
    }

    /// A zone that this catalog lists at a node.
    pub(crate) fn member(&self, catalog: &DnsName, node: &DnsName) -> Self {
        let hash = digest(&SHA256, node.wire());
        Self {
            since: hash
                .as_ref()
                .first_chunk()
                .map_or(0, |first| i64::from_be_bytes(*first)),
            is_catalog: false,
            catalog: Some(catalog.clone()),
            ..self.clone()
        }
    }

    pub fn parse(value: &[u8], since: i64) -> Result<Self, SecondaryError> {
        FORMAT.check_json("", "version", value)?;
        let stored: StoredSecondary = serde_json::from_slice(value)?;
        Ok(Self {
            since,
            primaries: stored.primaries,
            key: stored.key.map(|key| key.parse()).transpose()?,
            is_catalog: stored.catalog,
            catalog: None,
        })
    }
}

/// How a copy fares on this server.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// When a primary last said that it is up to date, in seconds since 1970.
    pub refreshed_s: Option<u64>,
    /// Why none does now.
    pub problem: Option<String>,
}

/// A zone that is looked after.
#[derive(Debug)]
pub struct SecondaryZone {
    pub definition: SecondaryConfig,
    status: Mutex<Status>,
    /// There may be something new.
    pub wake: Notify,
    /// Nobody wants it any more, or it is kept elsewhere now.
    pub(crate) over: watch::Sender<bool>,
    /// The same zone with changed settings. Set before `over`.
    pub(crate) successor: OnceLock<Arc<SecondaryZone>>,
}

impl SecondaryZone {
    pub fn new(definition: SecondaryConfig) -> Self {
        Self {
            definition,
            status: Mutex::default(),
            wake: Notify::new(),
            over: watch::Sender::new(false),
            successor: OnceLock::new(),
        }
    }

    pub fn status(&self) -> Status {
        self.status.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_status(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// All zones that are looked after.
pub type SecondaryZones = BTreeMap<DnsName, Arc<SecondaryZone>>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::parse_address;

    #[test]
    fn addresses_may_go_without_a_port() {
        for (text, address) in [
            ("192.0.2.1", Some("192.0.2.1:53")),
            ("192.0.2.1:5300", Some("192.0.2.1:5300")),
            ("2001:db8::1", Some("[2001:db8::1]:53")),
            ("[2001:db8::1]:5300", Some("[2001:db8::1]:5300")),
            ("ns.example", None),
            ("", None),
        ] {
            let parsed = parse_address(text).map(|address| address.to_string());
            assert_eq!(parsed.as_deref(), address, "{text}");
        }
    }

    #[test]
    fn definitions_round_trip() {
        let definition = SecondaryConfig {
            since: 7,
            primaries: vec!["192.0.2.1:53".parse().unwrap()],
            key: Some("k.example".parse().unwrap()),
            is_catalog: true,
            catalog: None,
        };
        assert_eq!(
            SecondaryConfig::parse(&definition.value().unwrap(), 7).unwrap(),
            definition
        );
        let zone: DnsName = "a\\/b.example".parse().unwrap();
        assert_eq!(parse_key(key(&zone).as_bytes()), Some(zone));
        assert_eq!(parse_key(b"/flashdns/v1/secondary/A.example."), None);
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = SecondaryConfig::parse(br#"{"version":2}"#, 1).err().unwrap();
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }
}
