//! Finds one realm in the files of an export.

use std::collections::BTreeSet;

use hearth_service::error::ApiError;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::file::Realm;
use crate::errors::invalid;
use crate::import::limits::MAX_USERS;

/// Maximum size of a file that is read a second time for its repeated keys. That takes ten times its size in
/// memory. Only files that were edited by hand have repeated keys, and they are small.
const MAX_REREAD_BYTES: usize = 16 << 20;

fn not_an_export(reason: &str) -> ApiError {
    invalid(format!("the file is not a Keycloak realm export: {reason:.300}"))
        .hint("create one with `kc.sh export --realm NAME --file FILE`")
}

/// Parses a list of realms, or concatenated files.
fn parse_files<T: DeserializeOwned>(text: &str) -> serde_json::Result<Vec<T>> {
    if text.trim_start().starts_with('[') {
        serde_json::from_str(text)
    } else {
        serde_json::Deserializer::from_str(text).into_iter().collect()
    }
}

/// Like [`parse_files`], but the last value of a repeated key counts, as in Keycloak.
fn parse_leniently(text: &str, warnings: &mut Vec<String>) -> Result<Vec<Realm>, ApiError> {
    let error = match parse_files(text) {
        Ok(files) => return Ok(files),
        Err(error) => error,
    };
    if error.is_data() && text.len() <= MAX_REREAD_BYTES {
        // A `Value` keeps the last value of a key. If it is a realm, a repeated key was the only fault.
        let values = parse_files::<Value>(text).map_err(|error| not_an_export(&error.to_string()))?;
        if let Ok(files) = serde_json::from_value(values.into()) {
            warnings.push(format!("the last value of a repeated key counts: {error}"));
            return Ok(files);
        }
    }
    Err(not_an_export(&error.to_string()))
}

/// A realm's name is a segment of its issuer's path.
fn is_valid_name(name: &str) -> bool {
    (1..=255).contains(&name.len()) && !matches!(name, "." | "..") && !name.contains(char::is_control)
}

/// Reads one realm from a list of realms, or from the concatenated files of an export.
pub(super) fn read(
    text: &str,
    requested_realm: Option<&str>,
    warnings: &mut Vec<String>,
) -> Result<Realm, ApiError> {
    let mut files = parse_leniently(text, warnings)?;
    let names: BTreeSet<_> = files.iter().map(|file| file.realm.clone()).collect();
    if names.is_empty() || !names.iter().all(|name| is_valid_name(name)) {
        return Err(not_an_export("it has no valid field `realm`"));
    }

    // Keycloak's administrative realm, `master`, is the default only if there is no other.
    let is_chosen = |name: &&String| match requested_realm {
        Some(requested) => requested == *name,
        None => names.len() == 1 || *name != "master",
    };
    let chosen: Vec<&String> = names.iter().filter(is_chosen).collect();
    let [name] = chosen[..] else {
        let names = Vec::from_iter(names).join("`, `");
        return Err(invalid(format!("the export has the realms `{names:.500}`")).hint("choose one (--realm)"));
    };

    // Collect the users from all files of the chosen realm.
    files.retain(|file| file.realm == *name);
    let users: Vec<_> = files
        .iter_mut()
        .flat_map(|file| std::mem::take(&mut file.users))
        .collect();
    let federated_users = files
        .iter_mut()
        .flat_map(|file| std::mem::take(&mut file.federated_users))
        .collect();
    if users.len() > MAX_USERS {
        return Err(invalid(format!("the realm has more than {MAX_USERS} users")));
    }

    // Drop the files that held only users. At most one file may remain, which has the rest of the realm.
    if files.len() > 1 {
        files.retain(|file| {
            file.enabled.is_some()
                || !file.groups.is_empty()
                || !file.clients.is_empty()
                || !file.roles.realm.is_empty()
        });
    }
    if files.len() > 1 {
        return Err(not_an_export("it has the realm twice"));
    }
    Ok(Realm {
        realm: name.clone(),
        users,
        federated_users,
        ..files.pop().unwrap_or_default()
    })
}
