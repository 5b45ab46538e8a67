//! The scheduler's settings, and how much they allow VMs to claim on a node.

use super::node::Cell;
use crate::Resources;

/// Whether VMs are spread over nodes or packed onto few.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Weigher {
    /// Prefer the emptiest node.
    #[default]
    Spread,
    /// Prefer the fullest node that still has capacity.
    Pack,
}

/// The overcommit ratios, reserves and strategy that placement uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The vCPUs that may be claimed, as a percentage of the node's CPUs. 100 means no overcommit.
    pub vcpu_percent: u32,
    /// The memory that may be claimed, as a percentage of the node's memory.
    pub memory_percent: u32,
    /// The disk space that may be claimed, as a percentage of the node's disk.
    pub disk_percent: u32,
    /// Resources that are kept free on each node. They are subtracted before the overcommit is applied.
    pub reserve: Resources,
    pub weigher: Weigher,
}

impl Default for Policy {
    /// Overcommits CPUs fourfold, does not overcommit memory or disk, and reserves nothing beyond what agents
    /// reserve.
    fn default() -> Self {
        Self {
            vcpu_percent: 400,
            memory_percent: 100,
            disk_percent: 100,
            reserve: Resources::default(),
            weigher: Weigher::Spread,
        }
    }
}

impl Policy {
    /// Returns the total that may be claimed on a node with this capacity.
    #[must_use]
    pub fn allocatable(&self, capacity: Resources) -> Resources {
        self.apply_overcommit(capacity.saturating_sub(self.reserve))
    }

    /// Returns the total that may be claimed in one NUMA cell. The reserve applies to the node, not to each
    /// cell.
    pub(crate) fn cell_allocatable(&self, cell: Cell) -> Resources {
        self.apply_overcommit(Resources {
            vcpus: cell.vcpus,
            memory_bytes: cell.memory_bytes,
            disk_bytes: 0,
        })
    }

    fn apply_overcommit(&self, base: Resources) -> Resources {
        let scale = |amount: u64, percent: u32| {
            let scaled = u128::from(amount) * u128::from(percent) / 100;
            u64::try_from(scaled).unwrap_or(u64::MAX)
        };
        Resources {
            vcpus: u32::try_from(scale(base.vcpus.into(), self.vcpu_percent)).unwrap_or(u32::MAX),
            memory_bytes: scale(base.memory_bytes, self.memory_percent),
            disk_bytes: scale(base.disk_bytes, self.disk_percent),
        }
    }

    /// Returns the bytes that may be claimed in a storage pool of this size.
    #[must_use]
    pub fn pool_allocatable(&self, disk_bytes: u64) -> u64 {
        self.allocatable(Resources {
            disk_bytes,
            ..Resources::default()
        })
        .disk_bytes
    }
}
