//! Project quotas, which limit the total resources of a project's VMs and volumes.

use hearth_text::format::exact_size;
use serde::{Deserialize, Serialize};

use crate::Resources;

/// The limits of a project. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_bytes: Option<u64>,
}

/// The resources that a project uses. A VM counts from its creation until it is gone, whether or not it is
/// running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub vms: u32,
    pub vcpus: u32,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    #[serde(default)]
    pub volumes: u32,
    #[serde(default)]
    pub volume_bytes: u64,
}

/// The limit that a request would exceed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OverQuota {
    #[error("the project has {used} VMs, and its quota is {limit}")]
    Vms { used: u32, limit: u32 },
    #[error(
        "the project uses {used} virtual CPUs, its quota is {limit}, and {requested} more were requested"
    )]
    Vcpus { used: u32, requested: u32, limit: u32 },
    #[error("the project uses {} of memory, its quota is {}, and {} more were requested", exact_size(*.used), exact_size(*.limit), exact_size(*.requested))]
    Memory { used: u64, requested: u64, limit: u64 },
    #[error("the project uses {} of disk, its quota is {}, and {} more were requested", exact_size(*.used), exact_size(*.limit), exact_size(*.requested))]
    Disk { used: u64, requested: u64, limit: u64 },
    #[error("the project has {used} volumes, and its quota is {limit}")]
    Volumes { used: u32, limit: u32 },
    #[error("the project's volumes use {}, its quota is {}, and {} more were requested", exact_size(*.used), exact_size(*.limit), exact_size(*.requested))]
    VolumeBytes { used: u64, requested: u64, limit: u64 },
}

impl Quota {
    /// Returns the usage after adding `count` volumes and `bytes` of volume space, or the first limit that
    /// this would exceed.
    pub fn admit_volume(&self, used: Usage, count: u32, bytes: u64) -> Result<Usage, OverQuota> {
        let after = Usage {
            volumes: used.volumes.saturating_add(count),
            volume_bytes: used.volume_bytes.saturating_add(bytes),
            ..used
        };
        // A request that adds no volume passes even if the project already has too many.
        if let Some(limit) = self.volumes
            && count > 0
            && after.volumes > limit
        {
            return Err(OverQuota::Volumes {
                used: used.volumes,
                limit,
            });
        }
        if let Some(limit) = self.volume_bytes.filter(|limit| after.volume_bytes > *limit) {
            return Err(OverQuota::VolumeBytes {
                used: used.volume_bytes,
                requested: bytes,
                limit,
            });
        }
        Ok(after)
    }

    #[must_use]
    pub const fn is_unlimited(&self) -> bool {
        self.vms.is_none()
            && self.vcpus.is_none()
            && self.memory_bytes.is_none()
            && self.disk_bytes.is_none()
            && self.volumes.is_none()
            && self.volume_bytes.is_none()
    }

    /// Returns the usage after adding a VM, or the first limit that this would exceed.
    pub fn admit(&self, used: Usage, vm: Resources) -> Result<Usage, OverQuota> {
        let after = used.with(vm);
        if let Some(limit) = self.vms.filter(|limit| after.vms > *limit) {
            return Err(OverQuota::Vms {
                used: used.vms,
                limit,
            });
        }
        if let Some(limit) = self.vcpus.filter(|limit| after.vcpus > *limit) {
            return Err(OverQuota::Vcpus {
                used: used.vcpus,
                requested: vm.vcpus,
                limit,
            });
        }
        if let Some(limit) = self.memory_bytes.filter(|limit| after.memory_bytes > *limit) {
            return Err(OverQuota::Memory {
                used: used.memory_bytes,
                requested: vm.memory_bytes,
                limit,
            });
        }
        if let Some(limit) = self.disk_bytes.filter(|limit| after.disk_bytes > *limit) {
            return Err(OverQuota::Disk {
                used: used.disk_bytes,
                requested: vm.disk_bytes,
                limit,
            });
        }
        Ok(after)
    }
}

impl Usage {
    /// Returns the usage with one VM added.
    #[must_use]
    pub const fn with(self, vm: Resources) -> Self {
        Self {
            vms: self.vms.saturating_add(1),
            vcpus: self.vcpus.saturating_add(vm.vcpus),
            memory_bytes: self.memory_bytes.saturating_add(vm.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(vm.disk_bytes),
            ..self
        }
    }

    /// Returns the usage with one volume added.
    #[must_use]
    pub const fn with_volume(self, bytes: u64) -> Self {
        Self {
            volumes: self.volumes.saturating_add(1),
            volume_bytes: self.volume_bytes.saturating_add(bytes),
            ..self
        }
    }

    /// Returns the usage with one volume removed.
    #[must_use]
    pub const fn without_volume(self, bytes: u64) -> Self {
        Self {
            volumes: self.volumes.saturating_sub(1),
            volume_bytes: self.volume_bytes.saturating_sub(bytes),
            ..self
        }
    }

    /// Returns the usage with one VM removed. The subtraction saturates, because a VM that predates quotas is
    /// missing from the usage until the server next recounts it.
    #[must_use]
    pub const fn without(self, vm: Resources) -> Self {
        Self {
            vms: self.vms.saturating_sub(1),
            vcpus: self.vcpus.saturating_sub(vm.vcpus),
            memory_bytes: self.memory_bytes.saturating_sub(vm.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(vm.disk_bytes),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use proptest::prelude::*;

    use super::*;

    fn vm(vcpus: u32, memory_gib: u64, disk_gib: u64) -> Resources {
        Resources {
            vcpus,
            memory_bytes: memory_gib << 30,
            disk_bytes: disk_gib << 30,
        }
    }

    #[test]
    fn each_limit_is_enforced_and_reports_the_usage() {
        // The project has two VMs. Each check tries to add a third with 1 vCPU, 1 GiB of memory and 1 GiB of
        // disk.
        let used = Usage::default().with(vm(2, 4, 10)).with(vm(2, 4, 10));
        let check = |quota: Quota, expected: &expect_test::Expect| {
            let text = match quota.admit(used, vm(1, 1, 1)) {
                Ok(after) => format!("ok: {} VMs", after.vms),
                Err(error) => error.to_string(),
            };
            expected.assert_eq(&text);
        };
        let unlimited = Quota::default();
        check(unlimited, &expect!["ok: 3 VMs"]);
        check(
            Quota {
                vms: Some(2),
                ..unlimited
            },
            &expect!["the project has 2 VMs, and its quota is 2"],
        );
        check(
            Quota {
                vcpus: Some(4),
                ..unlimited
            },
            &expect!["the project uses 4 virtual CPUs, its quota is 4, and 1 more were requested"],
        );
        check(
            Quota {
                memory_bytes: Some(8 << 30),
                ..unlimited
            },
            &expect!["the project uses 8 GiB of memory, its quota is 8 GiB, and 1 GiB more were requested"],
        );
        check(
            Quota {
                disk_bytes: Some(20 << 30),
                ..unlimited
            },
            &expect!["the project uses 20 GiB of disk, its quota is 20 GiB, and 1 GiB more were requested"],
        );
        check(
            Quota {
                vms: Some(3),
                vcpus: Some(5),
                memory_bytes: Some(9 << 30),
                disk_bytes: Some(21 << 30),
                ..unlimited
            },
            &expect!["ok: 3 VMs"],
        );
    }

    proptest! {
        /// After any sequence of creations and deletions, the usage equals the sum of the existing VMs and is
        /// within the limits.
        #[test]
        fn used_is_the_sum_and_within_the_limits(
            (max_vms, max_vcpus, max_memory_gib) in (0_u32..8, 0_u32..20, 0_u64..40),
            requests in prop::collection::vec(((0_u32..4, 0_u64..8), any::<bool>()), 1..60),
        ) {
            let quota = Quota {
                vms: Some(max_vms),
                vcpus: Some(max_vcpus),
                memory_bytes: Some(max_memory_gib << 30),
                ..Quota::default()
            };
            let mut used = Usage::default();
            let mut existing = Vec::new();
            for ((vcpus, memory), delete_newest) in requests {
                let requested = vm(vcpus, memory, 1);
                if let Ok(after) = quota.admit(used, requested) {
                    used = after;
                    existing.push(requested);
                }
                if delete_newest && let Some(deleted) = existing.pop() {
                    used = used.without(deleted);
                }
                let sum = existing.iter().fold(Usage::default(), |sum, vm| sum.with(*vm));
                prop_assert_eq!(used, sum);
                prop_assert!(used.vms <= max_vms);
                prop_assert!(used.vcpus <= max_vcpus);
                prop_assert!(used.memory_bytes <= max_memory_gib << 30);
            }
        }
    }
}
