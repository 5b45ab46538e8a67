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
fn compact(value: Value) -> Value {
    let is_assigned = |value: &Value| !value.is_null() && *value != json!([]) && *value != json!({});
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (name, compact(value)))
            .filter(|(_, value)| is_assigned(value))
            .collect(),
        other => other,
    }
}

fn reference(snapshot: &Snapshot, base: &str, kind: &str, id: PrincipalId) -> Value {
    json!({"value": id, "$ref": format!("{base}/{kind}s/{id}"), "display": snapshot.name_of(id)})
}

fn meta(base: &str, kind: &str, id: PrincipalId, modified_ms: Option<u64>) -> Value {
    let modified = modified_ms.and_then(|ms| rfc3339(Duration::from_millis(ms)));
    json!({"resourceType": kind, "location": format!("{base}/{kind}s/{id}"), "lastModified": modified})
}

/// Returns the address that Aegis uses: the primary one, else the work address, else the first.
fn main_address(emails: &[Value]) -> Option<&str> {
    let preferred = emails
        .iter()
        .find(|email| email["primary"] == true)
        .or_else(|| emails.iter().find(|email| email["type"] == "work"));
    preferred.or(emails.first())?["value"].as_str()
}

fn default_emails(address: Option<&str>) -> Vec<Value> {
    Vec::from_iter(address.map(|address| json!({"value": address, "type": "work", "primary": true})))
}

pub(super) fn user(snapshot: &Snapshot, base: &str, id: PrincipalId) -> Value {
    let UserSpec {
        name,
        disabled,
        profile,
        ..
    } = UserSpec::current(snapshot, id);
    // Return the provisioned list unless the address has since been changed outside SCIM.
    let is_current = main_address(&profile.scim_emails) == profile.email.as_deref();
    let emails = if is_current {
        profile.scim_emails
    } else {
        default_emails(profile.email.as_deref())
    };
    let groups: Vec<_> = groups_of(snapshot, id)
        .into_iter()
        .map(|group| reference(snapshot, base, "Group", group))
        .collect();
    compact(json!({
        "schemas": [USER], "id": id, "externalId": profile.external_id, "meta": meta(base, "User", id, profile.modified_ms),
        "userName": name, "displayName": profile.display_name, "active": !disabled, "emails": emails, "groups": groups,
        "name": {"givenName": profile.given_name, "familyName": profile.family_name},
    }))
}

pub(super) fn group(snapshot: &Snapshot, base: &str, id: PrincipalId) -> Value {
    let spec = GroupSpec::current(snapshot, id);
    let members = spec.members.iter().filter_map(|member| {
        let (kind, id) = match member {
            Subject::User(id) => ("User", *id),
            Subject::Group(id) => ("Group", *id),
            Subject::ServiceAccount(_) | Subject::Workload(_) => return None,
        };
        let mut member = reference(snapshot, base, kind, id);
        member["type"] = kind.into();
        Some(member)
    });
    compact(json!({
        "schemas": [GROUP], "id": id, "externalId": spec.profile.external_id, "meta": meta(base, "Group", id, spec.profile.modified_ms),
        "displayName": spec.name, "members": Vec::from_iter(members),
    }))
}

fn optional_string(parent: &Value, name: &str) -> Result<Option<String>, ApiError> {
    match &parent[name] {
        Value::Null if parent.is_object() || parent.is_null() => Ok(None),
        Value::String(text) => Ok(Some(text.clone())),
        _ => Err(ScimType::InvalidValue.error(format!("`{name}` must be a string attribute"))),
    }
}

fn required_string(resource: &Value, name: &str, missing: ScimType) -> Result<String, ApiError> {
    optional_string(resource, name)?.ok_or_else(|| missing.error(format!("`{name}` is required")))
}

/// Reads a boolean attribute. Entra ID sends booleans as the strings `"True"` and `"False"`.
pub(super) fn boolean(parent: &Value, name: &str) -> Result<Option<bool>, ApiError> {
    let value = &parent[name];
    match value
        .as_bool()
        .or_else(|| value.as_str()?.to_lowercase().parse().ok())
    {
        None if !value.is_null() => {
            Err(ScimType::InvalidValue.error(format!("`{name}` must be true or false")))
        }
        parsed => Ok(parsed),
    }
}

/// Replaces the SCIM-managed fields of a user. `missing` is the error type to report if a required attribute
/// is absent.
pub(super) fn read_user(resource: &Value, missing: ScimType, spec: &mut UserSpec) -> Result<(), ApiError> {
    spec.name = required_string(resource, "userName", missing)?;
    spec.profile.display_name = optional_string(resource, "displayName")?;
    spec.profile.given_name = optional_string(&resource["name"], "givenName")?;
    spec.profile.family_name = optional_string(&resource["name"], "familyName")?;
    spec.profile.external_id =
        clean_text("external ID", optional_string(resource, "externalId")?.as_deref())?;
    // Turn on the tracking of `lastModified`. The write replaces the 0 with the current time.
    spec.profile.modified_ms.get_or_insert(0);
    // Omitting `active` must not re-enable a disabled user.
    spec.disabled = boolean(resource, "active")?.map_or(spec.disabled, |active| !active);
    let mut emails = Vec::new();
    for email in items(&resource["emails"]) {
        if let Some(address) = clean_email(optional_string(email, "value")?.as_deref())? {
            let kind = clean_text("type", optional_string(email, "type")?.as_deref())?;
            emails.push(compact(
                json!({"value": address, "type": kind, "primary": boolean(email, "primary")?}),
            ));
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

/// Replaces the SCIM-managed fields of a group. Service accounts remain members.
pub(super) fn read_group(
    snapshot: &Snapshot,
    resource: &Value,
    missing: ScimType,
    spec: &mut GroupSpec,
) -> Result<(), ApiError> {
    let name = required_string(resource, "displayName", missing)?;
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
        spec.members.push(match value.parse() {
            Ok(id) if user_by_id(snapshot, id).is_ok() => Subject::User(id),
            Ok(id) if snapshot.world().group(id).is_some() && !is_shard(id) => Subject::Group(id),
            // Skip unknown IDs, because a provider keeps listing a member that was deleted in Aegis.
            Ok(_) => continue,
            _ => return Err(ScimType::InvalidValue.error(format!("no user or group has the ID `{value:.60}`"))),
        });
    }
    Ok(())
}
