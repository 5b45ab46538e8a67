//! The names under which a host reports its features, and the QEMU version that some of them depend on.

pub(crate) const QEMU: &str = "qemu";
pub(crate) const KVM: &str = "kvm";
pub(crate) const CONFINEMENT: &str = "confinement";
pub(crate) const CGROUP: &str = "cgroup";
pub(crate) const VHOST_NET: &str = "vhost-net";
pub(crate) const MULTIQUEUE: &str = "multiqueue";
pub(crate) const IOTHREAD: &str = "iothread";
pub(crate) const DIRECT_IO: &str = "direct-io";
pub(crate) const BALLOON: &str = "balloon";
pub(crate) const WATCHDOG: &str = "watchdog";
pub(crate) const PVPANIC: &str = "pvpanic";
pub(crate) const HYPER_V: &str = "hyper-v";
/// Reported only by a host whose operator has set CPUs aside.
pub(crate) const PINNED_CPUS: &str = "pinned-cpus";
/// The features that [`crate::kvm::Settings::disable`] accepts.
pub(crate) const OPTIONAL_FEATURES: [&str; 9] = [
    CGROUP, VHOST_NET, MULTIQUEUE, IOTHREAD, DIRECT_IO, BALLOON, WATCHDOG, PVPANIC, HYPER_V,
];

pub(crate) fn is_qemu_9_or_later(version: &str) -> bool {
    let major = version.split('.').next().unwrap_or_default();
    major.parse::<u32>().is_ok_and(|major| major >= 9)
}
