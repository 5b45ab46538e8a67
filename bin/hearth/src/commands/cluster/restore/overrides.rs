//! Removes the configuration overrides that would connect a restored cluster to the original cluster.

use toml::Table;

/// Configuration keys that hold addresses of the cluster's machines.
const ADDRESS_KEYS: &[&str] = &[
    "advertise",
    "audit_pd",
    "backends",
    "chainfire_client.endpoints",
    "control_plane",
    "hubs",
    "lan.address",
    "members",
    "pd",
    "project_services",
    "scrape",
    "service.address",
    "service.renew_certificate_at",
    "sign_at",
];
/// Configuration keys for storage that the original cluster is still using during a drill (a rehearsal).
const STORAGE_KEYS: &[&str] = &["backup_dir", "ceph", "pools", "service.data_dir", "shared_dir"];

/// Removes a key that may be nested, such as `lan.address`, and returns its value.
fn remove_key(settings: &mut Table, key: &str) -> Option<toml::Value> {
    match key.split_once('.') {
        Some((table, rest)) => remove_key(settings.get_mut(table)?.as_table_mut()?, rest),
        None => settings.remove(key),
    }
}

/// Removes the address keys, and in a drill the storage keys, from the overrides of one role or process.
/// Returns the removed keys.
pub(super) fn remove(settings: &mut Table, is_drill: bool) -> Vec<&'static str> {
    let storage_keys = if is_drill { STORAGE_KEYS } else { &[] };
    let mut removed = vec![];
    for &key in ADDRESS_KEYS.iter().chain(storage_keys) {
        if remove_key(settings, key).is_some() {
            removed.push(key);
        }
    }
    // Drop the tables that are now empty.
    settings.retain(|_, value| value.as_table().is_none_or(|table| !table.is_empty()));
    removed
}
