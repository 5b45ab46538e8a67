//! Wire types of power and boot control through a machine's baseboard management controller (BMC).

mod calls;

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metal::Mac;

/// A BMC password. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(..)")
    }
}

/// How Kindling authenticates to a BMC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BmcAuth {
    /// A Redfish session if the BMC can create one, otherwise HTTP Basic.
    #[default]
    Auto,
    /// Only a Redfish session.
    Session,
    /// Only HTTP Basic.
    Basic,
}

/// A request to register a machine's BMC.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BmcCreate {
    /// MAC address that the machine boots from the network with. The machine need not have booted yet.
    #[schema(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    pub machine: Mac,
    /// `HOST`, `HOST:PORT` or an HTTPS URL without a path.
    #[schema(min_length = 1, max_length = 256)]
    pub address: String,
    /// User name on the BMC.
    #[schema(min_length = 1, max_length = 256)]
    pub username: String,
    /// The user's password. It is stored encrypted and never returned.
    #[schema(value_type = String, format = Password, write_only, min_length = 1, max_length = 256)]
    pub password: Password,
    /// CA certificates (PEM) that verify the BMC's certificate. Excludes `fingerprint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 16384)]
    pub ca_pem: Option<String>,
    /// SHA-256 fingerprint of the BMC's certificate, in hexadecimal with or without colons. Excludes `ca_pem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Id or path of the Redfish system. Required if the BMC manages several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 256)]
    pub system: Option<String>,
    /// Authentication method. Default: `auto`.
    #[serde(default)]
    pub auth: BmcAuth,
}

/// Changes to a BMC. Omitted fields keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BmcUpdate {
    /// New address. Requires `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 256)]
    pub address: Option<String>,
    /// New user name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 256)]
    pub username: Option<String>,
    /// New password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = Password, write_only, min_length = 1, max_length = 256)]
    pub password: Option<Password>,
    /// CA certificates (PEM) that replace the current ones or the fingerprint. Requires `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 16384)]
    pub ca_pem: Option<String>,
    /// Fingerprint that replaces the current one or the CA certificates. Requires `password`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Id or path of another Redfish system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 256)]
    pub system: Option<String>,
    /// New authentication method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<BmcAuth>,
}

/// A registered BMC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Bmc {
    /// MAC address of the machine.
    #[schema(value_type = String)]
    pub machine: Mac,
    /// URL of the BMC.
    pub address: String,
    /// User name on the BMC.
    pub username: String,
    /// CA certificates (PEM) that verify the BMC's certificate.
    pub ca_pem: Option<String>,
    /// Pinned SHA-256 fingerprint of the BMC's certificate.
    pub fingerprint: Option<String>,
    /// Path of the Redfish system.
    pub system: String,
    /// Authentication method.
    pub auth: BmcAuth,
    /// Manufacturer and model, as the BMC reported them at the last change. May be empty.
    pub model: String,
    /// Serial number, as the BMC reported it at the last change. May be empty.
    pub serial: String,
}

/// One page of BMCs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BmcPage {
    /// BMCs, ordered by their machines' MAC addresses.
    pub bmcs: Vec<Bmc>,
    /// Token of the next page. Absent on the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// Power state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachinePowerState {
    /// Powered on.
    On,
    /// Powered off.
    Off,
    /// Changing from off to on.
    PoweringOn,
    /// Changing from on to off.
    PoweringOff,
    /// The BMC reports no power state, or one that is not listed here.
    Unknown,
}

impl fmt::Display for MachinePowerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::On => "on",
            Self::Off => "off",
            Self::PoweringOn => "powering on",
            Self::PoweringOff => "powering off",
            Self::Unknown => "unknown",
        })
    }
}

/// A boot source override.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BootOverride {
    /// Redfish boot source, such as `Pxe` or `Hdd`.
    pub target: String,
    /// Whether it applies to every boot instead of only the next one.
    pub continuous: bool,
}

/// What a BMC currently reports about its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachinePower {
    /// Power state.
    pub state: MachinePowerState,
    /// Boot source override. Null if the machine follows its boot order.
    pub boot_override: Option<BootOverride>,
}

/// A power action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachinePowerAction {
    /// Power on.
    On,
    /// Cut the power immediately.
    Off,
    /// Ask the operating system to shut down.
    Shutdown,
    /// Restart immediately, or power on a machine that is off.
    Cycle,
}

/// A request to change a machine's power state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MachinePowerRequest {
    /// The action.
    pub action: MachinePowerAction,
}

/// A power action that the BMC has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachinePowerResult {
    /// Power state before the action.
    pub previous_state: MachinePowerState,
    /// Redfish reset types that were sent, in order. Empty if the machine was already in the requested state.
    pub reset_types: Vec<String>,
}

/// Where a machine boots from next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachineBootDevice {
    /// The network.
    Pxe,
    /// The machine's disk.
    Disk,
    /// The machine's normal boot order. This clears the override.
    None,
}

/// A request to set the device of a machine's next boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MachineBootRequest {
    /// The device.
    pub device: MachineBootDevice,
}
