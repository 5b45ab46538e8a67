//! Compatibility of CPU models, machine types and QEMU versions between guests and nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::pci::Chipset;

/// The CPU model that passes the node's own CPU through. It is the default.
pub const HOST_CPU: &str = "host";
/// The levels of the x86-64 psABI, best first.
const LEVELS: [&str; 5] = [
    "x86-64-v4",
    "x86-64-v3",
    "x86-64-v2-AES",
    "x86-64-v2",
    "x86-64-v1",
];
/// The feature that a node reports if its KVM supports Hyper-V enlightenments.
const HYPER_V: &str = "hyper-v";
/// Maximum number of missing CPU flags that an error lists by name.
const MAX_LISTED_FLAGS: usize = 6;

/// The capabilities of a node's QEMU and CPU.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// For example, `7.2.22`.
    pub qemu_version: String,
    /// The supported machine types, oldest first within each chipset.
    pub machine_types: Vec<String>,
    /// The CPU models that the node can run with all of their flags.
    pub cpu_models: BTreeSet<String>,
    /// The CPU vendor, which guests see under KVM regardless of their CPU model. Empty under emulation.
    pub cpu_vendor: String,
    /// The flags of [`HOST_CPU`]. Empty under emulation.
    pub cpu_flags: BTreeSet<String>,
    /// The maximum number of physical address bits that a guest can use. Older agents do not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address_bits: Option<u32>,
    /// Optional features by name. The value is `None` if the feature is available, or else the reason why it
    /// is not.
    pub features: BTreeMap<String, Option<String>>,
    /// The node's PCI and USB devices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<crate::device::HostDevice>,
}

impl Host {
    /// Returns whether the node reports a reason why `feature` is unavailable. A feature that the node does
    /// not mention may still be available.
    fn reports_unavailable(&self, feature: &str) -> bool {
        self.features.get(feature).is_some_and(Option::is_some)
    }
}

/// The platform that a running guest was started with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestPlatform {
    pub cpu_model: String,
    pub machine_type: String,
    /// The version of the guest's QEMU process.
    pub qemu_version: String,
    /// Whether the QEMU process runs as a dedicated user.
    pub confined: bool,
    /// The CPU vendor that the guest sees under KVM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_vendor: Option<String>,
    /// The number of physical address bits that the guest sees under KVM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_bits: Option<u32>,
    /// Whether the guest has Hyper-V enlightenments.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hyper_v: bool,
}

/// What a VM requires of a node's QEMU and CPU. The default requires nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requirement {
    /// `None` for [`HOST_CPU`], with which a VM can boot on any node.
    cpu_model: Option<String>,
    machine_type: Option<String>,
    /// QEMU does not promise that an older version can load the state of a newer one.
    min_qemu_version: Option<String>,
    cpu_vendor: Option<String>,
    /// The flags that a running guest with [`HOST_CPU`] has seen.
    cpu_flags: BTreeSet<String>,
    address_bits: Option<u32>,
    hyper_v: bool,
}

/// Why a node cannot run a VM.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The node's agent reports no [`Host`].
    #[error("its agent is too old to report its CPU models and machine types")]
    Unknown,
    #[error("it cannot run the CPU model {0}")]
    CpuModel(String),
    #[error("its QEMU {version} does not have the machine type {required}")]
    MachineType { version: String, required: String },
    #[error("its QEMU {version} is older than the guest's QEMU {running}")]
    OlderQemu { version: String, running: String },
    #[error("its CPU vendor is not {0}, which the running guest has (stop the VM to move it)")]
    Vendor(String),
    #[error(
        "its CPU lacks {0}, which the guest's CPU model `host` has (`--cpu-model baseline` runs on every node)"
    )]
    Flags(String),
    /// The node's CPU cannot reach every physical address that the guest may use.
    #[error("its CPU has {bits} address bits and the running guest has {needed} (stop the VM to move it)")]
    AddressBits { bits: u32, needed: u32 },
    #[error("it lacks the Hyper-V enlightenments that the running guest has (stop the VM to move it)")]
    HyperV,
}

impl Requirement {
    /// Returns the requirements for booting a VM.
    #[must_use]
    pub fn to_boot(cpu_model: Option<&str>, machine_type: Option<&str>) -> Self {
        Self {
            cpu_model: cpu_model.filter(|model| *model != HOST_CPU).map(str::to_owned),
            machine_type: machine_type.map(str::to_owned),
            ..Self::default()
        }
    }

    /// Returns the requirements for live migration of a guest that runs on `source`.
    #[must_use]
    pub fn to_migrate(guest: &GuestPlatform, source: Option<&Host>) -> Self {
        let reported = Self {
            min_qemu_version: Some(guest.qemu_version.clone()),
            cpu_vendor: guest.cpu_vendor.clone(),
            address_bits: guest.address_bits,
            hyper_v: guest.hyper_v,
            ..Self::to_boot(Some(&guest.cpu_model), Some(&guest.machine_type))
        };
        reported.running_on(source)
    }

    /// Adds the properties that a running guest inherits from the CPU of `source`. There are none under
    /// emulation.
    #[must_use]
    pub fn running_on(mut self, source: Option<&Host>) -> Self {
        let Some(source) = source else {
            return self;
        };
        let is_emulated = source.cpu_vendor.is_empty();
        if is_emulated {
            return self;
        }
        if self.cpu_vendor.is_none() {
            self.cpu_vendor = Some(source.cpu_vendor.clone());
        }
        // Older releases gave a named CPU model 40 address bits even on a node with fewer. The guest cannot
        // have used more bits than its node has, so the lower value is required.
        let known_address_bits = [self.address_bits, source.address_bits].into_iter().flatten();
        self.address_bits = known_address_bits.min();
        let uses_host_cpu = self.cpu_model.is_none();
        if uses_host_cpu {
            // With the model `host`, a guest sees the flags of whichever node it runs on, even after a
            // migration. It may therefore be using any flag of `source`.
            self.cpu_flags.clone_from(&source.cpu_flags);
        }
        self
    }

    /// Returns every requirement that `host` does not meet. `host` is `None` if the node's agent is too old
    /// to report its capabilities.
    #[must_use]
    pub fn mismatches(&self, host: Option<&Host>) -> Vec<Mismatch> {
        let Some(host) = host else {
            let requires_nothing = *self == Self::default();
            if requires_nothing {
                return Vec::new();
            }
            return vec![Mismatch::Unknown];
        };
        let mut mismatches = Vec::new();
        if let Some(model) = &self.cpu_model
            && !host.cpu_models.contains(model)
        {
            mismatches.push(Mismatch::CpuModel(model.clone()));
        }
        if let Some(required) = &self.machine_type
            && !host.machine_types.contains(required)
        {
            mismatches.push(Mismatch::MachineType {
                version: host.qemu_version.clone(),
                required: required.clone(),
            });
        }
        if let Some(running) = &self.min_qemu_version
            && major_minor(&host.qemu_version) < major_minor(running)
        {
            mismatches.push(Mismatch::OlderQemu {
                version: host.qemu_version.clone(),
                running: running.clone(),
            });
        }
        let missing_flags: Vec<&str> = self
            .cpu_flags
            .difference(&host.cpu_flags)
            .map(String::as_str)
            .collect();
        // If the vendor differs, the missing flags are not reported as well.
        if let Some(vendor) = &self.cpu_vendor
            && *vendor != host.cpu_vendor
        {
            mismatches.push(Mismatch::Vendor(vendor.clone()));
        } else if !missing_flags.is_empty() {
            mismatches.push(Mismatch::Flags(summarize_flags(&missing_flags)));
        }
        // Older agents report neither address bits nor Hyper-V support. They pass both checks, because nodes
        // could otherwise not be drained during a rolling upgrade.
        if let (Some(bits), Some(needed)) = (host.address_bits, self.address_bits)
            && bits < needed
        {
            mismatches.push(Mismatch::AddressBits { bits, needed });
        }
        if self.hyper_v && host.reports_unavailable(HYPER_V) {
            mismatches.push(Mismatch::HyperV);
        }
        mismatches
    }
}

/// Returns the major and minor version. Guests can migrate in both directions between patch versions of one
/// release.
fn major_minor(version: &str) -> [u32; 2] {
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    [numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)]
}

fn summarize_flags(flags: &[&str]) -> String {
    if flags.len() <= MAX_LISTED_FLAGS {
        return flags.join(" ");
    }
    let (listed, rest) = flags.split_at(MAX_LISTED_FLAGS);
    format!("{} and {} more flags", listed.join(" "), rest.len())
}

/// Returns the named CPU models that every host can run.
#[must_use]
pub fn common_cpu_models<'a>(hosts: &[&'a Host]) -> Vec<&'a str> {
    let Some(first) = hosts.first() else {
        return Vec::new();
    };
    let is_on_every_host = |model: &str| hosts.iter().all(|host| host.cpu_models.contains(model));
    let models = first.cpu_models.iter().map(String::as_str);
    models
        .filter(|model| *model != HOST_CPU && is_on_every_host(model))
        .collect()
}

/// Returns the highest x86-64 level that every host can run.
#[must_use]
pub fn cpu_baseline(hosts: &[&Host]) -> Option<&'static str> {
    let common = common_cpu_models(hosts);
    LEVELS.into_iter().find(|level| common.contains(level))
}

/// Returns the newest machine type of `chipset` that every host supports.
#[must_use]
pub fn latest_machine_type<'a>(hosts: &[&'a Host], chipset: Chipset) -> Option<&'a str> {
    let all = hosts.first()?.machine_types.iter();
    let mut newest_first = all.rev().filter(|name| chipset.has_machine_type(name));
    let common = newest_first.find(|name| hosts.iter().all(|host| host.machine_types.contains(name)));
    common.map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `machine_types`, `models` and `flags` are lists separated by spaces.
    fn host(version: &str, machine_types: &str, models: &str, vendor: &str, flags: &str) -> Host {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        Host {
            qemu_version: version.to_owned(),
            machine_types: words(machine_types),
            cpu_models: words(models).into_iter().collect(),
            cpu_vendor: vendor.to_owned(),
            cpu_flags: words(flags).into_iter().collect(),
            ..Host::default()
        }
    }

    #[test]
    fn a_running_guest_keeps_its_vendor_address_bits_and_enlightenments() {
        let node = |vendor, address_bits| Host {
            address_bits,
            ..host("7.2.0", "q7", "x86-64-v2", vendor, "")
        };
        let guest = |address_bits| GuestPlatform {
            cpu_model: "x86-64-v2".to_owned(),
            machine_type: "q7".to_owned(),
            address_bits,
            ..GuestPlatform::default()
        };
        let accepted = Vec::new;
        let needs_bits = |needed| vec![Mismatch::AddressBits { bits: 39, needed }];
        for (guest_bits, source_bits, target_bits, expected) in [
            // The lower of the guest's and the source's bits counts.
            (Some(39), Some(46), Some(39), accepted()),
            (Some(40), Some(39), Some(39), accepted()),
            (Some(40), Some(46), Some(39), needs_bits(40)),
            // If the guest's bits are unknown, the source's count.
            (None, Some(46), Some(39), needs_bits(46)),
            // There is nothing to compare.
            (None, None, Some(39), accepted()),
            (Some(46), Some(46), None, accepted()),
        ] {
            let source = node("Intel", source_bits);
            let target = node("Intel", target_bits);
            let requirement = Requirement::to_migrate(&guest(guest_bits), Some(&source));
            assert_eq!(
                requirement.mismatches(Some(&target)),
                expected,
                "{guest_bits:?} {source_bits:?}"
            );
        }

        let intel = node("Intel", None);
        let mut amd = node("AMD", None);
        let vendor_mismatch = || Mismatch::Vendor("Intel".to_owned());
        // A guest that reports nothing is assumed to have the vendor of its node.
        let unreported = Requirement::default().running_on(Some(&intel));
        assert_eq!(unreported.mismatches(Some(&amd)), [vendor_mismatch()]);

        // A guest that reports its vendor and uses Hyper-V enlightenments. The Intel node does not mention
        // the feature and is accepted. The AMD node reports it as unavailable.
        let windows = GuestPlatform {
            cpu_vendor: Some("Intel".to_owned()),
            hyper_v: true,
            ..guest(None)
        };
        let requirement = Requirement::to_migrate(&windows, None);
        assert_eq!(requirement.mismatches(Some(&intel)), []);
        let reason = "no".to_owned();
        amd.features.insert(HYPER_V.to_owned(), Some(reason));
        assert_eq!(
            requirement.mismatches(Some(&amd)),
            [vendor_mismatch(), Mismatch::HyperV]
        );
    }

    #[test]
    fn guests_migrate_only_to_hosts_that_have_what_they_use() {
        // `q7` and `q10` stand for the machine types of QEMU 7 and 10. `a` to `h` are eight newer CPU flags.
        let old = host("7.2.22", "q7", "host x86-64-v2", "Intel", "sse");
        let older_patch_version = host("7.2.3", "q7", "host x86-64-v2", "Intel", "sse");
        let new = host(
            "10.0.2",
            "q7 q10",
            "host x86-64-v2 x86-64-v3",
            "Intel",
            "sse a b c d e f g h",
        );
        let amd = host("10.0.2", "q7 q10", "host x86-64-v2 x86-64-v3", "AMD", "sse");

        // Each migration adds one line, its mismatches, to the table.
        let mut table = String::new();
        for (source, model, machine_type, target) in [
            // A newer node and an older patch version are accepted.
            (&old, "host", "q7", Some(&new)),
            (&old, "host", "q7", Some(&older_patch_version)),
            // Another vendor is refused, whatever the CPU model.
            (&old, "x86-64-v2", "q7", Some(&amd)),
            (&old, "host", "q7", Some(&amd)),
            // A target that reports no capabilities is refused.
            (&old, "host", "q7", None),
            // An older node lacks what the guest uses.
            (&new, "host", "q7", Some(&old)),
            (&new, "x86-64-v3", "q10", Some(&old)),
        ] {
            let guest = GuestPlatform {
                cpu_model: model.to_owned(),
                machine_type: machine_type.to_owned(),
                qemu_version: source.qemu_version.clone(),
                ..GuestPlatform::default()
            };
            let mismatches = Requirement::to_migrate(&guest, Some(source)).mismatches(target);
            let messages: Vec<String> = mismatches.iter().map(ToString::to_string).collect();
            table += &format!("{messages:?}\n");
        }
        expect_test::expect![[r#"
            []
            []
            ["its CPU vendor is not Intel, which the running guest has (stop the VM to move it)"]
            ["its CPU vendor is not Intel, which the running guest has (stop the VM to move it)"]
            ["its agent is too old to report its CPU models and machine types"]
            ["its QEMU 7.2.22 is older than the guest's QEMU 10.0.2", "its CPU lacks a b c d e f and 2 more flags, which the guest's CPU model `host` has (`--cpu-model baseline` runs on every node)"]
            ["it cannot run the CPU model x86-64-v3", "its QEMU 7.2.22 does not have the machine type q10", "its QEMU 7.2.22 is older than the guest's QEMU 10.0.2"]
        "#]]
        .assert_eq(&table);

        // A VM with the CPU model `host` can boot even on a node that reports nothing.
        assert_eq!(Requirement::to_boot(Some("host"), None).mismatches(None), []);

        // The baseline and the latest machine type are the best that all given nodes have.
        assert_eq!(cpu_baseline(&[&new, &amd]), Some("x86-64-v3"));
        assert_eq!(cpu_baseline(&[&new, &old]), Some("x86-64-v2"));
        assert_eq!(cpu_baseline(&[]), None);
        assert_eq!(latest_machine_type(&[&new, &amd], Chipset::Q35), Some("q10"));
        assert_eq!(latest_machine_type(&[&new, &old], Chipset::Q35), Some("q7"));
        assert_eq!(latest_machine_type(&[&new, &old], Chipset::I440fx), None);
    }
}
