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
        let more = to.saturating_sub(from);
        let relevant = Self {
            vcpus: self.vcpus.filter(|_| more.vcpus > 0),
            memory_bytes: self.memory_bytes.filter(|_| more.memory_bytes > 0),
            disk_bytes: self.disk_bytes.filter(|_| more.disk_bytes > 0),
            ..Self::default()
        };
        relevant.admit(used, more)?;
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
    /// Returns the name of a resource that a node or one of its NUMA cells lacks to change its claims from
    /// `before` to `after`, if there is one.
    #[must_use]
    pub fn shortage(
        &self,
        (capacity, cells): (Resources, &[Cell]),
        before: &Alloc,
        after: &Alloc,
    ) -> Option<&'static str> {
        let cells_before = before.in_cells();
        let in_cells = after.in_cells().into_iter().filter_map(|(number, claimed)| {
            let room = self.cell_room(*cells.get(usize::from(number))?);
            lacking(
                cells_before.get(&number).copied().unwrap_or_default(),
                claimed,
                room,
            )
        });
        lacking(before.total(), after.total(), self.room(capacity))
            .into_iter()
            .chain(in_cells)
            .next()
    }
}

/// Returns the name of the first resource that both grows and ends up above `limit`.
fn lacking(before: Resources, after: Resources, room: Resources) -> Option<&'static str> {
    let over = after.saturating_sub(room.each_max(before));
    [
        (over.vcpus > 0, "CPUs"),
        (over.memory_bytes > 0, "memory"),
        (over.disk_bytes > 0, "disk space"),
    ]
    .into_iter()
    .find_map(|(lacks, what)| lacks.then_some(what))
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
    fn only_growth_is_held_to_the_quota() {
        let quota = Quota {
            vms: Some(1),
            vcpus: Some(2),
            memory_bytes: Some(100),
            ..Quota::default()
        };
        let used = Usage::default().with(size(8, 50));
        let after = quota.admit_resize(used, size(8, 50), size(6, 100));
        assert_eq!(after, Ok(Usage::default().with(size(6, 100))));
        let over = quota.admit_resize(used, size(8, 50), size(6, 101));
        assert!(
            matches!(over, Err(OverQuota::Memory { asked: 51, .. })),
            "{over:?}"
        );
    }

    #[test]
    fn an_overfull_node_lacks_only_what_grows() {
        let room = size(4, 100);
        assert_eq!(lacking(size(8, 50), size(8, 100), room), None);
        assert_eq!(lacking(size(8, 50), size(9, 50), room), Some("CPUs"));
        assert_eq!(lacking(size(8, 50), size(2, 101), room), Some("memory"));
    }
}
