//! Applications that define their own permissions and check them through AuthZEN.

use std::collections::BTreeMap;

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A resource of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ApplicationResource {
    /// The type, as in the application's actions.
    #[serde(rename = "type")]
    pub kind: String,
    /// The ID.
    #[schema(min_length = 1, max_length = 255)]
    pub id: String,
    /// Tags for the conditions of bindings and deny policies.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
}

/// The definition of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ApplicationSpec {
    /// Its actions as `TYPE.VERB`, such as `page.edit`. Roles name them `APPLICATION.TYPE.VERB`.
    #[schema(min_items = 1, max_items = 200)]
    pub actions: Vec<String>,
    /// The scope that its resources belong to. Default: unchanged, or `root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// The resources that a resource search can find. Others need not be listed. Default: unchanged, or none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 500)]
    pub resources: Option<Vec<ApplicationResource>>,
}

/// An application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Application {
    /// The name, which is the prefix of the application's permissions.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The scope that its resources belong to.
    pub on: String,
    /// Its actions as `TYPE.VERB`.
    pub actions: Vec<String>,
    /// The resources that a resource search can find.
    pub resources: Vec<ApplicationResource>,
}

impl Application {
    #[must_use]
    pub const fn new(
        name: Name,
        on: String,
        actions: Vec<String>,
        resources: Vec<ApplicationResource>,
    ) -> Self {
        Self {
            name,
            on,
            actions,
            resources,
        }
    }
}
