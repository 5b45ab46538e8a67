//! The accelerator and the CPU model.

use super::Launch;
use crate::AcceleratorKind;
use crate::kvm::host::cpu_model;

/// Translation cache under TCG in MiB. The default (a part of the memory) costs hundreds of MiB per guest.
const TCG_CACHE_MIB: u32 = 128;

pub(super) fn add(launch: &mut Launch<'_>) {
    match launch.accelerator {
        AcceleratorKind::Kvm => launch.add(&["-accel", "kvm"]),
        // QEMU aborts if the thread of a hot-plugged vCPU finds no free region in the translation cache.
        AcceleratorKind::Tcg if launch.spec.hotplug.max_vcpus > launch.spec.vcpus => {
            launch.add(&["-accel", &format!("tcg,tb-size={TCG_CACHE_MIB},thread=single")]);
        }
        AcceleratorKind::Tcg => launch.add(&["-accel", &format!("tcg,tb-size={TCG_CACHE_MIB}")]),
    }
    let cpu = cpu_model::option(launch.profile.guest.cpu_model.as_deref(), launch.accelerator);
    launch.add(&["-cpu", &cpu]);
}
