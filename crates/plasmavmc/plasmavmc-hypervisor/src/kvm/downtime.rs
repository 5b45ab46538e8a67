//! The downtime limit of a live migration, which rises while the copy of the memory does not converge.

/// QEMU pauses the guest once the remaining state can be sent within the *downtime limit*. It starts at this.
pub(super) const FIRST_DOWNTIME_LIMIT_MS: u64 = 300;
/// The limit doubles after this many passes over the guest's memory, at most [`MAX_DOWNTIME_DOUBLINGS`] times.
const PASSES_PER_DOWNTIME_DOUBLING: u64 = 8;
const MAX_DOWNTIME_DOUBLINGS: u64 = 4;

/// The downtime limit that QEMU has been given for the current migration.
#[derive(Debug, Default)]
pub(super) struct DowntimeLimit {
    doublings: u64,
}

impl DowntimeLimit {
    /// Returns the new limit in milliseconds, if one is due after this many passes over the memory.
    pub(super) fn raise(&mut self, passes: u64) -> Option<u64> {
        let doublings = (passes / PASSES_PER_DOWNTIME_DOUBLING).min(MAX_DOWNTIME_DOUBLINGS);
        if doublings <= self.doublings {
            return None;
        }
        self.doublings = doublings;
        Some(FIRST_DOWNTIME_LIMIT_MS << doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_downtime_limit_rises_with_the_passes_up_to_a_bound() {
        let mut limit = DowntimeLimit::default();
        // Each limit is set once, however often QEMU is polled.
        let changes = [0, 7, 8, 8, 15, 16, 32, u64::MAX].map(|passes| limit.raise(passes));
        assert_eq!(
            changes,
            [None, None, Some(600), None, None, Some(1200), Some(4800), None]
        );
    }
}
