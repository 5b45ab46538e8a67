//! The number of vCPUs and the amount of memory.

use super::Launch;

pub(super) fn add(launch: &mut Launch<'_>) {
    let spec = launch.spec;
    launch.add(&["-smp", &spec.vcpus.to_string()]);
    launch.add(&["-m", &format!("{}M", spec.memory_mib)]);
}
