//! The records under `/aegis/v1/public/`: written by Aegis, read by [`crate::Snapshot`], known to nobody else.
//!
//! JSON, each with a version. A reader ignores what it does not know; a record that it cannot read grants nothing.
//! Every transaction that changes anything here also writes [`POLICY_KEY`]: that is how a reader proves that it has
//! seen everything.

use hearth_types::{BindingId, DenyId, FolderId, Name, OrganisationId, PrincipalId, ProjectId, RoleId};
use iam_authn::SecretHash;
use iam_authz::{Cap, Condition, Node, PrincipalKind, RoleRef, Subject};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use crate::profiles::{ProfileRecord, SIGN_IN_SETTINGS_KEY, SignInSettingsRecord, profile_key};

/// Everything that the snapshot is made of.
pub const PUBLIC_PREFIX: &str = "/aegis/v1/public/";
/// Written by every transaction that changes anything under [`PUBLIC_PREFIX`].
pub const POLICY_KEY: &str = "/aegis/v1/public/policy";
/// API keys.
pub const API_KEYS: &str = "/aegis/v1/public/api-keys/";
/// The issuers of the cluster's tokens. Builds from before issuers were published ignore this prefix.
pub const ISSUERS: &str = "/aegis/v1/public/issuers/";
/// Applications' definitions. Older builds ignore this prefix.
pub const APPLICATIONS: &str = "/aegis/v1/public/applications/";
/// Marks an application's permission in [`RoleRecord::actions`], so that it never becomes one that Hearth adds later.
pub const APPLICATION_ACTION_PREFIX: &str = "app:";
/// The version that is written.
pub const VERSION: u32 = 1;

/// The key of a user or service account.
#[must_use]
pub fn principal_key(id: PrincipalId) -> String {
    format!("{PUBLIC_PREFIX}principals/{id}")
}

/// The key of a group.
#[must_use]
pub fn group_key(id: PrincipalId) -> String {
    format!("{PUBLIC_PREFIX}groups/{id}")
}

/// The key of an organisation.
#[must_use]
pub fn organisation_key(id: OrganisationId) -> String {
    format!("{PUBLIC_PREFIX}organisations/{id}")
}

/// The key of a project.
#[must_use]
pub fn project_key(id: ProjectId) -> String {
    format!("{PUBLIC_PREFIX}projects/{id}")
}

/// The key of a folder.
#[must_use]
pub fn folder_key(id: FolderId) -> String {
    format!("{PUBLIC_PREFIX}folders/{id}")
}

/// The key of a custom role.
#[must_use]
pub fn role_key(id: RoleId) -> String {
    format!("{PUBLIC_PREFIX}roles/{id}")
}

/// The key of a guard-rail.
#[must_use]
pub fn deny_key(id: DenyId) -> String {
    format!("{PUBLIC_PREFIX}denies/{id}")
}

/// The key of a binding with a condition. It is not that of the other bindings: a server from before there were
/// conditions would read it as one without, and grant more than is meant.
#[must_use]
pub fn conditional_binding_key(id: BindingId) -> String {
    format!("{PUBLIC_PREFIX}conditional-bindings/{id}")
}

/// The key of a binding without a condition.
#[must_use]
pub fn binding_key(id: BindingId) -> String {
    format!("{PUBLIC_PREFIX}bindings/{id}")
}

/// The key of an API key.
#[must_use]
pub fn api_key_key(id: Uuid) -> String {
    format!("{API_KEYS}{id}")
}

/// The key of the public half of a signing key.
#[must_use]
pub fn signing_key_key(kid: &str) -> String {
    format!("{PUBLIC_PREFIX}keys/{kid}")
}

/// [`POLICY_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Counts the changes.
    pub generation: u64,
}

/// A user or service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrincipalRecord {
    /// [`VERSION`].
    pub v: u32,
    /// What it is.
    pub kind: PrincipalKind,
    /// Its name.
    pub name: Name,
    /// Nothing is allowed to it.
    pub disabled: bool,
    /// Tokens of a smaller epoch are void.
    pub epoch: u64,
    /// The project of a service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// The most that it may do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boundary: Option<Cap>,
}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its name.
    pub name: Name,
    /// Its members.
    pub members: Vec<Subject>,
}

/// An organisation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrganisationRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its name.
    pub name: Name,
}

/// A project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its name.
    pub name: Name,
    /// Who owns it.
    pub organisation: OrganisationId,
    /// The folder it lies in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<FolderId>,
}

/// A binding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingRecord {
    /// [`VERSION`].
    pub v: u32,
    /// To whom.
    pub subject: Subject,
    /// What.
    pub role: RoleRef,
    /// Where.
    pub node: Node,
    /// When; only under [`conditional_binding_key`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// A folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its name, unique in its organisation.
    pub name: Name,
    /// The organisation or the folder that it lies in.
    pub parent: Node,
}

/// A custom role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its name.
    pub name: Name,
    /// Who may change it.
    pub owner: Node,
    /// What it gives. A permission that the reader does not know gives nothing there.
    pub actions: Vec<String>,
}

/// A guard-rail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenyRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Where.
    pub node: Node,
    /// What.
    pub actions: Vec<String>,
    /// To whom; to everybody when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<Subject>,
    /// But not to these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<Subject>,
    /// What lifts it, as JSON: a reader that does not know a test of it must not drop the guard-rail, but the lifting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unless: Option<serde_json::Value>,
}

/// An API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKeyRecord {
    /// [`VERSION`].
    pub v: u32,
    /// What its holder calls it.
    pub name: Name,
    /// In whose name it acts.
    pub principal: PrincipalId,
    /// The principal's epoch when it was made: raising that voids the key, as it does all sign-ins.
    pub epoch: u64,
    /// SHA-256 of its random part. Every service reads it, so that every service knows the key when it sees it; that
    /// part has 256 bits, so that nobody finds it by its digest.
    pub digest: SecretHash,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// When it ends, in seconds since 1970.
    pub expires_s: u64,
    /// What it is narrowed to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<Cap>,
}

/// The public half of a signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKeyRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The key.
    pub key: iam_authn::token::PublicKey,
}

/// An issuer whose tokens the cluster accepts, under [`ISSUERS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerRecord {
    /// [`VERSION`].
    pub v: u32,
    /// The `iss` claim of its tokens.
    pub url: String,
    /// When it is no longer accepted, in seconds since 1970. Servers that use it move this forward.
    pub expires_s: u64,
}

/// An application that defines permissions, under [`APPLICATIONS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ApplicationRecord {
    /// [`VERSION`].
    pub v: u32,
    /// Its name.
    pub name: Name,
    /// The scope that its resources belong to.
    pub node: Node,
    /// Its actions, as `TYPE.VERB`.
    pub actions: std::collections::BTreeSet<String>,
    /// The resources that a search can find.
    pub resources: Vec<crate::wire::ApplicationResource>,
}

impl ApplicationRecord {
    /// An application on the root, without actions.
    #[must_use]
    pub fn new(name: Name) -> Self {
        Self {
            v: VERSION,
            name,
            node: Node::Root,
            actions: std::collections::BTreeSet::new(),
            resources: Vec::new(),
        }
    }
}
