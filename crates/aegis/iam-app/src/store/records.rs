//! The records under `/aegis/v1/secret/` and `/aegis/v1/trail/`, which no other service may read.
//!
//! JSON, each with a version. Of secrets, only hashes and sealed forms stand here.

use hearth_types::PrincipalId;
use iam_authn::SecretHash;
use iam_authn::passkey::PasskeyKey;
use iam_authn::trail::{Hash, Tree};
use serde::{Deserialize, Serialize};

use crate::seal::Sealed;

/// What is made at the first start.
pub const ROOT_KEY: &str = "/aegis/v1/secret/root";
/// Whether the first administrator exists.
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
/// What leads from user codes to their devices.
pub const USER_CODES: &str = "/aegis/v1/secret/user-codes/";
/// Signed-in sessions.
pub const SESSIONS: &str = "/aegis/v1/secret/sessions/";
/// Assertions that were used.
pub const ASSERTIONS: &str = "/aegis/v1/secret/assertions/";
/// Devices that wait for their person.
pub const DEVICES: &str = "/aegis/v1/secret/devices/";
/// The key that signs the audit trail.
pub const TRAIL_KEY: &str = "/aegis/v1/secret/trail-key";
/// The audit trail's records, by number.
pub const TRAIL: &str = "/aegis/v1/trail/records/";
/// Pointers to the blocks of records that have moved to FlareDB.
pub const TRAIL_BLOCKS: &str = "/aegis/v1/trail/blocks/";
/// What the trail is now.
pub const TRAIL_HEAD: &str = "/aegis/v1/trail/head";
/// Where the records that are kept begin.
pub const TRAIL_START: &str = "/aegis/v1/trail/start";
/// Audit records of servers from before there was a trail. They are taken into it.
pub const LOOSE_RECORDS: &str = "/aegis/v1/audit/";
/// The version that is written.
pub const VERSION: u32 = 1;

/// The key of a user's password.
#[must_use]
pub fn password_key(user: PrincipalId) -> String {
    format!("{PASSWORDS}{user}")
}

/// The prefix of a service account's secrets.
#[must_use]
pub fn account_secrets(account: PrincipalId) -> String {
    format!("{ACCOUNT_SECRETS}{account}/")
}

/// The key of a record of the audit trail. They sort by number, and 256 have all but the last two digits in common.
#[must_use]
pub fn trail_record_key(number: u64) -> String {
    format!("{TRAIL}{number:016x}")
}

/// The key of a service account's public keys.
#[must_use]
pub fn account_keys_key(account: PrincipalId) -> String {
    format!("{ACCOUNT_KEYS}{account}")
}

/// The key that remembers that an assertion was used.
#[must_use]
pub fn assertion_key(hash: &SecretHash) -> String {
    format!("{ASSERTIONS}{}", hash.as_str())
}

/// The key of a session.
#[must_use]
pub fn session_key(handle: &str) -> String {
    format!("{SESSIONS}{handle}")
}

/// The key of a waiting device.
#[must_use]
pub fn device_key(handle: &str) -> String {
    format!("{DEVICES}{handle}")
}

/// The key that leads from a user code to its device.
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
pub fn passkeys_of(user: PrincipalId) -> String {
    format!("{PASSKEYS}{user}/")
}

/// The key of a passkey.
#[must_use]
pub fn passkey_key(user: PrincipalId, id: &SecretHash) -> String {
    format!("{}{}", passkeys_of(user), id.as_str())
}

/// A passkey.
#[derive(Debug, Serialize, Deserialize)]
pub struct PasskeyRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its id, base64url.
    pub id: String,
    /// What its person calls it.
    pub name: String,
    /// Its public key.
    pub key: PasskeyKey,
    /// How often it had signed at its last use; 0 when it does not count.
    pub counter: u32,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// Its last use, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_ms: Option<u64>,
}

/// A user's second factor.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FactorRecord {
    /// [`VERSION`].
    pub v: u32,
    /// What the authenticator app has; the store seals it.
    pub key: Vec<u8>,
    /// The keys of further imported apps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_keys: Vec<Vec<u8>>,
    /// Those of imported apps, unless they are the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parameters: Option<iam_authn::totp::Parameters>,
    /// A first code was shown: it counts.
    pub confirmed: bool,
    /// The last time step whose code was used.
    pub used_step: u64,
    /// Hashes of the recovery codes that are left.
    pub recovery: Vec<SecretHash>,
    /// Wrong codes since the last right one.
    pub failures: u32,
    /// No further try before, in milliseconds since 1970.
    pub wait_until_ms: u64,
}

/// [`ROOT_KEY`]: private keys, sealed.
#[derive(Debug, Serialize, Deserialize)]
pub struct RootRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The cluster CA's private key (PEM).
    pub ca_key: Sealed,
    /// Id of the key that signs tokens.
    pub signing_kid: String,
    /// That key (PKCS#8, DER).
    pub signing_key: Sealed,
    /// The key that takes its place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<NextKeyRecord>,
}

/// The key that signs tokens next.
#[derive(Debug, Serialize, Deserialize)]
pub struct NextKeyRecord {
    /// Its id.
    pub kid: String,
    /// It (PKCS#8, DER).
    pub key: Sealed,
    /// From when on, in milliseconds since 1970.
    pub from_ms: u64,
}

/// [`BOOTSTRAP_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct BootstrapRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Hash of the token.
    pub token: SecretHash,
    /// Once true, true for ever.
    pub used: bool,
}

/// A user's password.
#[derive(Debug, Serialize, Deserialize)]
pub struct PasswordRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Argon2id in the PHC string format, or an imported hash until the first sign-in.
    pub hash: String,
}

/// A secret of a service account.
#[derive(Debug, Serialize, Deserialize)]
pub struct AccountSecretRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its hash.
    pub hash: SecretHash,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// The public keys of a service account.
#[derive(Debug, Serialize, Deserialize)]
pub struct AccountKeysRecord {
    /// [`VERSION`].
    pub v: u32,
    /// PEM.
    pub keys: Vec<String>,
}

/// An assertion that was used, for as long as it could be used again.
#[derive(Debug, Serialize, Deserialize)]
pub struct AssertionRecord {
    /// [`VERSION`].
    pub v: u32,
    /// When it ends.
    pub end_ms: u64,
}

/// A signed-in session: one chain of refresh tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Whose.
    pub principal: PrincipalId,
    /// Through which client.
    pub client_id: String,
    /// Hash of the one refresh token that is valid.
    pub current: SecretHash,
    /// The principal's epoch at the sign-in.
    pub epoch: u64,
    /// When the person showed a second factor, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mfa_at: Option<u64>,
    /// When the person last proved who they are, in seconds since 1970; absent: long ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth_at: Option<u64>,
    /// When it ends unless used.
    pub idle_end_ms: u64,
    /// When it ends in any case.
    pub end_ms: u64,
    /// The last rotation. An older build drops it, which only ends the grace period early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<Rotation>,
}

/// The last replacement of a refresh token, kept so that the request can be repeated.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Rotation {
    /// Hash of the token that was replaced.
    pub previous: SecretHash,
    /// The current token is derived from this and the replaced token.
    pub salt: [u8; 16],
    /// Until then, the replaced token gets the same successor again.
    pub until_ms: u64,
    /// Until then, it gets a new successor.
    #[serde(default)]
    pub retry_until_ms: u64,
    /// How often it got a new one.
    #[serde(default)]
    pub late_retries: u32,
}

/// How far a device has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state")]
pub enum DeviceState {
    /// Nobody has entered the code yet.
    Pending,
    /// A person has approved.
    Approved {
        /// Who.
        principal: PrincipalId,
        /// The person's epoch then.
        epoch: u64,
        /// When the person showed a second factor, in seconds since 1970.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mfa_at: Option<u64>,
        /// When the person signed in to the browser, in seconds since 1970.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        auth_at: Option<u64>,
    },
    /// A person has refused.
    Denied,
}

/// A device that waits for its person.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeviceRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Hash of the device code.
    pub code: SecretHash,
    /// What the person types.
    pub user_code: String,
    /// Which client.
    pub client_id: String,
    /// Most seconds since the person's sign-in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_s: Option<u64>,
    /// The device's address, for the approval page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// When it ends.
    pub end_ms: u64,
    /// How far it has come.
    pub state: DeviceState,
}

/// Leads from a user code to its device.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserCodeRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The device's handle.
    pub device: String,
}

/// [`TRAIL_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct TrailKeyRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The seed of the Ed25519 key.
    pub seed: Sealed,
}

/// [`TRAIL_HEAD`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TrailHeadRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The tree over all records so far.
    pub tree: Tree,
    /// Hash of the last one.
    pub last: Hash,
    /// The same, signed.
    pub checkpoint: String,
}

/// [`TRAIL_START`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TrailStartRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The tree over the records that are not kept any more.
    pub tree: Tree,
}

/// Stands for 256 records of the audit trail that have moved to FlareDB.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrailBlockRecord {
    /// Version.
    pub v: u32,
    /// The hash of the last one, under which they lie there.
    pub last: Hash,
}

/// What a record of the policy was and is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// Its key after the common prefix.
    pub what: String,
    /// Absent for what is new.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<serde_json::Value>,
    /// Absent for what is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<serde_json::Value>,
}

/// One act, written in the transaction of the act. What is hashed are its bytes as they are stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AuditRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its number in the trail, from 0 on.
    #[serde(default)]
    pub n: u64,
    /// Hash of the record before it.
    #[serde(default)]
    pub prev: Hash,
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// Who, by id.
    pub actor: String,
    /// Who, by name.
    pub actor_name: String,
    /// How the actor came in.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// Where the connection came from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The permission used, or the act.
    pub action: String,
    /// To what.
    pub target: String,
    /// The request.
    pub request_id: String,
    /// More, never a secret.
    pub detail: String,
    /// What permitted it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_by: Vec<String>,
    /// At which revision of the policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_revision: Option<i64>,
    /// What became of the policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ChangeRecord>,
    /// When it was taken into the trail, for a record from before there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_ms: Option<u64>,
    /// The API request behind it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestFields>,
    /// When it was appended, if that is later than `time_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logged_ms: Option<u64>,
    /// Its first number, if it was appended again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_n: Option<u64>,
    /// It exceeds its tenant's daily share of the log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excess: bool,
    /// Whose share it uses, if an outbox says so: the actor may be deleted by now.
    #[serde(skip)]
    pub tenant: Option<String>,
}

/// See [`iam_client::wire::AuditEntry`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestFields {
    pub operation: String,
    /// The target as the request names it, where the record has its ID.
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
    /// The project whose administrators may read it.
    #[must_use]
    pub fn project_id(&self) -> Option<hearth_types::ProjectId> {
        // Only Aegis's own records name their target by ID. Elsewhere it is the caller's text.
        let is_own = self
            .request
            .as_ref()
            .is_none_or(|request| !request.resource.is_empty());
        let target = self.target.strip_prefix("project/").filter(|_| is_own);
        target
            .and_then(|id| id.parse().ok())
            .or_else(|| self.request.as_ref()?.project_id)
    }
}
