//! The file format of `kc.sh export`: the parts of Keycloak's `RealmRepresentation` that an import reads.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// Bounds the recursion through nested authentication flows.
const MAX_VISITED_FLOWS: usize = 100;

/// A map from client ID to a list of items.
pub(super) type ByClient<T> = BTreeMap<String, Vec<T>>;

/// Deserializes `null` as the default value.
fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Returns the values of a setting as strings. Keycloak writes strings or lists of strings, and also accepts
/// numbers and booleans.
pub(super) fn setting_values(value: &Value) -> Vec<String> {
    match value {
        Value::Null => Vec::new(),
        Value::String(text) => vec![text.clone()],
        Value::Array(items) => items.iter().flat_map(setting_values).collect(),
        other => vec![other.to_string()],
    }
}

/// Returns the first of [`setting_values`], or an empty string.
pub(super) fn setting_value(value: &Value) -> String {
    setting_values(value).into_iter().next().unwrap_or_default()
}

/// Returns whether `secret` is only a placeholder: the asterisks that the admin console exports, or a
/// reference to Keycloak's environment or vault.
pub(super) fn is_placeholder(secret: &str) -> bool {
    secret.chars().all(|c| c == '*') || secret.contains("${") || secret.starts_with("$(")
}

/// A realm file. An export may also split the users across further files of this shape.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Realm {
    pub(super) realm: String,
    pub(super) enabled: Option<bool>,
    #[serde(deserialize_with = "or_default")]
    pub(super) verify_email: bool,
    pub(super) login_with_email_allowed: Option<bool>,
    pub(super) duplicate_emails_allowed: Option<bool>,
    #[serde(deserialize_with = "or_default")]
    pub(super) users: Vec<User>,
    #[serde(deserialize_with = "or_default")]
    pub(super) federated_users: Vec<IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    pub(super) groups: Vec<Group>,
    #[serde(deserialize_with = "or_default")]
    pub(super) roles: Roles,
    #[serde(deserialize_with = "or_default")]
    pub(super) clients: Vec<Client>,
    /// Without this field, the realm has Keycloak's built-in scopes.
    pub(super) client_scopes: Option<Vec<Scope>>,
    /// The default scopes of a client that lists none. The doubled word is Keycloak's.
    #[serde(deserialize_with = "or_default")]
    pub(super) default_default_client_scopes: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) default_optional_client_scopes: Vec<String>,
    /// The scope mappings of the realm's roles.
    #[serde(deserialize_with = "or_default")]
    pub(super) scope_mappings: Vec<ScopeMapping>,
    /// The scope mappings of each client's roles.
    #[serde(deserialize_with = "or_default")]
    pub(super) client_scope_mappings: ByClient<ScopeMapping>,
    pub(super) default_role: Option<Role>,
    #[serde(deserialize_with = "or_default")]
    pub(super) default_roles: Vec<String>,
    pub(super) access_token_lifespan: Value,
    #[serde(deserialize_with = "or_default")]
    pub(super) keycloak_version: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) default_groups: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) identity_providers: Vec<Value>,
    #[serde(deserialize_with = "or_default")]
    pub(super) organizations: Vec<IgnoredAny>,
    pub(super) components: Value,
    pub(super) attributes: Value,
    pub(super) browser_flow: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) authentication_flows: Vec<Value>,
    pub(super) password_policy: Option<String>,
    /// The settings that the import does not keep.
    #[serde(flatten)]
    pub(super) other_settings: Map<String, Value>,
}

/// Roles that a client scope requires, or that a client's tokens may carry.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ScopeMapping {
    pub(super) client: Option<String>,
    /// Before version 4, client scopes were called client templates.
    #[serde(alias = "clientTemplate")]
    pub(super) client_scope: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) roles: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct User {
    pub(super) id: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) username: String,
    pub(super) enabled: Option<bool>,
    pub(super) email: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) email_verified: bool,
    pub(super) first_name: Option<String>,
    pub(super) last_name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) attributes: BTreeMap<String, Value>,
    #[serde(deserialize_with = "or_default")]
    pub(super) totp: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) credentials: Vec<Credential>,
    #[serde(deserialize_with = "or_default")]
    pub(super) required_actions: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) groups: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) realm_roles: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) client_roles: ByClient<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) federated_identities: Vec<IgnoredAny>,
    pub(super) federation_link: Option<String>,
    pub(super) service_account_client_id: Option<String>,
}

/// A user's credential. Before version 8, Keycloak wrote the fields after `temporary` instead of `secretData`
/// and `credentialData`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Credential {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) secret_data: Option<String>,
    pub(super) credential_data: Option<String>,
    pub(super) value: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) temporary: bool,
    pub(super) hashed_salted_value: Option<String>,
    pub(super) salt: Option<String>,
    pub(super) algorithm: Option<String>,
    pub(super) hash_iterations: Option<i32>,
    pub(super) digits: Option<i32>,
    pub(super) period: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Group {
    pub(super) id: Option<String>,
    pub(super) name: String,
    pub(super) path: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) attributes: BTreeMap<String, Value>,
    #[serde(deserialize_with = "or_default")]
    pub(super) realm_roles: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) client_roles: ByClient<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) sub_groups: Vec<Group>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Roles {
    #[serde(deserialize_with = "or_default")]
    pub(super) realm: Vec<Role>,
    #[serde(deserialize_with = "or_default")]
    pub(super) client: ByClient<Role>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Role {
    pub(super) id: Option<String>,
    pub(super) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) composites: Composites,
    #[serde(deserialize_with = "or_default")]
    pub(super) attributes: BTreeMap<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Composites {
    #[serde(deserialize_with = "or_default")]
    pub(super) realm: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) client: ByClient<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Client {
    pub(super) client_id: String,
    pub(super) enabled: Option<bool>,
    pub(super) protocol: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) public_client: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) bearer_only: bool,
    pub(super) secret: Option<String>,
    pub(super) client_authenticator_type: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) root_url: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) redirect_uris: Vec<String>,
    pub(super) web_origins: Option<Vec<String>>,
    #[serde(deserialize_with = "or_default")]
    pub(super) consent_required: bool,
    pub(super) standard_flow_enabled: Option<bool>,
    #[serde(deserialize_with = "or_default")]
    pub(super) implicit_flow_enabled: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) direct_access_grants_enabled: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) service_accounts_enabled: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) authorization_services_enabled: bool,
    pub(super) full_scope_allowed: Option<bool>,
    pub(super) attributes: Value,
    #[serde(deserialize_with = "or_default")]
    pub(super) authentication_flow_binding_overrides: BTreeMap<String, Value>,
    #[serde(deserialize_with = "or_default")]
    pub(super) protocol_mappers: Vec<Mapper>,
    pub(super) default_client_scopes: Option<Vec<String>>,
    pub(super) optional_client_scopes: Option<Vec<String>>,
    #[serde(deserialize_with = "or_default")]
    pub(super) default_roles: Vec<String>,
    /// The settings that the import does not keep.
    #[serde(flatten)]
    pub(super) other_settings: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Scope {
    pub(super) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) description: String,
    pub(super) protocol: Option<String>,
    pub(super) attributes: Value,
    #[serde(deserialize_with = "or_default")]
    pub(super) protocol_mappers: Vec<Mapper>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Mapper {
    pub(super) name: String,
    pub(super) protocol: Option<String>,
    pub(super) protocol_mapper: String,
    pub(super) config: Value,
}

/// Returns whether the `protocol` of a client, a scope or a mapper is OpenID Connect, which is the default.
pub(super) fn is_openid_connect(protocol: Option<&str>) -> bool {
    protocol.is_none_or(|protocol| protocol == "openid-connect")
}

impl Realm {
    pub(super) fn scopes(&self) -> &[Scope] {
        self.client_scopes.as_deref().unwrap_or_default()
    }

    /// Returns whether Hearth exported the file. Hearth's client settings and directory IDs are read from
    /// attributes only then, because Keycloak may let users set any attribute.
    pub(super) fn is_hearth_export(&self) -> bool {
        self.attributes["hearth.export"] == "1" && self.components.is_null()
    }

    /// Returns the user federations: external stores of users, such as LDAP directories.
    pub(super) fn user_federations(&self) -> impl Iterator<Item = &Value> {
        self.components["org.keycloak.storage.UserStorageProvider"]
            .as_array()
            .into_iter()
            .flatten()
    }

    /// Returns whether the authentication flow `alias` requires a second factor of every user, which excludes
    /// conditional steps. `visited_flows` guards against cycles among nested flows.
    pub(super) fn flow_requires_mfa(&self, alias: &str, visited_flows: &mut BTreeSet<String>) -> bool {
        let flow = self
            .authentication_flows
            .iter()
            .find(|flow| flow["alias"] == alias);
        let Some(flow) = flow else { return false };
        if visited_flows.len() >= MAX_VISITED_FLOWS || !visited_flows.insert(alias.to_owned()) {
            return false;
        }
        let Some(steps) = flow["authenticationExecutions"].as_array() else {
            return false;
        };
        for step in steps {
            let is_unconditional = matches!(step["requirement"].as_str(), Some("REQUIRED" | "ALTERNATIVE"));
            if !is_unconditional {
                continue;
            }
            let is_second_factor = matches!(
                step["authenticator"].as_str(),
                Some("auth-otp-form" | "webauthn-authenticator")
            );
            if is_second_factor {
                return true;
            }
            if let Some(nested_flow) = step["flowAlias"].as_str()
                && self.flow_requires_mfa(nested_flow, visited_flows)
            {
                return true;
            }
        }
        false
    }
}

/// Returns whether this is one of the clients that Keycloak creates for itself.
pub(super) fn is_built_in(client_id: &str) -> bool {
    [
        "account",
        "account-console",
        "admin-cli",
        "admin-permissions",
        "broker",
        "master-realm",
        "realm-management",
        "security-admin-console",
    ]
    .contains(&client_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_is_not_a_secret() {
        for text in ["", "**********", "a${vault.secret}", "$(env:SECRET)"] {
            assert!(is_placeholder(text), "{text}");
        }
        assert!(!is_placeholder("a*$(b"));
    }
}
