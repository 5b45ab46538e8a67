//! What the world is made of.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use hearth_types::{BindingId, DenyId, FolderId, Name, OrganisationId, PrincipalId, ProjectId, RoleId};
use serde::{Deserialize, Serialize};

use crate::{Condition, Role};

/// What a principal in the world is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrincipalKind {
    /// A person.
    User,
    /// A program that signs in with a secret.
    ServiceAccount,
}

/// A user or a service account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// What it is.
    pub kind: PrincipalKind,
    /// Its name, unique among its kind (service accounts: in their project).
    pub name: Name,
    /// Nothing is allowed to it, whatever is bound.
    pub disabled: bool,
    /// Tokens of a smaller epoch are void.
    pub epoch: u64,
    /// The project of a service account.
    pub project: Option<ProjectId>,
    /// Its permission boundary: the most that it may do, whatever is bound to it.
    pub boundary: Option<Cap>,
}

/// A group: its members have what is bound to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// Its name, unique among groups.
    pub name: Name,
    /// Users, service accounts, groups.
    pub members: Vec<Subject>,
}

/// An organisation: owns folders and projects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Organisation {
    /// Its name, unique in the cluster.
    pub name: Name,
}

/// A folder: groups projects inside an organisation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// Its name, unique in its organisation.
    pub name: Name,
    /// The organisation or the folder that it lies in.
    pub parent: Node,
}

/// A project: owns resources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Project {
    /// Its name, unique in the cluster, because it is a part of DNS names.
    pub name: Name,
    /// The organisation that owns it.
    pub organisation: OrganisationId,
    /// The folder it lies in; `None` when directly under the organisation.
    pub folder: Option<FolderId>,
}

/// Whom a binding is for, and who asks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "id")]
pub enum Subject {
    /// A person.
    User(PrincipalId),
    /// A program that signs in with a secret.
    ServiceAccount(PrincipalId),
    /// A group; never asks itself.
    Group(PrincipalId),
    /// A process known by its certificate: `service/NAME`, `node/NAME`, `operator/NAME`.
    Workload(String),
}

impl Subject {
    /// The id, of everything but workloads.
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

/// A place in the hierarchy where a role can be bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "id")]
pub enum Node {
    /// The whole cluster.
    Root,
    /// An organisation and what it owns.
    Organisation(OrganisationId),
    /// A folder and what lies in it.
    Folder(FolderId),
    /// A project and its resources.
    Project(ProjectId),
}

impl Node {
    /// The place as the target of a question.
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

/// A text that names no place.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid scope `{0}`; expected root or project/0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d")]
pub struct NodeError(String);

impl FromStr for Node {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let wrong = || NodeError(text.to_owned());
        let node = match text.split_once('/') {
            None if text == "root" => Some(Self::Root),
            Some(("organisation", id)) => id.parse().ok().map(Self::Organisation),
            Some(("folder", id)) => id.parse().ok().map(Self::Folder),
            Some(("project", id)) => id.parse().ok().map(Self::Project),
            _ => None,
        };
        node.ok_or_else(wrong)
    }
}

/// What a question is about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ResourceRef {
    /// The whole cluster; images, nodes, users and groups live here.
    Root,
    /// An organisation.
    Organisation(OrganisationId),
    /// A folder.
    Folder(FolderId),
    /// A project.
    Project(ProjectId),
    /// A resource in a project. It need not exist: whether it does is the service's business.
    Child {
        /// The project that owns it, as the store says; never as the request says.
        project: ProjectId,
        /// `vm`, `zone`, ...
        kind: &'static str,
        /// Its id in its service.
        id: String,
    },
}

impl ResourceRef {
    /// The lowest place of the hierarchy at or above the resource.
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

/// A role as bindings name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleRef {
    /// One of the roles that every cluster has.
    BuiltIn(Role),
    /// A role that somebody made.
    Custom(RoleId),
}

/// A text that is no reference to a role.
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
        let wrong = || RoleRefError(text.to_owned());
        match text.strip_prefix("custom/") {
            Some(id) => id.parse().map(Self::Custom).map_err(|_| wrong()),
            None => text.parse().map(Self::BuiltIn).map_err(|_| wrong()),
        }
    }
}

// As one text, so that records from before there were custom roles read the same.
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

/// A role that somebody made: a set of permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CustomRole {
    /// Its name, unique in the cluster and not that of a built-in role.
    pub name: Name,
    /// Who may change it: the root or an organisation.
    pub owner: Node,
    /// What it gives: names from [`crate::ACTIONS`].
    pub actions: BTreeSet<&'static str>,
    /// The applications' permissions that it gives, while they are defined.
    pub application_actions: BTreeSet<String>,
}

/// The most that somebody may do: what the role has, on the place and beneath it. It gives nothing by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cap {
    /// Only what this role has.
    pub role: RoleRef,
    /// Only here and beneath.
    pub node: Node,
}

/// A text that is no cap.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid limit `{0}`; expected ROLE@SCOPE")]
pub struct CapError(String);

/// `ROLE@PLACE`, as tokens say it.
impl fmt::Display for Cap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.role, self.node)
    }
}

impl FromStr for Cap {
    type Err = CapError;

    fn from_str(text: &str) -> Result<Self, CapError> {
        let parsed = text
            .split_once('@')
            .and_then(|(role, node)| Some((role.parse().ok()?, node.parse().ok()?)));
        let (role, node) = parsed.ok_or_else(|| CapError(text.to_owned()))?;
        Ok(Self { role, node })
    }
}

/// A grant: `subject` has `role` on `node` and everything beneath it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// Its id.
    pub id: BindingId,
    /// To whom.
    pub subject: Subject,
    /// What.
    pub role: RoleRef,
    /// Where.
    pub node: Node,
    /// When; always when absent.
    pub condition: Option<Condition>,
}

/// A guard-rail: the actions are denied on `node` and everything beneath it, whatever is bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deny {
    /// Its id.
    pub id: DenyId,
    /// Where.
    pub node: Node,
    /// What: names from [`crate::ACTIONS`], `service.kind.*`, `service.*` or `*`.
    pub actions: Vec<String>,
    /// To whom; to everybody when empty.
    pub subjects: Vec<Subject>,
    /// But not to these.
    pub except: Vec<Subject>,
    /// The condition that lifts it. One that cannot be judged does not.
    pub unless: Option<Condition>,
}

impl Deny {
    /// Whether the guard-rail is about this action. It never is about guard-rails themselves: they could not be taken
    /// away any more.
    #[must_use]
    pub fn covers(&self, action: &str) -> bool {
        let matches = |pattern: &String| {
            pattern == action
                || pattern == "*"
                || pattern
                    .strip_suffix('*')
                    .is_some_and(|prefix| prefix.ends_with('.') && action.starts_with(prefix))
        };
        !action.starts_with("iam.deny.") && self.actions.iter().any(matches)
    }

    /// Whether it is about a caller that is all of `subjects` (itself and the groups above it), its condition aside.
    #[must_use]
    pub fn hits(&self, subjects: &[Subject]) -> bool {
        let among = |list: &[Subject]| list.iter().any(|one| subjects.contains(one));
        (self.subjects.is_empty() || among(&self.subjects)) && !among(&self.except)
    }
}
