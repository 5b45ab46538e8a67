//! Arguments of the `hearth iam` commands for users, groups, LDAP directories and sign-in settings.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use hearth_types::Name;

use super::sso;
use crate::cli::values::{duration, seconds};

#[derive(Subcommand)]
pub(crate) enum User {
    /// List the users
    List,
    /// Show a user
    Show { name: String },
    /// Create a user. By default, a password is generated and shown once
    Create {
        /// Username, such as ada or Jane.Doe@example.org
        name: String,
        /// Read the password from standard input
        #[arg(long, conflicts_with_all = ["invite", "send_email", "no_password"])]
        password_stdin: bool,
        /// Print an invitation link with which the user chooses a password
        #[arg(long)]
        invite: bool,
        /// Send that link by email
        #[arg(long, requires = "email")]
        send_email: bool,
        /// Set no password, as for a user of an identity provider
        #[arg(long, conflicts_with_all = ["invite", "send_email"])]
        no_password: bool,
        #[command(flatten)]
        profile: ProfileFields,
        /// Require a second factor at sign-in
        #[arg(long)]
        require_mfa: bool,
    },
    /// Change a user's name, profile or MFA requirement
    Update {
        name: String,
        /// New username
        #[arg(long, value_name = "NAME")]
        rename: Option<String>,
        #[command(flatten)]
        profile: ProfileFields,
        #[command(flatten)]
        mfa: RequireMfa,
    },
    /// Disable a user immediately
    Disable { name: String },
    /// Enable a disabled user
    Enable { name: String },
    /// Delete a user with all credentials, memberships and role bindings
    Delete { name: String },
    /// Create a single-use link with which a user sets a password
    #[command(alias = "invite")]
    ResetPassword {
        name: String,
        /// Send the link by email instead of printing it
        #[arg(long)]
        send_email: bool,
        /// Lifetime of the link, at most 30d (default: 7d for a user without a password, else 1d)
        #[arg(long, value_name = "DURATION", value_parser = seconds)]
        expires_in: Option<u64>,
        /// Set the password from standard input instead
        #[arg(long, conflicts_with_all = ["send_email", "expires_in"])]
        password_stdin: bool,
    },
    /// Reset a user's second factor
    ResetFactor { name: String },
    /// Create and update users from a CSV file or a Keycloak realm export
    Import {
        /// CSV file with a header row, realm file, or the directory of `kc.sh export --dir`
        file: PathBuf,
        /// Check the file and show what would change
        #[arg(long)]
        dry_run: bool,
        /// Print an invitation link for each user who has no password
        #[arg(long)]
        invite: bool,
        /// Send those links by email
        #[arg(long)]
        send_email: bool,
        /// Encoding of the file, such as windows-1250 (default: detected)
        #[arg(long)]
        encoding: Option<String>,
        /// Realm to import (default: the only one besides master)
        #[arg(long)]
        realm: Option<String>,
        /// Ignore this CSV column (repeatable)
        #[arg(long, value_name = "HEADER")]
        ignore_column: Vec<String>,
    },
    /// Write the users, groups and OAuth clients to a Keycloak realm file
    Export {
        /// File to create, which only you can read; - for standard output
        file: PathBuf,
        /// Include password hashes and TOTP secrets
        #[arg(long)]
        credentials: bool,
    },
    /// Show or change a user's attributes, which custom claims pass to applications
    Attributes {
        name: String,
        /// Attributes to set; repeat a key to give it several values
        #[arg(value_name = "KEY=VALUE", value_parser = sso::parse_key_value)]
        set: Vec<(String, String)>,
        /// Remove an attribute (repeatable)
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
    },
}

#[derive(Args)]
pub(crate) struct ProfileFields {
    /// Full name for display
    #[arg(long, value_name = "TEXT")]
    pub(crate) display_name: Option<String>,
    /// Given name
    #[arg(long, value_name = "TEXT")]
    pub(crate) given_name: Option<String>,
    /// Family name
    #[arg(long, value_name = "TEXT")]
    pub(crate) family_name: Option<String>,
    /// Email address
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) email: Option<String>,
}

#[derive(Args)]
pub(crate) struct RequireMfa {
    /// Require a second factor at sign-in; --require-mfa=false lifts the requirement
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) require_mfa: Option<bool>,
}

#[derive(Subcommand)]
pub(crate) enum Profile {
    /// Show your profile
    Show,
    /// Change your profile. A new email address gets a confirmation link
    Update(ProfileFields),
    /// Change your password; this ends all your sessions and API keys
    ChangePassword {
        /// Read the current and the new password from standard input, one on each line
        #[arg(long)]
        password_stdin: bool,
    },
}

#[derive(Subcommand)]
pub(crate) enum SshKey {
    /// List SSH keys
    List(KeyOwner),
    /// Add the public keys of a file
    Add {
        /// File in authorized_keys or RFC 4716 format, such as ~/.ssh/id_ed25519.pub
        file: PathBuf,
        #[command(flatten)]
        owner: KeyOwner,
    },
    /// Delete an SSH key; existing VMs keep it
    Delete {
        /// The key's fingerprint
        fingerprint: String,
        #[command(flatten)]
        owner: KeyOwner,
    },
}

#[derive(Args)]
pub(crate) struct KeyOwner {
    /// Whose keys (default: yours)
    #[arg(long)]
    pub(crate) user: Option<String>,
}

#[derive(Subcommand)]
pub(crate) enum Group {
    /// List the groups
    List,
    /// Show a group
    Show { name: String },
    /// Create a group, or replace its members
    Set {
        name: String,
        /// user/NAME, service-account/PROJECT/NAME or group/NAME
        members: Vec<String>,
    },
    /// Add members to a group
    Add(Members),
    /// Remove members from a group
    Remove(Members),
    /// Rename a group, or require a second factor of its members
    Update {
        name: String,
        /// New name
        #[arg(long, value_name = "NAME")]
        rename: Option<String>,
        #[command(flatten)]
        mfa: RequireMfa,
    },
    /// Delete a group with its bindings
    Delete { name: String },
}

#[derive(Args)]
pub(crate) struct Members {
    /// The group
    pub(crate) name: String,
    /// A username, user/NAME, service-account/PROJECT/NAME or group/NAME
    #[arg(required = true)]
    pub(crate) members: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Settings {
    /// Show the sign-in settings
    Show,
    /// Change the sign-in settings
    Update {
        /// Name on the sign-in pages and in email
        #[arg(long, value_name = "TEXT")]
        organisation_name: Option<String>,
        /// Logo of the pages: PNG, JPEG, GIF, WebP or SVG, up to 128 KiB
        #[arg(long, value_name = "FILE")]
        logo: Option<PathBuf>,
        /// Remove the logo
        #[arg(long, conflicts_with = "logo")]
        no_logo: bool,
        #[command(flatten)]
        mfa: RequireMfa,
        #[command(flatten)]
        sessions: SessionSettings,
        #[command(flatten)]
        new_users: NewUserSettings,
    },
}

#[derive(Args)]
pub(crate) struct SessionSettings {
    /// End browser sessions this long after the sign-in: 5m to 365d; initially 12h
    #[arg(long, value_name = "DURATION", value_parser = duration::<u64>)]
    pub(crate) session_lifetime: Option<u64>,
    /// End browser sessions that are unused for this long: 5m to 365d, or 0 for never; initially 0
    #[arg(long, value_name = "DURATION", value_parser = duration::<u64>)]
    pub(crate) session_idle_timeout: Option<u64>,
    /// Offer "Remember me" on the sign-in page
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) remember_me: Option<bool>,
    /// End remembered sessions this long after the sign-in: 5m to 365d; initially 30d
    #[arg(long, value_name = "DURATION", value_parser = duration::<u64>)]
    pub(crate) remember_me_lifetime: Option<u64>,
    /// End CLI sessions this long after the sign-in: 15m to 365d; initially 30d
    #[arg(long, value_name = "DURATION", value_parser = duration::<u64>)]
    pub(crate) cli_session_lifetime: Option<u64>,
    /// End CLI sessions that are unused for this long: 15m to 365d; initially 7d
    #[arg(long, value_name = "DURATION", value_parser = duration::<u64>)]
    pub(crate) cli_session_idle_timeout: Option<u64>,
}

#[derive(Args)]
pub(crate) struct NewUserSettings {
    /// Group that new users join, except those of imports, LDAP and SCIM (repeatable; replaces the list)
    #[arg(long, value_name = "GROUP")]
    pub(crate) default_group: Vec<String>,
    /// Let new users join no group
    #[arg(long, conflicts_with = "default_group")]
    pub(crate) clear_default_groups: bool,
    /// Let anybody with an email address create an account; needs an SMTP server
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) self_registration: Option<bool>,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum SmtpSecurity {
    Starttls,
    Tls,
    Plaintext,
}

#[derive(Subcommand)]
pub(crate) enum Smtp {
    /// Show the SMTP settings
    Show,
    /// Replace the SMTP settings
    Set {
        /// Host name or IP address of the server
        host: String,
        /// Sender's address, with or without a name
        #[arg(long, value_name = "ADDRESS")]
        from: String,
        /// Port (default: 587, 465 or 25, by --security)
        #[arg(long)]
        port: Option<u16>,
        /// Encryption (default: tls on port 465, else starttls)
        #[arg(long)]
        security: Option<SmtpSecurity>,
        /// Username. The password is read from the terminal or standard input
        #[arg(long)]
        username: Option<String>,
        /// CA certificates of the server, in PEM (default: the system's)
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
    },
    /// Send a test message
    Test {
        /// Recipient's address
        to: String,
    },
    /// Delete the SMTP settings
    Delete,
}

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum DirectoryKind {
    Ldap,
    ActiveDirectory,
}

#[derive(Subcommand)]
pub(crate) enum Directory {
    /// List LDAP directories
    List,
    /// Show a directory and its last synchronization
    Show { name: Name },
    /// Add a directory or replace its settings, and synchronize it
    Set(Box<DirectorySet>),
    /// Synchronize users and groups now
    Sync { name: Name },
    /// Delete a directory and disable its users
    Delete { name: Name },
}

#[derive(Args)]
pub(crate) struct DirectorySet {
    pub(crate) name: Name,
    /// `ldaps://HOST`, or `ldap://HOST` with StartTLS
    pub(crate) url: String,
    /// Another server of the directory, used if the first is unreachable (repeatable)
    #[arg(long, value_name = "URL")]
    pub(crate) fallback_url: Vec<String>,
    /// Accept exactly the server certificate with this SHA-256 fingerprint (repeatable)
    #[arg(long, value_name = "FINGERPRINT", conflicts_with_all = ["ca", "allow_plaintext"])]
    pub(crate) pin: Vec<String>,
    /// Account that searches (default: anonymous). The password is read from the terminal or standard input
    #[arg(long, value_name = "DN")]
    pub(crate) bind_dn: Option<String>,
    /// CA certificates of the server, in PEM (default: the system's)
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Do not use StartTLS; passwords then cross the network unencrypted
    #[arg(long)]
    pub(crate) allow_plaintext: bool,
    /// Schema, which sets the default filters (default: detected)
    #[arg(long)]
    pub(crate) kind: Option<DirectoryKind>,
    /// Where users are searched (default: the directory's naming context)
    #[arg(long, value_name = "DN")]
    pub(crate) base_dn: Option<String>,
    /// Which entries are users
    #[arg(long, value_name = "FILTER")]
    pub(crate) user_filter: Option<String>,
    /// Attribute with the username (default: uid, or sAMAccountName)
    #[arg(long, value_name = "ATTRIBUTE")]
    pub(crate) username_attribute: Option<String>,
    /// Where groups are searched (default: --base-dn)
    #[arg(long, value_name = "DN")]
    pub(crate) group_base_dn: Option<String>,
    /// Which entries are groups
    #[arg(long, value_name = "FILTER")]
    pub(crate) group_filter: Option<String>,
    /// Make users members of their primary groups (default: unchanged, or true for a new directory)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) primary_groups: Option<bool>,
    /// Time between synchronizations (default: 15m)
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    pub(crate) sync_interval: Option<u64>,
}
