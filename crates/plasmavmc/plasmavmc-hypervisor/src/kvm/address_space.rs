//! Fits a q35 guest into the physical address space of the host's CPU.
//!
//! ```text
//!   | first 4 GiB | rest of the boot memory | hot-plug area, plus 1 GiB per slot | 64-bit PCI window |
//! ```
//!
//! The layout follows `pc_max_used_gpa` in QEMU's `hw/i386/pc.c`. All sizes are in MiB.

use crate::{HypervisorError, MachineSpec};

pub(super) const MEMORY_SLOTS: usize = 16;

/// One GiB, in MiB.
const GIB: u64 = 1 << 10;
/// A guest with at least this much memory gets 2 GiB of it below the 4 GiB boundary, and the rest above. A
/// smaller guest fits below the boundary entirely.
const SPLIT_THRESHOLD_MIB: u64 = 2816;
/// QEMU enlarges the hot-plug area by 1 GiB for each slot, so that it can align the slots.
const SLOT_PADDING_MIB: u64 = MEMORY_SLOTS as u64 * GIB;
const PCI_WINDOW_MIB: u64 = 32 * GIB;
/// The address widths in bits of real CPUs, which firmware expects, each with its usable address space. 40
/// bits give less than 1024 GiB, because AMD reserves the last 12 GiB below 1 TiB.
const COMMON_WIDTHS: [(u32, u64); 3] = [(36, 64 * GIB), (39, 512 * GIB), (40, 1012 * GIB)];

/// Returns the address space that a guest needs if it has no hot-plug area.
fn needed_without_hotplug(memory_mib: u64) -> u64 {
    let high_memory_mib = if memory_mib < SPLIT_THRESHOLD_MIB {
        0
    } else {
        memory_mib - 2 * GIB
    };
    4 * GIB + high_memory_mib.next_multiple_of(GIB) + PCI_WINDOW_MIB
}

/// Lowers the guest's memory hot-plug limit to what fits into `bits` address bits. Fails if even its boot
/// memory does not fit.
pub(super) fn fit(spec: &mut MachineSpec, bits: u32) -> Result<(), HypervisorError> {
    let available_mib = 2_u64.saturating_pow(bits) >> 20;
    let Some(spare_mib) = available_mib.checked_sub(needed_without_hotplug(spec.memory_mib)) else {
        return Err(HypervisorError::Unsupported {
            hypervisor: "this node",
            operation: format!(
                "give a guest {} MiB of memory, because its CPU has only {bits} address bits; use less memory or another node",
                spec.memory_mib
            ),
        });
    };
    let max_memory_mib = spec.memory_mib + spare_mib.saturating_sub(SLOT_PADDING_MIB);
    spec.hotplug.max_memory_mib = spec.hotplug.max_memory_mib.min(max_memory_mib);
    Ok(())
}

/// Returns the smallest common address width that holds the guest, if there is one.
pub(super) fn fewest_bits(spec: &MachineSpec) -> Option<u32> {
    let growth_mib = spec.hotplug.max_memory_mib.saturating_sub(spec.memory_mib);
    let hotplug_area_mib = if growth_mib == 0 {
        0
    } else {
        growth_mib + SLOT_PADDING_MIB
    };
    let needed_mib = needed_without_hotplug(spec.memory_mib) + hotplug_area_mib;
    let width = COMMON_WIDTHS
        .into_iter()
        .find(|(_, usable)| needed_mib <= *usable);
    width.map(|(bits, _)| bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hotplug_limit_is_lowered_to_fit_the_address_bits() {
        // `max_gib` is the requested hot-plug limit. `expected` is `None` if `fit` fails. Otherwise it is the
        // limit in GiB after `fit`, and the result of `fewest_bits`.
        for (bits, memory_gib, max_gib, expected) in [
            (36, 1, 4, Some((4, Some(36)))),
            // Of 64 GiB, 4 + 32 are fixed and 16 are slot padding, so the guest can grow by 12.
            (36, 1, 64, Some((13, Some(36)))),
            (36, 4, 16, Some((14, Some(36)))),
            (36, 30, 120, Some((30, Some(36)))), // no room to grow
            (36, 31, 0, None),                   // even the boot memory does not fit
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
            let actual = match fit(&mut spec, bits) {
                Ok(()) => Some((spec.hotplug.max_memory_mib / GIB, fewest_bits(&spec))),
                Err(_) => None,
            };
            assert_eq!(actual, expected, "{bits} bits, {memory_gib} to {max_gib} GiB");
        }
    }
}
