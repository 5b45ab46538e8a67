//! The number of vCPUs and the amount of memory, with room for hot-plugging more.

use super::builder::{Board, Launch};
use crate::kvm::address_space::MEMORY_SLOTS;

/// The smallest increment of QEMU's memory size. Under TCG, QEMU before 9.0 can miss writes during a live
/// migration if the size is a multiple of 256 KiB, so this is added. See `needs_padding` in `profile`.
const PADDING_KIB: u64 = 8;

pub(super) fn add(launch: &mut Launch<'_>) {
    let spec = launch.spec;
    let can_hotplug = matches!(launch.board, Board::Pc(_));
    let is_padded = launch.profile.guest.padded_memory;
    let format_size = |mib: u64| {
        if is_padded {
            format!("{}K", (mib << 10) + PADDING_KIB)
        } else {
            format!("{mib}M")
        }
    };
    let mut cpus = spec.vcpus.to_string();
    let mut memory = format_size(spec.memory_mib);
    let max_vcpus = spec.hotplug.max_vcpus;
    let max_memory_mib = spec.hotplug.max_memory_mib;
    if can_hotplug && max_vcpus > spec.vcpus {
        // One socket, because some guests are licensed by the socket.
        cpus += &format!(",maxcpus={max_vcpus},sockets=1,cores={max_vcpus},threads=1");
    }
    if can_hotplug && max_memory_mib > spec.memory_mib {
        // The space for hot-plugged DIMMs is the maximum minus the initial size, so the maximum is padded
        // too.
        memory += &format!(",slots={MEMORY_SLOTS},maxmem={}", format_size(max_memory_mib));
    }
    launch.add(&["-smp", &cpus, "-m", &memory]);
    if let Some(page_bytes) = spec.hardware.huge_page_bytes {
        let backend = format!(
            "memory-backend-memfd,id=pc.ram,size={}M,hugetlb=on,hugetlbsize={page_bytes}",
            spec.memory_mib
        );
        launch.add(&["-object", &backend, "-machine", "memory-backend=pc.ram"]);
    }
}
