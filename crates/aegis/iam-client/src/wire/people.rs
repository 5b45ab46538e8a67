//! API types for users, groups, password links, SSH keys, imports and exports.
//!
//! Some of these types add fields to an older type of the parent module. `#[schema(as = ...)]` gives them
//! the older type's name in the OpenAPI document.

use hearth_types::{Name, PrincipalId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = UserView)]
#[non_exhaustive]
pub struct User {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: PrincipalId,
    /// A DNS label that also identifies the user. It is derived from `username`.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The name that the user signs in with.
    #[serde(default)]
    pub username: String,
    /// Whether the user is disabled.
    pub disabled: bool,
    /// The full name for display.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The given name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_name: Option<String>,
    /// The family name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family_name: Option<String>,
    /// The email address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// Whether the address is verified.
    #[serde(default)]
    pub email_verified: bool,
    /// Whether this user needs a second factor, regardless of group and cluster settings.
    #[serde(default)]
    pub require_mfa: bool,
    /// The LDAP directory that the user comes from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// Names of the groups that the user is in, directly or through other groups.
    #[serde(default)]
    pub groups: Vec<String>,
}

impl User {
    /// An enabled user without a profile.
    #[must_use]
    pub fn new(id: PrincipalId, name: Name) -> Self {
        Self {
            id,
            username: name.to_string(),
            name,
            disabled: false,
            display_name: None,
            given_name: None,
            family_name: None,
            email: None,
            email_verified: false,
            require_mfa: false,
            directory: None,
            groups: Vec::new(),
        }
    }
}

/// A user to create.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewUser)]
#[non_exhaustive]
pub struct UserCreate {
    /// The username, such as `ada`, `jörg` or `Jane.Doe@example.org`. Case is preserved, but ignored in
    /// comparisons.
    #[schema(min_length = 1, max_length = 254)]
    pub name: String,
    /// The initial password. Without one, the user needs an invitation link.
    #[schema(min_length = 10, max_length = 256, format = Password)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The full name for display.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The given name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_name: Option<String>,
    /// The family name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family_name: Option<String>,
    /// The email address, which counts as verified.
    #[schema(max_length = 254)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// Whether the user needs a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_mfa: Option<bool>,
}

/// An update of a user. Omitted fields keep their values, and an empty string clears a field.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = UserChange)]
#[non_exhaustive]
pub struct UserUpdate {
    /// Disable or enable the user. Either revokes all of the user's tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// A new username.
    #[schema(min_length = 1, max_length = 254)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// A new password. It revokes all of the user's tokens.
    #[schema(min_length = 10, max_length = 256, format = Password)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The full name for display.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The given name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_name: Option<String>,
    /// The family name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family_name: Option<String>,
    /// The email address.
    #[schema(max_length = 254)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// Whether the address is verified. Default with `email`: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email_verified: Option<bool>,
    /// Whether the user needs a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_mfa: Option<bool>,
}

/// An update of the caller's profile. Omitted fields keep their values, and an empty string clears a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ProfileUpdate {
    /// The full name for display.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The given name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_name: Option<String>,
    /// The family name.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family_name: Option<String>,
    /// A new email address. It takes effect when the link that is sent to it is opened.
    #[schema(max_length = 254)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
}

/// A request for an invitation or password reset link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewPasswordLink {
    /// Send the link to the user's email address instead of returning it.
    #[serde(default)]
    pub send_email: bool,
    /// Lifetime in seconds. Default: 7 days for a user without a password, else 1 day.
    #[schema(minimum = 1, maximum = 2592000)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_s: Option<u64>,
}

/// A single-use link with which a user sets a password.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PasswordLink {
    /// The link. Absent if it was sent by email.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The address that it was sent to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_to: Option<String>,
    /// When it expires, in seconds since 1970.
    pub expires_s: u64,
}

/// An SSH public key to add.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NewSshKey {
    /// One line, as in a `.pub` file.
    #[schema(max_length = 8192)]
    pub public_key: String,
}

/// A user's SSH public key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SshKey {
    /// The ID: the key's SHA-256 in base64url.
    pub id: String,
    /// The fingerprint, as `ssh-keygen -l` prints it.
    pub fingerprint: String,
    /// Type, key and comment.
    pub public_key: String,
    /// The key's comment.
    pub comment: String,
    /// When it was added, in milliseconds since 1970.
    pub created_ms: u64,
}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = GroupView)]
#[non_exhaustive]
pub struct Group {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: PrincipalId,
    /// A DNS label that also identifies the group. It is derived from `display_name`.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The name as it was entered, which is what applications see.
    #[serde(default)]
    pub display_name: String,
    /// Subject paths of the members.
    pub members: Vec<String>,
    /// Whether its members need a second factor.
    #[serde(default)]
    pub require_mfa: bool,
    /// The LDAP directory that the group comes from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

impl Group {
    /// A group without members.
    #[must_use]
    pub fn new(id: PrincipalId, name: Name) -> Self {
        Self {
            id,
            display_name: name.to_string(),
            name,
            members: Vec::new(),
            require_mfa: false,
            directory: None,
        }
    }
}

/// An update of a group. Members that are not listed are unaffected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupUpdate {
    /// Subject paths of members to add.
    #[serde(default)]
    pub add: Vec<String>,
    /// Subject paths of members to remove.
    #[serde(default)]
    pub remove: Vec<String>,
    /// A new name.
    #[schema(min_length = 1, max_length = 254)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// Whether its members need a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_mfa: Option<bool>,
}

/// How to import a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ImportOptions {
    /// Check the file and report what would change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<bool>,
    /// Create an invitation link for each user who has no password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invite: Option<bool>,
    /// Send those links by email instead of returning them. Implies `invite`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send_email: Option<bool>,
    /// The file's encoding, such as `windows-1250`. Default: detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encoding: Option<String>,
    /// The realm to import from a Keycloak export. Default: the only one besides `master`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub realm: Option<String>,
    /// Headers of CSV columns to ignore, separated by commas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignore_columns: Option<String>,
}

/// What an import does to a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ImportOutcome {
    /// The user is new.
    Created,
    /// The profile or the groups change.
    Updated,
    /// The user already matches the file.
    Unchanged,
}

/// One row of an imported file.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportedUser {
    /// The line in a CSV file, or the position among the users of a realm.
    pub line: u64,
    /// The username.
    pub username: String,
    /// What the import does.
    pub outcome: ImportOutcome,
    /// The full name in the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The email address in the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// The groups in the file.
    pub groups: Vec<String>,
    /// Whether the user is disabled after the import.
    pub disabled: bool,
    /// The invitation link, unless it was sent by email.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation_url: Option<String>,
    /// The address that the invitation was sent to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation_sent_to: Option<String>,
}

impl ImportedUser {
    /// A row with only a username.
    #[must_use]
    pub const fn new(line: u64, username: String, outcome: ImportOutcome) -> Self {
        Self {
            line,
            username,
            outcome,
            display_name: None,
            email: None,
            groups: Vec::new(),
            disabled: false,
            invitation_url: None,
            invitation_sent_to: None,
        }
    }
}

/// The result of an import.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportReport {
    /// The users of the file.
    pub users: Vec<ImportedUser>,
    /// Ignored columns, an assumed encoding, invitations that could not be sent.
    pub warnings: Vec<String>,
    /// The groups and roles of a realm.
    #[serde(default)]
    pub groups: Vec<ImportedItem>,
    /// The OAuth clients of a realm.
    #[serde(default)]
    pub clients: Vec<ImportedItem>,
    /// The client scopes of a realm.
    #[serde(default)]
    pub client_scopes: Vec<ImportedItem>,
    /// The issuer URL of the realm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// What cannot be imported from a realm, each with the reason.
    #[serde(default)]
    pub skipped: Vec<String>,
}

/// An imported group or OAuth client.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportedItem {
    /// The group's name or the client's ID.
    pub name: String,
    /// What the import does.
    pub outcome: ImportOutcome,
}

impl ImportedItem {
    #[must_use]
    pub const fn new(name: String, outcome: ImportOutcome) -> Self {
        Self { name, outcome }
    }
}

/// The maximum size of an import file, in bytes.
pub const MAX_IMPORT_BYTES: usize = 128 << 20;

/// What to export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UserExportOptions {
    /// Include password hashes, TOTP secrets and the hashes of client secrets.
    #[serde(default)]
    pub credentials: bool,
}

/// The users, groups and OAuth clients.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct UserExport {
    /// The content of a Keycloak realm file.
    pub document: String,
    /// What Keycloak would not import from the file.
    pub warnings: Vec<String>,
}

/// A user's attributes, for custom claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UserAttributes {
    /// The values by key; at most 8 KiB in all.
    pub attributes: std::collections::BTreeMap<String, Vec<String>>,
}

hide_secrets!(
    UserExport => "UserExport",
    UserCreate => "UserCreate",
    UserUpdate => "UserUpdate",
    PasswordLink => "PasswordLink",
    ImportedUser => "ImportedUser"
);
