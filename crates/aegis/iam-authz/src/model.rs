//! The records of the authorization model: principals, groups, scopes, roles, bindings and deny policies.
//!
//! Scopes form a tree of the root, organisations, folders and projects, so the type of a scope is [`Node`].
//! It is unrelated to the cluster's nodes, which are machines.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use hearth_types::{BindingId, DenyId, FolderId, Name, OrganisationId, PrincipalId, ProjectId, RoleId};
use serde::{Deserialize, Serialize};

use crate::{Condition, Role};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrincipalKind {
    /// A person.
    User,
    /// A non-human principal that signs in with a secret.
    ServiceAccount,
}

/// A user or a service account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    pub kind: PrincipalKind,
    /// Unique among users or, for a service account, within its project.
    pub name: Name,
    /// A disabled principal is denied everything, regardless of its bindings.
    pub disabled: bool,
    /// A revocation counter. Tokens issued with a lower epoch are invalid.
    pub epoch: u64,
    /// The project of a service account.
    pub project: Option<ProjectId>,
    /// The permission boundary, which limits what the principal may do regardless of its bindings.
    pub boundary: Option<Cap>,
}

/// A group. Its members inherit its bindings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Unique among groups.
    pub name: Name,
    /// The direct members: users, service accounts and other groups.
    pub members: Vec<Subject>,
}

/// An organisation, which owns folders and projects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Organisation {
    /// Unique in the cluster.
    pub name: Name,
}

/// A folder, which groups projects within an organisation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// Unique within the organisation.
    pub name: Name,
    /// The organisation or folder that contains this folder.
    pub parent: Node,
}

/// A project, which owns resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Project {
    /// Unique in the cluster, because it is part of DNS names.
    pub name: Name,
    /// The organisation that owns the project.
    pub organisation: OrganisationId,
    /// The folder that contains the project, or `None` if it is directly under the organisation.
    pub folder: Option<FolderId>,
}

/// The subject of a binding, or the caller of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "id")]
pub enum Subject {
    /// A person.
    User(PrincipalId),
    /// A non-human principal that signs in with a secret.
    ServiceAccount(PrincipalId),
    /// A group. It can have bindings but is never a caller.
    Group(PrincipalId),
    /// A process identified by its certificate: `service/NAME`, `node/NAME` or `operator/NAME`.
    Workload(String),
}

impl Subject {
    /// Returns the principal id, or `None` for a workload.
    #[must_use]
    pub const fn id(&self) -> Option<PrincipalId> {
        match self {
            Self::User(id) | Self::ServiceAccount(id) | Self::Group(id) => Some(*id),
            Self::Workload(_) => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(id) => write!(f, "user/{id}"),
            Self::ServiceAccount(id) => write!(f, "service-account/{id}"),
            Self::Group(id) => write!(f, "group/{id}"),
            Self::Workload(path) => write!(f, "workload/{path}"),
        }
    }
}

/// A scope: a node of the resource hierarchy on which roles can be bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "id")]
pub enum Node {
    /// The whole cluster.
    Root,
    /// An organisation and everything that it owns.
    Organisation(OrganisationId),
    /// A folder and its contents.
    Folder(FolderId),
    /// A project and its resources.
    Project(ProjectId),
}

impl Node {
    /// Returns the scope as the resource of a request.
    #[must_use]
    pub const fn as_resource(&self) -> ResourceRef {
        match self {
            Self::Root => ResourceRef::Root,
            Self::Organisation(id) => ResourceRef::Organisation(*id),
            Self::Folder(id) => ResourceRef::Folder(*id),
            Self::Project(id) => ResourceRef::Project(*id),
        }
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => f.write_str("root"),
            Self::Organisation(id) => write!(f, "organisation/{id}"),
            Self::Folder(id) => write!(f, "folder/{id}"),
            Self::Project(id) => write!(f, "project/{id}"),
        }
    }
}

/// The string is not a valid scope.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid scope `{0}`; expected root or project/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d")]
pub struct NodeError(String);

impl FromStr for Node {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let invalid = || NodeError(text.to_owned());
        let node = match text.split_once('/') {
            None if text == "root" => Some(Self::Root),
            Some(("organisation", id)) => id.parse().ok().map(Self::Organisation),
            Some(("folder", id)) => id.parse().ok().map(Self::Folder),
            Some(("project", id)) => id.parse().ok().map(Self::Project),
            _ => None,
        };
        node.ok_or_else(invalid)
    }
}

/// The resource of an authorization request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResourceRef {
    /// The whole cluster. Images, nodes, users and groups belong to it.
    Root,
    /// An organisation.
    Organisation(OrganisationId),
    /// A folder.
    Folder(FolderId),
    /// A project.
    Project(ProjectId),
    /// A resource in a project. It need not exist; the owning service checks that.
    Child {
        /// The owning project. It must come from the store, never from the request.
        project: ProjectId,
        /// The resource type, such as `vm` or `zone`.
        kind: &'static str,
        /// The resource's id within its service.
        id: String,
    },
}

impl ResourceRef {
    /// Returns the innermost scope that is or contains the resource.
    #[must_use]
    pub const fn node(&self) -> Node {
        match self {
            Self::Root => Node::Root,
            Self::Organisation(id) => Node::Organisation(*id),
            Self::Folder(id) => Node::Folder(*id),
            Self::Project(id) | Self::Child { project: id, .. } => Node::Project(*id),
        }
    }
}

impl fmt::Display for ResourceRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Child { project, kind, id } => write!(f, "project/{project}/{kind}/{id}"),
            other => other.node().fmt(f),
        }
    }
}

/// A reference to a built-in or custom role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleRef {
    /// One of the roles that every cluster has.
    BuiltIn(Role),
    /// A user-defined role.
    Custom(RoleId),
}

/// The string is not a valid role reference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid role reference `{0}`; expected viewer or custom/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d")]
pub struct RoleRefError(String);

impl From<Role> for RoleRef {
    fn from(role: Role) -> Self {
        Self::BuiltIn(role)
    }
}

impl fmt::Display for RoleRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BuiltIn(role) => role.fmt(f),
            Self::Custom(id) => write!(f, "custom/{id}"),
        }
    }
}

impl FromStr for RoleRef {
    type Err = RoleRefError;

    fn from_str(text: &str) -> Result<Self, RoleRefError> {
        let invalid = || RoleRefError(text.to_owned());
        match text.strip_prefix("custom/") {
            Some(id) => id.parse().map(Self::Custom).map_err(|_| invalid()),
            None => text.parse().map(Self::BuiltIn).map_err(|_| invalid()),
        }
    }
}

// Serialized as a plain string. A built-in role is then just its name, which is what records from before
// custom roles contain.
impl Serialize for RoleRef {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RoleRef {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// A user-defined set of permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CustomRole {
    /// Unique in the cluster, and distinct from the names of the built-in roles.
    pub name: Name,
    /// The scope from which the role is managed: the root or an organisation.
    pub owner: Node,
    /// The built-in permissions that the role grants, as names from [`crate::ACTIONS`].
    pub actions: BTreeSet<&'static str>,
    /// The application permissions that the role grants. Each is effective only while its application defines
    /// it.
    pub application_actions: BTreeSet<String>,
}

/// An upper limit on permissions: one role on one scope. It limits a principal, as its permission boundary,
/// or a single token. It grants nothing by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cap {
    /// Only the permissions of this role are allowed.
    pub role: RoleRef,
    /// Only this scope and its descendants are allowed.
    pub node: Node,
}

/// The string is not a valid [`Cap`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid limit `{0}`; expected ROLE@SCOPE")]
pub struct CapError(String);

/// Formats the limit as `ROLE@SCOPE`, the form used in tokens.
impl fmt::Display for Cap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.role, self.node)
    }
}

impl FromStr for Cap {
    type Err = CapError;

    fn from_str(text: &str) -> Result<Self, CapError> {
        let invalid = || CapError(text.to_owned());
        let (role, node) = text.split_once('@').ok_or_else(invalid)?;
        Ok(Self {
            role: role.parse().map_err(|_| invalid())?,
            node: node.parse().map_err(|_| invalid())?,
        })
    }
}

/// Grants `role` to `subject` on `node` and all its descendants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    pub id: BindingId,
    pub subject: Subject,
    pub role: RoleRef,
    pub node: Node,
    /// If set, the binding applies only while this condition holds.
    pub condition: Option<Condition>,
}

/// A deny policy. It denies `actions` on `node` and all its descendants, regardless of any binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deny {
    pub id: DenyId,
    pub node: Node,
    /// The denied actions: names from [`crate::ACTIONS`], or the patterns `service.kind.*`, `service.*` and
    /// `*`.
    pub actions: Vec<String>,
    /// The subjects to which the policy applies. If empty, it applies to everyone.
    pub subjects: Vec<Subject>,
    /// Subjects that are exempt.
    pub except: Vec<Subject>,
    /// A condition that lifts the denial. If it cannot be evaluated, the denial stays in force.
    pub unless: Option<Condition>,
}

/// Whether an entry of [`Deny::actions`] matches `action`.
fn pattern_matches(pattern: &str, action: &str) -> bool {
    if pattern == action || pattern == "*" {
        return true;
    }
    pattern
        .strip_suffix('*')
        .is_some_and(|prefix| prefix.ends_with('.') && action.starts_with(prefix))
}

impl Deny {
    /// Whether the policy covers `action`. It never covers the `iam.deny.*` actions, because it could then
    /// block its own removal.
    #[must_use]
    pub fn covers(&self, action: &str) -> bool {
        if action.starts_with("iam.deny.") {
            return false;
        }
        self.actions
            .iter()
            .any(|pattern| pattern_matches(pattern, action))
    }

    /// Whether the policy applies to a caller, ignoring `unless`.
    #[must_use]
    pub fn applies_to(&self, caller_and_groups: &[Subject]) -> bool {
        let names_caller = |list: &[Subject]| list.iter().any(|subject| caller_and_groups.contains(subject));
        (self.subjects.is_empty() || names_caller(&self.subjects)) && !names_caller(&self.except)
    }
}
