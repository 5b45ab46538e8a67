//! The settings of a VM that [`VmCreate`] and [`Vm`] cannot hold, because those structs may not gain fields.
//!
//! They are the JSON object `settings` of both. [`VmConfig`] and [`VmDetails`] are the structs with that object.

use std::ops::{Deref, DerefMut};

use hearth_types::{Name, PageToken};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::agent::VmSpec;
use crate::types::{Explanation, PageQuery, Vm, VmCreate};
use crate::{ClientError, PlasmaClient};

/// Further settings of a VM. A setting that has its default is omitted.
// Every field needs `default` and `skip_serializing_if`. A change to it is pending until the next restart, unless the field
// is listed in `LIVE_SETTINGS`. The server validates it in `app/settings.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmSettings {
    /// Refuse to delete the VM until this is turned off.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deletion_protection: bool,
    /// Most vCPUs that the running guest can get by hot-plug. Default: four times those it starts with, at most 64.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(minimum = 1, maximum = 64)]
    pub max_vcpus: Option<u32>,
    /// Most memory in bytes that the running guest can get by hot-plug. Default: four times what it starts with, at most
    /// 256 GiB; a guest that starts with less than 1 GiB gets none.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(maximum = 549_755_813_888_u64)]
    pub max_memory_bytes: Option<u64>,
}

/// The fields of [`VmSettings`] whose changes take effect without a restart.
pub const LIVE_SETTINGS: &[&str] = &["deletion_protection"];

/// For `skip_serializing_if`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl VmSettings {
    /// Whether every setting has its default.
    #[must_use]
    pub fn is_default(&self) -> bool {
        is_default(self)
    }

    /// The settings that differ from their defaults, by name.
    #[must_use]
    pub fn to_map(&self) -> Map<String, Value> {
        match serde_json::to_value(self) {
            Ok(Value::Object(fields)) => fields,
            _ => unreachable!("a struct of plain fields is a JSON object"),
        }
    }

    /// The form of the agent protocol: JSON, or empty for the defaults.
    #[must_use]
    pub fn to_wire(&self) -> String {
        if self.is_default() {
            return String::new();
        }
        Value::Object(self.to_map()).to_string()
    }

    /// The inverse of [`Self::to_wire`].
    ///
    /// # Errors
    /// A setting that this build does not know.
    pub fn from_wire(text: &str) -> Result<Self, serde_json::Error> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(text)
    }
}

impl VmSpec {
    /// The VM's settings.
    ///
    /// # Errors
    /// A setting that this build does not know.
    pub fn settings(&self) -> Result<VmSettings, serde_json::Error> {
        VmSettings::from_wire(&self.settings_json)
    }
}

/// Everything needed to create a VM. Its JSON is the body of `POST /v1/projects/{project}/vms`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
#[non_exhaustive]
pub struct VmConfig {
    /// The basic parameters.
    #[serde(flatten)]
    pub vm: VmCreate,
    /// Further settings.
    #[serde(skip_serializing_if = "is_default")]
    pub settings: VmSettings,
}

impl From<VmCreate> for VmConfig {
    fn from(vm: VmCreate) -> Self {
        let settings = VmSettings::default();
        Self { vm, settings }
    }
}

// Serde's `flatten` would let unknown fields pass.
impl TryFrom<Map<String, Value>> for VmConfig {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, serde_json::Error> {
        let settings = fields.remove("settings").map(serde_json::from_value);
        Ok(Self {
            settings: settings.transpose()?.unwrap_or_default(),
            vm: serde_json::from_value(Value::Object(fields))?,
        })
    }
}

impl Deref for VmConfig {
    type Target = VmCreate;

    fn deref(&self) -> &VmCreate {
        &self.vm
    }
}

impl DerefMut for VmConfig {
    fn deref_mut(&mut self) -> &mut VmCreate {
        &mut self.vm
    }
}

/// A VM with all the fields that the API returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmDetails {
    /// The basic fields.
    #[serde(flatten)]
    pub vm: Vm,
    /// Further settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmSettings,
    /// Changes that the running guest does not have yet. They take effect when the VM is rebooted or started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<PendingChange>,
}

impl From<Vm> for VmDetails {
    fn from(vm: Vm) -> Self {
        Self {
            vm,
            settings: VmSettings::default(),
            pending: Vec::new(),
        }
    }
}

impl Deref for VmDetails {
    type Target = Vm;

    fn deref(&self) -> &Vm {
        &self.vm
    }
}

/// A change that the running guest does not have yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PendingChange {
    /// The field of the VM, such as `memory_bytes` or `settings.max_vcpus`.
    pub field: String,
    /// The value that the guest runs with; `null` for a default.
    pub current: Value,
    /// The value that it will have; `null` for a default.
    pub desired: Value,
}

impl PendingChange {
    /// A change of `field`.
    #[must_use]
    pub const fn new(field: String, current: Value, desired: Value) -> Self {
        Self {
            field,
            current,
            desired,
        }
    }
}

#[derive(Deserialize)]
struct Page {
    items: Vec<VmDetails>,
    #[serde(default)]
    next_page_token: Option<PageToken>,
}

impl PlasmaClient {
    /// [`Self::create_vm`] with settings.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn create_vm_from(&self, project: &Name, config: &VmConfig) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        self.change(
            "creating a VM",
            self.rest.request(Method::POST, &path).json(config),
        )
        .await
    }

    /// [`Self::explain_creation`] with settings.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn explain_config(
        &self,
        project: &Name,
        config: &VmConfig,
    ) -> Result<Explanation, ClientError> {
        let path = format!("/v1/projects/{project}/explain");
        let request = self.rest.request(Method::POST, &path).json(config);
        self.call("explaining a placement", request).await
    }

    /// [`Self::get_vm`] with settings and pending changes.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_vm_details(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}");
        self.call("reading a VM", self.rest.request(Method::GET, &path))
            .await
    }

    /// [`Self::all_vms`] with settings and pending changes.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn all_vm_details(&self, project: &Name, limit: usize) -> Result<Vec<VmDetails>, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        let mut all = Vec::new();
        let mut query = PageQuery {
            page_size: Some(500),
            page_token: None,
        };
        loop {
            let request = self.rest.request(Method::GET, &path).query(&query);
            let page: Page = self.call("listing VMs", request).await?;
            all.extend(page.items);
            query.page_token = page.next_page_token;
            if query.page_token.is_none() || all.len() >= limit {
                all.truncate(limit);
                return Ok(all);
            }
        }
    }
}
