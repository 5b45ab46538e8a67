//! API types for realms. Importing a Keycloak export creates one.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A realm: users, roles, client scopes and OAuth clients that are served below `/realms/NAME/`, as in Keycloak.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Realm {
    /// The name.
    pub name: String,
    /// The issuer URL of its tokens.
    pub issuer: String,
    /// Whether `issuer` is the realm's own, and not derived from the cluster's public URL.
    pub keeps_issuer: bool,
    /// The IDs of the signing keys that came from Keycloak. They are in use while the realm keeps its issuer.
    pub imported_keys: Vec<String>,
    /// The group whose members are the realm's users.
    pub group: String,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
}

/// Changes to a realm. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RealmUpdate {
    /// The issuer URL that the realm had in Keycloak, such as `https://sso.example.org/realms/NAME`. Empty for one
    /// below the cluster's public URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 1024)]
    pub issuer: Option<String>,
    /// Delete the signing keys that came from Keycloak. A key of the realm's own signs from then on.
    #[serde(default)]
    pub delete_imported_keys: bool,
}
