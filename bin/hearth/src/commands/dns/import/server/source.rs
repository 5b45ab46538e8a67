//! The form in which the BIND and PowerDNS readers return a zone.

use anyhow::{Context as _, Result};
use flashdns_client::dnssec::{Denial, ImportedKey};
use flashdns_client::import::ImportZone;
use flashdns_client::keys::CreateKey;
use flashdns_client::zones::ZoneUpdate;
use flashdns_core::DnsName;
use ipnet::IpNet;

/// The result of reading a zone, or one of the versions that BIND's views have of it.
pub(super) struct SourceVersion {
    /// The view that the version is limited to.
    pub(super) view: Option<String>,
    /// `None` if the version is skipped.
    pub(super) zone: Result<Option<SourceZone>>,
    /// Messages for the user.
    pub(super) notes: Vec<String>,
}

/// A zone read from the old server.
pub(super) struct SourceZone {
    pub(super) contents: SourceContents,
    pub(super) options: ZoneUpdate,
    /// The TSIG keys that `options` names.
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
    /// Its primaries and their key are among the options.
    Secondary { is_catalog: bool },
}

impl SourceContents {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Primary { signing: None, .. } => "primary",
            Self::Primary { .. } => "signed primary",
            Self::Secondary { .. } => "secondary",
        }
    }
}

/// Parses an address or network. `10/8` is short for `10.0.0.0/8`.
pub(super) fn parse_network(text: &str) -> Option<IpNet> {
    let Some((address, prefix)) = text.split_once('/') else {
        // A single address becomes a /32 or /128 network.
        return text.parse::<std::net::IpAddr>().ok().map(IpNet::from);
    };
    // Append `.0` up to three times, until the address parses.
    let mut candidates =
        (0..4).map(|missing_octets| format!("{address}{}/{prefix}", ".0".repeat(missing_octets)));
    let network = candidates.find_map(|text| text.parse::<IpNet>().ok())?;
    Some(network.trunc())
}

/// Reports the data of an NSEC3PARAM record unless it is what FlashDNS uses (RFC 9276).
pub(super) fn report_nsec3_parameters(parameters: &str, notes: &mut Vec<String>) {
    if !parameters.split_whitespace().eq(["1", "0", "0", "-"]) {
        notes.push(format!(
            "not imported: the opt-out flag, iterations and salt in NSEC3PARAM {parameters}"
        ));
    }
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
pub(super) fn referenced_key_names(options: &ZoneUpdate) -> std::collections::BTreeSet<String> {
    let listed = options.transfer_keys.iter().chain(&options.update_keys).flatten();
    let single = options.notify_key.iter().chain(&options.key);
    // A peer key has the form `NETWORK=KEY`, and a rule `grant KEY ...`.
    let peers = options
        .notify_peer_keys
        .iter()
        .chain(&options.transfer_peer_keys)
        .flatten();
    let of_peers = peers.filter_map(|peer| Some(peer.split_once('=')?.1));
    let of_rules = options
        .update_policy
        .iter()
        .flatten()
        .filter_map(|rule| rule.split(' ').nth(1));
    let names = listed
        .chain(single)
        .map(String::as_str)
        .chain(of_peers)
        .chain(of_rules);
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}
