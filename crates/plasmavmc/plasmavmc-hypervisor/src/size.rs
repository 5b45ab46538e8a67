//! The size of a machine, and how far it can grow while it runs.

use serde::{Deserialize, Serialize};

/// Without an explicit limit a guest can grow to this multiple of what it was started with.
const DEFAULT_FACTOR: u32 = 4;
const DEFAULT_MAX_VCPUS: u32 = 64;
/// Linux sets 64 MiB aside for bounce buffers once memory can appear above 4 GiB, which smaller guests would miss.
const MIN_MEMORY_FOR_HOTPLUG_MIB: u64 = 1 << 10;
/// Fits the 39 address bits of desktop processors.
const DEFAULT_MAX_MEMORY_MIB: u64 = 256 << 10;

/// What a running machine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSize {
    /// Virtual CPUs.
    pub vcpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Size of the root disk in bytes; 0 if it boots from a volume.
    pub disk_bytes: u64,
}

/// How far a machine can grow by hot-plug. A limit that is not above what it starts with leaves no room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotplugLimits {
    /// Most virtual CPUs.
    pub max_vcpus: u32,
    /// Most memory in MiB.
    pub max_memory_mib: u64,
}

impl HotplugLimits {
    /// The limits of a machine that starts with `vcpus` and `memory_mib`, with defaults for those that are not given.
    #[must_use]
    pub fn new(vcpus: u32, memory_mib: u64, max_vcpus: Option<u32>, max_memory_mib: Option<u64>) -> Self {
        let default_memory = if memory_mib < MIN_MEMORY_FOR_HOTPLUG_MIB {
            0
        } else {
            memory_mib.saturating_mul(DEFAULT_FACTOR.into())
        };
        Self {
            max_vcpus: max_vcpus.unwrap_or(vcpus.saturating_mul(DEFAULT_FACTOR).min(DEFAULT_MAX_VCPUS)),
            max_memory_mib: max_memory_mib.unwrap_or(default_memory.min(DEFAULT_MAX_MEMORY_MIB)),
        }
    }
}
