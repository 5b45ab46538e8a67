//! Encrypted records for user management: single-use links, SSH keys, attributes, the SMTP server, LDAP
//! directories, the logo and deleted projects.

use hearth_types::{FolderId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authn::SecretHash;
use iam_client::wire::settings::{DirectoryKind, SmtpSecurity};
use serde::{Deserialize, Serialize};

/// Invitation, password reset and email verification links, by user and purpose.
pub const USER_LINKS: &str = "/aegis/v1/secret/user-links/";
/// Self-registrations whose address is not verified yet, by a digest of the mailbox.
pub const REGISTRATIONS: &str = "/aegis/v1/secret/registrations/";
/// Users' SSH public keys.
pub const SSH_KEYS: &str = "/aegis/v1/secret/ssh-keys/";
/// The SMTP server.
pub const SMTP_KEY: &str = "/aegis/v1/secret/smtp";
/// The logo on the sign-in pages.
pub const LOGO_KEY: &str = "/aegis/v1/secret/page-logo";
/// LDAP directories, by name.
pub const DIRECTORIES: &str = "/aegis/v1/secret/directories/";
/// The last synchronization of each LDAP directory.
pub const DIRECTORY_SYNCS: &str = "/aegis/v1/secret/directory-syncs/";
/// Deleted projects, by name and ID.
pub const DELETED_PROJECTS: &str = "/aegis/v1/secret/deleted-projects/";

/// Users' attributes and import records, below each user's ID.
pub const USER_DATA: &str = "/aegis/v1/secret/user-data/";

/// The key of a user's [`AttributesRecord`].
#[must_use]
pub fn attributes_key(user: PrincipalId) -> String {
    format!("{USER_DATA}{user}/attributes")
}

/// The key of a user's [`ImportRecord`].
#[must_use]
pub fn import_key(user: PrincipalId) -> String {
    format!("{USER_DATA}{user}/import")
}

/// Multi-valued user attributes, by name.
pub type Attributes = std::collections::BTreeMap<String, Vec<String>>;

/// A user's attributes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AttributesRecord {
    /// The format version.
    pub v: u32,
    pub attributes: Attributes,
}

/// A user's state in a Keycloak realm at the last import. The next import applies only what differs, so it
/// does not undo local changes. The `u64` fields are digests of the imported values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRecord {
    /// The format version.
    pub v: u32,
    pub realm: String,
    pub enabled: bool,
    pub require_mfa: bool,
    pub profile: Option<u64>,
    pub attributes: Option<u64>,
    pub password: Option<u64>,
    pub factor: Option<u64>,
    /// Whether the realm lets the user sign in with an address that is not verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub email_sign_in: bool,
}

/// The key of a user's SSH keys.
#[must_use]
pub fn ssh_keys_key(user: PrincipalId) -> String {
    format!("{SSH_KEYS}{user}")
}

/// A single-use link. A user has at most one for each purpose, so expired ones need no sweep.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserLinkRecord {
    /// The format version.
    pub v: u32,
    /// The hash of the link's token.
    pub token: SecretHash,
    /// The user's credential epoch, a counter that is raised when the password changes or the user is
    /// disabled. The link is valid only while the counter has this value.
    pub epoch: u64,
    /// The address that the link was sent to.
    pub email: Option<String>,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// When the link expires, in Unix milliseconds.
    pub end_ms: u64,
    /// The administrator who created the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<iam_client::Creator>,
}

/// A request for an account. No user exists until the link that was sent to `email` is used.
#[derive(Debug, Serialize, Deserialize)]
pub struct PendingRegistrationRecord {
    /// The format version.
    pub v: u32,
    /// The hash of the link's token.
    pub token: SecretHash,
    pub email: String,
    /// The path of the page at which the sign-in continues.
    pub return_to: String,
    /// The number of messages to the mailbox since it last had no pending registration.
    pub messages: u32,
    /// When the last message was sent, in Unix milliseconds.
    pub sent_ms: u64,
    /// When the link expires, in Unix milliseconds.
    pub end_ms: u64,
}

/// A user's SSH keys.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SshKeysRecord {
    /// The format version.
    pub v: u32,
    /// The keys, oldest first.
    pub keys: Vec<SshKeyRecord>,
}

/// An SSH public key.
#[derive(Debug, Serialize, Deserialize)]
pub struct SshKeyRecord {
    /// The key in `authorized_keys` format: type, key and comment.
    pub line: String,
    /// `SHA256:` and the digest.
    pub fingerprint: String,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
}

/// The uploaded logo, stored at [`LOGO_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct LogoRecord {
    /// The format version.
    pub v: u32,
    /// The media type.
    pub content_type: String,
    /// The image in base64.
    pub image: String,
}

/// A password that Aegis presents to another server. The store encrypts it as part of its record.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ServicePassword(pub String);

impl std::fmt::Debug for ServicePassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServicePassword(..)")
    }
}

/// The SMTP settings, stored at [`SMTP_KEY`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SmtpRecord {
    /// The format version.
    pub v: u32,
    /// The host name or IP address.
    pub host: String,
    pub port: u16,
    /// How the connection is encrypted.
    pub security: SmtpSecurity,
    /// The sender address.
    pub from: String,
    /// The username and password.
    pub login: Option<(String, ServicePassword)>,
    /// CA certificates, PEM.
    pub ca: Option<String>,
}

/// An LDAP directory, with its defaults filled in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DirectoryRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
    /// The connection settings.
    pub server: LdapServerRecord,
    /// The kind of directory, which determines its schema.
    pub kind: DirectoryKind,
    /// The base DN for user searches.
    pub base_dn: String,
    /// The LDAP filter that selects users.
    pub user_filter: String,
    /// The attribute with the username.
    pub username_attribute: String,
    /// The base DN for group searches.
    pub group_base_dn: String,
    /// The LDAP filter that selects groups.
    pub group_filter: String,
    /// Seconds between synchronizations.
    pub sync_interval_s: u64,
    /// Whether users are members of their primary groups. It is off in older records, so that an upgrade adds
    /// no memberships.
    #[serde(default)]
    pub primary_groups: bool,
}

/// The connection settings of an LDAP server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LdapServerRecord {
    pub url: String,
    /// Tried in order if `url` is unreachable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_urls: Vec<String>,
    /// SHA-256 of the accepted certificates, in lower-case hex.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_certificates: Vec<String>,
    /// Do not use StartTLS.
    pub allow_plaintext: bool,
    /// CA certificates, PEM.
    pub ca: Option<String>,
    /// The DN and password of the account that searches.
    pub login: Option<(String, ServicePassword)>,
}

/// The last synchronization of a directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DirectorySyncRecord {
    /// The format version.
    pub v: u32,
    /// When a server last started a synchronization. A replica claims the next run by writing this field.
    pub claimed_ms: u64,
    /// When the last finished synchronization started; 0 before the first.
    pub time_ms: u64,
    /// The number of users in the directory.
    pub users: usize,
    /// The number of groups in the directory.
    pub groups: usize,
    /// The number of transactions that were committed.
    pub changes: usize,
    /// Entries that were left out, with the reasons.
    pub skipped: Vec<String>,
    /// The error, if the synchronization failed.
    pub error: Option<String>,
}

/// A deleted project. Other services refer to a project by ID, so restoring it under the same ID brings back
/// its remaining resources.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeletedProjectRecord {
    /// The format version.
    pub v: u32,
    pub id: ProjectId,
    pub organisation: OrganisationId,
    pub folder: Option<FolderId>,
    /// The time of the deletion, in Unix milliseconds.
    pub deleted_ms: u64,
    /// The project's role bindings when it was deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bindings: Vec<(hearth_types::BindingId, iam_client::records::BindingRecord)>,
    /// Whether the purge has started, after which the project cannot be restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub purging: bool,
}
