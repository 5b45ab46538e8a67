//! The accelerator and the CPU model.

use super::Launch;
use crate::AcceleratorKind;

/// Translation cache under TCG in MiB. The default (a part of the memory) costs hundreds of MiB per guest.
const TCG_CACHE_MIB: u32 = 128;
/// x86-64-v2 by name: what today's distributions are built for, without what makes TCG slow.
const TCG_CPU: &str = "qemu64,+cx16,+lahf_lm,+popcnt,+sse3,+ssse3,+sse4.1,+sse4.2,+rdrand";

pub(super) fn add(launch: &mut Launch<'_>) {
    match launch.accelerator {
        AcceleratorKind::Kvm => launch.add(&["-accel", "kvm", "-cpu", "host"]),
        AcceleratorKind::Tcg => {
            launch.add(&["-accel", &format!("tcg,tb-size={TCG_CACHE_MIB}"), "-cpu", TCG_CPU])
        }
    }
}
