//! Sealed records about users and where they come from: links, SSH keys, the SMTP server, LDAP directories, the logo. Also
//! what remains of deleted projects.

use hearth_types::{FolderId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authn::SecretHash;
use iam_client::wire::settings::{DirectoryKind, SmtpSecurity};
use serde::{Deserialize, Serialize};

/// Invitation, password reset and email verification links, by user and purpose.
pub const USER_LINKS: &str = "/aegis/v1/secret/user-links/";
/// Users' SSH public keys.
pub const SSH_KEYS: &str = "/aegis/v1/secret/ssh-keys/";
/// The SMTP server.
pub const SMTP_KEY: &str = "/aegis/v1/secret/smtp";
/// The logo of the pages.
pub const LOGO_KEY: &str = "/aegis/v1/secret/page-logo";
/// LDAP directories, by name.
pub const DIRECTORIES: &str = "/aegis/v1/secret/directories/";
/// The last synchronization of each.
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

/// Values by key.
pub type Attributes = std::collections::BTreeMap<String, Vec<String>>;

/// A user's attributes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AttributesRecord {
    /// The format version.
    pub v: u32,
    /// The attributes.
    pub attributes: Attributes,
}

/// What a realm said about a user at the last import, mostly as digests. The next import applies only what differs, so it does
/// not undo changes that were made here.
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
    /// The hash of its token.
    pub token: SecretHash,
    /// The user's epoch: a new password or disabling the user voids the link.
    pub epoch: u64,
    /// The address that it was sent to.
    pub email: Option<String>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// When it expires.
    pub end_ms: u64,
    /// The administrator who created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<iam_client::Creator>,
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
    /// Type, key and comment.
    pub line: String,
    /// `SHA256:` and the digest.
    pub fingerprint: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
}

/// [`LOGO_KEY`].
#[derive(Debug, Serialize, Deserialize)]
pub struct LogoRecord {
    /// The format version.
    pub v: u32,
    /// The media type.
    pub content_type: String,
    /// The image in base64.
    pub image: String,
}

/// A password that Aegis presents to another server. The store seals it with its record.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ServicePassword(pub String);

impl std::fmt::Debug for ServicePassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServicePassword(..)")
    }
}

/// [`SMTP_KEY`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SmtpRecord {
    /// The format version.
    pub v: u32,
    /// The host name or IP address.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The encryption.
    pub security: SmtpSecurity,
    /// The sender.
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
    /// Its name.
    pub name: Name,
    /// How to reach it.
    pub server: LdapServerRecord,
    /// Its schema.
    pub kind: DirectoryKind,
    /// Where users are searched.
    pub base_dn: String,
    /// Which entries are users.
    pub user_filter: String,
    /// The attribute with the username.
    pub username_attribute: String,
    /// Where groups are searched.
    pub group_base_dn: String,
    /// Which entries are groups.
    pub group_filter: String,
    /// Seconds between synchronizations.
    pub sync_interval_s: u64,
    /// Users are members of their primary groups. Off in older records, so that an upgrade gives nobody a group.
    #[serde(default)]
    pub primary_groups: bool,
}

/// How to reach an LDAP server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LdapServerRecord {
    /// The URL.
    pub url: String,
    /// Tried in order if that one is unreachable.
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
    /// When a server last began one. Writing this is how one replica claims the next.
    pub claimed_ms: u64,
    /// When the last finished one began; 0 before the first.
    pub time_ms: u64,
    /// Users in the directory.
    pub users: usize,
    /// Groups in the directory.
    pub groups: usize,
    /// Transactions.
    pub changes: usize,
    /// Entries that were left out, with the reasons.
    pub skipped: Vec<String>,
    /// Why it failed.
    pub error: Option<String>,
}

/// A deleted project. Other services know a project by its ID, so restoring that brings back what was left in it.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeletedProjectRecord {
    /// The format version.
    pub v: u32,
    /// Its ID.
    pub id: ProjectId,
    /// Its organisation.
    pub organisation: OrganisationId,
    /// Its folder.
    pub folder: Option<FolderId>,
    /// Milliseconds since 1970.
    pub deleted_ms: u64,
    /// The role bindings on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bindings: Vec<(hearth_types::BindingId, iam_client::records::BindingRecord)>,
    /// Its purge has begun, so it cannot be restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub purging: bool,
}
