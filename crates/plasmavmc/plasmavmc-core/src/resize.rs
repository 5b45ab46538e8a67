//! Quota and capacity checks for resizing a VM. Only resources that grow are checked, so a VM can still
//! shrink when its project or node is over a limit.

use crate::{Alloc, Cell, OverQuota, Policy, Quota, Resources, Usage};

impl Resources {
    /// Returns the maximum of each resource.
    #[must_use]
    pub fn each_max(self, other: Self) -> Self {
        self.saturating_add(other.saturating_sub(self))
    }
}

impl Quota {
    /// Returns the usage after a VM is resized, or the first limit that the growth would exceed.
    pub fn admit_resize(&self, used: Usage, from: Resources, to: Resources) -> Result<Usage, OverQuota> {
        let growth = to.saturating_sub(from);
        // Keep only the limits of the resources that grow, and check the growth as if it were another VM.
        let mut growth_quota = Self::default();
        if growth.vcpus > 0 {
            growth_quota.vcpus = self.vcpus;
        }
        if growth.memory_bytes > 0 {
            growth_quota.memory_bytes = self.memory_bytes;
        }
        if growth.disk_bytes > 0 {
            growth_quota.disk_bytes = self.disk_bytes;
        }
        growth_quota.admit(used, growth)?;
        Ok(used.resized(from, to))
    }
}

impl Usage {
    /// Returns the usage with one VM resized.
    #[must_use]
    pub const fn resized(self, from: Resources, to: Resources) -> Self {
        self.without(from).with(to)
    }
}

impl Policy {
    /// Checks whether a node can change the resources that its VMs claim from `before` to `after`. Returns
    /// the name of a resource that the node or one of its NUMA cells is short of, or `None` if the change
    /// fits.
    #[must_use]
    pub fn shortage(
        &self,
        capacity: Resources,
        cells: &[Cell],
        before: &Alloc,
        after: &Alloc,
    ) -> Option<&'static str> {
        if let Some(resource) = exceeded_resource(before.total(), after.total(), self.allocatable(capacity)) {
            return Some(resource);
        }
        let cells_before = before.in_cells();
        for (number, claimed_after) in after.in_cells() {
            let Some(cell) = cells.get(usize::from(number)) else {
                continue;
            };
            let claimed_before = cells_before.get(&number).copied().unwrap_or_default();
            let limit = self.cell_allocatable(*cell);
            if let Some(resource) = exceeded_resource(claimed_before, claimed_after, limit) {
                return Some(resource);
            }
        }
        None
    }
}

/// Returns the name of the first resource that both grows and ends up above `limit`.
fn exceeded_resource(before: Resources, after: Resources, limit: Resources) -> Option<&'static str> {
    // What was already claimed stays allowed, even if it is above the limit.
    let allowed = limit.each_max(before);
    let excess = after.saturating_sub(allowed);
    if excess.vcpus > 0 {
        Some("CPUs")
    } else if excess.memory_bytes > 0 {
        Some("memory")
    } else if excess.disk_bytes > 0 {
        Some("disk space")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn size(vcpus: u32, memory_bytes: u64) -> Resources {
        Resources {
            vcpus,
            memory_bytes,
            disk_bytes: 0,
        }
    }

    #[test]
    fn only_growth_is_checked_against_the_quota() {
        let quota = Quota {
            vms: Some(1),
            vcpus: Some(2),
            memory_bytes: Some(100),
            ..Quota::default()
        };
        // The project is already over its vCPU limit, but the VM's vCPUs shrink. Only its memory grows.
        let used = Usage::default().with(size(8, 50));
        let after = quota.admit_resize(used, size(8, 50), size(6, 100));
        assert_eq!(after, Ok(Usage::default().with(size(6, 100))));
        let over = quota.admit_resize(used, size(8, 50), size(6, 101));
        assert!(
            matches!(over, Err(OverQuota::Memory { requested: 51, .. })),
            "{over:?}"
        );
    }

    #[test]
    fn an_overcommitted_node_rejects_only_growing_resources() {
        let limit = size(4, 100);
        assert_eq!(exceeded_resource(size(8, 50), size(8, 100), limit), None);
        assert_eq!(exceeded_resource(size(8, 50), size(9, 50), limit), Some("CPUs"));
        assert_eq!(
            exceeded_resource(size(8, 50), size(2, 101), limit),
            Some("memory")
        );
    }
}
