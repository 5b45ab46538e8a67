//! API types for the sign-in settings, the SMTP server and LDAP directories.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The cluster's sign-in settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SignInSettings {
    /// The organisation's name, as shown on pages and in email.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organisation_name: Option<String>,
    /// Whether the pages show a logo.
    pub has_logo: bool,
    /// Whether every user needs a second factor.
    pub require_mfa: bool,
    /// Seconds after the sign-in at which a browser session ends.
    #[serde(default)]
    pub session_lifetime_s: u64,
    /// Seconds without use after which a browser session ends; 0 for no limit.
    #[serde(default)]
    pub session_idle_timeout_s: u64,
    /// Whether the sign-in page offers "Remember me".
    #[serde(default)]
    pub remember_me: bool,
    /// Seconds after the sign-in at which a remembered session ends. It has no idle timeout.
    #[serde(default)]
    pub remember_me_lifetime_s: u64,
    /// Seconds after the sign-in at which a CLI session ends.
    #[serde(default)]
    pub cli_session_lifetime_s: u64,
    /// Seconds without use after which a CLI session ends.
    #[serde(default)]
    pub cli_session_idle_timeout_s: u64,
    /// The groups that new users join.
    #[serde(default)]
    pub default_groups: Vec<String>,
    /// Whether anybody with an email address may create an account, while an SMTP server is set.
    #[serde(default)]
    pub self_registration: bool,
}

/// An update of the sign-in settings. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignInSettingsUpdate {
    /// The organisation's name, as shown on pages and in email. An empty string clears it.
    #[schema(max_length = 200)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organisation_name: Option<String>,
    /// Whether every user needs a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_mfa: Option<bool>,
    /// Seconds after the sign-in at which a browser session ends. Initially 12 hours.
    #[schema(minimum = 300, maximum = 31536000)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_lifetime_s: Option<u64>,
    /// Seconds without use after which a browser session ends: at least 300, or 0 for no limit. Initially 0.
    #[schema(maximum = 31536000)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_idle_timeout_s: Option<u64>,
    /// Whether the sign-in page offers "Remember me".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remember_me: Option<bool>,
    /// Seconds after the sign-in at which a remembered session ends. Initially 30 days.
    #[schema(minimum = 300, maximum = 31536000)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remember_me_lifetime_s: Option<u64>,
    /// Seconds after the sign-in at which a CLI session ends. Initially 30 days.
    #[schema(minimum = 900, maximum = 31536000)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cli_session_lifetime_s: Option<u64>,
    /// Seconds without use after which a CLI session ends. Initially 7 days.
    #[schema(minimum = 900, maximum = 31536000)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cli_session_idle_timeout_s: Option<u64>,
    /// The groups that new users join, except those of imports, LDAP and SCIM. Replaces the list.
    #[schema(max_items = 16)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_groups: Option<Vec<String>>,
    /// Whether anybody with an email address may create an account. Requires an SMTP server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_registration: Option<bool>,
}

/// How the connection to an SMTP server is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SmtpSecurity {
    /// STARTTLS, which the server must offer. The default port is 587.
    Starttls,
    /// TLS from the start. The default port is 465.
    Tls,
    /// No encryption, for a relay on a trusted network. The default port is 25.
    Plaintext,
}

/// The SMTP server that sends invitations and password reset links.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SmtpSettings {
    /// The server's host name or IP address.
    #[schema(min_length = 1, max_length = 253)]
    pub host: String,
    /// The port. The default depends on `security`.
    #[schema(minimum = 1, maximum = 65535)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The encryption. Default: `tls` on port 465, else `starttls`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<SmtpSecurity>,
    /// The sender, such as `Example <id@example.org>`.
    #[schema(max_length = 500)]
    pub from: String,
    /// The username, if the server requires authentication.
    #[schema(max_length = 254)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// The password for `username`. It is never returned.
    #[schema(max_length = 1024, format = Password)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// CA certificates of the server, in PEM format. Default: the system's.
    #[schema(max_length = 32768)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

/// A request for a test message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TestEmail {
    /// The recipient's address.
    #[schema(max_length = 254)]
    pub to: String,
}

/// The schema of an LDAP directory, which sets the default filters and attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DirectoryKind {
    /// OpenLDAP, 389 Directory Server and others with `inetOrgPerson` or `posixAccount` entries.
    Ldap,
    /// Active Directory or Samba.
    ActiveDirectory,
}

/// How to connect to an LDAP directory and read it.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DirectorySettings {
    /// `ldaps://HOST[:PORT]`, or `ldap://HOST[:PORT]` with StartTLS.
    #[schema(max_length = 1024)]
    pub url: String,
    /// Other servers of the same directory, which are tried in order if `url` is unreachable.
    #[schema(max_items = 4)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_urls: Vec<String>,
    /// SHA-256 fingerprints in hex. Exactly these server certificates are accepted, whatever their names, issuers and dates.
    #[schema(max_items = 10)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pinned_certificates: Vec<String>,
    /// Do not use StartTLS with `ldap://`. Passwords then cross the network unencrypted.
    #[serde(default)]
    pub allow_plaintext: bool,
    /// CA certificates of the server, in PEM format. Default: the system's.
    #[schema(max_length = 32768)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The account that searches the directory. Default: anonymous.
    #[schema(max_length = 1024)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bind_dn: Option<String>,
    /// The password for `bind_dn`. It is never returned.
    #[schema(max_length = 1024, format = Password)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bind_password: Option<String>,
    /// The schema. Default: detected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<DirectoryKind>,
    /// The base DN for user searches. Default: the directory's naming context.
    #[schema(max_length = 1024)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_dn: Option<String>,
    /// The LDAP filter that selects users. The default depends on `kind`.
    #[schema(max_length = 1024)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_filter: Option<String>,
    /// The attribute with the username. Default: `uid` or `sAMAccountName`.
    #[schema(max_length = 64)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username_attribute: Option<String>,
    /// The base DN for group searches. Default: `base_dn`.
    #[schema(max_length = 1024)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_base_dn: Option<String>,
    /// The LDAP filter that selects groups. The default depends on `kind`.
    #[schema(max_length = 1024)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_filter: Option<String>,
    /// Make users members of their primary groups. Default: unchanged, or false for a new directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_groups: Option<bool>,
    /// Seconds between synchronizations. Default: 900.
    #[schema(minimum = 60, maximum = 604800)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_interval_s: Option<u64>,
}

/// The result of a synchronization.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DirectorySync {
    /// When it started, in milliseconds since 1970.
    pub time_ms: u64,
    /// The number of users in the directory.
    pub users: usize,
    /// The number of groups in the directory.
    pub groups: usize,
    /// The number of changes to users and groups.
    pub changes: usize,
    /// The first 100 entries that were left out, each with the reason.
    pub skipped: Vec<String>,
    /// The error, if the synchronization failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An LDAP directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Directory {
    /// The name.
    pub name: String,
    /// The settings, with the defaults filled in.
    pub settings: DirectorySettings,
    /// The last synchronization.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_sync: Option<DirectorySync>,
}

hide_secrets!(SmtpSettings => "SmtpSettings", DirectorySettings => "DirectorySettings");
