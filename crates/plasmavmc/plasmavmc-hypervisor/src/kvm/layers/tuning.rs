//! The settings of layers that the previous release cannot handle: subclusters and large caches.
//!
//! Without subclusters, a guest's first write of 4 KiB to a cluster copies the whole 64 KiB from the backing
//! file. With them, it writes only the 4 KiB.

use std::sync::atomic::{AtomicBool, Ordering};

/// The cluster size of a layer with subclusters. A cluster has 32, so each has the size of a guest's page.
pub(super) const CLUSTER_BYTES: u64 = 128 << 10;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Makes this process use subclusters and large caches from now on. Call this only once the cluster cannot roll
/// back: the previous release cannot plan a merge of such layers, and allows a guest less memory for caches.
pub fn enable_tuning() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub(super) fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// Returns the options for `qemu-img create` of a layer that has a backing file.
pub(in crate::kvm) fn overlay_options() -> &'static [&'static str] {
    if is_enabled() {
        &["-o", "extended_l2=on,cluster_size=128k"]
    } else {
        &[]
    }
}
