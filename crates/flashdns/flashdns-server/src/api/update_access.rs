//! The zone options that govern dynamic updates. They are stored in the zone's metadata, where the PowerDNS
//! API edits the keys and the networks.

use flashdns_client::zones::ZoneUpdate;
use flashdns_core::{DnsName, update::policy::Rule};
use flashdns_nameserver::{
    model::ZoneOptions,
    store::key_scope::UPDATE_KEYS,
    update_sources::{self, UPDATE_SOURCES},
};
use hearth_service::error::ApiError;

use super::app::invalid;

/// The metadata key of the update policy. A release that does not know it refuses updates with the keys that
/// only the policy lists.
const UPDATE_POLICY: &str = "update-policy";

fn normalize_rule(text: &str) -> Result<String, ApiError> {
    let rule = text.parse::<Rule>();
    let rule = rule.map_err(|error| invalid(format!("invalid rule `{text:.200}`: {error}")))?;
    Ok(rule.to_string())
}

pub(super) fn apply(update: &ZoneUpdate, options: &mut ZoneOptions) -> Result<(), ApiError> {
    for key in update.update_keys.iter().flatten() {
        key.parse::<DnsName>()
            .map_err(|error| invalid(format!("invalid key name `{key}`: {error}")))?;
    }
    for network in update.allow_update.iter().flatten() {
        update_sources::parse(network).map_err(|error| invalid(error.to_string()))?;
    }
    let normalize_policy = |rules: &Vec<String>| rules.iter().map(|rule| normalize_rule(rule)).collect();
    let policy: Option<Vec<String>> = update.update_policy.as_ref().map(normalize_policy).transpose()?;
    for (kind, values) in [
        (UPDATE_POLICY, &policy),
        (UPDATE_KEYS, &update.update_keys),
        (UPDATE_SOURCES, &update.allow_update),
    ] {
        let Some(values) = values else { continue };
        if values.is_empty() {
            options.metadata.remove(kind);
        } else {
            options.metadata.insert(kind.to_owned(), values.clone());
        }
    }
    Ok(())
}

/// Returns the rules of the zone's update policy.
pub(super) fn policy(options: &ZoneOptions) -> &[String] {
    options.metadata.get(UPDATE_POLICY).map_or(&[], Vec::as_slice)
}

/// Returns the rules of the zone's update policy that name `key`.
pub(crate) fn rules_for(options: &ZoneOptions, key: &DnsName) -> Vec<Rule> {
    let rules = policy(options)
        .iter()
        .filter_map(|text| text.parse::<Rule>().ok());
    rules.filter(|rule| rule.key == *key).collect()
}

/// Returns the TSIG keys and the source networks that may send dynamic updates.
pub(super) fn allowed_keys_and_networks(options: &ZoneOptions) -> (Vec<String>, Vec<String>) {
    let values = |kind: &str| options.metadata.get(kind).cloned().unwrap_or_default();
    (values(UPDATE_KEYS), values(UPDATE_SOURCES))
}
