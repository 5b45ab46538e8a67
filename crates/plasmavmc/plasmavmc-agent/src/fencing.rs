//! Decides whether a highly available guest may start on this node.
//!
//! The node's guard (its fencing agent) must hold its lease, and the control plane must have assigned the
//! guest after the guard acquired that lease. An older assignment may be stale: while the lease was lost, the
//! guest may have failed over to another node, and starting it here too would run it twice.

use std::path::Path;

use nix::time::{ClockId, clock_gettime};
use plasmavmc_client::guard::{GuardState, read_state};
use plasmavmc_hypervisor::host_boot_id;

/// Why fencing prevents a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FencingError {
    #[error("this node has no guard (`guard_dir`), which highly available VMs require")]
    NoGuard,
    #[error("the node's guard does not hold its lease, so the guest may be running elsewhere")]
    NoLease,
    #[error("the node's lease was lost; waiting for the control plane to assign the guest again")]
    NotAssignedSince,
}

/// Returns the milliseconds since boot, including time spent suspended. The guard uses the same clock.
/// Returns `u64::MAX` on failure, which makes every lease look expired.
pub(crate) fn boot_ms() -> u64 {
    let Ok(now) = clock_gettime(ClockId::CLOCK_BOOTTIME) else {
        return u64::MAX;
    };
    let seconds = u64::try_from(now.tv_sec()).unwrap_or(0);
    let nanoseconds = u64::try_from(now.tv_nsec()).unwrap_or(0);
    seconds * 1000 + nanoseconds / 1_000_000
}

/// Checks the guard's state file. `assigned_ms` is when the control plane last assigned the guest, on the
/// clock of [`boot_ms`].
pub(crate) fn check_start(guard_dir: Option<&Path>, assigned_ms: Option<u64>) -> Result<(), FencingError> {
    let guard_dir = guard_dir.ok_or(FencingError::NoGuard)?;
    let state = read_state(guard_dir).ok_or(FencingError::NoLease)?;
    check_guard_state(&state, &host_boot_id(), boot_ms(), assigned_ms)
}

fn check_guard_state(
    state: &GuardState,
    boot_id: &str,
    now_ms: u64,
    assigned_ms: Option<u64>,
) -> Result<(), FencingError> {
    // The times in the state count from boot, so a state from an earlier boot is meaningless.
    let holds_lease = state.boot_id == boot_id && state.start_until_ms.is_some_and(|until| now_ms < until);
    if !holds_lease {
        return Err(FencingError::NoLease);
    }
    match (state.held_since_ms, assigned_ms) {
        (Some(since), Some(assigned)) if assigned >= since => Ok(()),
        _ => Err(FencingError::NotAssignedSince),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_requires_held_lease_and_newer_assignment() {
        // In the boot `b`, the guard has held its lease since 1000 ms, and allows starts until 5000 ms.
        let state = GuardState {
            boot_id: "b".to_owned(),
            start_until_ms: Some(5000),
            held_since_ms: Some(1000),
            ..GuardState::default()
        };
        assert_eq!(check_guard_state(&state, "b", 4999, Some(1000)), Ok(()));
        // The deadline has passed, or the state is from another boot.
        assert_eq!(
            check_guard_state(&state, "b", 5000, Some(1000)),
            Err(FencingError::NoLease)
        );
        assert_eq!(
            check_guard_state(&state, "a", 4999, Some(1000)),
            Err(FencingError::NoLease)
        );
        // The guest was assigned before the lease was acquired, or not at all.
        assert_eq!(
            check_guard_state(&state, "b", 4999, Some(999)),
            Err(FencingError::NotAssignedSince)
        );
        assert_eq!(
            check_guard_state(&state, "b", 4999, None),
            Err(FencingError::NotAssignedSince)
        );
        // The node has no guard, or the guard has not written its state.
        assert_eq!(check_start(None, Some(1)), Err(FencingError::NoGuard));
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check_start(Some(dir.path()), Some(1)), Err(FencingError::NoLease));
    }
}
