//! Stored records for OAuth clients and the users who sign in to them. They are under `/aegis/v1/secret/`,
//! which only Aegis can read.
//!
//! They use different keys and secret kinds than the cluster's own sessions. Otherwise a server that predates
//! OAuth clients would accept a client's refresh token as its own, and issue access tokens for the cluster.
//!
//! A *handle* is the non-secret part of a token, by which its record is found. A user's *credential epoch* is
//! a counter; raising it revokes everything that was issued earlier.
//!
//! "Requires version 2" marks a field that restricts access. A record that uses such a field is written with
//! format version 2, so that an older build rejects the record instead of ignoring the restriction.

use std::collections::BTreeMap;

use hearth_types::{Name, PrincipalId};
use iam_authn::SecretHash;
use iam_client::wire::IdTokenAlgorithm;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::realm_records::ClientProtocolRecord;
use super::records::Rotation;
use crate::seal::Sealed;

/// Registered OAuth clients, by name.
pub const CLIENTS: &str = "/aegis/v1/secret/clients/";
/// Browser sessions.
pub const BROWSERS: &str = "/aegis/v1/secret/browsers/";
/// Browser sessions whose user has yet to present a second factor.
pub const PENDING_MFA_BROWSERS: &str = "/aegis/v1/secret/half-browsers/";
/// The [`LongLinkRecord`]s of sign-ins in progress, by slot number.
pub const LONG_LINKS: &str = "/aegis/v1/secret/long-links/";
/// Authorization codes.
pub const CODES: &str = "/aegis/v1/secret/codes/";
/// Refresh-token chains of OAuth clients.
pub const CHAINS: &str = "/aegis/v1/secret/chains/";
/// OAuth clients' options, by the client's ID.
pub const CLIENT_OPTIONS: &str = "/aegis/v1/secret/client-options/";
/// Device requests of OAuth clients. They are not under `devices/`, where an older build would grant them a
/// cluster session.
pub const CLIENT_DEVICES: &str = "/aegis/v1/secret/client-devices/";
/// The clients to notify when a browser session ends.
pub const LOGOUTS: &str = "/aegis/v1/secret/logouts/";
/// RSA keys, by the ID of the signing key that each accompanies.
pub const RSA_KEYS: &str = "/aegis/v1/secret/rsa-keys/";

/// The key of a client's options.
#[must_use]
pub fn client_options_key(client: Uuid) -> String {
    format!("{CLIENT_OPTIONS}{client}")
}

/// The key of a client's [`ClientTokensRecord`]. One listing reads it together with the options.
#[must_use]
pub fn client_tokens_key(client: Uuid) -> String {
    format!("{CLIENT_OPTIONS}{client}/tokens")
}

/// The key of the [`LogoutRecord`] for a grant's client and browser session.
#[must_use]
pub fn logout_key(grant: &Grant) -> String {
    format!("{LOGOUTS}{}/{}", grant.browser, grant.client)
}

/// The key of a [`ClientRecord`].
#[must_use]
pub fn client_key(name: &str) -> String {
    format!("{CLIENTS}{name}")
}

/// The key of a [`BrowserRecord`].
#[must_use]
pub fn browser_key(handle: &str) -> String {
    format!("{BROWSERS}{handle}")
}

/// The key of a browser session that still awaits a second factor. Such a session grants no access.
#[must_use]
pub fn pending_mfa_browser_key(handle: &str) -> String {
    format!("{PENDING_MFA_BROWSERS}{handle}")
}

/// The key of a [`CodeRecord`].
#[must_use]
pub fn code_key(handle: &str) -> String {
    format!("{CODES}{handle}")
}

/// The key of a [`ChainRecord`].
#[must_use]
pub fn chain_key(handle: &str) -> String {
    format!("{CHAINS}{handle}")
}

/// The key of a user's [`ConsentsRecord`].
#[must_use]
pub fn consents_key(user: PrincipalId) -> String {
    format!("/aegis/v1/secret/consents/{user}")
}

/// A registered OAuth client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    /// The format version.
    pub v: u32,
    /// Unlike a name, an ID is never reused, so consent given to a deleted client does not pass to a new
    /// client with the same name.
    pub id: Uuid,
    /// The client's name, which is also its default `client_id`.
    pub name: Name,
    /// Whether this is a public client, which cannot keep a secret.
    pub public: bool,
    /// The allowed redirect URIs for authorization responses.
    pub redirect_uris: Vec<String>,
    /// The allowed redirect URIs after a sign-out.
    #[serde(default)]
    pub logout_uris: Vec<String>,
    /// Hashes of the client's secrets, newest last. A public client has none.
    #[serde(default)]
    pub secrets: Vec<SecretHash>,
    /// The public keys that verify the client's assertions, in PEM.
    #[serde(default)]
    pub keys: Vec<String>,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// The groups whose members may sign in; every user may if there are none. Requires version 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_groups: Vec<PrincipalId>,
    /// Whether users must present a second factor. Requires version 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_mfa: bool,
}

/// The settings of a client that an older build can safely ignore. They are in a separate record, so that
/// such a build does not drop them when it rewrites the [`ClientRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientOptionsRecord {
    /// The format version.
    pub v: u32,
    /// The algorithm that signs the client's ID tokens and logout tokens.
    pub algorithm: IdTokenAlgorithm,
    /// Authorization requests must have a code challenge.
    pub require_pkce: bool,
    /// Users are not asked for consent.
    pub first_party: bool,
    /// The client may use the device flow.
    pub device_flow: bool,
    /// The client's URIs may use `http://` with any host.
    pub allow_http: bool,
    /// Origins for CORS besides those of the redirect URIs.
    pub allowed_origins: Vec<String>,
    /// Scopes that every request gets, separated by spaces.
    pub default_scopes: String,
    /// Where logout tokens are sent.
    pub backchannel_logout_uri: Option<String>,
}

/// The options of a client that was created before this record existed.
impl Default for ClientOptionsRecord {
    fn default() -> Self {
        Self {
            v: super::records::VERSION,
            algorithm: IdTokenAlgorithm::Es256,
            require_pkce: true,
            first_party: false,
            device_flow: true,
            allow_http: false,
            allowed_origins: Vec::new(),
            default_scopes: String::new(),
            backchannel_logout_uri: None,
        }
    }
}

/// The contents of a client's tokens, and the additional grants that it may use. Older builds neither read
/// nor rewrite this record. It is not stored while every field is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientTokensRecord {
    /// The format version.
    pub v: u32,
    /// The `client_id`, if it differs from the client's name.
    pub client_id: Option<String>,
    /// The Keycloak realm that the client was imported from.
    pub realm: Option<String>,
    /// The `aud` of the client's access tokens.
    pub audiences: Vec<String>,
    /// The client may get tokens for itself with the client credentials grant.
    pub client_credentials: bool,
    /// The `sub` of client credentials tokens, if it differs from [`ClientRecord::id`].
    pub service_subject: Option<PrincipalId>,
    /// The groups from which the claims of client credentials tokens are derived.
    pub service_groups: Vec<PrincipalId>,
    /// Pairs of a role name and a group that has the role.
    pub roles: Vec<(String, PrincipalId)>,
    /// Pairs of a custom claim and its source.
    pub claims: Vec<(String, String)>,
    /// The origin of the application behind a reverse proxy.
    pub forward_auth_url: Option<String>,
    /// Requires the newest feature level, because the previous release drops it.
    #[serde(skip_serializing_if = "ClientProtocolRecord::is_empty")]
    pub protocol: ClientProtocolRecord,
}

/// How and when a user authenticated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthenticationEvent {
    /// The time of the authentication, in Unix seconds.
    pub at_s: u64,
    /// The methods used, as `amr` values (RFC 8176).
    pub methods: Vec<String>,
}

impl AuthenticationEvent {
    /// Returns whether the user presented more than one factor.
    #[must_use]
    pub fn is_mfa(&self) -> bool {
        self.methods.iter().any(|method| method == "mfa")
    }
}

/// A signed-in browser session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BrowserRecord {
    /// The format version.
    pub v: u32,
    /// The hash of the session cookie.
    pub cookie: SecretHash,
    pub principal: PrincipalId,
    /// The user's credential epoch at sign-in.
    pub epoch: u64,
    pub proof: AuthenticationEvent,
    /// The IP address that the user signed in from.
    pub address: String,
    /// When the session expires, in Unix milliseconds. Under an idle timeout, using the session moves it.
    pub end_ms: u64,
    /// Whether the user chose "Remember me".
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remembered: bool,
}

/// A link to an application behind forward auth that is too long to travel through the sign-in.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LongLinkRecord {
    /// The format version.
    pub v: u32,
    /// The path and query.
    pub path: String,
    /// When the record expires, in Unix milliseconds.
    pub end_ms: u64,
}

/// A user's authorization of an OAuth client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Grant {
    /// The client's [`ClientRecord::id`].
    pub client: Uuid,
    /// The client's name, for display.
    pub client_name: Name,
    pub principal: PrincipalId,
    /// The user's credential epoch when the grant was made.
    pub epoch: u64,
    /// How and when the user signed in.
    pub proof: AuthenticationEvent,
    /// The granted scopes, separated by spaces.
    pub scope: String,
    /// The handle of the browser session in which the grant was made.
    pub browser: String,
    /// The user did not authenticate for this grant, but had a session. Only a realm's clients record it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reuses_session: bool,
}

/// An authorization code.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CodeRecord {
    /// The format version.
    pub v: u32,
    /// The hash of the code.
    pub code: SecretHash,
    pub grant: Grant,
    /// The redirect URI that the code was sent to.
    pub redirect_uri: String,
    /// The PKCE challenge, which binds the code to the party that requested it (RFC 7636). Empty for a
    /// request without PKCE.
    pub challenge: String,
    /// The nonce to include in the ID token.
    pub nonce: Option<String>,
    /// When the code expires, in Unix milliseconds.
    pub end_ms: u64,
    /// The refresh-token chain that the code was redeemed for. Redeeming the code again revokes that chain.
    pub chain: Option<String>,
}

/// A chain of rotating refresh tokens that was issued to an OAuth client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChainRecord {
    /// The format version.
    pub v: u32,
    /// The hash of the currently valid refresh token.
    pub current: SecretHash,
    pub grant: Grant,
    /// Whether the chain outlives the browser session (scope `offline_access`).
    pub offline: bool,
    /// When the chain expires if it is not used, in Unix milliseconds.
    pub idle_end_ms: u64,
    /// When the chain expires regardless of use, in Unix milliseconds.
    pub end_ms: u64,
    /// The last rotation, which lets the client retry a refresh. An older build drops this field when it
    /// rewrites the record, which only ends the time for retries early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
}

/// An OAuth client's device request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClientDeviceRecord {
    /// The format version.
    pub v: u32,
    /// Hash of the device code.
    pub code: SecretHash,
    /// The code that the user enters on the device page.
    pub user_code: String,
    /// The client's [`ClientRecord::id`].
    pub client: Uuid,
    /// The client's name.
    pub client_name: Name,
    /// The requested scopes.
    pub scope: String,
    /// Maximum seconds since the user last authenticated.
    pub max_age_s: Option<u64>,
    /// The device's address.
    pub address: String,
    /// When the request expires, in Unix milliseconds.
    pub end_ms: u64,
    /// Whether the user has denied the request.
    pub denied: bool,
    /// Set once the user has approved the request.
    pub grant: Option<Grant>,
}

/// Tracks a sign-in to a client with a back-channel logout URI, so that the client can be notified when the
/// session ends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogoutRecord {
    /// The format version.
    pub v: u32,
    /// The client, the user and the browser session.
    pub grant: Grant,
    /// The issuer that the client used for the sign-in.
    pub issuer: String,
    /// When the browser session expires.
    pub session_end_ms: u64,
    /// The sign-in has ended, and the client must be notified.
    pub ended: bool,
    /// The number of delivery attempts so far.
    pub attempts: u32,
    /// No delivery is attempted before this time.
    pub retry_ms: u64,
}

/// An RSA key for ID tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RsaKeyRecord {
    /// The format version.
    pub v: u32,
    /// The key ID.
    pub kid: String,
    /// The private key (PEM).
    pub key: Sealed,
}

/// The scopes that a user has consented to, for each OAuth client.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ConsentsRecord {
    /// The format version.
    pub v: u32,
    /// Space-separated scopes, by [`ClientRecord::id`].
    #[serde(rename = "programs")]
    pub scopes_by_client: BTreeMap<Uuid, String>,
}
