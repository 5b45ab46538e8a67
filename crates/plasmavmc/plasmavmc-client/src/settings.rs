//! Extended VM settings and the client calls that use them.
//!
//! [`VmCreate`] and [`Vm`] cannot gain fields without breaking callers. Further settings are therefore sent
//! in a JSON object named `settings`; [`VmConfig`] and [`VmDetails`] wrap the two structs and add that
//! object.

use std::ops::{Deref, DerefMut};

use hearth_types::{Name, PageToken};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::agent::VmSpec;
use crate::container::{Container, ContainerDetails};
use crate::disks::{DiskOptions, VmDisk};
use crate::hardware::{
    BootDevice, Cdrom, Chipset, DataDisk, DiskBus, Firmware, GuestOs, HugePages, NicModel,
};
use crate::nic_device::NicDevice;
use crate::nics::{Nic, NicCreate};
use crate::rest::{ClientError, PAGE_SIZE, PlasmaClient};
use crate::types::{Explanation, PageQuery, Vm, VmCreate};

/// Additional settings of a VM. Settings at their default value are omitted.
// Every field needs `default` and `skip_serializing_if`. A changed setting stays pending until the next
// restart, unless it is listed in `LIVE_SETTINGS`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmSettings {
    /// Refuse to delete the VM until this is turned off.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deletion_protection: bool,
    /// The guest's operating system. For a new VM, `windows` changes the defaults to UEFI, Secure Boot, a TPM, SATA and e1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub os: Option<GuestOs>,
    /// The chipset. Default: `q35`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chipset: Option<Chipset>,
    /// Boot firmware. Default: the firmware that the image requires, otherwise `bios`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// UEFI Secure Boot; implies the firmware `uefi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// An emulated TPM 2.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Bus of the root disk. Default: `virtio`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bus: Option<DiskBus>,
    /// Model of the NICs that have none of their own. Default: `virtio`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nic_model: Option<NicModel>,
    /// The cards of those NICs that have their own model, PCI address or boot index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 8)]
    pub nic_devices: Vec<NicDevice>,
    /// Buses of the volumes, in attachment order. The last entry applies to all remaining volumes. Default:
    /// `virtio`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 25)]
    pub volume_buses: Vec<DiskBus>,
    /// The guest gets no cloud-init drive, and is not pointed to the metadata service. Imported VMs have this set.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_cloud_init: bool,
    /// Names of device mappings. The VM gets one PCI or USB device of its node for each entry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 8)]
    pub devices: Vec<String>,
    /// Devices to boot from, in order. Default: `disk`, then `cdrom`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 2)]
    pub boot_order: Vec<BootDevice>,
    /// Number of CD-ROM drives. Default: 2 for a VM that is created with a CD or for Windows, else 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 2)]
    pub cdrom_drives: Option<u8>,
    /// Maximum number of vCPUs that the running guest can reach by hot-plug. Default: four times the number
    /// at start, at most 64.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(minimum = 1, maximum = 64)]
    pub max_vcpus: Option<u32>,
    /// Maximum memory in bytes that the running guest can reach by hot-plug. Default: four times the memory
    /// at start, at most 256 GiB. By default, a guest that starts with less than 1 GiB has no memory
    /// hot-plug.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(maximum = 549_755_813_888_u64)]
    pub max_memory_bytes: Option<u64>,
    /// Take the guest's memory from the node's huge pages of this size. The cluster must allow that for the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub huge_pages: Option<HugePages>,
    /// Run each vCPU on a host CPU that no other pinned vCPU has. The cluster must allow that for the project.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned_cpus: bool,
    /// The CPU model: `host`, an x86-64 level such as `x86-64-v3`, or one of QEMU's models. `baseline`
    /// resolves to the highest level that all nodes support. Default: the server's `default_cpu_model`,
    /// otherwise `host`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    pub cpu_model: Option<String>,
    /// QEMU's machine type, such as `pc-q35-7.2`. `latest` resolves to the newest type that all nodes
    /// support. Default: the type that the VM last ran with.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    pub machine_type: Option<String>,
    /// When a node boots, a project's VMs on it start in ascending order; they shut down in reverse. Default: after all others.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(maximum = 9999)]
    pub start_order: Option<u32>,
    /// Seconds to wait after starting this VM before starting the next VM in the start order. Default: 0.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(maximum = 3600)]
    pub start_delay_s: Option<u32>,
    /// Seconds that the guest gets to shut down before it is powered off. Default: 60.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schema(minimum = 1, maximum = 3600)]
    pub shutdown_timeout_s: Option<u32>,
}

/// The fields of [`VmSettings`] whose changes take effect without a restart.
pub const LIVE_SETTINGS: &[&str] = &[
    "deletion_protection",
    "start_order",
    "start_delay_s",
    "shutdown_timeout_s",
];

/// Predicate for serde's `skip_serializing_if`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl VmSettings {
    /// Returns whether every setting has its default value.
    #[must_use]
    pub fn is_default(&self) -> bool {
        is_default(self)
    }

    /// Returns the settings that differ from their defaults, keyed by name.
    #[must_use]
    pub fn to_map(&self) -> Map<String, Value> {
        match serde_json::to_value(self) {
            Ok(Value::Object(fields)) => fields,
            _ => unreachable!("a struct of plain fields is a JSON object"),
        }
    }

    /// Encodes the settings for the agent protocol: JSON, or an empty string if all are at their defaults.
    #[must_use]
    pub fn to_wire(&self) -> String {
        if self.is_default() {
            return String::new();
        }
        Value::Object(self.to_map()).to_string()
    }

    /// Decodes the output of [`Self::to_wire`].
    ///
    /// # Errors
    /// Fails if the JSON is invalid or contains a setting that this build does not know.
    pub fn from_wire(text: &str) -> Result<Self, serde_json::Error> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_str(text)
    }
}

impl VmSpec {
    /// Returns the images that the guest needs while it runs.
    pub fn images(&self) -> impl Iterator<Item = &crate::agent::ImageRef> {
        let single_images = [&self.image, &self.rescue, &self.kernel, &self.container_image];
        single_images.into_iter().flatten().chain(self.cdroms.values())
    }

    /// Decodes the VM's settings.
    ///
    /// # Errors
    /// Fails if the JSON is invalid or contains a setting that this build does not know.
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
    /// Additional settings.
    #[serde(skip_serializing_if = "is_default")]
    pub settings: VmSettings,
    /// Names of the ISO images to insert into the CD-ROM drives, in drive order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cdroms: Vec<String>,
    /// The storage pool for the VM's local disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Volumes to create with the VM. If `None`, the image's data disks are used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_disks: Option<Vec<DataDisk>>,
    /// The options of the VM's disks: first the one that it boots from, then its other volumes in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskOptions>,
    /// Additional NICs. An entry with index 0 configures the primary NIC.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<NicCreate>,
    /// Free-form notes about the VM.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Name of the kernel image. If `None`, that of the image is used, or else the node's kernel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// How to run the image, if that is a container image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    /// Seconds after which the VM is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u32>,
    /// Omits `vcpus` from the request, so that the default of the image or operating system applies.
    #[serde(skip)]
    pub default_vcpus: bool,
    /// Omits `memory_bytes` from the request, so that the default of the image or operating system applies.
    #[serde(skip)]
    pub default_memory: bool,
    /// Keeps the sizes of new volumes from being rounded up to MiB. Only the server sets this, for a copy of
    /// existing disks.
    #[serde(skip)]
    pub exact_disk_sizes: bool,
}

impl From<VmCreate> for VmConfig {
    fn from(vm: VmCreate) -> Self {
        Self {
            vm,
            settings: VmSettings::default(),
            cdroms: Vec::new(),
            pool: None,
            data_disks: None,
            disks: Vec::new(),
            nics: Vec::new(),
            description: String::new(),
            kernel: None,
            container: None,
            ttl_s: None,
            default_vcpus: false,
            default_memory: false,
            exact_disk_sizes: false,
        }
    }
}

impl VmConfig {
    /// Returns the JSON request body, without the fields that are left to server-side defaults.
    fn body(&self) -> Value {
        let mut body = serde_json::json!(self);
        if let Some(fields) = body.as_object_mut() {
            if self.default_vcpus {
                fields.remove("vcpus");
            }
            if self.default_memory {
                fields.remove("memory_bytes");
            }
        }
        body
    }
}

// Deserialization is written by hand because serde's `flatten` would accept unknown fields.
impl TryFrom<Map<String, Value>> for VmConfig {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, serde_json::Error> {
        // Take out the additional fields. The remaining fields must form a `VmCreate`, which rejects unknown
        // fields.
        let settings = fields.remove("settings");
        let cdroms = fields.remove("cdroms");
        let data_disks = fields.remove("data_disks");
        let nics = fields.remove("nics");
        let description = fields.remove("description");
        let pool = fields.remove("pool");
        Ok(Self {
            kernel: parse_if_present(fields.remove("kernel"))?,
            container: parse_if_present(fields.remove("container"))?,
            disks: parse_if_present(fields.remove("disks"))?.unwrap_or_default(),
            ttl_s: parse_if_present(fields.remove("ttl_s"))?,
            nics: parse_if_present(nics)?.unwrap_or_default(),
            settings: parse_if_present(settings)?.unwrap_or_default(),
            cdroms: parse_if_present(cdroms)?.unwrap_or_default(),
            data_disks: parse_if_present(data_disks)?,
            description: parse_if_present(description)?.unwrap_or_default(),
            // Unlike the other fields, `pool` may also be `null`.
            pool: serde_json::from_value(pool.unwrap_or(Value::Null))?,
            vm: serde_json::from_value(Value::Object(fields))?,
            default_vcpus: false,
            default_memory: false,
            exact_disk_sizes: false,
        })
    }
}

fn parse_if_present<T: DeserializeOwned>(field: Option<Value>) -> Result<Option<T>, serde_json::Error> {
    field.map(serde_json::from_value).transpose()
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
    /// Additional settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmSettings,
    /// Changes that the running guest does not have yet. They take effect when the VM is rebooted or started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<PendingChange>,
    /// The CD-ROM drives that hold an image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cdroms: Vec<Cdrom>,
    /// The NICs, ordered by index. `network`, `address` and `security_groups` describe NIC 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<Nic>,
    /// The volumes that are deleted with the VM, other than its root disk, in the order of their creation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_disks: Vec<crate::hardware::VmDataDisk>,
    /// All disks: first the one that the VM boots from, then its other volumes in the order of attachment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<VmDisk>,
    /// The VM generation ID that the guest gets at its next start. It changes whenever the disks may have gone
    /// back in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<String>,
    /// The named storage pool of the root disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Replication status of the local disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<crate::replication::Replication>,
    /// The VM's machine type and the QEMU version that runs it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub platform: crate::host::VmPlatform,
    /// Warnings about configuration that can lose data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Free-form notes about the VM, at most 8 KiB.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The attached floating IPs. Only get and list responses include them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating_ips: Vec<VmFloatingIp>,
    /// If `boot_volume` is set: whether that volume is the VM's root disk and is deleted with the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owns_boot_volume: Option<bool>,
    /// The storage class of the root disk; omitted for a local disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_class: Option<String>,
    /// Labels that a node must have to run the VM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub node_selector: std::collections::BTreeMap<String, String>,
    /// For a stopped VM: whether the guest crashed and the restart policy left it stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crashed: Option<bool>,
    /// Name of the kernel image that the VM boots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// What the VM runs, if its image is a container image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub container: Option<ContainerDetails>,
    /// When the VM's time to live ends, and it is deleted (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// The last check of the root disk. Only get responses include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub integrity: Option<crate::integrity::Integrity>,
    /// Its current usage, while it runs. Only get and list responses include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub usage: Option<crate::current_usage::CurrentUsage>,
}

impl VmDetails {
    /// Returns the VM with the networks and IPv4 addresses that its guest uses now, in place of pending ones.
    #[must_use]
    pub fn with_addresses_in_use(mut self) -> Self {
        for nic in &mut self.nics {
            let in_use = |name: &str| {
                let field = format!("nics.{}.{name}", nic.index);
                let change = self.pending.iter().find(|change| change.field == field)?;
                Some(change.current.as_str())
            };
            if let Some(network) = in_use("network") {
                nic.network = network.map(str::to_owned);
            }
            if let Some(address) = in_use("address") {
                nic.address = address.and_then(|address| address.parse().ok());
            }
            if nic.index == 0 && (in_use("network").is_some() || in_use("address").is_some()) {
                self.vm.network.clone_from(&nic.network);
                self.vm.address = nic.address.map(Into::into);
            }
        }
        self
    }
}

/// A floating IP that is attached to a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmFloatingIp {
    /// Name of the floating IP.
    pub name: String,
    /// The external address.
    #[schema(value_type = String)]
    pub address: std::net::IpAddr,
    /// Index of the NIC that the address is attached to.
    pub nic: u8,
}

impl VmFloatingIp {
    #[must_use]
    pub const fn new(name: String, address: std::net::IpAddr, nic: u8) -> Self {
        Self { name, address, nic }
    }
}

impl From<Vm> for VmDetails {
    fn from(vm: Vm) -> Self {
        Self {
            vm,
            settings: VmSettings::default(),
            pending: Vec::new(),
            pool: None,
            replication: None,
            integrity: None,
            usage: None,
            warnings: Vec::new(),
            description: String::new(),
            floating_ips: Vec::new(),
            owns_boot_volume: None,
            data_disks: Vec::new(),
            disks: Vec::new(),
            generation_id: None,
            crashed: None,
            kernel: None,
            container: None,
            expires_at: None,
            volume_class: None,
            node_selector: Default::default(),
            nics: Vec::new(),
            platform: crate::host::VmPlatform::default(),
            cdroms: Vec::new(),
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
    /// The value that the guest is running with; `null` means the default.
    pub current: Value,
    /// The value after the next restart; `null` means the default.
    pub desired: Value,
}

impl PendingChange {
    #[must_use]
    pub const fn new(field: String, current: Value, desired: Value) -> Self {
        Self {
            field,
            current,
            desired,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct VmDetailsPage {
    items: Vec<VmDetails>,
    #[serde(default)]
    next_page_token: Option<PageToken>,
}

impl PlasmaClient {
    /// Creates a VM like [`Self::create_vm`], but accepts the extended configuration.
    pub async fn create_vm_from(&self, project: &Name, config: &VmConfig) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        self.mutate(
            "creating a VM",
            self.rest.request(Method::POST, &path).json(&config.body()),
        )
        .await
    }

    /// Explains a placement like [`Self::explain_creation`], but accepts the extended configuration.
    pub async fn explain_config(
        &self,
        project: &Name,
        config: &VmConfig,
    ) -> Result<Explanation, ClientError> {
        let path = format!("/v1/projects/{project}/explain");
        let request = self.rest.request(Method::POST, &path).json(&config.body());
        self.call("explaining a placement", request).await
    }

    /// Gets a VM like [`Self::get_vm`], including its settings and pending changes.
    pub async fn get_vm_details(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}");
        self.call("reading a VM", self.rest.request(Method::GET, &path))
            .await
    }

    /// Lists VMs like [`Self::all_vms`], including their settings and pending changes.
    pub async fn all_vm_details(&self, project: &Name, limit: usize) -> Result<Vec<VmDetails>, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        let mut vms = Vec::new();
        let mut query = PageQuery {
            page_size: Some(PAGE_SIZE),
            page_token: None,
        };
        loop {
            let request = self.rest.list_request(&path).query(&query);
            let page: VmDetailsPage = self.call("listing VMs", request).await?;
            vms.extend(page.items);
            query.page_token = page.next_page_token;
            if query.page_token.is_none() || vms.len() >= limit {
                vms.truncate(limit);
                return Ok(vms);
            }
        }
    }
}
