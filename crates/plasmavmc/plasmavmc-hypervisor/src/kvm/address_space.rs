//! Fits a q35 guest into the physical address space of the host's CPU.
//!
//! ```text
//!   | first 4 GiB | rest of the boot memory | hot-plug area, plus 1 GiB per slot | 64-bit PCI window |
//! ```
//!
//! The layout follows `pc_max_used_gpa` in QEMU's `hw/i386/pc.c`. All sizes are in MiB.

use crate::{HypervisorError, MachineSpec};

pub(super) const MEMORY_SLOTS: usize = 16;

const GIB: u64 = 1 << 10;
/// A guest with at least this much memory gets 2 GiB of it below 4 GiB, and the rest above.
const SPLIT_THRESHOLD_MIB: u64 = 2816;
const SLOT_ALIGNMENT: u64 = MEMORY_SLOTS as u64 * GIB;
const PCI_WINDOW: u64 = 32 * GIB;
/// The address widths of real CPUs, which firmware expects, each with its usable address space. AMD reserves
/// the last 12 GiB below 1 TiB.
const COMMON_WIDTHS: [(u32, u64); 3] = [(36, 64 * GIB), (39, 512 * GIB), (40, 1012 * GIB)];

fn needed_without_hotplug(memory: u64) -> u64 {
    let high_memory = if memory < SPLIT_THRESHOLD_MIB {
        0
    } else {
        memory - 2 * GIB
    };
    4 * GIB + high_memory.next_multiple_of(GIB) + PCI_WINDOW
}

/// Lowers the guest's memory hot-plug limit to what fits into `bits` address bits. Fails if even its boot
/// memory does not fit.
pub(super) fn fit(spec: &mut MachineSpec, bits: u32) -> Result<(), HypervisorError> {
    let available_mib = 2_u64.saturating_pow(bits) >> 20;
    let Some(spare) = available_mib.checked_sub(needed_without_hotplug(spec.memory_mib)) else {
        return Err(HypervisorError::Unsupported {
            hypervisor: "this node",
            operation: format!(
                "give a guest {} MiB of memory, because its CPU has only {bits} address bits; use less memory or another node",
                spec.memory_mib
            ),
        });
    };
    let max_memory_mib = spec.memory_mib + spare.saturating_sub(SLOT_ALIGNMENT);
    spec.hotplug.max_memory_mib = spec.hotplug.max_memory_mib.min(max_memory_mib);
    Ok(())
}

/// Returns the smallest common address width that holds the guest, if there is one.
pub(super) fn fewest_bits(spec: &MachineSpec) -> Option<u32> {
    let growth = spec.hotplug.max_memory_mib.saturating_sub(spec.memory_mib);
    let hotplug = if growth == 0 { 0 } else { growth + SLOT_ALIGNMENT };
    let needed = needed_without_hotplug(spec.memory_mib) + hotplug;
    let width = COMMON_WIDTHS.into_iter().find(|(_, usable)| needed <= *usable);
    width.map(|(bits, _)| bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hotplug_limit_is_lowered_to_fit_the_address_bits() {
        for (bits, memory_gib, max_gib, expected) in [
            // `expected` is the hot-plug limit in GiB after `fit`, and the result of `fewest_bits`.
            (36, 1, 4, Some((4, Some(36)))),
            (36, 1, 64, Some((13, Some(36)))),
            (36, 4, 16, Some((14, Some(36)))),
            (36, 30, 120, Some((30, Some(36)))),
            (36, 31, 0, None), // even the boot memory does not fit
            (39, 4, 16, Some((16, Some(39)))),
            (39, 4, 512, Some((462, Some(39)))),
            (46, 4, 512, Some((512, Some(40)))),
            (46, 1024, 256, Some((256, None))), // too large for every common width
        ] {
            let spec = serde_json::json!({
                "id": "a", "epoch": 1, "generation": 1, "name": "a", "vcpus": 1, "memory_mib": memory_gib * GIB,
                "disk": { "image": "/i", "format": "raw", "size_bytes": 0 },
            });
            let mut spec: MachineSpec = serde_json::from_value(spec).unwrap();
            spec.hotplug.max_memory_mib = max_gib * GIB;
            let result = fit(&mut spec, bits).ok();
            let actual = result.map(|()| (spec.hotplug.max_memory_mib / GIB, fewest_bits(&spec)));
            assert_eq!(actual, expected, "{bits} bits, {memory_gib} to {max_gib} GiB");
        }
    }
}
