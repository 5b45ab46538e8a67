//! The policy records under `/aegis/v1/public/`. Aegis writes them, and services read them through
//! [`crate::Snapshot`].
//!
//! Records are JSON, with their format version in the field `v`. A reader ignores unknown fields, and a
//! record that it cannot read grants nothing. Every transaction that changes a record also writes
//! [`POLICY_KEY`], so a reader can verify from that key's revision that it has seen every change.

use feature_tables::FeatureLevel;
use hearth_types::{BindingId, DenyId, FolderId, Name, OrganisationId, PrincipalId, ProjectId, RoleId};
use iam_authn::SecretHash;
use iam_authz::{Cap, Condition, Node, PrincipalKind, RoleRef, Subject};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use crate::profiles::{
    ProfileRecord, RealmGroup, RealmGroupKind, SIGN_IN_SETTINGS_KEY, SignInSettingsRecord, profile_key,
};

/// The prefix of all records in the snapshot.
pub const PUBLIC_PREFIX: &str = "/aegis/v1/public/";
/// Written by every transaction that changes anything under [`PUBLIC_PREFIX`].
pub const POLICY_KEY: &str = "/aegis/v1/public/policy";
/// API keys.
pub const API_KEYS: &str = "/aegis/v1/public/api-keys/";
/// The issuers of the cluster's tokens. Builds from before issuers were published ignore this prefix.
pub const ISSUERS: &str = "/aegis/v1/public/issuers/";
/// Applications' definitions. Older builds ignore this prefix.
pub const APPLICATIONS: &str = "/aegis/v1/public/applications/";
/// Marks an application's permission in [`RoleRecord::actions`], so that it cannot collide with a permission
/// that Hearth adds later.
pub const APPLICATION_ACTION_PREFIX: &str = "app:";
/// The format version that records are written with.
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

/// The key of a deny policy.
#[must_use]
pub fn deny_key(id: DenyId) -> String {
    format!("{PUBLIC_PREFIX}denies/{id}")
}

/// The key of a binding with a condition. It has its own prefix, because a server that predates conditions
/// would read the binding as unconditional and grant too much.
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

/// The policy's change counter, stored at [`POLICY_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The format version.
    pub v: u32,
    /// Incremented by every policy change.
    pub generation: u64,
}

/// The cluster's feature level. Every later build must be able to read it, so fields are only added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeatureLevelRecord {
    /// The format version.
    v: u32,
    level: u32,
}

impl FeatureLevelRecord {
    /// The record of this build's level.
    pub const NEWEST: Self = Self {
        v: VERSION,
        level: FeatureLevel::NEWEST.0,
    };

    /// Returns the level in `record`, or the previous release's level if there is no record.
    #[must_use]
    pub fn level_of(record: Option<Self>) -> FeatureLevel {
        record.map_or(FeatureLevel::PREVIOUS, |record| FeatureLevel(record.level))
    }
}

/// A user or service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrincipalRecord {
    /// The format version.
    pub v: u32,
    pub kind: PrincipalKind,
    pub name: Name,
    /// A disabled principal has no permissions.
    pub disabled: bool,
    /// The credential epoch. Tokens and keys with a lower epoch are revoked.
    pub epoch: u64,
    /// The project of a service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<ProjectId>,
    /// The permission boundary: an upper limit on the principal's permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boundary: Option<Cap>,
}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
    pub members: Vec<Subject>,
}

/// An organisation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrganisationRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
}

/// A project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
    /// The organisation that owns the project.
    pub organisation: OrganisationId,
    /// The parent folder, unless the project is directly in the organisation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<FolderId>,
}

/// A role binding, which grants a role to a subject on a scope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingRecord {
    /// The format version.
    pub v: u32,
    pub subject: Subject,
    pub role: RoleRef,
    /// The scope on which the role is granted.
    pub node: Node,
    /// The condition under which the binding applies. Set only in records at [`conditional_binding_key`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// A folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderRecord {
    /// The format version.
    pub v: u32,
    /// The name, unique in the organisation.
    pub name: Name,
    /// The parent organisation or folder.
    pub parent: Node,
}

/// A custom role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
    /// The scope that owns the role, which determines who may change it.
    pub owner: Node,
    /// The permissions that the role grants. A reader ignores those that it does not know.
    pub actions: Vec<String>,
}

/// A deny policy, which overrides role bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DenyRecord {
    /// The format version.
    pub v: u32,
    /// The scope on which the policy applies.
    pub node: Node,
    /// The denied permissions.
    pub actions: Vec<String>,
    /// The subjects that the policy applies to; all subjects if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<Subject>,
    /// The subjects that are exempt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<Subject>,
    /// A condition that exempts a request. It is raw JSON so that a reader that cannot parse it drops only
    /// the exemption, not the whole policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unless: Option<serde_json::Value>,
}

/// An API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKeyRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
    /// The principal that the key authenticates as.
    pub principal: PrincipalId,
    /// The principal's epoch when the key was created. Raising the epoch revokes the key, like all of the
    /// principal's sessions.
    pub epoch: u64,
    /// The SHA-256 of the key's secret. It is published so that every service can verify the key locally. The
    /// secret has 256 random bits, so it cannot be recovered from the digest.
    pub digest: SecretHash,
    /// The creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// When the key expires, in Unix seconds.
    pub expires_s: u64,
    /// A restriction of the key to a subset of the principal's permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cap: Option<Cap>,
}

/// The public half of a signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKeyRecord {
    /// The format version.
    pub v: u32,
    pub key: iam_authn::token::PublicKey,
}

/// An issuer whose tokens the cluster accepts, under [`ISSUERS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerRecord {
    /// The format version.
    pub v: u32,
    /// The `iss` claim of the issuer's tokens.
    pub url: String,
    /// When the issuer is no longer accepted, in Unix seconds. Servers that still use it extend this.
    pub expires_s: u64,
}

/// An application that defines permissions, under [`APPLICATIONS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ApplicationRecord {
    /// The format version.
    pub v: u32,
    pub name: Name,
    /// The scope that the application's resources belong to.
    pub node: Node,
    /// The application's actions, as `TYPE.VERB`.
    pub actions: std::collections::BTreeSet<String>,
    /// The resources that a search can find.
    pub resources: Vec<crate::wire::ApplicationResource>,
}

impl ApplicationRecord {
    /// Creates an application on the root scope, without actions.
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
