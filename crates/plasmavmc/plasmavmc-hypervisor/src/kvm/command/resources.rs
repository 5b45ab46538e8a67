//! The number of vCPUs and the amount of memory, with room for hot-plugging more.

use super::{Board, Launch};
use crate::kvm::resize::MEMORY_SLOTS;

pub(super) fn add(launch: &mut Launch<'_>) {
    let (spec, hotplug) = (launch.spec, matches!(launch.board, Board::Q35(_)));
    let (mut cpus, mut memory) = (spec.vcpus.to_string(), format!("{}M", spec.memory_mib));
    let (max_vcpus, max_memory_mib) = (spec.hotplug.max_vcpus, spec.hotplug.max_memory_mib);
    if hotplug && max_vcpus > spec.vcpus {
        // One socket, because some guests are licensed by the socket.
        cpus += &format!(",maxcpus={max_vcpus},sockets=1,cores={max_vcpus},threads=1");
    }
    if hotplug && max_memory_mib > spec.memory_mib {
        memory += &format!(",slots={MEMORY_SLOTS},maxmem={max_memory_mib}M");
    }
    launch.add(&["-smp", &cpus, "-m", &memory]);
}
