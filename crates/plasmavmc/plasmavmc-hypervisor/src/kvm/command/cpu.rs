//! The accelerator and the CPU model.

use super::builder::Launch;
use crate::AcceleratorKind;
use crate::kvm::host::cpu_model;

/// Size of TCG's translation cache. QEMU's default is a fraction of memory and costs hundreds of MiB per
/// guest.
const TCG_CACHE_MIB: u32 = 128;

pub(super) fn add(launch: &mut Launch<'_>) {
    match launch.accelerator {
        AcceleratorKind::Kvm => launch.add(&["-accel", "kvm"]),
        // With a thread for each vCPU, QEMU 7.2 hangs a guest that patches its own code, as Linux does, and can abort
        // when a vCPU is hot-plugged.
        AcceleratorKind::Tcg => {
            launch.add(&["-accel", &format!("tcg,tb-size={TCG_CACHE_MIB},thread=single")]);
        }
    }
    let mut cpu = cpu_model::option(launch.profile.guest.cpu_model.as_deref(), launch.accelerator);
    if let Some(bits) = launch.profile.guest.address_bits {
        // Unlike `phys-bits`, this is valid for 32-bit models too.
        cpu += &format!(",host-phys-bits=on,host-phys-bits-limit={bits}");
    }
    launch.add(&["-cpu", &cpu]);
}
