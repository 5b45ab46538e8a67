//! The form in which the BIND and PowerDNS readers return a zone.

use anyhow::{Context as _, Result};
use flashdns_client::dnssec::{Denial, ImportedKey};
use flashdns_client::import::ImportZone;
use flashdns_client::keys::CreateKey;
use flashdns_client::zones::{CreateZone, ZoneUpdate};
use flashdns_core::DnsName;
use ipnet::IpNet;

/// A zone read from the old server.
pub(super) struct SourceZone {
    pub(super) contents: SourceContents,
    pub(super) options: ZoneUpdate,
    /// The TSIG keys that `contents` and `options` refer to.
    pub(super) tsig_keys: Vec<CreateKey>,
}

pub(super) enum SourceContents {
    Primary {
        records: ImportZone,
        /// The DNSSEC keys and the choice of NSEC or NSEC3. `None` for an unsigned zone.
        signing: Option<(Vec<ImportedKey>, Denial)>,
        /// The serial that secondaries have received, if it differs from the one in `records`.
        served_serial: Option<u32>,
    },
    Secondary(Box<CreateZone>),
}

impl SourceContents {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Primary { signing: None, .. } => "primary",
            Self::Primary { .. } => "signed primary",
            Self::Secondary(_) => "secondary",
        }
    }
}

/// Converts an address or network to the CIDR form that FlashDNS displays. `10/8` is short for `10.0.0.0/8`.
pub(super) fn normalize_network(text: &str) -> Option<String> {
    let Some((address, prefix)) = text.split_once('/') else {
        // A single address becomes a /32 or /128 network.
        let address: std::net::IpAddr = text.parse().ok()?;
        return Some(IpNet::from(address).to_string());
    };
    // Append `.0` up to three times, until the address parses.
    let mut candidates =
        (0..4).map(|missing_octets| format!("{address}{}/{prefix}", ".0".repeat(missing_octets)));
    let network = candidates.find_map(|text| text.parse::<IpNet>().ok())?;
    Some(network.trunc().to_string())
}

pub(super) fn normalize_key_name(text: &str) -> Result<String> {
    Ok(text
        .parse::<DnsName>()
        .with_context(|| format!("invalid key name `{text}`"))?
        .to_string())
}

pub(super) fn tsig_key(name: &str, algorithm: &str, secret: &str) -> CreateKey {
    let mut key = CreateKey::default();
    key.name = name.to_owned();
    key.algorithm = algorithm.to_lowercase();
    // The key grants access only to the zones that list it in their options.
    key.listed_only = true;
    key.secret = Some(secret.split_whitespace().collect());
    key
}

/// Returns the names of all TSIG keys that a zone refers to.
pub(super) fn referenced_key_names(
    contents: &SourceContents,
    options: &ZoneUpdate,
) -> std::collections::BTreeSet<String> {
    let key_for_primaries = match contents {
        SourceContents::Secondary(zone) => zone.key.as_ref(),
        SourceContents::Primary { .. } => None,
    };
    let listed_keys = options.transfer_keys.iter().chain(&options.update_keys).flatten();
    listed_keys
        .chain(&options.notify_key)
        .chain(key_for_primaries)
        .cloned()
        .collect()
}
