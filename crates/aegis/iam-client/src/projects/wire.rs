//! The REST types of quotas and deleted projects.

use std::collections::BTreeMap;

use hearth_types::{Name, ProjectId};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{Limits, ResourceKind};

/// The limit and usage of one kind of resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ResourceQuota {
    /// The kind, such as `images`. It ends in `_bytes` for a size.
    pub kind: String,
    /// A human-readable name of the kind.
    pub description: String,
    /// What the project uses. Absent in the default quota, and if it cannot be counted now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<u64>,
    /// The effective limit. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Whether the limit follows the cluster's default quota.
    pub is_default: bool,
    /// Whether resources of this kind must be deleted before their project.
    pub blocks_deletion: bool,
}

impl ResourceQuota {
    /// Creates the entry for `kind` from the project's effective limits.
    #[must_use]
    pub fn new(kind: ResourceKind, limits: &Limits, used: Option<u64>) -> Self {
        let info = kind.info();
        Self {
            kind: info.name.to_owned(),
            description: info.noun.to_owned(),
            used,
            limit: limits.get(kind),
            is_default: !limits.is_overridden(kind),
            blocks_deletion: info.blocks_deletion,
        }
    }

    /// Formats the usage as text, such as `VMs (2), images (1)`.
    #[must_use]
    pub fn summary(resources: &[Self]) -> String {
        let parts = resources
            .iter()
            .filter_map(|quota| Some(format!("{} ({})", quota.description, quota.used?)));
        parts.collect::<Vec<_>>().join(", ")
    }
}

/// The quotas of a project, or the cluster's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ResourceQuotas {
    /// One entry for each kind of resource that the cluster offers.
    pub resources: Vec<ResourceQuota>,
    /// The services that did not respond. Their kinds are missing.
    pub warnings: Vec<String>,
}

/// Changes to quotas. Kinds that are not named stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ResourceQuotasUpdate {
    /// New limits, by kind.
    #[serde(default)]
    pub limits: BTreeMap<String, u64>,
    /// The kinds that become unlimited.
    #[serde(default)]
    pub unlimited: Vec<String>,
    /// The kinds that return to the default.
    #[serde(default)]
    pub reset: Vec<String>,
}

/// A project that can be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DeletedProject {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: ProjectId,
    /// The project's name before the deletion.
    #[schema(value_type = String)]
    pub name: Name,
    /// When it was deleted, in milliseconds since 1970.
    pub deleted_ms: u64,
    /// The resources that remain after a forced deletion.
    pub resources: Vec<ResourceQuota>,
}

impl DeletedProject {
    #[must_use]
    pub const fn new(id: ProjectId, name: Name, deleted_ms: u64, resources: Vec<ResourceQuota>) -> Self {
        Self {
            id,
            name,
            deleted_ms,
            resources,
        }
    }
}

/// How a project is restored.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct UndeleteOptions {
    /// The project's new name. Default: its former name.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Option<Name>,
    /// Discard the project's role bindings.
    #[serde(default)]
    pub without_bindings: bool,
}
