//! The zone options that govern dynamic updates. They are stored as the metadata that the PowerDNS API edits.

use flashdns_client::zones::ZoneUpdate;
use flashdns_core::DnsName;
use flashdns_nameserver::{
    model::ZoneOptions,
    store::key_scope::UPDATE_KEYS,
    update_sources::{self, UPDATE_SOURCES},
};
use hearth_service::error::ApiError;

use super::app::invalid;

pub(super) fn apply(update: &ZoneUpdate, options: &mut ZoneOptions) -> Result<(), ApiError> {
    for key in update.update_keys.iter().flatten() {
        key.parse::<DnsName>()
            .map_err(|error| invalid(format!("invalid key name `{key}`: {error}")))?;
    }
    for network in update.allow_update.iter().flatten() {
        update_sources::parse(network).map_err(|error| invalid(error.to_string()))?;
    }
    for (kind, values) in [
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

/// Returns the TSIG keys and the source networks that may send dynamic updates.
pub(super) fn allowed_keys_and_networks(options: &ZoneOptions) -> (Vec<String>, Vec<String>) {
    let values = |kind: &str| options.metadata.get(kind).cloned().unwrap_or_default();
    (values(UPDATE_KEYS), values(UPDATE_SOURCES))
}
