//! Keys and record types under `/aegis/v1/secret/` and `/aegis/v1/trail/` (the audit log), which no other
//! service may read.
//!
//! Records are JSON, with their format version in the field `v`. Secrets are stored only hashed or encrypted.
//!
//! A *handle* is the non-secret part of a token, by which its record is found. A principal's *credential
//! epoch* is a counter; raising it revokes everything that was issued earlier.
//!
//! Each *tenant* (a user, or the service accounts of one project) has a daily *share* of the audit log. When
//! the log is full, its oldest records are trimmed, and those within their tenant's share are appended again.

use hearth_types::PrincipalId;
use iam_authn::SecretHash;
use iam_authn::passkey::PasskeyKey;
use iam_authn::trail::{Hash, Tree};
use serde::{Deserialize, Serialize};

use crate::seal::Sealed;

/// The key of the [`RootRecord`], which is created at the first start.
pub const ROOT_KEY: &str = "/aegis/v1/secret/root";
/// The key of the [`BootstrapRecord`].
pub const BOOTSTRAP_KEY: &str = "/aegis/v1/secret/bootstrap";
/// Users' passwords.
pub const PASSWORDS: &str = "/aegis/v1/secret/passwords/";
/// Secrets of service accounts.
pub const ACCOUNT_SECRETS: &str = "/aegis/v1/secret/service-accounts/";
/// Public keys of service accounts.
pub const ACCOUNT_KEYS: &str = "/aegis/v1/secret/account-keys/";
/// Users' second factors.
pub const FACTORS: &str = "/aegis/v1/secret/factors/";
/// Users' passkeys.
pub const PASSKEYS: &str = "/aegis/v1/secret/passkeys/";
/// An index from user codes to device requests.
pub const USER_CODES: &str = "/aegis/v1/secret/user-codes/";
/// Signed-in sessions.
pub const SESSIONS: &str = "/aegis/v1/secret/sessions/";
/// Client assertions that were already used, kept to reject replays.
pub const ASSERTIONS: &str = "/aegis/v1/secret/assertions/";
/// Device authorization requests.
pub const DEVICES: &str = "/aegis/v1/secret/devices/";
/// The key that signs the audit log.
pub const AUDIT_SIGNING_KEY: &str = "/aegis/v1/secret/trail-key";
/// Audit records, by sequence number.
pub const AUDIT_RECORDS: &str = "/aegis/v1/trail/records/";
/// Pointers to the blocks of audit records that are archived in FlareDB.
pub const AUDIT_BLOCKS: &str = "/aegis/v1/trail/blocks/";
/// The signed head of the audit log.
pub const AUDIT_HEAD_KEY: &str = "/aegis/v1/trail/head";
/// The start of the retained part of the audit log.
pub const AUDIT_START_KEY: &str = "/aegis/v1/trail/start";
/// Unsigned audit records written by servers that predate the signed log. They are imported into the log.
pub const LEGACY_AUDIT_RECORDS: &str = "/aegis/v1/audit/";
/// The format version that records are written with by default.
pub const VERSION: u32 = 1;

/// The key of a user's password.
#[must_use]
pub fn password_key(user: PrincipalId) -> String {
    format!("{PASSWORDS}{user}")
}

/// The prefix of a service account's secrets.
#[must_use]
pub fn account_secrets_prefix(account: PrincipalId) -> String {
    format!("{ACCOUNT_SECRETS}{account}/")
}

/// The key of an audit record. Keys sort by sequence number, and the 256 records of a block differ only in
/// the last two hex digits.
#[must_use]
pub fn audit_record_key(number: u64) -> String {
    format!("{AUDIT_RECORDS}{number:016x}")
}

/// The key of a service account's public keys.
#[must_use]
pub fn account_keys_key(account: PrincipalId) -> String {
    format!("{ACCOUNT_KEYS}{account}")
}

/// The key that marks an assertion as used.
#[must_use]
pub fn assertion_key(hash: &SecretHash) -> String {
    format!("{ASSERTIONS}{}", hash.as_str())
}

/// The key of a session.
#[must_use]
pub fn session_key(handle: &str) -> String {
    format!("{SESSIONS}{handle}")
}

/// The key of a device authorization request.
#[must_use]
pub fn device_key(handle: &str) -> String {
    format!("{DEVICES}{handle}")
}

/// The key of the index entry for a user code.
#[must_use]
pub fn user_code_key(code: &str) -> String {
    format!("{USER_CODES}{code}")
}

/// The key of a user's second factor.
#[must_use]
pub fn factor_key(user: PrincipalId) -> String {
    format!("{FACTORS}{user}")
}

/// The prefix of a user's passkeys.
#[must_use]
pub fn passkeys_prefix(user: PrincipalId) -> String {
    format!("{PASSKEYS}{user}/")
}

/// The key of a passkey.
#[must_use]
pub fn passkey_key(user: PrincipalId, id: &SecretHash) -> String {
    format!("{}{}", passkeys_prefix(user), id.as_str())
}

/// A user's WebAuthn credential.
#[derive(Debug, Serialize, Deserialize)]
pub struct PasskeyRecord {
    /// The format version.
    pub v: u32,
    /// The credential ID, in base64url.
    pub id: String,
    /// The name that the user gave the passkey.
    pub name: String,
    pub key: PasskeyKey,
    /// The signature counter at the last use; 0 if the authenticator has no counter.
    pub counter: u32,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// The time of the last use, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_ms: Option<u64>,
}

/// A user's TOTP second factor and recovery codes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FactorRecord {
    /// The format version.
    pub v: u32,
    /// The secret shared with the authenticator app. The store encrypts the whole record.
    pub key: Vec<u8>,
    /// The secrets of additional authenticator apps from an import.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_keys: Vec<Vec<u8>>,
    /// The TOTP parameters of imported apps, if they differ from the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parameters: Option<iam_authn::totp::Parameters>,
    /// Whether the user has entered a first valid code. The factor is not in effect before that.
    pub confirmed: bool,
    /// The last time step whose code was used.
    pub used_step: u64,
    /// Hashes of the unused recovery codes.
    pub recovery: Vec<SecretHash>,
    /// The number of wrong codes since the last correct one.
    pub failures: u32,
    /// No further attempt is accepted before this time, in Unix milliseconds.
    pub wait_until_ms: u64,
}

/// The cluster's private keys, stored at [`ROOT_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RootRecord {
    /// The format version.
    pub v: u32,
    /// The cluster CA's private key (PEM).
    pub ca_key: Sealed,
    /// The ID of the token signing key.
    pub signing_kid: String,
    /// The token signing key (PKCS#8, DER).
    pub signing_key: Sealed,
    /// The successor of the signing key, during a rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<NextKeyRecord>,
}

/// A token signing key that is not in use yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct NextKeyRecord {
    /// The key ID.
    pub kid: String,
    /// The private key (PKCS#8, DER).
    pub key: Sealed,
    /// When the key starts signing, in Unix milliseconds.
    pub from_ms: u64,
}

/// The one-time token that creates the first administrator, stored at [`BOOTSTRAP_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct BootstrapRecord {
    /// The format version.
    pub v: u32,
    /// Hash of the token.
    pub token: SecretHash,
    /// Whether the first administrator has been created. It is never reset.
    pub used: bool,
}

/// A user's password.
#[derive(Debug, Serialize, Deserialize)]
pub struct PasswordRecord {
    /// The format version.
    pub v: u32,
    /// Argon2id in the PHC string format, or an imported hash until the first sign-in.
    pub hash: String,
}

/// A secret of a service account.
#[derive(Debug, Serialize, Deserialize)]
pub struct AccountSecretRecord {
    /// The format version.
    pub v: u32,
    pub hash: SecretHash,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
}

/// The public keys of a service account.
#[derive(Debug, Serialize, Deserialize)]
pub struct AccountKeysRecord {
    /// The format version.
    pub v: u32,
    /// The keys, in PEM.
    pub keys: Vec<String>,
}

/// Marks a client assertion as used until it expires, so that it cannot be replayed.
#[derive(Debug, Serialize, Deserialize)]
pub struct AssertionRecord {
    /// The format version.
    pub v: u32,
    /// When the record may be deleted, in Unix milliseconds.
    pub end_ms: u64,
}

/// A signed-in session: one chain of refresh tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The format version.
    pub v: u32,
    pub principal: PrincipalId,
    /// The client that the user signed in with.
    pub client_id: String,
    /// The hash of the currently valid refresh token.
    pub current: SecretHash,
    /// The principal's credential epoch at sign-in.
    pub epoch: u64,
    /// When the user presented a second factor, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mfa_at: Option<u64>,
    /// When the user last authenticated, in Unix seconds. `None` is treated as long ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth_at: Option<u64>,
    /// When the session expires if it is not used, in Unix milliseconds.
    pub idle_end_ms: u64,
    /// When the session expires regardless of use, in Unix milliseconds.
    pub end_ms: u64,
    /// The last rotation, which lets the client retry a refresh. An older build drops this field when it
    /// rewrites the record, which only ends the time for retries early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
}

/// The last rotation of a refresh token, stored so that a client can retry the refresh.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Rotation {
    /// Hash of the token that was replaced.
    pub previous: SecretHash,
    /// The current token is derived from this and the replaced token.
    pub salt: [u8; 16],
    /// Until this time, presenting the replaced token returns the same successor again.
    pub until_ms: u64,
    /// After `until_ms` and until this time, presenting the replaced token returns a new successor.
    #[serde(default)]
    pub retry_until_ms: u64,
    /// The number of retries that were given a new successor.
    #[serde(default)]
    pub late_retries: u32,
}

/// The state of a device authorization request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum DeviceState {
    /// No user has approved or denied the request yet.
    Pending,
    /// A user has approved the request.
    Approved {
        principal: PrincipalId,
        /// The user's credential epoch at the approval.
        epoch: u64,
        /// When the user presented a second factor, in Unix seconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mfa_at: Option<u64>,
        /// When the user signed in to the browser session, in Unix seconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        auth_at: Option<u64>,
    },
    /// A user has denied the request.
    Denied,
}

/// A device authorization request (RFC 8628) for a cluster session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeviceRecord {
    /// The format version.
    pub v: u32,
    /// Hash of the device code.
    pub code: SecretHash,
    /// The code that the user enters on the device page.
    pub user_code: String,
    pub client_id: String,
    /// The maximum number of seconds since the user last signed in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_s: Option<u64>,
    /// The device's address, for the approval page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// When the request expires, in Unix milliseconds.
    pub end_ms: u64,
    pub state: DeviceState,
}

/// An index entry from a user code to its device request.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserCodeRecord {
    /// The format version.
    pub v: u32,
    /// The handle of the [`DeviceRecord`].
    pub device: String,
}

/// The audit log's signing key, stored at [`AUDIT_SIGNING_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct AuditKeyRecord {
    /// The format version.
    pub v: u32,
    /// The seed of the Ed25519 key.
    pub seed: Sealed,
}

/// The head of the audit log, stored at [`AUDIT_HEAD_KEY`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AuditHeadRecord {
    /// The format version.
    pub v: u32,
    /// The Merkle tree over all records so far.
    pub tree: Tree,
    /// The hash of the last record.
    pub last: Hash,
    /// The signed size and root hash of `tree`.
    pub checkpoint: String,
}

/// The start of the retained audit records, stored at [`AUDIT_START_KEY`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AuditStartRecord {
    /// The format version.
    pub v: u32,
    /// The Merkle tree over the records that have expired.
    pub tree: Tree,
}

/// A pointer to a block of 256 audit records that is archived in FlareDB.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditBlockRecord {
    /// The format version.
    pub v: u32,
    /// The hash of the block's last record, under which the block is stored in FlareDB.
    pub last: Hash,
}

/// The values of a policy record before and after a change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// The record's key, without the common prefix.
    #[serde(rename = "what")]
    pub key: String,
    /// `None` if the record was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<serde_json::Value>,
    /// `None` if the record was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<serde_json::Value>,
}

/// An entry of the audit log. It is written in the same transaction as the change that it describes, and its
/// hash covers the bytes exactly as stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The format version.
    pub v: u32,
    /// The sequence number in the log, starting at 0.
    #[serde(default)]
    pub n: u64,
    /// The hash of the previous record.
    #[serde(default)]
    pub prev: Hash,
    /// The time of the event, in Unix milliseconds.
    pub time_ms: u64,
    /// The actor's ID.
    pub actor: String,
    /// The actor's name.
    pub actor_name: String,
    /// The credential that the actor authenticated with.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// The IP address of the connection.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The permission that was used, or the name of the event.
    pub action: String,
    /// The resource that the action applied to.
    pub target: String,
    pub request_id: String,
    /// Additional text for readers. It never contains a secret.
    pub detail: String,
    /// The policies that allowed the action.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_by: Vec<String>,
    /// The policy revision at which the action was allowed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_revision: Option<i64>,
    /// The policy records that the action changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ChangeRecord>,
    /// When a legacy record was imported into the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_ms: Option<u64>,
    /// The API request that caused the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestFields>,
    /// When the record was appended, if that is later than `time_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logged_ms: Option<u64>,
    /// The original sequence number, if the record was appended again to survive a trim of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_n: Option<u64>,
    /// Whether the record exceeds its tenant's daily share of the log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excess: bool,
    /// The tenant whose share the record uses. It is set for events that other services have queued for the
    /// log, because their actor may have been deleted in the meantime.
    #[serde(skip)]
    pub tenant: Option<String>,
}

/// The API request of an audit record. See [`iam_client::wire::AuditEntry`] for the fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestFields {
    pub operation: String,
    /// The target as the request names it. Set when the record's own `target` is an ID.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_id: Option<hearth_types::ProjectId>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub project: String,
    pub result: iam_client::wire::AuditResult,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

impl AuditRecord {
    /// Returns the project whose administrators may read this record.
    #[must_use]
    pub fn project_id(&self) -> Option<hearth_types::ProjectId> {
        // Aegis's own records name a project by its ID in `target`. In another service's record, `target` is
        // text from the caller, and cannot be trusted. Only Aegis's own records lack a request or set its
        // `resource`.
        let is_from_aegis = self
            .request
            .as_ref()
            .is_none_or(|request| !request.resource.is_empty());
        if is_from_aegis
            && let Some(id) = self.target.strip_prefix("project/")
            && let Ok(id) = id.parse()
        {
            return Some(id);
        }
        self.request.as_ref()?.project_id
    }
}
