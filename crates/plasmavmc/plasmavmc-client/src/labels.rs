//! Client calls for the labels of security groups, images and snapshots, and for lists whose published item
//! types have no labels. The other kinds have `labels` in their own types.

use std::collections::BTreeMap;

pub use hearth_service::rest::Labeled;
use hearth_types::Name;
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::images::{ImageDetails, ImageName};
use crate::networks::NetworkDetails;
use crate::snapshots::VmSnapshot;
use crate::types::{Image, SecurityGroup, SecurityGroupCreate};
use crate::{ClientError, PlasmaClient};

/// Changes to the labels of a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LabelsUpdate {
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// Changes to an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ImageUpdate {
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// Name of the kernel image for new VMs under `microvm` and `firecracker`; empty for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
}

/// The response of a list that returns all its items at once.
#[derive(Serialize, Deserialize)]
struct AllItems<T> {
    items: Vec<T>,
}

impl PlasmaClient {
    /// Lists networks like [`Self::list_networks`], but returns all fields.
    pub async fn list_network_details(&self, project: &Name) -> Result<Vec<NetworkDetails>, ClientError> {
        self.list_all("listing networks", &format!("/v1/projects/{project}/networks"))
            .await
    }

    pub async fn create_labeled_security_group(
        &self,
        project: &Name,
        group: &Labeled<SecurityGroupCreate>,
    ) -> Result<Labeled<SecurityGroup>, ClientError> {
        let request = self.rest.request(Method::POST, &security_groups_path(project));
        self.mutate("creating a security group", request.json(group))
            .await
    }

    pub async fn list_labeled_security_groups(
        &self,
        project: &Name,
    ) -> Result<Vec<Labeled<SecurityGroup>>, ClientError> {
        self.list_all("listing security groups", &security_groups_path(project))
            .await
    }

    pub async fn get_labeled_security_group(
        &self,
        project: &Name,
        group: &Name,
    ) -> Result<Labeled<SecurityGroup>, ClientError> {
        let path = format!("{}/{group}", security_groups_path(project));
        self.call("reading a security group", self.rest.request(Method::GET, &path))
            .await
    }

    pub async fn update_security_group(
        &self,
        project: &Name,
        group: &Name,
        update: &LabelsUpdate,
    ) -> Result<Labeled<SecurityGroup>, ClientError> {
        let path = format!("{}/{group}", security_groups_path(project));
        self.update_labels(&path, update).await
    }

    /// Lists images like [`Self::list_project_images`], with their labels.
    pub async fn list_image_details(&self, project: &Name) -> Result<Vec<ImageDetails>, ClientError> {
        self.list_all("listing images", &format!("/v1/projects/{project}/images"))
            .await
    }

    /// Changes the labels of one of the project's own images.
    pub async fn update_project_image(
        &self,
        project: &Name,
        name: &ImageName,
        update: &ImageUpdate,
    ) -> Result<ImageDetails, ClientError> {
        self.update_labels(&format!("/v1/projects/{project}/images/{name}"), update)
            .await
    }

    pub async fn update_public_image(
        &self,
        name: &ImageName,
        update: &ImageUpdate,
    ) -> Result<Labeled<Image>, ClientError> {
        self.update_labels(&format!("/v1/images/{name}"), update).await
    }

    pub async fn update_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &Name,
        update: &LabelsUpdate,
    ) -> Result<VmSnapshot, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}");
        self.update_labels(&path, update).await
    }

    async fn update_labels<T: DeserializeOwned + Serialize>(
        &self,
        path: &str,
        update: &impl Serialize,
    ) -> Result<T, ClientError> {
        let request = self.rest.request(Method::PATCH, path);
        self.mutate("changing labels", request.json(update)).await
    }

    async fn list_all<T: DeserializeOwned + Serialize>(
        &self,
        action: &'static str,
        path: &str,
    ) -> Result<Vec<T>, ClientError> {
        let list: AllItems<T> = self.call(action, self.rest.list_request(path)).await?;
        Ok(list.items)
    }
}

fn security_groups_path(project: &Name) -> String {
    format!("/v1/projects/{project}/security-groups")
}
