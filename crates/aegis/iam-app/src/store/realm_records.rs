//! Stored records for client scopes and realms. They are written only at the newest feature level, because the
//! previous release would issue tokens without them.

use std::collections::BTreeMap;

use hearth_types::PrincipalId;
use iam_authn::redirect::encode;
use iam_client::wire::{ScopeAssignment, ScopeClaim, TokenFormat};
use serde::{Deserialize, Serialize};

use super::user_records::Attributes;

/// Realms, by name.
pub const REALMS: &str = "/aegis/v1/secret/realms/";
/// Client scopes, by realm and name.
pub const CLIENT_SCOPES: &str = "/aegis/v1/secret/client-scopes/";

/// The key of a [`RealmRecord`].
#[must_use]
pub fn realm_key(name: &str) -> String {
    format!("{REALMS}{}", encode(name))
}

/// The prefix of a realm's client scopes, or of the cluster's for `None`.
#[must_use]
pub fn client_scopes_prefix(realm: Option<&str>) -> String {
    format!("{CLIENT_SCOPES}{}/", encode(realm.unwrap_or_default()))
}

/// The key of a [`ClientScopeRecord`].
#[must_use]
pub fn client_scope_key(realm: Option<&str>, name: &str) -> String {
    client_scopes_prefix(realm) + name
}

/// A realm that was imported from Keycloak.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RealmRecord {
    /// The format version.
    pub v: u32,
    pub name: String,
    /// The group of the realm's users.
    pub users: PrincipalId,
    /// The issuer that the realm had in Keycloak, if it keeps it.
    pub issuer: Option<String>,
    /// Keycloak's RSA keys, best first. They are used only with `issuer`.
    pub keys: Vec<RealmKeyRecord>,
    /// An administrator has deleted the keys, so a repeated import does not bring them back.
    pub keys_deleted: bool,
    /// The IDs of the imported clients by their labels. The name of a role's group has the label, and tokens
    /// have the ID.
    pub client_ids: BTreeMap<String, String>,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
}

/// A signing key of a realm. The store encrypts it as part of its record.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RealmKeyRecord {
    /// The key ID.
    pub kid: String,
    /// The private key: DER in base64.
    pub key: String,
    /// Whether the key may sign. Otherwise it is only published, for the tokens that it has signed.
    pub active: bool,
}

impl std::fmt::Debug for RealmKeyRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RealmKeyRecord").field(&self.kid).finish()
    }
}

/// A client scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientScopeRecord {
    /// The format version.
    pub v: u32,
    /// The realm whose clients can use the scope; all clients can if there is none.
    pub realm: Option<String>,
    pub name: String,
    pub description: String,
    pub claims: Vec<ScopeClaim>,
    /// Added to the `aud` of access tokens.
    pub audiences: Vec<String>,
    /// If there are any, the scope applies only to the members of these groups. A deleted group stays in the
    /// list, so that its deletion does not open the scope to everybody.
    pub required_roles: Vec<PrincipalId>,
    pub assignment: ScopeAssignment,
    pub include_in_token_scope: bool,
    /// The digest of the scope as it was last imported.
    pub import_digest: Option<u64>,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
}

/// The settings of a client that the previous release lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientProtocolRecord {
    /// The realm that the client belongs to.
    pub realm: Option<String>,
    /// The import that created the client knew client scopes.
    pub imported_with_scopes: bool,
    pub token_format: TokenFormat,
    /// The client scopes that every request gets. Built-in scopes are in the client's options instead.
    pub default_scopes: Vec<String>,
    /// The client scopes that the client may request.
    pub optional_scopes: Vec<String>,
    /// 0 stands for the cluster's lifetime.
    pub access_token_lifetime_s: u64,
    /// Tokens carry only the client's own roles, `allowed_roles`, and those that its scopes require.
    pub restrict_roles: bool,
    pub allowed_roles: Vec<PrincipalId>,
    /// The user by which Keycloak represented the client in its own tokens.
    pub service_profile: ServiceProfileRecord,
    pub browser: BrowserOptionsRecord,
}

impl ClientProtocolRecord {
    /// Returns whether nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What the client credentials tokens of a realm's client say about their subject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceProfileRecord {
    /// Default: `service-account-` and the client's ID.
    pub username: Option<String>,
    pub given_name: Option<String>,
    pub family_name: Option<String>,
    pub email: Option<String>,
    pub email_verified: bool,
    pub attributes: Attributes,
}

/// What browser applications expect, and Aegis allows only on request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BrowserOptionsRecord {
    pub allow_wildcard_redirects: bool,
    pub allow_fragment_response: bool,
    pub silent_sign_in: bool,
}
