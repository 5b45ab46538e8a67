//! The published records for user and group profiles and for the sign-in settings.
//!
//! A profile has its own key instead of being part of the user's or group's record. An older build that
//! rewrote that record would drop the fields that it does not know, but it never touches the separate key.

use hearth_types::PrincipalId;
use serde::{Deserialize, Serialize};

/// The key of the [`SignInSettingsRecord`].
pub const SIGN_IN_SETTINGS_KEY: &str = "/aegis/v1/public/settings/sign-in";

/// The key of a user's or group's [`ProfileRecord`].
#[must_use]
pub fn profile_key(id: PrincipalId) -> String {
    format!("/aegis/v1/public/profiles/{id}")
}

/// The attributes of a user or group besides its label, which is the DNS-safe form of its name. The record is
/// not stored while every field is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ProfileRecord {
    /// The format version.
    pub v: u32,
    /// The name, if it differs from the label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The full name for display.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// The given name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_name: Option<String>,
    /// The family name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub family_name: Option<String>,
    /// The email address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// Whether the user, an administrator or a directory has confirmed `email`. No two users have the same
    /// verified address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub email_verified: bool,
    /// An address that a directory or an import confirmed, but that was already another user's verified
    /// address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_email: Option<String>,
    /// An imported address with which the user may sign in, although it is not verified. It counts only while
    /// it equals `email` and no other user has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sign_in_email: Option<String>,
    /// Whether the user, or every member of the group, needs a second factor to sign in.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub require_mfa: bool,
    /// The LDAP directory that the user or group is synchronized from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The stable ID of the entry in that directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_id: Option<String>,
    /// Whether the directory, and not an administrator, has disabled the user.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disabled_by_directory: bool,
    /// When the password was last set in the directory, in the directory's own time unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory_password_stamp: Option<u64>,
    /// SCIM's `externalId`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_id: Option<String>,
    /// SCIM's `emails` as they were provisioned.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scim_emails: Vec<serde_json::Value>,
    /// The time of the last change in Unix milliseconds, once SCIM has written the user or group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub modified_ms: Option<u64>,
    /// What an imported group stands for in its realm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub realm_group: Option<Box<RealmGroup>>,
}

/// The origin of a group that was imported from a Keycloak realm. Tokens use these names and not the group's
/// own, which ignores case and must be unique in the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RealmGroup {
    /// The realm's name.
    pub realm: String,
    /// What the group stands for.
    pub kind: RealmGroupKind,
}

/// What a group stands for in a realm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RealmGroupKind {
    /// The members are the realm's users.
    Users,
    /// A group, such as `dev` with the path `/staff/dev`.
    Group { path: String, name: String },
    /// A role of the client with this ID, or of the realm.
    Role { client: Option<String>, name: String },
}

/// The cluster's sign-in settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SignInSettingsRecord {
    /// The format version.
    pub v: u32,
    /// The organisation's name, as shown on pages and in email.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub organisation_name: Option<String>,
    /// The hash of the logo, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logo_hash: Option<String>,
    /// Whether every user needs a second factor to sign in.
    pub require_mfa: bool,
    /// Whether an SMTP server is configured.
    pub sends_email: bool,
    /// The maximum lifetime of a browser session. For each lifetime and timeout, `None` selects the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_lifetime_s: Option<u64>,
    /// How long a browser session lasts without use; 0 for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_idle_timeout_s: Option<u64>,
    /// Whether the sign-in page offers "Remember me".
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remember_me: bool,
    /// The lifetime of a remembered browser session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remember_me_lifetime_s: Option<u64>,
    /// The maximum lifetime of a CLI session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cli_session_lifetime_s: Option<u64>,
    /// How long a CLI session lasts without use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cli_session_idle_timeout_s: Option<u64>,
    /// The groups that new users join. The list may name groups that have since been deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub default_groups: Vec<PrincipalId>,
    /// Whether anybody with an email address may create an account.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub self_registration: bool,
}

/// The version of a placeholder for an unreadable record. It is newer than any real version, which keeps
/// Aegis from overwriting the stored record.
const UNREADABLE_VERSION: u32 = u32::MAX;

impl ProfileRecord {
    /// The placeholder for a profile that cannot be read. The stored profile may require a second factor, so
    /// the placeholder does too.
    pub(crate) fn unreadable() -> Self {
        Self {
            v: UNREADABLE_VERSION,
            require_mfa: true,
            ..Self::default()
        }
    }
}

impl SignInSettingsRecord {
    /// The placeholder for settings that cannot be read. It fails closed by requiring a second factor.
    pub(crate) fn unreadable() -> Self {
        Self {
            v: UNREADABLE_VERSION,
            require_mfa: true,
            ..Self::default()
        }
    }
}
