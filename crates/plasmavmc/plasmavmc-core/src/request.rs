//! Validation of requests to create a VM.

use std::borrow::Cow;
use std::collections::BTreeSet;

use hearth_text::format::exact_size;
use hearth_types::{Labels, Name, NameError};
use serde::{Deserialize, Serialize};

use crate::explain::{Explain, Explanation};
use crate::{Resources, UserData, UserDataError, parse_ssh_keys};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The limits that apply to each VM in a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    pub max_vcpus: u32,
    pub min_memory_bytes: u64,
    pub max_memory_bytes: u64,
    pub max_disk_bytes: u64,
    pub max_ssh_keys: usize,
    /// Maximum length of one SSH key.
    pub max_ssh_key_bytes: usize,
    pub max_user_data_bytes: usize,
    /// Maximum number of node features that a VM may require.
    pub max_features: usize,
    /// Maximum number of placement groups that a VM may belong to.
    pub max_groups: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_vcpus: 64,
            min_memory_bytes: 64 * MIB,
            max_memory_bytes: 1024 * GIB,
            max_disk_bytes: crate::MAX_DISK_BYTES,
            max_ssh_keys: 32,
            max_ssh_key_bytes: 16 << 10,
            max_user_data_bytes: 64 << 10,
            max_features: 16,
            max_groups: 4,
        }
    }
}

/// How guests are connected to the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// A tap device with routes: the guest has its own address.
    Routed,
    /// User-mode networking in the hypervisor process. Ports are forwarded from a loopback address of the
    /// node.
    User,
}

impl NetworkMode {
    /// Returns the name used in the API and CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Routed => "routed",
            Self::User => "user",
        }
    }
}

impl std::str::FromStr for NetworkMode {
    type Err = InvalidRequest;

    fn from_str(text: &str) -> Result<Self, InvalidRequest> {
        match text {
            "routed" => Ok(Self::Routed),
            "user" => Ok(Self::User),
            other => Err(InvalidRequest::NetworkMode(other.to_owned())),
        }
    }
}

/// The name of a hypervisor. This is not an enum, because each node reports which hypervisors it has.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hypervisor(Cow<'static, str>);

impl Hypervisor {
    /// QEMU, which every node has.
    pub const KVM: Self = Self(Cow::Borrowed("kvm"));

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::str::FromStr for Hypervisor {
    type Err = InvalidRequest;

    fn from_str(text: &str) -> Result<Self, InvalidRequest> {
        match text.parse::<Name>() {
            Ok(name) => Ok(Self(name.to_string().into())),
            Err(_) => Err(InvalidRequest::Hypervisor(text.to_owned())),
        }
    }
}

/// A request as received, before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawRequest {
    pub name: String,
    pub vcpus: u32,
    pub memory_bytes: u64,
    /// The size of the root disk. 0 selects the size of the image.
    pub disk_bytes: u64,
    /// The size of the image's disk.
    pub image_disk_bytes: u64,
    pub ssh_keys: Vec<String>,
    /// cloud-init user data.
    pub user_data: String,
    /// Labels that a node must have.
    pub node_selector: Labels,
    /// The network mode that the node must have. `None` accepts any.
    pub network_mode: Option<String>,
    /// The hypervisor's name. Empty selects QEMU.
    pub hypervisor: String,
    /// The architecture that the node must have. `None` accepts any.
    pub architecture: Option<String>,
    /// Other features that the node must have.
    pub features: Vec<String>,
    /// CPUs and memory must come from one NUMA cell.
    pub one_cell: bool,
    /// The placement groups that the VM will join.
    pub groups: Vec<String>,
}

/// A validated request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmRequest {
    pub name: Name,
    /// The VM's resources, with the disk size resolved.
    pub resources: Resources,
    /// Labels that a node must have.
    pub node_selector: Labels,
    /// The network mode that the node must have. `None` accepts any.
    pub network_mode: Option<NetworkMode>,
    pub hypervisor: Hypervisor,
    /// The architecture that the node must have. `None` accepts any.
    pub architecture: Option<String>,
    /// Other features that the node must have.
    pub features: BTreeSet<String>,
    /// CPUs and memory must come from one NUMA cell.
    pub one_cell: bool,
    /// The placement groups that the VM will join.
    pub groups: BTreeSet<Name>,
    /// SSH keys, one `authorized_keys` line each.
    pub ssh_keys: Vec<String>,
    /// cloud-init user data, as it is stored.
    pub user_data: String,
}

/// Why a request is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum InvalidRequest {
    /// The name is not a valid DNS label.
    Name(#[from] NameError),
    /// The number of vCPUs is zero or above the limit.
    Vcpus { requested: u32, max: u32 },
    /// The memory size is out of range. The fields are in bytes.
    Memory { requested: u64, min: u64, max: u64 },
    /// The memory size is not a whole number of MiB.
    MemoryGranularity(u64),
    /// The disk is smaller than the image or above the limit. The fields are in bytes.
    Disk {
        requested: u64,
        /// The size of the image's disk.
        image: u64,
        max: u64,
    },
    /// An entry is not a valid public key.
    SshKey {
        /// The position of the entry, starting at 1.
        number: usize,
        reason: Explanation,
    },
    /// There are too many SSH keys.
    SshKeys { count: usize, max: usize },
    /// The user data is too long or cannot be decoded.
    UserData(#[from] UserDataError),
    /// The network mode is unknown.
    NetworkMode(String),
    /// The hypervisor name is malformed.
    Hypervisor(String),
    /// An architecture or feature name is malformed.
    ArchitectureOrFeature(String),
    /// There are too many features or groups.
    TooMany {
        count: usize,
        /// `"features"` or `"groups"`.
        what: &'static str,
        max: usize,
    },
}

impl Explain for InvalidRequest {
    fn explain(&self) -> Explanation {
        match self {
            Self::Name(error) => error.explain(),
            Self::Vcpus { requested, max } => {
                Explanation::new(format!("invalid number of virtual CPUs: {requested}"))
                    .hint(format!("use 1 to {max}"))
            }
            Self::Memory { requested, min, max } => Explanation::new(format!(
                "invalid memory size {}",
                exact_size(*requested)
            ))
            .hint(format!("use {} to {}", exact_size(*min), exact_size(*max))),
            Self::MemoryGranularity(value) => {
                Explanation::new(format!("{value} bytes of memory is not a whole number of MiB"))
                    .hint("round to a multiple of 1048576")
            }
            Self::Disk {
                requested,
                image,
                max,
            } => Explanation::new(format!("invalid disk size {}", exact_size(*requested))).hint(format!(
                "the image needs {} and the maximum is {}",
                exact_size(*image),
                exact_size(*max)
            )),
            Self::SshKey { number, reason } => reason
                .clone()
                .prefixed(&format!("SSH key number {number} is invalid:")),
            Self::SshKeys { count, max } => {
                Explanation::new(format!("too many SSH keys: {count}")).hint(format!("the limit is {max}"))
            }
            Self::UserData(error) => error.explain(),
            Self::NetworkMode(value) => Explanation::new(format!("unknown network mode `{value}`"))
                .hint("use `routed` or `user`, or omit it"),
            Self::Hypervisor(value) => Explanation::new(format!("invalid hypervisor name `{value}`"))
                .hint("use one that `hearth node show` lists, or omit it"),
            Self::ArchitectureOrFeature(value) => {
                Explanation::new(format!("invalid architecture or feature `{value}`"))
                    .hint("use 1 to 63 characters from a-z, 0-9, -, _ and .")
            }
            Self::TooMany { count, what, max } => {
                Explanation::new(format!("{count} {what} exceed the limit of {max}"))
            }
        }
    }
}

/// Validates a request against `limits`. The error describes the first problem found.
pub fn validate(raw: &RawRequest, limits: &Limits) -> Result<VmRequest, InvalidRequest> {
    let name: Name = raw.name.parse()?;
    if !(1..=limits.max_vcpus).contains(&raw.vcpus) {
        return Err(InvalidRequest::Vcpus {
            requested: raw.vcpus,
            max: limits.max_vcpus,
        });
    }
    if !(limits.min_memory_bytes..=limits.max_memory_bytes).contains(&raw.memory_bytes) {
        return Err(InvalidRequest::Memory {
            requested: raw.memory_bytes,
            min: limits.min_memory_bytes,
            max: limits.max_memory_bytes,
        });
    }
    if !raw.memory_bytes.is_multiple_of(MIB) {
        return Err(InvalidRequest::MemoryGranularity(raw.memory_bytes));
    }

    let disk_bytes = if raw.disk_bytes == 0 {
        raw.image_disk_bytes
    } else {
        raw.disk_bytes
    };
    if disk_bytes < raw.image_disk_bytes || disk_bytes > limits.max_disk_bytes {
        return Err(InvalidRequest::Disk {
            requested: disk_bytes,
            image: raw.image_disk_bytes,
            max: limits.max_disk_bytes,
        });
    }

    let ssh_keys = check_ssh_keys(&raw.ssh_keys, limits)?;
    let user_data = UserData::from_text(&raw.user_data, limits.max_user_data_bytes)?.into_stored();
    let network_mode = raw.network_mode.as_deref().map(str::parse).transpose()?;
    let hypervisor = match raw.hypervisor.as_str() {
        "" => Hypervisor::KVM,
        hypervisor_name => hypervisor_name.parse()?,
    };
    let groups = check_placement_constraints(raw, limits)?;

    let resources = Resources {
        vcpus: raw.vcpus,
        memory_bytes: raw.memory_bytes,
        disk_bytes,
    };
    assert!(
        resources.vcpus > 0 && resources.memory_bytes > 0,
        "validation accepted a VM without CPUs or memory"
    );
    Ok(VmRequest {
        name,
        resources,
        node_selector: raw.node_selector.clone(),
        network_mode,
        hypervisor,
        architecture: raw.architecture.clone(),
        features: raw.features.iter().cloned().collect(),
        one_cell: raw.one_cell,
        groups,
        ssh_keys,
        user_data,
    })
}

/// Validates the architecture, features and groups, and returns the parsed group names.
fn check_placement_constraints(raw: &RawRequest, limits: &Limits) -> Result<BTreeSet<Name>, InvalidRequest> {
    let too_many = |count, what, max| InvalidRequest::TooMany { count, what, max };
    if raw.features.len() > limits.max_features {
        return Err(too_many(raw.features.len(), "features", limits.max_features));
    }
    if raw.groups.len() > limits.max_groups {
        return Err(too_many(raw.groups.len(), "groups", limits.max_groups));
    }
    let is_allowed_byte = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
    for word in raw.architecture.iter().chain(&raw.features) {
        let is_valid = (1..=63).contains(&word.len()) && word.bytes().all(is_allowed_byte);
        if !is_valid {
            return Err(InvalidRequest::ArchitectureOrFeature(word.clone()));
        }
    }
    let mut groups = BTreeSet::new();
    for name in &raw.groups {
        groups.insert(name.parse::<Name>()?);
    }
    Ok(groups)
}

/// Validates the SSH key entries, and returns one `authorized_keys` line per key.
///
/// An entry may have several lines. It may also be only a comment, because older CLIs send each line of a
/// file as a separate entry.
fn check_ssh_keys(entries: &[String], limits: &Limits) -> Result<Vec<String>, InvalidRequest> {
    let invalid_key = |number, message: &str| InvalidRequest::SshKey {
        number,
        reason: Explanation::new(message).hint("give the content of a .pub file"),
    };
    let mut lines = Vec::new();
    for (number, entry) in (1..).zip(entries) {
        if entry.len() > limits.max_ssh_key_bytes {
            return Err(invalid_key(number, "it is too long"));
        }
        if entry.trim().is_empty() {
            return Err(invalid_key(number, "it is empty"));
        }
        let keys = parse_ssh_keys(entry).map_err(|error| InvalidRequest::SshKey {
            number,
            reason: error.explain(),
        })?;
        lines.extend(keys.into_iter().map(|key| key.line));
    }
    if lines.is_empty() && !entries.is_empty() {
        return Err(invalid_key(1, "it has comments and no key"));
    }
    if lines.len() > limits.max_ssh_keys {
        return Err(InvalidRequest::SshKeys {
            count: lines.len(),
            max: limits.max_ssh_keys,
        });
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn valid_request() -> RawRequest {
        RawRequest {
            name: "web".to_owned(),
            vcpus: 1,
            memory_bytes: 256 * MIB,
            disk_bytes: 0,
            image_disk_bytes: GIB,
            ssh_keys: vec![
                "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP ada@laptop"
                    .to_owned(),
            ],
            user_data: String::new(),
            node_selector: Labels::default(),
            network_mode: None,
            hypervisor: String::new(),
            architecture: None,
            features: Vec::new(),
            one_cell: false,
            groups: Vec::new(),
        }
    }

    /// Applies `change` to a valid request, and compares the outcome of its validation with `expected`.
    fn check(change: impl FnOnce(&mut RawRequest), expected: &expect_test::Expect) {
        let mut request = valid_request();
        change(&mut request);
        let text = match validate(&request, &Limits::default()) {
            Ok(valid) => format!("ok: {:?}", valid.resources),
            Err(error) => error.to_string(),
        };
        expected.assert_eq(&text);
    }

    #[test]
    fn each_error_states_the_problem_and_a_remedy() {
        use expect_test::expect;
        check(
            |_| {},
            &expect!["ok: Resources { vcpus: 1, memory_bytes: 268435456, disk_bytes: 1073741824 }"],
        );
        check(
            |r| r.name = "We b".to_owned(),
            &expect!["the name `We b` has the character `W`; use a-z, 0-9 and -"],
        );
        check(
            |r| r.vcpus = 0,
            &expect!["invalid number of virtual CPUs: 0; use 1 to 64"],
        );
        check(
            |r| r.memory_bytes = 0,
            &expect!["invalid memory size 0 bytes; use 64 MiB to 1 TiB"],
        );
        check(
            |r| r.memory_bytes = 4096 * GIB,
            &expect!["invalid memory size 4 TiB; use 64 MiB to 1 TiB"],
        );
        check(
            |r| r.memory_bytes = 100_000_000,
            &expect![
                "100000000 bytes of memory is not a whole number of MiB; round to a multiple of 1048576"
            ],
        );
        check(
            |r| r.disk_bytes = MIB,
            &expect!["invalid disk size 1 MiB; the image needs 1 GiB and the maximum is 16 TiB"],
        );
        check(
            |r| r.ssh_keys = vec!["-----BEGIN OPENSSH PRIVATE KEY-----".to_owned()],
            &expect![
                "SSH key number 1 is invalid: line 1 starts a private key, which must stay secret; give the .pub file (`ssh-keygen -y -f FILE` prints it)"
            ],
        );
        check(
            |r| r.network_mode = Some("bridge".to_owned()),
            &expect!["unknown network mode `bridge`; use `routed` or `user`, or omit it"],
        );
        check(
            |r| r.hypervisor = "Xen 4".to_owned(),
            &expect!["invalid hypervisor name `Xen 4`; use one that `hearth node show` lists, or omit it"],
        );
        check(
            |r| r.features = vec!["AVX 512".to_owned()],
            &expect![
                "invalid architecture or feature `AVX 512`; use 1 to 63 characters from a-z, 0-9, -, _ and ."
            ],
        );
        check(
            |r| r.groups = (0..5).map(|n| format!("g{n}")).collect(),
            &expect!["5 groups exceed the limit of 4"],
        );
    }

    proptest! {
        #[test]
        fn what_is_valid_is_within_the_limits(
            vcpus in any::<u32>(), memory in any::<u64>(), mib in 0_u64..1 << 22, disk in any::<u64>(), image in 0..GIB
        ) {
            let limits = Limits::default();
            for memory_bytes in [memory, mib * MIB] {
                let request = RawRequest { vcpus, memory_bytes, disk_bytes: disk, image_disk_bytes: image, ..valid_request() };
                if let Ok(valid) = validate(&request, &limits) {
                    prop_assert!((1..=limits.max_vcpus).contains(&valid.resources.vcpus));
                    prop_assert!(valid.resources.memory_bytes <= limits.max_memory_bytes);
                    prop_assert!(valid.resources.disk_bytes >= image);
                }
            }
        }
    }
}
