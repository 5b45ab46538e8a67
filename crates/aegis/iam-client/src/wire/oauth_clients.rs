//! API types for OAuth clients with their settings.
//!
//! The basic types in `clients.rs` cannot gain fields without breaking Rust programs that construct them.
//! The types here have the same JSON with more fields, and `#[schema(as = ...)]` gives them the same names
//! in the OpenAPI document.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The signature algorithm of a client's ID tokens and logout tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub enum IdTokenAlgorithm {
    /// RSA with SHA-256, which every OpenID Connect client supports.
    #[serde(rename = "RS256")]
    Rs256,
    /// ECDSA with P-256 and SHA-256.
    #[serde(rename = "ES256")]
    Es256,
}

/// The settings of an OAuth client. In a request, an omitted setting keeps its value or its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClientSettings {
    /// The signature algorithm of ID tokens. Default: `RS256`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id_token_algorithm: Option<IdTokenAlgorithm>,
    /// Refuse authorization requests without PKCE. Always true for a public client. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_pkce: Option<bool>,
    /// Refuse users who did not sign in with a second factor. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_mfa: Option<bool>,
    /// Skip the consent page. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_party: Option<bool>,
    /// Allow the device flow (RFC 8628). Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_flow: Option<bool>,
    /// Allow `http://` URIs outside private networks. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_http: Option<bool>,
    /// Names of the groups whose members may sign in. If empty, every user may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub allowed_groups: Option<Vec<String>>,
    /// Origins for CORS, in addition to those of the redirect URIs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub allowed_origins: Option<Vec<String>>,
    /// Scopes that are added to every request: `profile`, `email`, `groups` or client scopes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub default_scopes: Option<Vec<String>>,
    /// The URI that receives a logout token when a session ends. Empty for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 1024)]
    pub backchannel_logout_uri: Option<String>,
    /// The `aud` of access tokens, which then also have the user's claims. If empty, they are only for the userinfo endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub audiences: Option<Vec<String>>,
    /// Allow the `client_credentials` grant. Its tokens give no access to the cluster. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_credentials: Option<bool>,
    /// Names of the groups whose roles and claims the client's own tokens get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub service_groups: Option<Vec<String>>,
    /// The values of the claim `roles`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub roles: Option<Vec<RoleMapping>>,
    /// Custom claims.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub claims: Option<Vec<ClaimMapping>>,
    /// The origin of the application that a reverse proxy protects with this client. Empty for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 1024)]
    pub forward_auth_url: Option<String>,
}

/// The layout of a client's ID tokens and access tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TokenFormat {
    /// Access tokens follow RFC 9068, and have the type `at+jwt`.
    #[default]
    Standard,
    /// Access tokens have the type `JWT` and the claim `typ: Bearer`, as in Keycloak.
    Keycloak,
}

/// The further settings of an OAuth client. In a request, an omitted setting keeps its value or its default.
// They are not part of `ClientSettings`, because released clients reject a setting that they do not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClientProtocol {
    /// The realm that the client belongs to. It can be set only when the client is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 255)]
    pub realm: Option<String>,
    /// The layout of tokens. Default: `standard`; always `keycloak` in a realm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_format: Option<TokenFormat>,
    /// The client scopes that the client may request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub optional_scopes: Option<Vec<String>>,
    /// The lifetime in seconds of ID tokens, and of access tokens for the application's APIs. 0, the default, stands for the
    /// cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 86400)]
    pub access_token_lifetime_s: Option<u64>,
    /// Of a realm's roles, tokens carry only the client's own, `allowed_roles`, and those that its scopes require. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restrict_roles: Option<bool>,
    /// Names of the role groups that tokens may carry despite `restrict_roles`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 1000)]
    pub allowed_roles: Option<Vec<String>>,
    /// Allow a `*` at the end of the path of redirect and logout URIs. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_wildcard_redirects: Option<bool>,
    /// Allow `response_mode=fragment`. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_fragment_response: Option<bool>,
    /// Let the application's pages watch the user's session from a frame (OpenID Connect Session Management). Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_sign_in: Option<bool>,
}

impl ClientProtocol {
    /// Older servers reject a `protocol` field, so a request omits the field if nothing is set.
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Gives the members of a group a role in an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RoleMapping {
    /// The role, as the application names it.
    #[schema(min_length = 1, max_length = 200)]
    pub role: String,
    /// The group's name.
    pub group: String,
}

impl RoleMapping {
    /// Gives `role` to `group`.
    #[must_use]
    pub const fn new(role: String, group: String) -> Self {
        Self { role, group }
    }
}

/// A custom claim. Lists with the same name are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClaimMapping {
    /// The claim's name. Unless it is a URL, dots separate the levels of nested objects; a backslash escapes
    /// a dot.
    #[schema(min_length = 1, max_length = 1024)]
    pub name: String,
    /// `id`, `username`, `email`, `name`, `given-name`, `family-name`, `roles`, `groups`, `groups:PREFIX`, `group-paths`,
    /// `group-names`, `attribute:KEY`, `attributes:KEY`, `text:TEXT` or `json:JSON`; the guide to client scopes lists more.
    #[schema(min_length = 1, max_length = 1024)]
    pub source: String,
}

impl ClaimMapping {
    /// Fills the claim `name` from `source`.
    #[must_use]
    pub const fn new(name: String, source: String) -> Self {
        Self { name, source }
    }
}

impl ClientSettings {
    /// Older servers reject a `settings` field, so a request omits the field if nothing is set.
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An OAuth client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClientView)]
#[non_exhaustive]
pub struct OAuthClient {
    /// The ID that the application is configured with.
    #[serde(default)]
    pub client_id: String,
    /// The name: the `client_id` if that is a DNS label, otherwise derived from it.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Whether it is a public client, such as a browser or native application, which has no secret.
    pub public: bool,
    /// Allowed redirect URIs after sign-in.
    pub redirect_uris: Vec<String>,
    /// Allowed redirect URIs after sign-out.
    pub logout_uris: Vec<String>,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// Whether the secret from before the last rotation is still valid.
    #[serde(default)]
    pub has_old_secret: bool,
    /// Its settings.
    #[serde(default)]
    pub settings: ClientSettings,
    /// Its further settings.
    #[serde(default)]
    pub protocol: ClientProtocol,
    /// Whether an earlier release imported it from a Keycloak realm. Its tokens may then say more than Keycloak's did, until
    /// the realm is imported again.
    #[serde(default)]
    pub needs_new_import: bool,
}

impl OAuthClient {
    /// Combines a client's basic fields with its settings. The client has no old secret.
    #[must_use]
    pub fn new(client: super::ClientView, settings: ClientSettings) -> Self {
        Self {
            client_id: client.name.to_string(),
            name: client.name,
            public: client.public,
            redirect_uris: client.redirect_uris,
            logout_uris: client.logout_uris,
            created_ms: client.created_ms,
            has_old_secret: false,
            settings,
            protocol: ClientProtocol::default(),
            needs_new_import: false,
        }
    }
}

/// An OAuth client to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = NewClient)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OAuthClientCreate {
    /// The name, which becomes the `client_id`.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// A client ID that is not a DNS label, such as `My_App`. The name is then derived from it, and `name` is ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 255)]
    pub client_id: Option<String>,
    /// Create a public client, which gets no secret.
    #[serde(default)]
    pub public: bool,
    /// Allowed redirect URIs after sign-in. They must match exactly, except for the port of `http://127.0.0.1` and
    /// `http://[::1]`. At least one is required, unless `settings` has `device_flow`, `client_credentials` or `forward_auth_url`.
    #[schema(max_items = 20)]
    pub redirect_uris: Vec<String>,
    /// Allowed redirect URIs after sign-out.
    #[serde(default)]
    #[schema(max_items = 20)]
    pub logout_uris: Vec<String>,
    /// The settings that differ from the defaults.
    #[serde(default, skip_serializing_if = "ClientSettings::is_empty")]
    pub settings: ClientSettings,
    /// The further settings that differ from the defaults.
    #[serde(default, skip_serializing_if = "ClientProtocol::is_empty")]
    pub protocol: ClientProtocol,
}

impl OAuthClientCreate {
    /// A confidential client with the default settings.
    #[must_use]
    pub fn new(name: Name, redirect_uris: Vec<String>) -> Self {
        Self {
            name,
            client_id: None,
            public: false,
            redirect_uris,
            logout_uris: Vec::new(),
            settings: ClientSettings::default(),
            protocol: ClientProtocol::default(),
        }
    }
}

/// Changes to an OAuth client. Omitted fields keep their values, and lists are replaced whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OAuthClientUpdate {
    /// Allowed redirect URIs after sign-in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub redirect_uris: Option<Vec<String>>,
    /// Allowed redirect URIs after sign-out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub logout_uris: Option<Vec<String>>,
    /// Revoke the secret that the last rotation kept valid.
    #[serde(default)]
    pub revoke_old_secret: bool,
    /// The settings to change.
    #[serde(default)]
    pub settings: ClientSettings,
    /// The further settings to change.
    #[serde(default, skip_serializing_if = "ClientProtocol::is_empty")]
    pub protocol: ClientProtocol,
}

/// An OAuth client with its new secret, which is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = NewClientSecret)]
#[non_exhaustive]
pub struct OAuthClientCredentials {
    /// The client.
    pub client: OAuthClient,
    /// The issuer URL to configure in the application.
    pub issuer: String,
    /// The secret. Absent for a public client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
}

impl OAuthClientCredentials {
    /// Bundles the values that are needed to configure an application.
    #[must_use]
    pub const fn new(client: OAuthClient, issuer: String, client_secret: Option<String>) -> Self {
        Self {
            client,
            issuer,
            client_secret,
        }
    }
}

impl std::fmt::Debug for OAuthClientCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OAuthClientCredentials")
            .field("client", &self.client)
            .finish_non_exhaustive()
    }
}
