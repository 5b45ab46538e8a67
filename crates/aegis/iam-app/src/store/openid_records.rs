//! The records of other programs' sign-ins, under `/aegis/v1/secret/` as all that only Aegis may read.
//!
//! Their keys and the kinds of their secrets are not those of the cluster's own sessions: a server from before there
//! were programs would take their refresh tokens for its own and give tokens that open the cluster.

use std::collections::BTreeMap;

use hearth_types::{Name, PrincipalId};
use iam_authn::SecretHash;
use iam_client::wire::IdTokenAlgorithm;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::records::Rotation;
use crate::seal::Sealed;

/// Programs that sign people in here.
pub const CLIENTS: &str = "/aegis/v1/secret/clients/";
/// Browsers that are signed in.
pub const BROWSERS: &str = "/aegis/v1/secret/browsers/";
/// Browsers whose person still has to show a second factor.
pub const HALF_BROWSERS: &str = "/aegis/v1/secret/half-browsers/";
/// Codes that browsers carry to programs.
pub const CODES: &str = "/aegis/v1/secret/codes/";
/// Programs' chains of tokens.
pub const CHAINS: &str = "/aegis/v1/secret/chains/";
/// OAuth clients' options, by the client's ID.
pub const CLIENT_OPTIONS: &str = "/aegis/v1/secret/client-options/";
/// Device requests of OAuth clients. Older builds would answer one under `devices/` with a session of the cluster.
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

/// The key of a client's part in a browser session.
#[must_use]
pub fn logout_key(grant: &Grant) -> String {
    format!("{LOGOUTS}{}/{}", grant.browser, grant.client)
}

/// The key of a program.
#[must_use]
pub fn client_key(name: &str) -> String {
    format!("{CLIENTS}{name}")
}

/// The key of a browser.
#[must_use]
pub fn browser_key(handle: &str) -> String {
    format!("{BROWSERS}{handle}")
}

/// The key of a browser whose person still has to show a second factor. It is signed in to nothing.
#[must_use]
pub fn half_browser_key(handle: &str) -> String {
    format!("{HALF_BROWSERS}{handle}")
}

/// The key of a code.
#[must_use]
pub fn code_key(handle: &str) -> String {
    format!("{CODES}{handle}")
}

/// The key of a chain.
#[must_use]
pub fn chain_key(handle: &str) -> String {
    format!("{CHAINS}{handle}")
}

/// The key of what a person has let programs know.
#[must_use]
pub fn consents_key(user: PrincipalId) -> String {
    format!("/aegis/v1/secret/consents/{user}")
}

/// A program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Never reused, as names are: what was agreed to with the former holder of a name is not agreed to with the next.
    pub id: Uuid,
    /// Its `client_id`.
    pub name: Name,
    /// It cannot keep a secret.
    pub public: bool,
    /// Where browsers may be sent with a code.
    pub redirect_uris: Vec<String>,
    /// Where browsers may be sent after a sign-out.
    #[serde(default)]
    pub logout_uris: Vec<String>,
    /// Hashes of its secrets, the newest last; none of a public program.
    #[serde(default)]
    pub secrets: Vec<SecretHash>,
    /// Its public keys, PEM.
    #[serde(default)]
    pub keys: Vec<String>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// The groups whose members may sign in; every user may if there are none. Requires version 2.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_groups: Vec<PrincipalId>,
    /// Users must have shown a second factor. Requires version 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_mfa: bool,
}

/// The settings of a client that an older build can safely ignore. They have a record of their own, which it never rewrites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientOptionsRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// What signs its ID tokens and logout tokens.
    pub algorithm: IdTokenAlgorithm,
    /// Authorization requests must have a code challenge.
    pub require_pkce: bool,
    /// Users are not asked for consent.
    pub first_party: bool,
    /// It may use the device flow.
    pub device_flow: bool,
    /// Its URIs may use `http://` with any host.
    pub allow_http: bool,
    /// Origins for CORS besides those of the redirect URIs.
    pub allowed_origins: Vec<String>,
    /// Scopes that every request gets, separated by spaces.
    pub default_scopes: String,
    /// Where logout tokens are sent.
    pub backchannel_logout_uri: Option<String>,
}

/// The options of a client that has no such record: one from before there were options.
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

/// What a client's tokens contain, and its further ways to get them. Older builds neither read nor rewrite this record. There
/// is none while every field is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientTokensRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// The `client_id`, unless it is the name.
    pub client_id: Option<String>,
    /// The realm that it was imported from.
    pub realm: Option<String>,
    /// The `aud` of its access tokens.
    pub audiences: Vec<String>,
    /// It may get tokens for itself.
    pub client_credentials: bool,
    /// Their `sub`, unless it is [`ClientRecord::id`].
    pub service_subject: Option<PrincipalId>,
    /// The groups that their claims follow.
    pub service_groups: Vec<PrincipalId>,
    /// Roles, each with a group that has it.
    pub roles: Vec<(String, PrincipalId)>,
    /// Custom claims, each with its source.
    pub claims: Vec<(String, String)>,
    /// The origin of the application behind a reverse proxy.
    pub forward_auth_url: Option<String>,
}

/// How and when a person proved who they are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// Seconds since 1970.
    pub at_s: u64,
    /// As `amr` says it (RFC 8176).
    pub methods: Vec<String>,
}

impl Proof {
    /// Whether more than one factor was shown.
    #[must_use]
    pub fn is_mfa(&self) -> bool {
        self.methods.iter().any(|method| method == "mfa")
    }
}

/// A browser that is signed in.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BrowserRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Hash of its cookie.
    pub cookie: SecretHash,
    /// Who.
    pub principal: PrincipalId,
    /// The person's epoch then.
    pub epoch: u64,
    /// How.
    pub proof: Proof,
    /// Where it came from.
    pub address: String,
    /// When it ends.
    pub end_ms: u64,
}

/// What a program may know of whom.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Grant {
    /// [`ClientRecord::id`].
    pub client: Uuid,
    /// The program's name, for lists.
    pub client_name: Name,
    /// Who.
    pub principal: PrincipalId,
    /// The person's epoch then.
    pub epoch: u64,
    /// How the person signed in.
    pub proof: Proof,
    /// What the program may know, as scopes.
    pub scope: String,
    /// The browser in which it happened.
    pub browser: String,
}

/// A code on its way through the browser.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CodeRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Its hash.
    pub code: SecretHash,
    /// What it gives.
    pub grant: Grant,
    /// The address that it was sent to.
    pub redirect_uri: String,
    /// Only whoever began can use it (RFC 7636). Empty for a request without PKCE.
    pub challenge: String,
    /// For the ID token.
    pub nonce: Option<String>,
    /// When it ends.
    pub end_ms: u64,
    /// The chain that it gave, once it was used: a second use ends that.
    pub chain: Option<String>,
}

/// One chain of refresh tokens of a program.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChainRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Hash of the one refresh token that is valid.
    pub current: SecretHash,
    /// What it gives.
    pub grant: Grant,
    /// It outlives the browser's sign-in (scope `offline_access`).
    pub offline: bool,
    /// When it ends unless used.
    pub idle_end_ms: u64,
    /// When it ends in any case.
    pub end_ms: u64,
    /// The last rotation. An older build drops it, which only ends the grace period early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
}

/// An OAuth client's device request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClientDeviceRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Hash of the device code.
    pub code: SecretHash,
    /// What the user types.
    pub user_code: String,
    /// [`ClientRecord::id`].
    pub client: Uuid,
    /// The client's name.
    pub client_name: Name,
    /// The requested scopes.
    pub scope: String,
    /// Maximum seconds since the user last authenticated.
    pub max_age_s: Option<u64>,
    /// The device's address.
    pub address: String,
    /// When it expires.
    pub end_ms: u64,
    /// The user has denied it.
    pub denied: bool,
    /// What the user has approved.
    pub grant: Option<Grant>,
}

/// A client with a back-channel logout URI that has signed a user in.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogoutRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// The client, the user and the browser session.
    pub grant: Grant,
    /// The issuer that the client knows.
    pub issuer: String,
    /// When the browser session expires.
    pub session_end_ms: u64,
    /// The sign-in has ended, and the client must be notified.
    pub ended: bool,
    /// Deliveries so far.
    pub attempts: u32,
    /// No delivery is attempted before this time.
    pub retry_ms: u64,
}

/// An RSA key for ID tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RsaKeyRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Its ID.
    pub kid: String,
    /// The private key (PEM).
    pub key: Sealed,
}

/// What a person has let programs know: scopes by [`ClientRecord::id`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ConsentsRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Scopes, separated by spaces.
    pub programs: BTreeMap<Uuid, String>,
}
