//! What a valid request for a VM is.

use std::borrow::Cow;
use std::collections::BTreeSet;

use hearth_types::{Labels, Name, NameError};
use serde::{Deserialize, Serialize};

use crate::explain::{Explain, Explanation};
use crate::{Resources, UserData, UserDataError, parse_ssh_keys};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The bounds that requests are held to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Most virtual CPUs of one VM.
    pub max_vcpus: u32,
    /// Least memory of one VM, in bytes.
    pub min_memory_bytes: u64,
    /// Most memory of one VM, in bytes.
    pub max_memory_bytes: u64,
    /// Most disk of one VM, in bytes.
    pub max_disk_bytes: u64,
    /// Most SSH keys of one VM.
    pub max_ssh_keys: usize,
    /// Longest SSH key, in bytes.
    pub max_ssh_key_bytes: usize,
    /// Longest user data, in bytes.
    pub max_user_data_bytes: usize,
    /// Most features that a VM may ask of a node.
    pub max_features: usize,
    /// Most groups that a VM may be in.
    pub max_groups: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_vcpus: 64,
            min_memory_bytes: 64 * MIB,
            max_memory_bytes: 1024 * GIB,
            max_disk_bytes: 16 * 1024 * GIB,
            max_ssh_keys: 32,
            max_ssh_key_bytes: 16 << 10,
            max_user_data_bytes: 64 << 10,
            max_features: 16,
            max_groups: 4,
        }
    }
}

/// How guests are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// A tap device with routes: the guest has its own address.
    Routed,
    /// Inside the hypervisor's process: ports are forwarded from a loopback address of the node.
    User,
}

impl NetworkMode {
    /// The text in interfaces.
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

/// What runs the guest, by its name. Which ones there are is for the nodes to say.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hypervisor(Cow<'static, str>);

impl Hypervisor {
    /// QEMU, which every node has.
    pub const KVM: Self = Self(Cow::Borrowed("kvm"));

    /// The text in interfaces.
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

/// A request as it came in, unchecked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawRequest {
    /// Name.
    pub name: String,
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// Disk in bytes; 0: the image's own size.
    pub disk_bytes: u64,
    /// Size of the image's disk in bytes.
    pub image_disk_bytes: u64,
    /// SSH keys.
    pub ssh_keys: Vec<String>,
    /// cloud-init user data.
    pub user_data: String,
    /// Labels that a node must have.
    pub node_selector: Labels,
    /// Network mode that a node must have; `None`: any.
    pub network_mode: Option<String>,
    /// Hypervisor; empty: QEMU.
    pub hypervisor: String,
    /// Architecture that a node must have; `None`: any.
    pub architecture: Option<String>,
    /// What else a node must be able to do.
    pub features: Vec<String>,
    /// CPUs and memory must come from one NUMA cell.
    pub one_cell: bool,
    /// Names of the groups that it will be a member of.
    pub groups: Vec<String>,
}

/// A valid request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmRequest {
    /// Name.
    pub name: Name,
    /// What it takes; the disk is the final size.
    pub resources: Resources,
    /// Labels that a node must have.
    pub node_selector: Labels,
    /// Network mode that a node must have; `None`: any.
    pub network_mode: Option<NetworkMode>,
    /// Hypervisor.
    pub hypervisor: Hypervisor,
    /// Architecture that a node must have; `None`: any.
    pub architecture: Option<String>,
    /// What else a node must be able to do.
    pub features: BTreeSet<String>,
    /// CPUs and memory must come from one NUMA cell.
    pub one_cell: bool,
    /// Names of the groups that it will be a member of.
    pub groups: BTreeSet<Name>,
    /// SSH keys, one `authorized_keys` line each.
    pub ssh_keys: Vec<String>,
    /// cloud-init user data, as it is stored.
    pub user_data: String,
}

/// What is wrong with a request. The text says what, why and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum InvalidRequest {
    /// The name is no DNS label.
    Name(#[from] NameError),
    /// No CPU, or more than a VM may have.
    Vcpus {
        /// What was asked for.
        asked: u32,
        /// The most.
        max: u32,
    },
    /// Too little or too much memory.
    Memory {
        /// What was asked for, in bytes.
        asked: u64,
        /// The least, in bytes.
        min: u64,
        /// The most, in bytes.
        max: u64,
    },
    /// Memory that is no whole number of MiB.
    MemoryGranularity(u64),
    /// A disk smaller than the image or larger than allowed.
    Disk {
        /// What was asked for, in bytes.
        asked: u64,
        /// What the image needs, in bytes.
        image: u64,
        /// The most, in bytes.
        max: u64,
    },
    /// An entry that is not a public key.
    SshKey {
        /// Which, from 1.
        number: usize,
        /// What is wrong with it.
        why: Explanation,
    },
    /// Too many keys.
    SshKeys {
        /// How many there are.
        count: usize,
        /// The most.
        max: usize,
    },
    /// User data that is too long or cannot be read.
    UserData(#[from] UserDataError),
    /// An unknown network mode.
    NetworkMode(String),
    /// An unknown hypervisor.
    Hypervisor(String),
    /// A text that is no architecture or feature.
    Word(String),
    /// Too many features or groups.
    TooMany {
        /// How many there are.
        count: usize,
        /// Of what.
        what: &'static str,
        /// The most.
        max: usize,
    },
}

impl Explain for InvalidRequest {
    fn explain(&self) -> Explanation {
        match self {
            Self::Name(error) => error.explain(),
            Self::Vcpus { asked, max } => {
                Explanation::new(format!("invalid number of virtual CPUs: {asked}"))
                    .hint(format!("use 1 to {max}"))
            }
            Self::Memory { asked, min, max } => Explanation::new(format!(
                "invalid memory size {}",
                size_text(*asked)
            ))
            .hint(format!("use {} to {}", size_text(*min), size_text(*max))),
            Self::MemoryGranularity(value) => {
                Explanation::new(format!("{value} bytes of memory is not a whole number of MiB"))
                    .hint("round to a multiple of 1048576")
            }
            Self::Disk { asked, image, max } => {
                Explanation::new(format!("invalid disk size {}", size_text(*asked))).hint(format!(
                    "the image needs {} and the maximum is {}",
                    size_text(*image),
                    size_text(*max)
                ))
            }
            Self::SshKey { number, why } => why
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
            Self::Word(value) => Explanation::new(format!("invalid architecture or feature `{value}`"))
                .hint("use 1 to 63 characters from a-z, 0-9, -, _ and ."),
            Self::TooMany { count, what, max } => {
                Explanation::new(format!("{count} {what} exceed the limit of {max}"))
            }
        }
    }
}

/// A size for people, in the largest unit that keeps it a whole number.
pub(crate) fn size_text(bytes: u64) -> String {
    let units = [("TiB", 1024 * GIB), ("GiB", GIB), ("MiB", MIB), ("KiB", 1024)];
    units
        .iter()
        .find(|(_, unit)| bytes >= *unit && bytes.is_multiple_of(*unit))
        .map_or_else(
            || format!("{bytes} bytes"),
            |(name, unit)| format!("{} {name}", bytes / unit),
        )
}

/// Checks a request against the limits.
///
/// # Errors
/// The first thing that is wrong with it.
pub fn validate(raw: &RawRequest, limits: &Limits) -> Result<VmRequest, InvalidRequest> {
    let name: Name = raw.name.parse()?;
    if !(1..=limits.max_vcpus).contains(&raw.vcpus) {
        return Err(InvalidRequest::Vcpus {
            asked: raw.vcpus,
            max: limits.max_vcpus,
        });
    }
    if !(limits.min_memory_bytes..=limits.max_memory_bytes).contains(&raw.memory_bytes) {
        return Err(InvalidRequest::Memory {
            asked: raw.memory_bytes,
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
            asked: disk_bytes,
            image: raw.image_disk_bytes,
            max: limits.max_disk_bytes,
        });
    }
    let ssh_keys = check_ssh_keys(&raw.ssh_keys, limits)?;
    let user_data = UserData::from_text(&raw.user_data, limits.max_user_data_bytes)?.into_stored();
    let network_mode = raw.network_mode.as_deref().map(str::parse).transpose()?;
    let hypervisor = match raw.hypervisor.as_str() {
        "" => Hypervisor::KVM,
        given => given.parse()?,
    };
    let groups = check_groups(raw, limits)?;
    let resources = Resources {
        vcpus: raw.vcpus,
        memory_bytes: raw.memory_bytes,
        disk_bytes,
    };
    assert!(
        resources.vcpus > 0 && resources.memory_bytes > 0,
        "an empty VM was let through"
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

/// What a node must be able to do, and the groups.
fn check_groups(raw: &RawRequest, limits: &Limits) -> Result<BTreeSet<Name>, InvalidRequest> {
    let too_many = |count, what, max| InvalidRequest::TooMany { count, what, max };
    if raw.features.len() > limits.max_features {
        return Err(too_many(raw.features.len(), "features", limits.max_features));
    }
    if raw.groups.len() > limits.max_groups {
        return Err(too_many(raw.groups.len(), "groups", limits.max_groups));
    }
    for word in raw.architecture.iter().chain(&raw.features) {
        let fits = (1..=63).contains(&word.len())
            && word
                .bytes()
                .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'));
        if !fits {
            return Err(InvalidRequest::Word(word.clone()));
        }
    }
    Ok(raw
        .groups
        .iter()
        .map(|name| name.parse())
        .collect::<Result<_, _>>()?)
}

/// An entry may have several lines, or only a comment: older command lines send each line of a file as an entry.
fn check_ssh_keys(entries: &[String], limits: &Limits) -> Result<Vec<String>, InvalidRequest> {
    let bad = |number, why: &str| InvalidRequest::SshKey {
        number,
        why: Explanation::new(why).hint("give the content of a .pub file"),
    };
    let mut lines = Vec::new();
    for (number, entry) in (1..).zip(entries) {
        if entry.len() > limits.max_ssh_key_bytes {
            return Err(bad(number, "it is too long"));
        }
        if entry.trim().is_empty() {
            return Err(bad(number, "it is empty"));
        }
        let keys = parse_ssh_keys(entry).map_err(|error| InvalidRequest::SshKey {
            number,
            why: error.explain(),
        })?;
        lines.extend(keys.into_iter().map(|key| key.line));
    }
    if lines.is_empty() && !entries.is_empty() {
        return Err(bad(1, "it has comments and no key"));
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

    fn raw() -> RawRequest {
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

    fn check(change: impl FnOnce(&mut RawRequest), expected: &expect_test::Expect) {
        let mut request = raw();
        change(&mut request);
        let text = match validate(&request, &Limits::default()) {
            Ok(valid) => format!("ok: {:?}", valid.resources),
            Err(error) => error.to_string(),
        };
        expected.assert_eq(&text);
    }

    #[test]
    fn each_refusal_says_what_and_what_to_do() {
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
                let request = RawRequest { vcpus, memory_bytes, disk_bytes: disk, image_disk_bytes: image, ..raw() };
                if let Ok(valid) = validate(&request, &limits) {
                    prop_assert!((1..=limits.max_vcpus).contains(&valid.resources.vcpus));
                    prop_assert!(valid.resources.memory_bytes <= limits.max_memory_bytes);
                    prop_assert!(valid.resources.disk_bytes >= image);
                }
            }
        }
    }
}
