//! Arguments of `hearth iam`, `hearth project` and `hearth cluster audit`.

pub(crate) mod client_scopes;
pub(crate) mod sso;
pub(crate) mod users;

use std::path::PathBuf;

use clap::Subcommand;
use hearth_types::Name;
use iam_client::trail::LogKey;

use super::values;
use crate::cli::labels::{LabelChanges, NewLabels};

#[derive(Subcommand)]
pub(crate) enum Iam {
    /// Manage users
    #[command(subcommand)]
    User(users::User),
    /// Manage your own profile and password
    #[command(subcommand)]
    Profile(users::Profile),
    /// Manage the SSH keys that new VMs get
    #[command(subcommand)]
    SshKey(users::SshKey),
    /// Manage LDAP directories and Active Directory
    #[command(subcommand)]
    Directory(users::Directory),
    /// Manage the SMTP server for invitations and password resets
    #[command(subcommand)]
    Smtp(users::Smtp),
    /// Manage the sign-in pages, MFA for everybody, session lifetimes and new users
    #[command(subcommand)]
    Settings(users::Settings),
    /// Regain access as an administrator. Run it on a control-plane node
    RecoverAdmin {
        /// The user, who is created if necessary and loses all credentials
        #[arg(default_value = "admin")]
        name: String,
        /// Read the new password from standard input instead of printing a link
        #[arg(long)]
        password_stdin: bool,
    },
    /// Manage sessions
    #[command(subcommand)]
    Session(Session),
    /// Manage projects
    #[command(subcommand)]
    Project(Project),
    /// Manage service accounts
    #[command(subcommand, name = "serviceaccount")]
    ServiceAccount(ServiceAccount),
    /// Manage OAuth clients (OpenID Connect)
    #[command(subcommand)]
    Client(sso::Client),
    /// Manage the scopes that OAuth clients can request
    #[command(subcommand)]
    ClientScope(client_scopes::ClientScope),
    /// Manage the realms that were imported from Keycloak
    #[command(subcommand)]
    Realm(client_scopes::Realm),
    /// Manage applications that define their own permissions (AuthZEN)
    #[command(subcommand)]
    Application(sso::Application),
    /// Manage API keys
    #[command(subcommand)]
    Key(Key),
    /// Rotate the token signing key. Takes up to 18 minutes; sessions stay valid
    RotateSigningKey {
        /// Invalidate all access tokens immediately, as after a key compromise
        #[arg(long)]
        at_once: bool,
    },
    /// Manage and rotate the cluster's CA
    #[command(subcommand, alias = "ca")]
    Authority(Authority),
    /// Manage the issuer URLs whose tokens the cluster accepts
    #[command(subcommand)]
    Issuer(Issuer),
    /// Manage external identity providers (OpenID Connect)
    #[command(subcommand)]
    Provider(sso::Provider),
    /// Manage federated identities of users and service accounts
    #[command(subcommand)]
    Link(Link),
    /// Manage role bindings
    #[command(subcommand)]
    Binding(Binding),
    /// Manage roles
    #[command(subcommand)]
    Role(Role),
    /// Manage organisations
    #[command(subcommand)]
    Organisation(Organisation),
    /// Manage folders of projects
    #[command(subcommand)]
    Folder(Folder),
    /// Manage groups of users and service accounts
    #[command(subcommand)]
    Group(users::Group),
    /// Manage deny policies, which override role bindings
    #[command(subcommand)]
    Deny(Deny),
    /// Manage permission boundaries
    #[command(subcommand)]
    Boundary(Boundary),
    /// Check a permission and explain the result
    Explain {
        /// The permission, for example vmc.vm.start
        action: String,
        /// user/NAME, service-account/PROJECT/NAME or workload/PATH (default: you)
        #[arg(long)]
        subject: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        attributes: AssumedContextArgs,
    },
    /// List the subjects that have a permission on a scope
    WhoCan {
        /// The permission
        action: String,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        attributes: AssumedContextArgs,
    },
    /// List a subject's permissions on a scope
    WhatCan {
        /// The subject (default: you)
        #[arg(long)]
        subject: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        attributes: AssumedContextArgs,
    },
    /// List the scopes on which a subject has a permission
    OnWhich {
        /// The permission
        action: String,
        /// The subject (default: you)
        #[arg(long)]
        subject: Option<String>,
        #[command(flatten)]
        attributes: AssumedContextArgs,
    },
    /// Dry-run policy changes and show whose access would change
    Simulate {
        /// A file with the changes as JSON, or - for standard input; docs/guides/identity.md shows them
        file: PathBuf,
    },
    /// List audit log entries, newest first
    Audit(Box<AuditList>),
    /// Create an access token with fewer permissions than yours
    Narrow {
        /// viewer, operator or admin
        role: String,
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

#[derive(Subcommand)]
pub(crate) enum Issuer {
    /// List accepted issuers
    List,
    /// Accept a former issuer for 90 days from now
    Add {
        /// Issuer URL, such as `https://10.0.0.1:8443`
        url: String,
    },
    /// Stop accepting a former issuer
    Delete {
        /// Issuer URL
        url: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum Authority {
    /// Show the active CA and the progress of a rotation
    Show,
    /// Print the trusted CA certificates
    Export,
    /// Rotation step 1: create the next CA and distribute it
    Prepare,
    /// Rotation step 2: sign with the new CA and renew all certificates
    Activate(Force),
    /// Rotation step 3: stop trusting the old CA
    Retire(Force),
}

#[derive(clap::Args)]
pub(crate) struct Force {
    /// Do not wait for lagging processes; they lose access
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand)]
pub(crate) enum Link {
    /// List the federated identities of user/NAME or service-account/PROJECT/NAME
    List { subject: String },
    /// Link a federated identity
    Create(FederatedIdentityArgs),
    /// Unlink a federated identity; this ends a user's sessions and API keys
    Delete(FederatedIdentityArgs),
}

#[derive(clap::Args)]
pub(crate) struct FederatedIdentityArgs {
    /// user/NAME or service-account/PROJECT/NAME
    pub(crate) subject: String,
    /// The provider's name, or `vm`
    pub(crate) provider: String,
    /// The `sub` of its tokens; a VM's id
    pub(crate) sub: String,
}

/// The subcommands of `hearth cluster audit`.
#[derive(Subcommand)]
pub(crate) enum Audit {
    /// List the records of all services, newest first; --project selects one project's
    List(Box<AuditList>),
    /// Verify that the audit log has not been tampered with
    Verify {
        /// An exported audit log (default: the cluster's)
        file: Option<PathBuf>,
        /// The public key from `hearth cluster audit show-key` (default: the first one seen)
        #[arg(long)]
        key: Option<LogKey>,
        /// A checkpoint that the log must extend (repeatable)
        #[arg(long, value_name = "FILE")]
        since: Vec<PathBuf>,
    },
    /// Export the audit log and its signed checkpoint to a new file
    Export { file: PathBuf },
    /// Print the signed checkpoint, to keep elsewhere
    Checkpoint,
    /// Print the public key that checkpoints are signed with
    Key,
}

/// Filters for audit records. A record must match all of them.
#[derive(clap::Args)]
pub(crate) struct AuditList {
    /// Actor: a name, or user/ID
    #[arg(long, alias = "user")]
    pub(crate) actor: Option<String>,
    /// Project by ID, which also finds a deleted one
    #[arg(long, value_name = "ID")]
    pub(crate) project_id: Option<hearth_types::ProjectId>,
    /// Resource, such as vm/web or zone/example.com, or only its kind or name
    #[arg(long)]
    pub(crate) resource: Option<String>,
    /// How the request ended
    #[arg(long, value_parser = ["success", "denied", "failure", "unknown"])]
    pub(crate) result: Option<String>,
    /// Action, such as iam.binding.create, iam.binding.* or session.*
    #[arg(long)]
    pub(crate) action: Option<String>,
    /// Text that the target or detail contains
    #[arg(long)]
    pub(crate) about: Option<String>,
    /// Request ID
    #[arg(long)]
    pub(crate) request: Option<String>,
    /// Not before: 90m, 12h or 7d ago, or seconds since 1970
    #[arg(long, value_parser = values::point_in_time)]
    pub(crate) since: Option<u64>,
    /// Before: as --since
    #[arg(long, value_parser = values::point_in_time)]
    pub(crate) until: Option<u64>,
    /// Maximum number of entries
    #[arg(long, default_value_t = 100)]
    pub(crate) limit: usize,
}

/// The scope that a command applies to.
#[derive(clap::Args)]
pub(crate) struct ScopeArgs {
    /// Scope: root, organisation/NAME, folder/ORGANISATION/NAME or project/NAME (default: the current project)
    #[arg(long)]
    pub(crate) on: Option<String>,
}

/// The request attributes that a permission query assumes.
#[derive(clap::Args)]
pub(crate) struct AssumedContextArgs {
    /// Assume this source address
    #[arg(long)]
    pub(crate) source: Option<std::net::IpAddr>,
    /// Assume a second factor was used this long ago
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u64>)]
    pub(crate) mfa_age: Option<u64>,
    /// The time in seconds since 1970
    #[arg(long)]
    pub(crate) at: Option<u64>,
}

/// Conditions under which a binding applies or a deny policy is lifted. All of them must hold.
#[derive(clap::Args)]
pub(crate) struct ConditionArgs {
    /// From this time on, in seconds since 1970
    #[arg(long)]
    pub(crate) not_before: Option<u64>,
    /// Until this time, in seconds since 1970
    #[arg(long)]
    pub(crate) not_after: Option<u64>,
    /// In these hours of the day, UTC: 08:00-18:00
    #[arg(long)]
    pub(crate) hours: Option<String>,
    /// From this network: 10.0.0.0/8 (repeatable)
    #[arg(long)]
    pub(crate) network: Vec<String>,
    /// With a second factor shown at most this long ago
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u64>)]
    pub(crate) mfa_within: Option<u64>,
    /// For resources whose name has this prefix
    #[arg(long)]
    pub(crate) name_prefix: Option<String>,
    /// For resources with this tag: KEY=VALUE (repeatable)
    #[arg(long)]
    pub(crate) tag: Vec<String>,
    /// For resources without this tag: KEY=VALUE (repeatable)
    #[arg(long)]
    pub(crate) not_tag: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Organisation {
    /// List organisations
    List,
    /// Create an organisation
    Create { name: Name },
    /// Delete an empty organisation
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Folder {
    /// List the folders of an organisation
    List {
        #[arg(long, default_value = "default")]
        organisation: Name,
    },
    /// Create a folder
    Create {
        name: Name,
        #[arg(long, default_value = "default")]
        organisation: Name,
        /// Parent folder
        #[arg(long)]
        parent: Option<Name>,
    },
    /// Move a folder and its contents
    Move {
        name: Name,
        #[arg(long, default_value = "default")]
        organisation: Name,
        /// New parent folder (default: the organisation's top level)
        #[arg(long)]
        parent: Option<Name>,
    },
    /// Delete an empty folder
    Delete {
        name: Name,
        #[arg(long, default_value = "default")]
        organisation: Name,
    },
}

#[derive(Subcommand)]
pub(crate) enum Deny {
    /// List the deny policies on a scope
    List {
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Deny permissions on a scope and everything below it
    Create {
        /// Permissions, service.kind.*, service.* or *
        #[arg(required = true)]
        actions: Vec<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        /// Only to this subject (repeatable)
        #[arg(long)]
        subject: Vec<String>,
        /// Not to this subject (repeatable)
        #[arg(long)]
        except: Vec<String>,
        /// Conditions that lift the policy
        #[command(flatten)]
        unless: Box<ConditionArgs>,
    },
    /// Delete a deny policy
    Delete { id: String },
}

#[derive(Subcommand)]
pub(crate) enum Boundary {
    /// Limit a user or service account to a role's permissions on a scope
    Set {
        /// user/NAME or service-account/PROJECT/NAME
        subject: String,
        role: String,
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Remove a permission boundary
    Clear { subject: String },
}

#[derive(Subcommand)]
pub(crate) enum Project {
    /// List projects
    List {
        /// List the deleted projects, with the resources that they still own
        #[arg(long)]
        deleted: bool,
    },
    /// Create a project
    Create {
        name: Name,
        #[arg(long)]
        organisation: Option<Name>,
        /// Parent folder
        #[arg(long)]
        folder: Option<Name>,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Show a project
    Show { name: Name },
    /// Change a project's labels
    Update {
        name: Name,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Delete an empty project with its role bindings
    Delete {
        name: Name,
        /// Delete it even if it has resources; they keep running, without their DNS names, until it is restored
        #[arg(long)]
        force: bool,
    },
    /// Restore a deleted project with its resources and role bindings
    Undelete {
        /// The project's ID, or a name for the last deleted project that had it
        name: String,
        /// Restore it under this name
        #[arg(long = "name")]
        new_name: Option<Name>,
        /// Discard its role bindings
        #[arg(long)]
        without_bindings: bool,
    },
    /// Destroy an empty deleted project with its backups and trash
    Purge {
        /// The project's ID, from `hearth project list --deleted`
        id: hearth_types::ProjectId,
    },
    /// Move a project to another folder or organisation
    Move {
        name: Name,
        /// Target organisation (default: the current one)
        #[arg(long)]
        organisation: Option<Name>,
        /// Target folder (default: the organisation's top level)
        #[arg(long)]
        folder: Option<Name>,
    },
}

#[derive(Subcommand)]
pub(crate) enum ServiceAccount {
    /// List the project's service accounts
    List,
    /// Create a service account
    Create {
        name: Name,
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Change a service account's labels
    Update {
        name: Name,
        #[command(flatten)]
        labels: LabelChanges,
    },
    /// Create a secret, which is shown once
    Secret { name: Name },
    /// Replace the service account's public keys. Omit the files to remove all
    Keys {
        name: Name,
        /// Public keys, as `openssl pkey -pubout` writes them
        files: Vec<PathBuf>,
    },
    /// Delete a service account and its secrets
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Key {
    /// List valid API keys
    List {
        /// Keys of user/NAME or service-account/PROJECT/NAME (default: yours)
        #[arg(long = "for", value_name = "SUBJECT")]
        subject: Option<String>,
    },
    /// Create an API key, which is shown once. Every service accepts it as a bearer token
    Create {
        name: Name,
        /// Create it for service-account/PROJECT/NAME (default: for you)
        #[arg(long = "for", value_name = "SUBJECT")]
        subject: Option<String>,
        /// Lifetime in days, at most 365
        #[arg(long, default_value_t = 90)]
        days: u32,
        /// Limit it to a role: viewer, operator or admin (default: all of its owner's permissions)
        #[arg(long)]
        role: Option<String>,
        /// Scope of --role (default: the current project)
        #[arg(long, requires = "role")]
        on: Option<String>,
    },
    /// Revoke an API key immediately
    Revoke { id: String },
}

#[derive(Subcommand)]
pub(crate) enum Session {
    /// List your sessions
    List {
        /// List another user's sessions
        #[arg(long)]
        user: Option<String>,
    },
    /// End a session
    End {
        id: String,
        /// End another user's session
        #[arg(long)]
        user: Option<String>,
    },
}

#[derive(Subcommand)]
pub(crate) enum Binding {
    /// List the role bindings on a scope
    List {
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Grant a role
    Create {
        /// user/NAME, service-account/PROJECT/NAME or group/NAME
        subject: String,
        /// viewer, operator, admin or a custom role
        role: String,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        when: Box<ConditionArgs>,
    },
    /// Delete a role binding
    Delete { id: String },
}

#[derive(Subcommand)]
pub(crate) enum Role {
    /// List roles and their permissions
    List,
    /// Create a custom role
    Create {
        name: Name,
        /// Permissions, for example vmc.vm.start
        #[arg(required = true)]
        actions: Vec<String>,
        /// Scope that owns it: root or organisation/NAME
        #[arg(long, default_value = "root")]
        on: String,
    },
    /// Replace a custom role's permissions
    Set {
        name: Name,
        #[arg(required = true)]
        actions: Vec<String>,
    },
    /// Delete an unbound custom role
    Delete { name: Name },
}
