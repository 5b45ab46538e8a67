//! The syntax of custom claims: their names, their sources and the conversion of their values.
//!
//! A custom claim has a name, in which dots denote nested objects, and a *source* such as `email` or
//! `attribute:KEY`.

use hearth_service::error::ApiError;
use iam_client::wire::ClaimType;
use serde_json::{Map, Value, json};

use crate::errors::invalid;

pub(crate) const MAX_CLAIMS: usize = 100;
const MAX_TEXT_BYTES: usize = 1024;
const MAX_DEPTH: usize = 8;
/// Claims that are never customized, because Aegis guarantees their value or uses them to distinguish its
/// token types.
const PROTOCOL_CLAIMS: &str =
    "iss sub exp iat nbf jti nonce sid at_hash c_hash azp scope epoch chain mfa_at events cnf";
/// Claims that only a realm's scopes can set. In Keycloak's token format they come from scopes.
const REALM_CLAIMS: &str = "aud auth_time acr amr client_id email email_verified";
/// Stands for a client's ID in the name and the prefix of a claim that lists clients' roles.
pub(super) const CLIENT_ID_PLACEHOLDER: &str = "${client_id}";

pub(super) type Claims = Map<String, Value>;

/// The rules for a claim's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimSyntax {
    /// A name that is a URL is a single key.
    Standard,
    /// Every dot nests, as in Keycloak.
    Realm,
}

impl ClaimSyntax {
    pub(crate) const fn of_scope(realm: Option<&str>) -> Self {
        match realm {
            Some(_) => Self::Realm,
            None => Self::Standard,
        }
    }

    /// Splits a claim name into the keys of nested objects. `\.` is a literal dot.
    pub(super) fn keys(self, name: &str) -> Vec<String> {
        // A dot before `://` means that the name starts with a nested key, not with a URL's scheme.
        let is_url = name
            .split_once("://")
            .is_some_and(|(scheme, _)| !scheme.contains('.'));
        if is_url && self == Self::Standard {
            return vec![name.replace("\\.", ".")];
        }
        // NUL stands in for an escaped dot during the split. A valid name has no control characters.
        name.replace("\\.", "\0")
            .split('.')
            .map(|key| key.replace('\0', "."))
            .collect()
    }

    /// Returns whether a custom claim cannot have this key at the top level.
    pub(super) fn reserves(self, key: &str) -> bool {
        let is_among = |names: &str| names.split(' ').any(|name| name == key);
        is_among(PROTOCOL_CLAIMS)
            || match self {
                Self::Standard => is_among(REALM_CLAIMS),
                Self::Realm => key == "typ",
            }
    }

    pub(crate) fn check(self, name: &str, source: &str) -> Result<(), ApiError> {
        let keys = self.keys(name);
        if name.len() > MAX_TEXT_BYTES
            || name.contains(char::is_control)
            || keys.len() > MAX_DEPTH
            || keys.iter().any(String::is_empty)
        {
            return Err(invalid(format!("`{name:.60}` is not a valid name of a claim")));
        }
        if keys.first().is_some_and(|key| self.reserves(key)) {
            return Err(
                invalid(format!("the claim `{name}` is reserved")).hint("Aegis sets it; choose another name")
            );
        }
        if let Some(json) = source.strip_prefix("json:")
            && let Err(error) = serde_json::from_str::<Value>(json)
        {
            return Err(invalid(format!("the claim `{name}` has invalid JSON: {error}")));
        }
        if source.len() > MAX_TEXT_BYTES || ClaimSource::parse(source).is_none() {
            let hint = "use id, username, email, name, given-name, family-name, roles, groups[:PREFIX], group-paths, group-names, \
                attribute:KEY, attributes:KEY, text:TEXT or json:JSON; docs/guides/client-scopes.md has more";
            return Err(invalid(format!("`{source:.60}` is not a source of a claim")).hint(hint));
        }
        Ok(())
    }
}

/// Where the value of a custom claim comes from.
pub(super) enum ClaimSource<'a> {
    Id,
    Username,
    /// The email address, if it is verified.
    Email,
    /// The email address, verified or not.
    EmailAddress,
    EmailVerified,
    /// The display name, or else the username.
    Name,
    /// The given name and the family name.
    FullName,
    GivenName,
    FamilyName,
    /// The roles that the client's settings map to groups.
    Roles,
    /// The roles of the client's realm.
    RealmRoles,
    /// The roles of the realm's client with this ID, or of all its clients.
    ClientRoles(Option<&'a str>),
    /// The IDs of the realm's other clients of which the subject has a role.
    RoleClients,
    /// The names of all groups that start with this prefix, with the prefix removed.
    Groups(&'a str),
    /// The direct groups as Keycloak paths, such as `/staff/dev`.
    GroupPaths,
    /// The direct groups without their parents' path, such as `dev`.
    GroupNames,
    /// The first value of a user attribute.
    Attribute(&'a str),
    /// All values of a user attribute, as a list.
    Attributes(&'a str),
    /// The client's allowed origins.
    WebOrigins,
    /// When the user authenticated.
    AuthTime,
    /// `1` if the user authenticated for this request, and `0` if a session was reused.
    AuthLevel,
    SessionId,
    /// The client's ID, in the client's own tokens.
    ServiceClientId,
    /// The address of the request, in the client's own tokens.
    ServiceAddress,
    Constant(Value),
}

impl<'a> ClaimSource<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        Some(match text.split_once(':').unwrap_or((text, "")) {
            ("id", "") => Self::Id,
            ("username", "") => Self::Username,
            ("email", "") => Self::Email,
            ("email-address", "") => Self::EmailAddress,
            ("email-verified", "") => Self::EmailVerified,
            ("name", "") => Self::Name,
            ("full-name", "") => Self::FullName,
            ("given-name", "") => Self::GivenName,
            ("family-name", "") => Self::FamilyName,
            ("roles", "") => Self::Roles,
            ("realm-roles", "") => Self::RealmRoles,
            ("client-roles", "") => Self::ClientRoles(None),
            ("role-clients", "") => Self::RoleClients,
            ("group-paths", "") => Self::GroupPaths,
            ("group-names", "") => Self::GroupNames,
            ("web-origins", "") => Self::WebOrigins,
            ("auth-time", "") => Self::AuthTime,
            ("auth-level", "") => Self::AuthLevel,
            ("session-id", "") => Self::SessionId,
            ("service-client-id", "") => Self::ServiceClientId,
            ("service-address", "") => Self::ServiceAddress,
            ("groups", prefix) => Self::Groups(prefix),
            // The remaining sources require an argument.
            (_, "") => return None,
            ("client-roles", client) => Self::ClientRoles(Some(client)),
            ("attribute", key) => Self::Attribute(key),
            ("attributes", key) => Self::Attributes(key),
            ("text", text) => Self::Constant(text.into()),
            ("json", text) => Self::Constant(text.parse().ok()?),
            _ => return None,
        })
    }
}

/// Returns whether a source is unknown to releases without client scopes, which would omit its claim.
pub(super) fn came_with_client_scopes(source: &str) -> bool {
    let earlier = "id username email name given-name family-name roles groups group-paths group-names attribute attributes text json";
    let kind = source.split(':').next().unwrap_or_default();
    !earlier.split(' ').any(|name| name == kind)
}

/// Puts `prefix` before a text and converts it to `value_type`, or does so with each item of a list. Returns
/// `null` for a value that cannot be converted and for an empty list.
pub(crate) fn convert(value: Value, prefix: &str, value_type: Option<ClaimType>) -> Value {
    let text = match value {
        Value::Array(items) => {
            let converted = items.into_iter().map(|item| convert(item, prefix, value_type));
            let items = Vec::from_iter(converted.filter(|item| !item.is_null()));
            return if items.is_empty() {
                Value::Null
            } else {
                items.into()
            };
        }
        Value::String(text) => format!("{prefix}{text}"),
        Value::Bool(_) | Value::Number(_) if value_type == Some(ClaimType::String) => value.to_string(),
        other => return other,
    };
    match value_type {
        Some(ClaimType::Integer) => json!(text.parse::<i64>().ok()),
        Some(ClaimType::Boolean) => text.eq_ignore_ascii_case("true").into(),
        Some(ClaimType::Json) => text.parse().unwrap_or_default(),
        _ => text.into(),
    }
}

/// Sets the claim at the path `keys`. If the old and new values are both arrays, they are merged without
/// duplicates.
pub(super) fn insert(claims: &mut Claims, keys: &[String], value: Value) {
    let Some((key, rest)) = keys.split_first() else {
        return;
    };
    let slot = claims.entry(key).or_insert_with(|| json!({}));
    if !rest.is_empty() {
        // If an earlier claim has put something other than an object on this path, the new claim is dropped.
        if let Value::Object(inner) = slot {
            insert(inner, rest, value);
        }
        return;
    }
    match (slot, value) {
        (Value::Array(list), Value::Array(mut additions)) => {
            additions.retain(|item| !list.contains(item));
            list.extend(additions);
        }
        (slot, value) => *slot = value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_cannot_be_converted_are_left_out() {
        let convert_to = |value: Value, value_type| convert(value, "", Some(value_type));
        assert_eq!(convert_to(json!(["7", "x"]), ClaimType::Integer), json!([7]));
        assert_eq!(convert_to(json!(["x"]), ClaimType::Integer), Value::Null);
        assert_eq!(convert_to(json!("TRUE"), ClaimType::Boolean), json!(true));
        assert_eq!(convert_to(json!("yes"), ClaimType::Boolean), json!(false));
        assert_eq!(convert_to(json!("{"), ClaimType::Json), Value::Null);
        assert_eq!(convert_to(json!(false), ClaimType::String), json!("false"));
        assert_eq!(convert(json!(["a"]), "ROLE_", None), json!(["ROLE_a"]));
    }

    #[test]
    fn only_a_realm_nests_urls_and_sets_email() {
        let url = "https://example.org/roles";
        assert_eq!(ClaimSyntax::Standard.keys(url), [url]);
        assert_eq!(ClaimSyntax::Realm.keys(url), ["https://example", "org/roles"]);
        assert!(ClaimSyntax::Standard.check("email", "username").is_err());
        assert!(ClaimSyntax::Realm.check("email", "username").is_ok());
        for reserved in ["sub", "azp", "typ", "jti", "at_hash", "scope.x"] {
            assert!(
                ClaimSyntax::Realm.check(reserved, "username").is_err(),
                "{reserved}"
            );
        }
    }
}
