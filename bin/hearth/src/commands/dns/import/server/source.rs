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
        return Some(IpNet::from(text.parse::<std::net::IpAddr>().ok()?).to_string());
    };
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
    key.listed_only = true;
    key.secret = Some(secret.split_whitespace().collect());
    key
}

/// Returns the names of all TSIG keys that a zone refers to.
pub(super) fn referenced_key_names(
    contents: &SourceContents,
    options: &ZoneUpdate,
) -> std::collections::BTreeSet<String> {
    let primary_key = match contents {
        SourceContents::Secondary(zone) => zone.key.as_ref(),
        SourceContents::Primary { .. } => None,
    };
    let listed_keys = options.transfer_keys.iter().chain(&options.update_keys).flatten();
    listed_keys
        .chain(&options.notify_key)
        .chain(primary_key)
        .cloned()
        .collect()
}
