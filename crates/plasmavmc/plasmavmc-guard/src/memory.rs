//! Protects the guard from swapping and from the OOM killer. A host that runs out of memory must still be
//! able to stop its guests.

use nix::libc::{MCL_CURRENT, MCL_FUTURE, MCL_ONFAULT, mlockall};
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};

/// The `oom_score_adj` value that exempts a process from the OOM killer.
const OOM_SCORE: &str = "-1000";

/// Locks the guard's memory if the process is permitted to, and returns the outcome as text for the status.
pub(crate) fn lock() -> &'static str {
    // This needs privileges. Without them, the default score stays in place.
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    // Lock only if there is no limit. Otherwise a later allocation beyond the limit would fail, which is
    // worse than a page being swapped out.
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY);
    let unlimited = getrlimit(Resource::RLIMIT_MEMLOCK).is_ok_and(|(soft, _)| soft == RLIM_INFINITY);
    if unlimited && lock_resident_pages() {
        "locked"
    } else {
        "not locked (needs CAP_IPC_LOCK or no limit of locked memory)"
    }
}

/// Locks pages as they are faulted in, because the guard uses only a small part of the large binary.
#[expect(
    unsafe_code,
    reason = "the system call has no safe form without another feature of nix"
)]
fn lock_resident_pages() -> bool {
    // SAFETY: `mlockall` takes no pointers and does not modify memory; it only prevents swapping.
    unsafe { mlockall(MCL_CURRENT | MCL_FUTURE | MCL_ONFAULT) == 0 }
}
