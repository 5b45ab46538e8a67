//! Wire types and client methods for installations with a [`Layout`].
//!
//! An installer that can apply a layout registers with its [`Devices`]. Older installers send a
//! [`super::BasicRegistration`] and never receive a layout.

use hearth_service::rest::RestError;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::layout::Layout;
use super::{
    ApprovalRequest, HardwareInventory, InstallPlan, InstallerCredentials, Instruction, Mac, MetalMachine,
};
use crate::rest::KindlingClient;

/// The devices that a layout can refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MetalDevices)]
pub struct Devices {
    /// Additional identifiers of the disks in the hardware inventory.
    #[schema(max_items = 64)]
    pub disks: Vec<DiskIds>,
    /// Physical network interfaces.
    pub interfaces: Vec<Interface>,
}

/// Identifiers of a disk besides its serial number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskIds {
    /// Kernel device name, as in the hardware inventory.
    pub name: String,
    /// World-wide identifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wwid: Option<String>,
    /// The controller's PCI address and the disk's port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MetalInterface)]
pub struct Interface {
    /// Kernel name, such as `eth1`. It can change between boots.
    pub name: String,
    /// MAC address.
    #[schema(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    pub mac: Mac,
}

impl Devices {
    /// Resolves a disk identifier to a serial number. Returns `id` unchanged unless it is the WWID or path of
    /// exactly one disk.
    #[must_use]
    pub fn serial_of<'a>(&self, id: &'a str, facts: &'a HardwareInventory) -> &'a str {
        if facts.disks.iter().any(|disk| disk.serial == id) {
            return id;
        }
        let has_id = |ids: &&DiskIds| ids.wwid.as_deref() == Some(id) || ids.path.as_deref() == Some(id);
        let mut matching = self.disks.iter().filter(has_id);
        if let Some(ids) = matching.next()
            && matching.next().is_none()
            && let Some(disk) = facts.disks.iter().find(|disk| disk.name == ids.name)
        {
            return &disk.serial;
        }
        id
    }

    /// Returns the WWID and path of the disk with this kernel name, omitting those that it lacks.
    #[must_use]
    pub fn ids_of(&self, name: &str) -> Vec<&str> {
        let matching = self.disks.iter().filter(|ids| ids.name == name);
        matching
            .flat_map(|ids| [ids.wwid.as_deref(), ids.path.as_deref()])
            .flatten()
            .collect()
    }
}

/// Registration by an installer that can apply a layout.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
#[serde(deny_unknown_fields)]
#[schema(as = InstallerRegistration)]
pub struct Registration {
    /// The installer's credentials. The secret has 20 to 100 bytes.
    pub claim: InstallerCredentials,
    /// Hardware inventory.
    pub facts: HardwareInventory,
    /// The devices that a layout can refer to.
    pub devices: Devices,
}

/// The installer's next action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = InstallerAction)]
pub enum Action {
    /// The machine is not approved yet. Register again later.
    Wait,
    /// Boot from the local disk.
    Leave,
    /// Erase the disks with these serial numbers, then register again.
    Erase(Vec<String>),
    /// Install the system.
    Install(Installation),
}

/// An installation plan with its layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MetalInstallation)]
pub struct Installation {
    /// What to install, and on which disk.
    pub order: InstallPlan,
    /// Additional disks and the network configuration.
    pub layout: Box<Layout>,
}

impl From<Instruction> for Action {
    fn from(instruction: Instruction) -> Self {
        match instruction {
            Instruction::Wait => Self::Wait,
            Instruction::Leave => Self::Leave,
            Instruction::Erase(disk) => Self::Erase(vec![disk]),
            Instruction::Install(order) => Self::Install(Installation {
                order,
                layout: Box::default(),
            }),
        }
    }
}

impl Action {
    /// Converts the action for an installer that does not support layouts. Returns `None` if the action needs
    /// a layout or erases several disks.
    #[must_use]
    pub fn without_layout(self) -> Option<Instruction> {
        match self {
            Self::Wait => Some(Instruction::Wait),
            Self::Leave => Some(Instruction::Leave),
            Self::Erase(mut disks) if disks.len() == 1 => Some(Instruction::Erase(disks.remove(0))),
            Self::Install(Installation { order, layout }) if layout.is_default() => {
                Some(Instruction::Install(order))
            }
            Self::Erase(_) | Self::Install(_) => None,
        }
    }
}

/// Approval to install a machine as a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Approval)]
#[non_exhaustive]
pub struct InstallRequest {
    /// Name of the new node.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub node: Name,
    /// Serial number, WWID or path of the boot disk. Default: the only usable disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// Approve only if the waiting machine has this fingerprint, which its console shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Overwrite disks that are not empty.
    #[serde(default)]
    pub wipe: bool,
    /// Roles of the new node, such as `["compute"]`. Default: all roles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
    /// Additional disks and the network configuration.
    #[serde(default, skip_serializing_if = "Layout::is_default")]
    pub layout: Layout,
}

impl From<ApprovalRequest> for InstallRequest {
    fn from(approval: ApprovalRequest) -> Self {
        Self {
            node: approval.node,
            disk: approval.disk,
            fingerprint: approval.fingerprint,
            wipe: approval.wipe,
            roles: approval.roles,
            layout: Layout::default(),
        }
    }
}

/// A machine's devices and its approved layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct MetalSetup {
    /// Absent if the machine's installer cannot apply a layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub devices: Option<Devices>,
    /// Absent if the machine is not approved, or has the default layout.
    #[serde(default, skip_serializing_if = "Layout::is_default")]
    pub layout: Layout,
}

impl KindlingClient {
    /// Registers this machine and returns the installer's next action.
    ///
    /// # Errors
    /// Older servers support only [`KindlingClient::register_basic`].
    pub async fn register(&self, registration: &Registration) -> Result<Action, RestError> {
        let request = self.rest.request(Method::POST, "/v1/installer/register");
        self.rest.strict_json(request.json(registration)).await
    }

    /// Approves a machine with a disk and network layout.
    ///
    /// # Errors
    /// Older servers refuse a layout.
    pub async fn install_machine(
        &self,
        machine: &Mac,
        approval: &InstallRequest,
    ) -> Result<MetalMachine, RestError> {
        let path = format!("/v1/metal/{machine}/approval");
        self.rest
            .json(self.rest.request(Method::PUT, &path).json(approval))
            .await
    }

    /// Returns a machine's devices and its approved layout.
    pub async fn metal_setup(&self, machine: &Mac) -> Result<MetalSetup, RestError> {
        let path = format!("/v1/metal/{machine}/setup");
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }
}
