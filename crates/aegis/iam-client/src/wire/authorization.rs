//! API types for folders, custom roles, deny policies, permission boundaries, policy searches and
//! simulations.
//!
//! Where a type has been renamed, `#[schema(as = ...)]` keeps its published name in the OpenAPI document.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hearth_types::{BindingId, DenyId, FolderId, Name};
use iam_authz::Condition;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FolderView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: FolderId,
    /// The name, unique in the organisation.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Path of the parent scope.
    pub parent: String,
    /// The folder's scope path.
    pub path: String,
}

/// A folder to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewFolder {
    /// The name, unique in the organisation.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The parent folder in the same organisation. Default: none.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Name>,
}

/// The destination of a folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FolderMove {
    /// The new parent folder in the same organisation. Default: none.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Name>,
}

/// The destination of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProjectMove {
    /// The organisation. Default: the current one.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organisation: Option<Name>,
    /// The parent folder in that organisation. Default: none.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<Name>,
}

/// A custom role to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRole {
    /// The name, unique in the cluster.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The scope that owns it: `root` or `organisation/NAME`. Default: `root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: Option<String>,
    /// The permissions that it grants.
    #[schema(min_items = 1)]
    pub actions: Vec<String>,
}

/// The complete permissions of a custom role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleChange {
    /// The permissions that it grants.
    #[schema(min_items = 1)]
    pub actions: Vec<String>,
}

/// A deny policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DenyView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: DenyId,
    /// Path of the scope.
    pub on: String,
    /// The denied permissions.
    pub actions: Vec<String>,
    /// Paths of the subjects that it applies to. Empty means all subjects.
    pub subjects: Vec<String>,
    /// Paths of the exempt subjects.
    pub except: Vec<String>,
    /// The condition under which it does not apply.
    #[schema(schema_with = super::condition::schema)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unless: Option<Condition>,
}

/// A deny policy to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDeny {
    /// Path of the scope.
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: String,
    /// The denied permissions. Wildcards: `service.kind.*`, `service.*` and `*`.
    #[schema(min_items = 1, max_items = 64)]
    pub actions: Vec<String>,
    /// Paths of the subjects that it applies to. Default: all subjects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 64)]
    pub subjects: Vec<String>,
    /// Paths of the exempt subjects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 64)]
    pub except: Vec<String>,
    /// The condition under which it does not apply. If that cannot be evaluated, the policy applies.
    #[schema(schema_with = super::condition::schema)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unless: Option<Condition>,
}

/// An upper bound on the permissions of a principal, token or API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Limit)]
#[serde(deny_unknown_fields)]
pub struct AccessLimit {
    /// Allow only the permissions of this role.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub role: String,
    /// Allow access only to this scope and its descendants.
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: String,
}

/// A permission boundary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Boundary {
    /// `user/NAME` or `service-account/PROJECT/NAME`.
    #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
    pub subject: String,
    /// The upper bound. Absent means no boundary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<AccessLimit>,
}

/// Attributes to assume in an authorization check. They affect only its result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Given)]
#[serde(deny_unknown_fields)]
pub struct AssumedAttributes {
    /// The time, in Unix seconds. Default: now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_s: Option<u64>,
    /// The client's IP address.
    #[schema(value_type = Option<String>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// Seconds since two-factor authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mfa_age_s: Option<u64>,
    /// The resource's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The resource's tags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<BTreeMap<String, String>>,
}

/// A search for the subjects that have a permission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = WhoCan)]
#[serde(deny_unknown_fields)]
pub struct SubjectSearch {
    /// The permission.
    pub action: String,
    /// Path of the scope.
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: String,
    /// Attributes to assume.
    #[serde(default)]
    pub given: AssumedAttributes,
}

/// A search for the permissions of a subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = WhatCan)]
#[serde(deny_unknown_fields)]
pub struct PermissionSearch {
    /// Path of the subject. Default: the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
    pub subject: Option<String>,
    /// Path of the scope.
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: String,
    /// Attributes to assume.
    #[serde(default)]
    pub given: AssumedAttributes,
}

/// A search for the scopes in which a subject has a permission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = OnWhich)]
#[serde(deny_unknown_fields)]
pub struct ScopeSearch {
    /// Path of the subject. Default: the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
    pub subject: Option<String>,
    /// The permission.
    pub action: String,
    /// Attributes to assume.
    #[serde(default)]
    pub given: AssumedAttributes,
}

/// Search results. They are not paginated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Found)]
pub struct SearchResults {
    /// Subject paths, scope paths or permissions.
    pub items: Vec<String>,
    /// The policy revision that was searched.
    pub revision: i64,
}

/// A policy change to simulate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Trial)]
#[serde(deny_unknown_fields, rename_all = "snake_case", tag = "change")]
pub enum SimulatedChange {
    /// Create a role binding.
    CreateBinding {
        /// Path of the subject.
        #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
        subject: String,
        /// Name of the role.
        #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
        role: String,
        /// Path of the scope.
        #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
        on: String,
        /// The condition under which it applies.
        #[schema(schema_with = super::condition::schema)]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        condition: Option<Condition>,
    },
    /// Delete a role binding.
    DeleteBinding {
        /// The ID.
        #[schema(value_type = String, format = Uuid)]
        id: BindingId,
    },
    /// Replace a group's members.
    PutGroup {
        /// The name.
        #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
        name: Name,
        /// Subject paths of all members.
        members: Vec<String>,
    },
    /// Replace a custom role's permissions.
    PutRole {
        /// The name.
        #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
        name: Name,
        /// The permissions.
        actions: Vec<String>,
    },
    /// Move a project.
    MoveProject {
        /// The project's name.
        #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
        project: Name,
        /// The organisation.
        #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        organisation: Option<Name>,
        /// The folder.
        #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        folder: Option<Name>,
    },
    /// Create a deny policy.
    CreateDeny {
        /// Path of the scope.
        #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
        on: String,
        /// The permissions.
        actions: Vec<String>,
        /// Paths of the subjects that it applies to.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schema(max_items = 64)]
        subjects: Vec<String>,
        /// Paths of the exempt subjects.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        #[schema(max_items = 64)]
        except: Vec<String>,
        /// The condition under which it does not apply.
        #[schema(schema_with = super::condition::schema)]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unless: Option<Condition>,
    },
    /// Delete a deny policy.
    DeleteDeny {
        /// The ID.
        #[schema(value_type = String, format = Uuid)]
        id: DenyId,
    },
}

/// Policy changes to simulate. Nothing is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Simulate)]
#[serde(deny_unknown_fields)]
pub struct SimulationRequest {
    /// The changes, applied in order.
    #[schema(min_items = 1, max_items = 20)]
    pub changes: Vec<SimulatedChange>,
    /// Attributes to assume.
    #[serde(default)]
    pub given: AssumedAttributes,
}

/// The effect of simulated changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Simulation {
    /// The decisions that would change.
    pub differences: Vec<DecisionChange>,
    /// Whether the list is complete. At most 1000 differences are returned.
    pub complete: bool,
    /// The policy revision that the simulation started from.
    pub revision: i64,
}

/// A decision that would change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Difference)]
pub struct DecisionChange {
    /// Path of the subject.
    pub subject: String,
    /// The permission.
    pub action: String,
    /// Path of the scope.
    pub on: String,
    /// The decision after the changes.
    pub allowed: bool,
}

/// Filter for deny policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct DenyQuery {
    /// Path of the scope. Default: `root`.
    pub on: Option<String>,
    /// Maximum number of items, 1 to 1000.
    pub limit: Option<u32>,
    /// The previous page's `next_page`.
    pub page: Option<String>,
}
