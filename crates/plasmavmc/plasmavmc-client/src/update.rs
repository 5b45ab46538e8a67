//! REST types and client calls for updating, rebooting and rebuilding a VM.

use std::collections::BTreeMap;

use hearth_types::Name;
use reqwest::Method;
use reqwest::header::{ETAG, IF_MATCH};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::disks::DiskOptions;
use crate::hardware::DataDisk;
use crate::settings::{VmDetails, VmSettings};
use crate::types::RestartPolicy;
use crate::{ClientError, PlasmaClient};

/// Agent feature flag for replacing a VM's root disk.
pub const REBUILD_FEATURE: &str = "rebuild";

/// Changes to a VM. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmUpdate {
    /// New name. The DNS record and the host name change with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Free-form notes about the VM, at most 8 KiB. An empty string removes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Virtual CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Memory in bytes: a multiple of 1 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Size of the root disk in bytes: a multiple of 1 MiB. A disk cannot shrink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Labels to set; `null` removes one. Other labels are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
    /// SSH public keys, which replace all existing keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh_keys: Option<Vec<String>>,
    /// cloud-init user data; empty removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
    /// A user data file in Base64, instead of `user_data`. It may be compressed with gzip.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data_base64: Option<String>,
    /// Restart policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<RestartPolicy>,
    /// High availability.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ha: Option<bool>,
    /// A JSON merge patch (RFC 7396) of the VM's `settings`; `null` restores a default.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[schema(value_type = Object)]
    pub settings: Map<String, Value>,
    /// Replaces the placement groups. If the VM's node breaks the rule of a new group, the VM migrates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<String>>,
    /// Replaces the labels that a node must have to run the VM. If the VM's node lacks one, the VM migrates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<BTreeMap<String, String>>,
    /// All data disks, in the order of the VM's `data_disks`. An entry grows its disk, and a further entry adds
    /// a disk. A disk without an entry is detached, and stays as an ordinary volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 24)]
    pub data_disks: Option<Vec<DataDisk>>,
    /// Replaces the options of all disks, in the order of the VM's `disks`. A disk without an entry gets no
    /// boot index and no limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 25)]
    pub disks: Option<Vec<DiskOptions>>,
    /// Gives the VM a new generation ID, which the guest gets at its next start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new_generation_id: bool,
}

/// Parameters for replacing a VM's root disk. Give one of `image`, `boot_volume` and `clone`, or only
/// `disk_bytes` for an empty disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmRebuild {
    /// Name of the image from which the new root disk is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Name of a detached volume to boot from. It outlives the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_volume: Option<String>,
    /// Name of a VM whose root disk is cloned. It must be on the same node and the same kind of storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clone: Option<String>,
    /// With `clone`: the snapshot to clone. Default: the current contents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clone_snapshot: Option<String>,
    /// Size of the new root disk in bytes: a multiple of 1 MiB. Default: the old disk's size, or that of the
    /// source if it is larger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Further changes. They are applied together with the new disk, or not at all.
    #[serde(default)]
    pub update: VmUpdate,
    /// Whether the VM runs afterwards. Default: it keeps its power state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<bool>,
}

/// Parameters for rebooting a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmReboot {
    /// Seconds to wait for the shutdown before powering off, 1 to 3600. Default: the VM's `shutdown_timeout_s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u32>,
}

impl VmSettings {
    /// Returns these settings with a JSON merge patch applied.
    ///
    /// # Errors
    /// Fails if the patch names an unknown setting or contains an invalid value.
    pub fn patched(&self, patch: &Map<String, Value>) -> Result<Self, serde_json::Error> {
        let mut fields = self.to_map();
        merge(&mut fields, patch);
        // Merging drops keys whose value is `null`, so the final parse would miss a misspelled name there.
        // Parse each dropped key alone. A known setting may reject `null` too, so other errors are ignored.
        for name in patch.keys().filter(|name| !fields.contains_key(*name)) {
            let single_field = Value::Object(Map::from_iter([(name.clone(), Value::Null)]));
            if let Err(error) = serde_json::from_value::<Self>(single_field)
                && error.to_string().starts_with("unknown field")
            {
                return Err(error);
            }
        }
        serde_json::from_value(Value::Object(fields))
    }
}

/// Applies a JSON merge patch to `target` (RFC 7396, section 2).
fn merge(target: &mut Map<String, Value>, patch: &Map<String, Value>) {
    for (name, change) in patch {
        let old = target.remove(name);
        let merged = match change {
            Value::Null => continue,
            Value::Object(inner) => {
                let mut fields = match old {
                    Some(Value::Object(fields)) => fields,
                    _ => Map::new(),
                };
                merge(&mut fields, inner);
                Value::Object(fields)
            }
            _ => change.clone(),
        };
        target.insert(name.clone(), merged);
    }
}

impl PlasmaClient {
    /// Updates a VM. If `if_match` is an ETag from [`Self::get_vm_with_etag`], the call fails if the VM has
    /// changed since that read.
    pub async fn update_vm(
        &self,
        project: &Name,
        vm: &Name,
        update: &VmUpdate,
        if_match: Option<&str>,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}");
        let mut request = self.rest.request(Method::PATCH, &path).json(update);
        if let Some(etag) = if_match {
            request = request.header(IF_MATCH, etag);
        }
        self.mutate("changing a VM", request).await
    }

    /// Replaces a VM's root disk, and moves the old one to the trash. The VM keeps its ID, NICs and volumes.
    pub async fn rebuild_vm(
        &self,
        project: &Name,
        vm: &Name,
        rebuild: &VmRebuild,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/rebuild");
        self.mutate(
            "rebuilding a VM",
            self.rest.request(Method::POST, &path).json(rebuild),
        )
        .await
    }

    /// Gets a VM and its ETag.
    pub async fn get_vm_with_etag(
        &self,
        project: &Name,
        vm: &Name,
    ) -> Result<(VmDetails, String), ClientError> {
        let parse_error = |source| ClientError::Answer {
            what: "reading a VM",
            source,
        };
        let path = format!("/v1/projects/{project}/vms/{vm}");
        let response = self.send(self.rest.request(Method::GET, &path)).await?;
        let etag = response.headers().get(ETAG).and_then(|etag| etag.to_str().ok());
        let etag = etag
            .ok_or_else(|| parse_error("it has no ETag".into()))?
            .to_owned();
        let details = self.decode("reading a VM", response).await?;
        Ok((details, etag))
    }

    /// Shuts a VM down and starts it again, applying its pending changes.
    pub async fn reboot_vm(
        &self,
        project: &Name,
        vm: &Name,
        options: &VmReboot,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/reboot");
        self.mutate(
            "rebooting a VM",
            self.rest.request(Method::POST, &path).json(options),
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(value: &Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn merge_patch_recurses_into_objects_and_replaces_other_values() {
        let mut fields = object(&json!({"a": 1, "b": {"c": 2, "d": 3, "e": 4}, "f": [1], "g": 0}));
        merge(
            &mut fields,
            &object(&json!({"a": null, "b": {"c": 5, "d": null}, "f": [2], "h": {"i": null}})),
        );
        assert_eq!(
            fields,
            object(&json!({"b": {"c": 5, "e": 4}, "f": [2], "g": 0, "h": {}}))
        );
    }

    #[test]
    fn null_restores_a_default_and_unknown_names_are_refused() {
        let patch = |settings: &VmSettings, patch| settings.patched(&object(&patch));
        let protected = patch(&VmSettings::default(), json!({"deletion_protection": true})).unwrap();
        assert!(protected.deletion_protection);
        assert!(
            patch(&protected, json!({"deletion_protection": null}))
                .unwrap()
                .is_default()
        );

        // `delete_protection` is a misspelling.
        for value in [json!(null), json!(false)] {
            let error = patch(&protected, json!({"delete_protection": value})).unwrap_err();
            assert!(error.to_string().contains("`delete_protection`"), "{error}");
        }
    }
}
