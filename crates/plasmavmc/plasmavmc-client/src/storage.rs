//! REST types and client calls for storage pools and for moving disks between pools, classes and nodes.

use std::collections::BTreeMap;
use std::ops::Deref;

use hearth_types::PageToken;
use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::rest::{ClientError, PAGE_SIZE, PlasmaClient};
use crate::types::{PageQuery, Volume, VolumeCreate};

/// Agent feature flag for storage pools, disk moves and replication.
pub const FEATURE: &str = "disk_moves";
/// Agent feature flag for the deletion protection of volumes and the descriptions of VMs. The agent uses
/// neither. The flag shows that the node runs a release whose server keeps these fields in its records.
pub const PROTECTION_FEATURE: &str = "volume_protection";
/// Name of the pool in a node's data directory.
pub const DEFAULT_POOL: &str = "default";

/// The body of `POST /v1/projects/{project}/volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
#[non_exhaustive]
pub struct VolumeConfig {
    /// The basic parameters.
    #[serde(flatten)]
    pub volume: VolumeCreate,
    /// The storage pool of a local volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Whether the volume is protected from being deleted or overwritten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletion_protection: bool,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl From<VolumeCreate> for VolumeConfig {
    fn from(volume: VolumeCreate) -> Self {
        Self {
            volume,
            pool: None,
            deletion_protection: false,
            labels: Labels::default(),
        }
    }
}

// Deserialization is written by hand because serde's `flatten` would accept unknown fields.
impl TryFrom<Map<String, Value>> for VolumeConfig {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, serde_json::Error> {
        // Take out the additional fields. The remaining fields must form a `VolumeCreate`, which rejects
        // unknown fields.
        let pool = fields.remove("pool").unwrap_or(Value::Null);
        let deletion_protection = fields.remove("deletion_protection").unwrap_or(Value::Bool(false));
        let labels = fields.remove("labels").map(serde_json::from_value).transpose()?;
        Ok(Self {
            labels: labels.unwrap_or_default(),
            pool: serde_json::from_value(pool)?,
            deletion_protection: serde_json::from_value(deletion_protection)?,
            volume: serde_json::from_value(Value::Object(fields))?,
        })
    }
}

impl Deref for VolumeConfig {
    type Target = VolumeCreate;

    fn deref(&self) -> &VolumeCreate {
        &self.volume
    }
}

/// A volume with all the fields that the API returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeDetails {
    /// The basic fields.
    #[serde(flatten)]
    pub volume: Volume,
    /// The storage pool of a local volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Whether the volume is protected from being deleted or overwritten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletion_protection: bool,
    /// The last check of the volume. Only get responses include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<crate::integrity::Integrity>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl From<Volume> for VolumeDetails {
    fn from(volume: Volume) -> Self {
        Self {
            volume,
            pool: None,
            deletion_protection: false,
            labels: Labels::default(),
            integrity: None,
        }
    }
}

impl Deref for VolumeDetails {
    type Target = Volume;

    fn deref(&self) -> &Volume {
        &self.volume
    }
}

/// Changes to a volume. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct VolumeUpdate {
    /// New name. An attached volume keeps its serial number, so its guest notices nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether the volume is protected from being deleted or overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletion_protection: Option<bool>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A page of volumes, in order of creation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePage {
    pub items: Vec<VolumeDetails>,
    /// Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<PageToken>,
}

/// Where to move a disk. At least one field is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct DiskMove {
    /// Storage class: `local`, `shared` or `rbd`. Default: `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Storage pool of a local disk. Default: the current pool, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Node of a detached local volume. Default: the current node, or the node with the most free space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A directory in which a node stores local disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StoragePool {
    /// Name of the pool; `default` is the node's data directory.
    pub name: String,
    /// Name of the node.
    pub node: String,
    /// Size of the pool's file system.
    pub total_bytes: u64,
    /// Total size of the disks and replicas in the pool.
    pub allocated_bytes: u64,
    /// Space actually used on the file system. Absent if `error` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Identifies the file system: pools on the same file system of the same host have the same value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_system: Option<String>,
    /// The pool's directory; absent if the node has not responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Why the pool cannot be used or measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The storage pools of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StoragePoolList {
    /// The pools, ordered by name.
    pub items: Vec<StoragePool>,
}

impl PlasmaClient {
    /// Creates a volume like [`Self::create_volume`], but also accepts a pool and deletion protection.
    pub async fn create_volume_from(
        &self,
        project: &Name,
        config: &VolumeConfig,
    ) -> Result<VolumeDetails, ClientError> {
        let path = format!("/v1/projects/{project}/volumes");
        self.mutate(
            "creating a volume",
            self.rest.request(Method::POST, &path).json(config),
        )
        .await
    }

    /// Gets a volume like [`Self::get_volume`], but returns all fields.
    pub async fn get_volume_details(
        &self,
        project: &Name,
        volume: &Name,
    ) -> Result<VolumeDetails, ClientError> {
        let path = format!("/v1/projects/{project}/volumes/{volume}");
        self.call("reading a volume", self.rest.request(Method::GET, &path))
            .await
    }

    /// Updates a volume's settings.
    pub async fn update_volume(
        &self,
        project: &Name,
        volume: &Name,
        update: &VolumeUpdate,
    ) -> Result<VolumeDetails, ClientError> {
        let path = format!("/v1/projects/{project}/volumes/{volume}");
        self.mutate(
            "changing a volume",
            self.rest.request(Method::PATCH, &path).json(update),
        )
        .await
    }

    /// Moves a volume to another pool, class or node.
    pub async fn move_volume(
        &self,
        project: &Name,
        volume: &Name,
        destination: &DiskMove,
    ) -> Result<VolumeDetails, ClientError> {
        let path = format!("/v1/projects/{project}/volumes/{volume}/move");
        self.mutate(
            "moving a volume",
            self.rest.request(Method::POST, &path).json(destination),
        )
        .await
    }

    /// Moves a VM's root disk to another pool or class.
    pub async fn move_root_disk(
        &self,
        project: &Name,
        vm: &Name,
        destination: &DiskMove,
    ) -> Result<crate::settings::VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/move-disk");
        self.mutate(
            "moving a root disk",
            self.rest.request(Method::POST, &path).json(destination),
        )
        .await
    }

    /// Lists the storage pools of a node.
    pub async fn storage_pools(&self, node: &Name) -> Result<StoragePoolList, ClientError> {
        let path = format!("/v1/nodes/{node}/pools");
        self.call("listing storage pools", self.rest.list_request(&path))
            .await
    }

    /// Lists volumes like [`Self::all_volumes`], but returns all fields.
    pub async fn all_volume_details(
        &self,
        project: &Name,
        limit: usize,
    ) -> Result<Vec<VolumeDetails>, ClientError> {
        let path = format!("/v1/projects/{project}/volumes");
        let mut volumes = Vec::new();
        let mut query = PageQuery {
            page_size: Some(PAGE_SIZE),
            page_token: None,
        };
        loop {
            let page: VolumePage = self
                .call("listing volumes", self.rest.list_request(&path).query(&query))
                .await?;
            volumes.extend(page.items);
            query.page_token = page.next_page_token;
            if query.page_token.is_none() || volumes.len() >= limit {
                volumes.truncate(limit);
                return Ok(volumes);
            }
        }
    }
}
