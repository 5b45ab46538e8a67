//! Converts users and groups to and from SCIM resources.
//!
//! Attributes that Aegis does not store are ignored, because provisioning clients send them by default.
//! `password` is ignored too, because Okta sends a placeholder for it.

use std::time::Duration;

use hearth_service::clock::rfc3339;
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::Snapshot;
use serde_json::{Value, json};

use super::error::ScimType;
use super::filter::items;
use super::schema::{GROUP, USER};
use crate::policy::members::{groups_of, is_shard};
use crate::policy::paths::user_by_id;
use crate::policy::provision::{GroupSpec, UserSpec, clean_email, clean_text};
use crate::policy::reserved_names::refuse_reserved_name;

const MAX_EMAILS: usize = 10;

/// Recursively removes null and empty attributes, because SCIM omits unassigned attributes.
fn without_unassigned(value: Value) -> Value {
    let is_assigned = |value: &Value| !value.is_null() && *value != json!([]) && *value != json!({});
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (name, without_unassigned(value)))
            .filter(|(_, value)| is_assigned(value))
            .collect(),
        other => other,
    }
}

/// Renders a link to another resource. `kind` is `User` or `Group`.
fn reference(snapshot: &Snapshot, base_url: &str, kind: &str, id: PrincipalId) -> Value {
    json!({"value": id, "$ref": format!("{base_url}/{kind}s/{id}"), "display": snapshot.name_of(id)})
}

fn meta(base_url: &str, kind: &str, id: PrincipalId, modified_ms: Option<u64>) -> Value {
    let modified = modified_ms.and_then(|ms| rfc3339(Duration::from_millis(ms)));
    json!({"resourceType": kind, "location": format!("{base_url}/{kind}s/{id}"), "lastModified": modified})
}

/// Returns the address that Aegis uses: the primary one, else the work address, else the first.
fn main_address(emails: &[Value]) -> Option<&str> {
    let preferred = emails
        .iter()
        .find(|email| email["primary"] == true)
        .or_else(|| emails.iter().find(|email| email["type"] == "work"));
    preferred.or(emails.first())?["value"].as_str()
}

/// Returns the `emails` list that is derived from a user's single address.
fn default_emails(address: Option<&str>) -> Vec<Value> {
    match address {
        Some(address) => vec![json!({"value": address, "type": "work", "primary": true})],
        None => Vec::new(),
    }
}

/// Renders a user as a SCIM resource.
pub(super) fn user(snapshot: &Snapshot, base_url: &str, id: PrincipalId) -> Value {
    let UserSpec {
        name,
        disabled,
        profile,
        ..
    } = UserSpec::current(snapshot, id);
    // Aegis uses one address, `email`, and keeps the full list that the client sent in `scim_emails`. That
    // list is out of date if the address has since been changed outside SCIM.
    let is_current = main_address(&profile.scim_emails) == profile.email.as_deref();
    let emails = if is_current {
        profile.scim_emails
    } else {
        default_emails(profile.email.as_deref())
    };
    let groups: Vec<_> = groups_of(snapshot, id)
        .into_iter()
        .map(|group| reference(snapshot, base_url, "Group", group))
        .collect();
    without_unassigned(json!({
        "schemas": [USER],
        "id": id,
        "externalId": profile.external_id,
        "meta": meta(base_url, "User", id, profile.modified_ms),
        "userName": name,
        "displayName": profile.display_name,
        "active": !disabled,
        "emails": emails,
        "groups": groups,
        "name": {"givenName": profile.given_name, "familyName": profile.family_name},
    }))
}

/// Renders a group as a SCIM resource. Members that SCIM cannot represent are left out.
pub(super) fn group(snapshot: &Snapshot, base_url: &str, id: PrincipalId) -> Value {
    let spec = GroupSpec::current(snapshot, id);
    let members = spec.members.iter().filter_map(|member| {
        let (kind, id) = match member {
            Subject::User(id) => ("User", *id),
            Subject::Group(id) => ("Group", *id),
            Subject::ServiceAccount(_) | Subject::Workload(_) => return None,
        };
        let mut member = reference(snapshot, base_url, kind, id);
        member["type"] = kind.into();
        Some(member)
    });
    without_unassigned(json!({
        "schemas": [GROUP],
        "id": id,
        "externalId": spec.profile.external_id,
        "meta": meta(base_url, "Group", id, spec.profile.modified_ms),
        "displayName": spec.name,
        "members": Vec::from_iter(members),
    }))
}

fn optional_string(parent: &Value, name: &str) -> Result<Option<String>, ApiError> {
    match &parent[name] {
        // Indexing also yields null if `parent` is, say, a string or a list. That is malformed, not absent.
        Value::Null if parent.is_object() || parent.is_null() => Ok(None),
        Value::String(text) => Ok(Some(text.clone())),
        _ => Err(ScimType::InvalidValue.error(format!("`{name}` must be a string attribute"))),
    }
}

fn required_string(resource: &Value, name: &str, missing_error: ScimType) -> Result<String, ApiError> {
    optional_string(resource, name)?.ok_or_else(|| missing_error.error(format!("`{name}` is required")))
}

/// Reads a boolean attribute. Entra ID sends booleans as the strings `"True"` and `"False"`.
pub(super) fn boolean(parent: &Value, name: &str) -> Result<Option<bool>, ApiError> {
    let value = &parent[name];
    if value.is_null() {
        return Ok(None);
    }
    let parsed = match value.as_str() {
        Some(text) => text.to_lowercase().parse::<bool>().ok(),
        None => value.as_bool(),
    };
    if parsed.is_none() {
        return Err(ScimType::InvalidValue.error(format!("`{name}` must be true or false")));
    }
    Ok(parsed)
}

/// Reads a user resource into the SCIM-managed fields of `spec`. `missing_error` is the error type to report
/// if a required attribute is absent.
pub(super) fn read_user(
    resource: &Value,
    missing_error: ScimType,
    spec: &mut UserSpec,
) -> Result<(), ApiError> {
    spec.name = required_string(resource, "userName", missing_error)?;
    spec.profile.display_name = optional_string(resource, "displayName")?;
    spec.profile.given_name = optional_string(&resource["name"], "givenName")?;
    spec.profile.family_name = optional_string(&resource["name"], "familyName")?;
    spec.profile.external_id =
        clean_text("external ID", optional_string(resource, "externalId")?.as_deref())?;
    // Turn on the tracking of `lastModified`. The write replaces the 0 with the current time.
    spec.profile.modified_ms.get_or_insert(0);
    // Omitting `active` must not re-enable a disabled user.
    if let Some(is_active) = boolean(resource, "active")? {
        spec.disabled = !is_active;
    }

    let mut emails = Vec::new();
    for email in items(&resource["emails"]) {
        if let Some(address) = clean_email(optional_string(email, "value")?.as_deref())? {
            let kind = clean_text("type", optional_string(email, "type")?.as_deref())?;
            let is_primary = boolean(email, "primary")?;
            let email = json!({"value": address, "type": kind, "primary": is_primary});
            emails.push(without_unassigned(email));
        }
    }
    if emails.len() > MAX_EMAILS {
        return Err(ScimType::InvalidValue.error(format!("a user has at most {MAX_EMAILS} email addresses")));
    }
    let address = main_address(&emails);
    spec.set_email(address.map(str::to_owned));
    // The list is stored only if it cannot be derived from the main address.
    spec.profile.scim_emails = if emails == default_emails(address) {
        Vec::new()
    } else {
        emails
    };
    Ok(())
}

/// Reads a group resource into the SCIM-managed fields of `spec`. Service accounts remain members.
pub(super) fn read_group(
    snapshot: &Snapshot,
    resource: &Value,
    missing_error: ScimType,
    spec: &mut GroupSpec,
) -> Result<(), ApiError> {
    let name = required_string(resource, "displayName", missing_error)?;
    if name != spec.name {
        refuse_reserved_name(&name)?;
    }
    spec.name = name;
    spec.profile.external_id =
        clean_text("external ID", optional_string(resource, "externalId")?.as_deref())?;
    // Turn on the tracking of `lastModified`. The write replaces the 0 with the current time.
    spec.profile.modified_ms.get_or_insert(0);

    spec.members
        .retain(|member| matches!(member, Subject::ServiceAccount(_)));
    for member in items(&resource["members"]) {
        let value = required_string(member, "value", ScimType::InvalidValue)?;
        let Ok(id) = value.parse::<PrincipalId>() else {
            return Err(ScimType::InvalidValue.error(format!("no user or group has the ID `{value:.60}`")));
        };
        // An unknown ID is skipped, because a client keeps listing a member that was deleted in Aegis. So is
        // the ID of a shard, a hidden group that stores part of a large group's members.
        if user_by_id(snapshot, id).is_ok() {
            spec.members.push(Subject::User(id));
        } else if snapshot.world().group(id).is_some() && !is_shard(id) {
            spec.members.push(Subject::Group(id));
        }
    }
    Ok(())
}
