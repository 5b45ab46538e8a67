//! The size of a machine, and how far it can grow while it runs.

use serde::{Deserialize, Serialize};

/// Without an explicit limit, a guest can grow to this multiple of its initial size.
const DEFAULT_GROWTH_FACTOR: u32 = 4;
const DEFAULT_MAX_VCPUS: u32 = 64;
/// Smaller guests get no memory hot-plug by default. Linux reserves 64 MiB for bounce buffers once memory can
/// appear above 4 GiB, which they cannot spare.
const MIN_MEMORY_FOR_HOTPLUG_MIB: u64 = 1 << 10;
/// Chosen to fit the 39 physical address bits of desktop processors.
const DEFAULT_MAX_MEMORY_MIB: u64 = 256 << 10;

/// The current resources of a running machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSize {
    pub vcpus: u32,
    pub memory_mib: u64,
    /// Size of the root disk; 0 if the machine boots from a volume.
    pub disk_bytes: u64,
}

/// How far a machine can grow by hot-plug. A limit at or below the initial size allows no growth.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotplugLimits {
    pub max_vcpus: u32,
    pub max_memory_mib: u64,
}

impl HotplugLimits {
    /// Returns the limits for a machine that starts with `vcpus` and `memory_mib`, using defaults for limits
    /// that are `None`.
    #[must_use]
    pub fn new(vcpus: u32, memory_mib: u64, max_vcpus: Option<u32>, max_memory_mib: Option<u64>) -> Self {
        let default_vcpus = vcpus.saturating_mul(DEFAULT_GROWTH_FACTOR).min(DEFAULT_MAX_VCPUS);
        let default_memory_mib = if memory_mib < MIN_MEMORY_FOR_HOTPLUG_MIB {
            // A limit below the initial size turns memory hot-plug off.
            0
        } else {
            memory_mib
                .saturating_mul(DEFAULT_GROWTH_FACTOR.into())
                .min(DEFAULT_MAX_MEMORY_MIB)
        };
        Self {
            max_vcpus: max_vcpus.unwrap_or(default_vcpus),
            max_memory_mib: max_memory_mib.unwrap_or(default_memory_mib),
        }
    }
}
