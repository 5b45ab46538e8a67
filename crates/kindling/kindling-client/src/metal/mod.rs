//! Wire types for installing bare-metal machines.
//!
//! 1. A machine boots from the network and registers with a [`BasicRegistration`]. The response is an
//!    [`Instruction`]: wait, boot from the local disk, erase a disk, or follow an [`InstallPlan`].
//! 2. During an installation, the machine sends a [`Report`] for each step.
//! 3. Near the end, it presents its [`InstallerCredentials`] and receives a join token.
//!
//! Several types here are earlier forms of another type, and remain so that existing programs compile.
//! [`Approval`] grew into [`ApprovalRequest`] and then [`InstallRequest`], and the `List` and `Log` types
//! into their `Page` forms. `#[schema(as = ..)]` keeps the name that a type has in the published API.

mod calls;
mod install;
pub mod layout;

use std::fmt;
use std::str::FromStr;

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use calls::Download;
pub use install::{
    Action, Devices, DiskIds, InstallRequest, Installation, Interface, MetalSetup, Registration,
};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::{Claim, Facts, Hello, Order};

/// The MAC address of a machine's boot interface, which identifies the machine until it is a node. The
/// canonical form is `52-54-00-12-34-56`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mac(String);

/// The error for a string that is not a MAC address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid MAC address; `hearth metal list` shows the machines' addresses")]
pub struct MacError;

impl Mac {
    /// Formats the address with colons, as the kernel does.
    #[must_use]
    pub fn with_colons(&self) -> String {
        self.0.replace('-', ":")
    }
}

impl FromStr for Mac {
    type Err = MacError;

    /// Accepts hyphens, colons or no separators.
    fn from_str(text: &str) -> Result<Self, MacError> {
        let mut digits = text.trim().replace([':', '-'], "");
        digits.make_ascii_lowercase();
        if digits.len() != 12 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(MacError);
        }
        let pairs: Vec<&str> = (0..12)
            .step_by(2)
            .filter_map(|index| digits.get(index..index + 2))
            .collect();
        Ok(Self(pairs.join("-")))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for Mac {
    type Error = MacError;

    fn try_from(text: String) -> Result<Self, MacError> {
        text.parse()
    }
}

impl From<Mac> for String {
    fn from(mac: Mac) -> Self {
        mac.0
    }
}

/// Hardware inventory, as reported by the machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Facts)]
pub struct HardwareInventory {
    /// Vendor and model.
    pub model: String,
    /// Chassis serial number. May be empty.
    pub serial: String,
    /// `bios` or `uefi`.
    pub firmware: String,
    /// Number of logical CPUs.
    pub cpus: u32,
    /// Memory size in bytes.
    pub memory_bytes: u64,
    /// Non-removable disks.
    #[schema(max_items = 64)]
    pub disks: Vec<Disk>,
}

/// A disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Disk {
    /// Kernel device name, such as `sda`. It can change between boots.
    pub name: String,
    /// Serial number. A disk with an empty serial number cannot be installed on.
    pub serial: String,
    /// Disk model.
    pub model: String,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Whether the start or the end of the disk holds data, such as a partition table or a file system.
    pub in_use: bool,
}

/// Registration of a network-booted machine. The installer repeats it until the machine is approved.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Hello)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
#[serde(deny_unknown_fields)]
pub struct BasicRegistration {
    /// MAC address.
    #[schema(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    pub machine: Mac,
    /// Secret generated at boot. An approval applies only to the holder of this secret.
    #[schema(min_length = 20, max_length = 100)]
    pub secret: String,
    /// Hardware inventory.
    pub facts: HardwareInventory,
}

/// The installer's next action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Instruction {
    /// The machine is not approved yet. Register again later.
    Wait,
    /// Boot from the local disk.
    Leave,
    /// Erase the disk with this serial number, then register again.
    Erase(String),
    /// Install the system.
    Install(InstallPlan),
}

/// An installation plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Order)]
pub struct InstallPlan {
    /// Name of the new node.
    #[schema(value_type = String)]
    pub node: Name,
    /// Serial number of the disk.
    pub disk: String,
    /// Whether existing data on the disk may be overwritten.
    pub wipe: bool,
    /// Base URL of the signed manifest and the files it lists.
    pub artifacts: String,
    /// Public key that the manifest is signed with.
    pub key: String,
    /// Extra kernel arguments of the installed system.
    pub kernel_args: String,
}

/// An installation step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Download all files and verify them against the signed manifest.
    Verify,
    /// Find the disk and check that it may be overwritten.
    Disk,
    /// Create partitions. This step destroys the disk's contents.
    Partition,
    /// Create file systems.
    Format,
    /// Unpack the system.
    Copy,
    /// Write the machine's settings and join token.
    Configure,
    /// Install the boot loader.
    Boot,
    /// Unmount and flush the disk.
    Finish,
    /// Erase a disk.
    Erase,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Verify => "verify",
            Self::Disk => "disk",
            Self::Partition => "partition",
            Self::Format => "format",
            Self::Copy => "copy",
            Self::Configure => "configure",
            Self::Boot => "boot",
            Self::Finish => "finish",
            Self::Erase => "erase",
        })
    }
}

/// Status of an installation step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The step has started.
    Begun,
    /// The step has succeeded.
    Done,
    /// The step has failed. The installer retries later.
    Failed,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Begun => "begun",
            Self::Done => "done",
            Self::Failed => "FAILED",
        })
    }
}

/// An installer's progress report.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
#[serde(deny_unknown_fields)]
pub struct Report {
    /// The installer's credentials.
    pub claim: InstallerCredentials,
    /// The installation step.
    pub step: Step,
    /// Status of the step.
    pub outcome: Outcome,
    /// Program output and error message.
    pub log: String,
}

/// An installer's credentials.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Claim)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
#[serde(deny_unknown_fields)]
pub struct InstallerCredentials {
    /// MAC address.
    #[schema(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    pub machine: Mac,
    /// The secret with which the machine registered.
    pub secret: String,
}

/// Approval to install a machine as a node with all roles. See [`ApprovalRequest`] to choose the roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    /// Name of the new node.
    #[schema(value_type = String)]
    pub node: Name,
    /// Serial number of the target disk. Default: the only usable disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// Approve only if the waiting machine has this fingerprint, which its console shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Overwrite a disk that is not empty.
    #[serde(default)]
    pub wipe: bool,
}

/// Approval to install a machine as a node. See [`InstallRequest`] to choose its disk and network layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Approval)]
pub struct ApprovalRequest {
    /// Name of the new node.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub node: Name,
    /// Serial number of the target disk. Default: the only usable disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// Approve only if the waiting machine has this fingerprint, which its console shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Overwrite a disk that is not empty.
    #[serde(default)]
    pub wipe: bool,
    /// Roles of the new node, such as `["compute"]`. Default: all roles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
}

/// Provisioning state of a bare-metal machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MetalState {
    /// Registered and not approved.
    Discovered,
    /// Installation starts now if the machine is waiting, otherwise at its next network boot.
    Approved,
    /// The machine registered with a different secret after approval, and must be approved again.
    // That is, the machine that registered may not be the one that was approved.
    Doubted,
    /// Installation is in progress.
    Installing,
    /// Installed. The machine boots from its disk.
    Installed,
    /// The machine has joined the cluster.
    Joined,
    /// The disk is erased at the next network boot.
    Erasing,
}

/// A bare-metal machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MetalMachine {
    /// MAC address.
    #[schema(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    pub machine: Mac,
    /// Provisioning state.
    pub state: MetalState,
    /// The approved node name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub node: Option<Name>,
    /// Serial number of the approved disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// Fingerprint of the machine's secret, also shown on its console. Absent unless the installer is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Time of the last registration, in seconds since the Unix epoch. Updated once a minute.
    pub seen_s: u64,
    /// The latest progress report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<LogEntry>,
    /// Hardware inventory.
    pub facts: HardwareInventory,
}

/// Bare-metal machines, sorted by MAC address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MetalList {
    /// The machines.
    pub machines: Vec<MetalMachine>,
}

/// A page of bare-metal machines, sorted by MAC address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MetalList)]
pub struct MetalPage {
    /// The machines.
    pub machines: Vec<MetalMachine>,
    /// Pass it as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// A stored progress report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogEntry {
    /// Sequence number, starting at 1.
    pub number: u64,
    /// Time of receipt, in seconds since the Unix epoch.
    pub at_s: u64,
    /// The installation step.
    pub step: Step,
    /// Status of the step.
    pub outcome: Outcome,
    /// Program output and error message.
    pub log: String,
}

/// A machine's latest reports, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MetalLog {
    /// The reports. The latest 200 are kept.
    pub entries: Vec<LogEntry>,
}

/// A page of a machine's reports, oldest first. The latest 200 are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MetalLog)]
pub struct MetalLogPage {
    /// The reports.
    pub entries: Vec<LogEntry>,
    /// Pass it as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// Formats the first eight digits of `digest`, the hexadecimal SHA-256 of an installer's secret, as
/// `0123-4567`. Administrators compare this fingerprint between the machine's console and
/// `hearth metal show`.
#[must_use]
pub fn fingerprint(digest: &str) -> String {
    // A digest that is too short gives a shorter fingerprint instead of a panic.
    let (first_group, rest) = digest.split_at_checked(4).unwrap_or((digest, ""));
    let second_group = rest.get(..4).unwrap_or(rest);
    format!("{first_group}-{second_group}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_addresses_are_normalized() {
        for text in [
            "52-54-00-12-34-5e",
            "52:54:00:12:34:5E",
            "52540012345e",
            " 52:54:00:12:34:5e\n",
        ] {
            assert_eq!(text.parse::<Mac>().unwrap().to_string(), "52-54-00-12-34-5e");
        }
        for bad in [
            "",
            "52:54",
            "node07",
            "52:54:00:12:34:5g",
            "52:54:00:12:34:5e:00",
            "é2540012345",
        ] {
            assert_eq!(bad.parse::<Mac>(), Err(MacError), "{bad}");
        }
        let mac: Mac = "52540012345e".parse().unwrap();
        assert_eq!(mac.with_colons(), "52:54:00:12:34:5e");
    }

    #[test]
    fn a_fingerprint_is_short() {
        assert_eq!(fingerprint("0123456789abcdef"), "0123-4567");
    }
}
