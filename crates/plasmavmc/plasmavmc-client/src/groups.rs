//! Extended REST types and client calls for placement groups.
//!
//! [`GroupCreate`] and [`Group`] cannot gain fields without breaking callers, so further fields are defined
//! here.

use std::collections::BTreeMap;
use std::ops::Deref;

use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::{Group, GroupCreate, GroupRule};
use crate::{ClientError, PlasmaClient};

/// Parameters for creating a placement group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupConfig {
    /// Name, unique in its project.
    pub name: String,
    /// Affinity or anti-affinity.
    pub rule: GroupRule,
    /// Reject a VM that cannot satisfy the rule. Otherwise the rule is only a preference.
    #[serde(default)]
    pub strict: bool,
    /// Labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: Labels,
}

impl From<GroupCreate> for GroupConfig {
    fn from(group: GroupCreate) -> Self {
        Self {
            name: group.name,
            rule: group.rule,
            strict: group.strict,
            labels: Labels::default(),
        }
    }
}

/// Changes to a placement group. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupUpdate {
    /// Affinity or anti-affinity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<GroupRule>,
    /// Whether the rule is a requirement. The members must already satisfy a strict rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
    /// Labels to set; `null` removes one. Other labels are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A placement group with all the fields that the API returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct GroupDetails {
    /// The basic fields.
    #[serde(flatten)]
    pub group: Group,
    /// Labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = BTreeMap<String, String>)]
    pub labels: Labels,
    /// It is deleted once no VM is in it. Lists do not report this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete_when_unused: bool,
}

impl From<Group> for GroupDetails {
    fn from(group: Group) -> Self {
        Self {
            group,
            labels: Labels::default(),
            delete_when_unused: false,
        }
    }
}

impl Deref for GroupDetails {
    type Target = Group;

    fn deref(&self) -> &Group {
        &self.group
    }
}

#[derive(Serialize, Deserialize)]
struct GroupDetailsList {
    items: Vec<GroupDetails>,
}

impl PlasmaClient {
    /// Creates a placement group like [`Self::create_group`], but accepts all options.
    pub async fn create_group_from(
        &self,
        project: &Name,
        config: &GroupConfig,
    ) -> Result<GroupDetails, ClientError> {
        let path = format!("/v1/projects/{project}/groups");
        self.mutate(
            "creating a group",
            self.rest.request(Method::POST, &path).json(config),
        )
        .await
    }

    /// Lists placement groups like [`Self::list_groups`], but returns all fields.
    pub async fn list_group_details(&self, project: &Name) -> Result<Vec<GroupDetails>, ClientError> {
        let path = format!("/v1/projects/{project}/groups");
        let list: GroupDetailsList = self.call("listing groups", self.rest.list_request(&path)).await?;
        Ok(list.items)
    }

    /// Gets a placement group like [`Self::get_group`], but returns all fields.
    pub async fn get_group_details(&self, project: &Name, group: &Name) -> Result<GroupDetails, ClientError> {
        let path = format!("/v1/projects/{project}/groups/{group}");
        self.call("reading a group", self.rest.request(Method::GET, &path))
            .await
    }

    /// Changes a placement group's rule, strictness or labels.
    pub async fn update_placement_group(
        &self,
        project: &Name,
        group: &Name,
        update: &GroupUpdate,
    ) -> Result<GroupDetails, ClientError> {
        let path = format!("/v1/projects/{project}/groups/{group}");
        self.mutate(
            "changing a group",
            self.rest.request(Method::PATCH, &path).json(update),
        )
        .await
    }
}
