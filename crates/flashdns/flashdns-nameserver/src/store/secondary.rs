//! Secondary zones: their configuration in Chainfire, and their refresh status on this server.
//!
//! ```text
//! /flashdns/v1/secondary/ZONE   JSON: the primaries, and the TSIG key to query them with (StoredSecondary)
//! /flashdns/v1/onward/ZONE      JSON: who may transfer the zone from this server (OutboundTransferConfig)
//! ```
//!
//! An *onward* transfer goes from this server to further secondaries. A secondary zone is either configured
//! directly, or is a *member* that a catalog zone lists under a unique name, its *member node* (RFC 9432).

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

use aws_lc_rs::digest::{SHA256, digest};
use flashdns_core::{DnsName, secondary::SecondaryTree};
use hearth_service::format::{Format, VersionError};
use iam_client::Subject;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::{maps, policy::TransferPolicy};
use crate::model::ZoneOptions;

/// Key prefix of the [`OutboundTransferConfig`] entries. They have their own keys so that changing one does
/// not trigger a transfer, and so that older releases can still serve the zone.
pub(crate) const ONWARD_PREFIX: &str = "/flashdns/v1/onward/";
/// Key prefix of the secondary zones' configurations.
pub(crate) const PREFIX: &str = "/flashdns/v1/secondary/";
/// Version of [`StoredSecondary`] that is written. A reader refuses a newer one.
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the secondary zone", VERSION);
/// Maximum number of secondary zones, including catalog members.
pub const MAX_ZONES: usize = 100_000;

/// Where and how a secondary zone is transferred from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecondaryConfig {
    /// The revision at which the configuration last changed; for a catalog member, a hash of its member node.
    /// When this value changes, the zone is transferred again in full.
    pub generation: i64,
    /// The primary servers. A refresh checks all of them for a newer serial.
    pub primaries: Vec<SocketAddr>,
    /// Name of the TSIG key that signs the queries.
    pub key: Option<DnsName>,
    /// Whether this is a catalog zone, whose members are also transferred (RFC 9432).
    pub is_catalog: bool,
    /// The catalog zone that lists this zone, if any.
    pub catalog: Option<DnsName>,
}

/// Who may transfer a secondary zone from this server, and who gets a NOTIFY.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OutboundTransferConfig {
    pub options: ZoneOptions,
    /// Owners of the keys that `options` names.
    pub key_owners: Vec<Subject>,
}

/// The configuration of all secondary zones, as stored in Chainfire.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) zones: OrdMap<DnsName, SecondaryConfig>,
    pub(crate) onward: OrdMap<DnsName, Arc<OutboundTransferConfig>>,
}

impl Settings {
    /// Applies a put (`entry` is its value and revision) or a deletion (`None`). An unreadable entry is
    /// treated as absent.
    pub(crate) fn set(&mut self, key: &[u8], entry: Option<(&[u8], i64)>) -> Result<(), SecondaryError> {
        if let Some(zone) = parse_zone_key(ONWARD_PREFIX, key) {
            self.onward.remove(&zone);
            if let Some((value, _)) = entry {
                self.onward.insert(zone, Arc::new(serde_json::from_slice(value)?));
            }
            return Ok(());
        }
        let zone = parse_zone_key(PREFIX, key).ok_or(SecondaryError::Name)?;
        self.zones.remove(&zone);
        if let Some((value, revision)) = entry {
            self.zones.insert(zone, SecondaryConfig::parse(value, revision)?);
        }
        Ok(())
    }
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

/// Why a stored secondary zone configuration cannot be used.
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
}

pub fn key(zone: &DnsName) -> String {
    format!("{PREFIX}{zone}")
}

pub fn onward_key(zone: &DnsName) -> String {
    format!("{ONWARD_PREFIX}{zone}")
}

/// Returns whether the key belongs to the [`Settings`].
pub(crate) fn is_key(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes()) || key.starts_with(ONWARD_PREFIX.as_bytes())
}

/// Parses the zone name that follows `prefix` in a key. Only the canonical spelling is accepted.
fn parse_zone_key(prefix: &str, key: &[u8]) -> Option<DnsName> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix(prefix)?;
    text.parse()
        .ok()
        .filter(|zone: &DnsName| zone.to_string() == text)
}

impl SecondaryConfig {
    /// Encodes the configuration for storage.
    pub fn value(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(&StoredSecondary {
            version: VERSION,
            primaries: self.primaries.clone(),
            key: self.key.as_ref().map(ToString::to_string),
            catalog: self.is_catalog,
        })
    }

    /// Derives the configuration of a member zone from this catalog's. `node` is the member node that lists
    /// the zone.
    pub(crate) fn member_config(&self, catalog: &DnsName, node: &DnsName) -> Self {
        let hash = digest(&SHA256, node.wire());
        let generation = hash
            .as_ref()
            .first_chunk()
            .map_or(0, |first| i64::from_be_bytes(*first));
        Self {
            generation,
            is_catalog: false,
            catalog: Some(catalog.clone()),
            ..self.clone()
        }
    }

    pub fn parse(value: &[u8], revision: i64) -> Result<Self, SecondaryError> {
        FORMAT.check_json("", "version", value)?;
        let stored: StoredSecondary = serde_json::from_slice(value)?;
        Ok(Self {
            generation: revision,
            primaries: stored.primaries,
            key: stored.key.map(|key| key.parse()).transpose()?,
            is_catalog: stored.catalog,
            catalog: None,
        })
    }
}

/// The refresh status of a secondary zone on this server.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// When a primary last confirmed that the zone is up to date, in Unix seconds.
    pub refreshed_s: Option<u64>,
    /// Why the zone currently cannot be refreshed.
    pub problem: Option<String>,
    /// Why a catalog's list of members cannot be used.
    pub catalog_problem: Option<String>,
}

/// Handle of the task that refreshes a zone. The same handle is used from the zone's creation to its
/// deletion.
#[derive(Debug)]
pub struct RefreshHandle {
    status: Mutex<Status>,
    /// Makes the task check the primaries.
    pub wake: Notify,
    /// The current settings; `None`: the zone is deleted.
    pub(crate) config: watch::Sender<Option<SecondaryConfig>>,
}

impl RefreshHandle {
    pub(crate) fn new() -> Self {
        Self {
            status: Mutex::default(),
            wake: Notify::new(),
            config: watch::Sender::new(None),
        }
    }

    pub fn status(&self) -> Status {
        self.status.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn update_status(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Maps each member zone of a catalog to its member node (RFC 9432).
pub(crate) type Members = OrdMap<DnsName, DnsName>;

/// A zone's new records. Its refresh task sends them to the task that owns the server's state.
#[derive(Debug)]
pub struct RefreshedZone {
    pub(crate) refresh: Arc<RefreshHandle>,
    pub(crate) records: Arc<SecondaryTree>,
    /// For a catalog zone, its members. `None` leaves the members unchanged.
    pub(crate) members: Option<Members>,
}

/// One version of a secondary zone.
#[derive(Debug)]
pub struct SecondaryZone {
    pub name: DnsName,
    pub definition: SecondaryConfig,
    pub onward: Arc<OutboundTransferConfig>,
    pub records: Arc<SecondaryTree>,
    pub refresh: Arc<RefreshHandle>,
    /// Cache for [`Self::sorted_names`].
    pub(super) sorted: std::sync::OnceLock<Vec<Box<str>>>,
}

/// A version is immutable, so versions are compared by identity.
impl PartialEq for SecondaryZone {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl SecondaryZone {
    pub(crate) fn policy(&self) -> TransferPolicy<'_> {
        TransferPolicy {
            options: &self.onward.options,
            key_owners: &self.onward.key_owners,
        }
    }

    /// Returns all names of the zone, sorted by their presentation format.
    pub fn sorted_names(&self) -> &[Box<str>] {
        self.sorted.get_or_init(|| {
            let names = self.records.tree().names_within(&self.name);
            let mut names: Vec<Box<str>> = names.iter().map(|name| name.to_string().into()).collect();
            names.sort_unstable();
            names
        })
    }
}

/// Why a zone is not transferred although it is configured, or listed in a catalog.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    #[error("it is the root, or has the name of a built-in zone")]
    Reserved,
    #[error("it lies in the built-in zone `{0}`; create it as a secondary zone of its own to allow that")]
    InsideBuiltIn(DnsName),
    #[error("the limit of secondary zones is reached")]
    Limit,
    #[error("a primary zone has its name")]
    Primary,
    #[error("it is transferred as a member of `{0}`")]
    OtherCatalog(DnsName),
}

/// All secondary zones. Cloning is cheap, because the maps are persistent.
#[derive(Clone, Debug, Default)]
pub struct SecondaryZones {
    /// By [`DnsName::sort_key`].
    pub(crate) by_name: OrdMap<Vec<u8>, Arc<SecondaryZone>>,
    /// The excluded zones. Each reason is paired with its source: the catalog that lists the zone, or the
    /// zone's own name if it is configured directly.
    pub excluded: OrdMap<DnsName, Vec<(DnsName, Exclusion)>>,
    /// Whether the state is loaded and the members of every catalog are known.
    pub(crate) is_complete: bool,
    /// Total number of names in all zones.
    pub(crate) names: usize,
}

impl SecondaryZones {
    pub fn get(&self, name: &DnsName) -> Option<&Arc<SecondaryZone>> {
        self.by_name.get(&name.sort_key())
    }

    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<SecondaryZone>> {
        self.by_name.values()
    }

    /// The zones at or below a name.
    pub fn within(&self, name: &DnsName) -> impl Iterator<Item = &Arc<SecondaryZone>> {
        maps::with_prefix(&self.by_name, name.sort_key())
    }

    /// The closest zone at or above a name.
    pub fn enclosing(&self, name: &DnsName) -> Option<&Arc<SecondaryZone>> {
        if self.by_name.is_empty() {
            return None;
        }
        std::iter::successors(Some(name.clone()), DnsName::parent).find_map(|apex| self.get(&apex))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::parse_address;

    #[test]
    fn address_port_defaults_to_53() {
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
            generation: 7,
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
        assert_eq!(parse_zone_key(PREFIX, key(&zone).as_bytes()), Some(zone));
        assert_eq!(parse_zone_key(PREFIX, b"/flashdns/v1/secondary/A.example."), None);
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = SecondaryConfig::parse(br#"{"version":2}"#, 1).err().unwrap();
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }
}
