//! The scheduler's inputs: its view of a node, and the placement requirements of a VM.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hearth_types::Labels;

use super::policy::Policy;
use crate::alloc::cell_resources;
use crate::platform::{Host, Requirement};
use crate::{CellLimit, Hypervisor, NetworkMode, Resources, VmRequest};

/// One NUMA cell of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Cell {
    pub vcpus: u32,
    pub memory_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PoolState {
    Usable {
        size_bytes: u64,
        claimed_bytes: u64,
    },
    /// The pool is configured, but is not mounted or has failed. The text says why.
    Unusable(String),
}

/// A node as the scheduler sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    pub name: String,
    /// The agent's session is alive.
    pub alive: bool,
    /// The node is not cordoned, so new VMs may be placed on it.
    pub schedulable: bool,
    /// The resources available to guests, before reserves and overcommit.
    pub capacity: Resources,
    /// The sum of all claims on the node, which are the resources reserved for its VMs.
    pub claimed: Resources,
    /// The named storage pools.
    pub pools: BTreeMap<String, PoolState>,
    /// The node's NUMA cells. If empty, the whole node counts as one cell.
    pub cells: Vec<Cell>,
    /// The resources claimed by VMs that are bound to a cell, by cell number.
    pub claimed_in_cells: BTreeMap<u16, Resources>,
    pub labels: Labels,
    pub network_mode: NetworkMode,
    /// For example, `x86_64`. Empty if unknown.
    pub architecture: String,
    pub hypervisors: BTreeSet<Hypervisor>,
    /// The node's optional features, such as `kvm`.
    pub features: BTreeSet<String>,
    /// The SHA-256 digests of the images cached on the node.
    pub images: BTreeSet<String>,
    /// The capabilities of the node's QEMU and CPU. `None` if its agent does not report them.
    pub host: Option<Arc<Host>>,
}

/// How the members of a placement group are placed relative to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupRule {
    /// Anti-affinity: on different nodes.
    Apart,
    /// Affinity: on the same node.
    Together,
}

/// A placement group that the VM will join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The name to show in messages.
    pub name: String,
    pub rule: GroupRule,
    /// If set, the rule is a filter. Otherwise it only affects the score.
    pub strict: bool,
    /// The number of members on each node. Nodes without members have no entry.
    pub members: BTreeMap<String, u32>,
}

impl Group {
    pub(super) fn members_on(&self, node: &str) -> u32 {
        self.members.get(node).copied().unwrap_or(0)
    }
}

/// A VM's requirements and preferences for its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub resources: Resources,
    /// CPUs and memory must come from one NUMA cell.
    pub one_cell: bool,
    /// Labels that the node must have.
    pub node_selector: Labels,
    /// The network mode that the node must have. `None` accepts any.
    pub network_mode: Option<NetworkMode>,
    /// Hypervisor that the node must have.
    pub hypervisor: Hypervisor,
    /// The architecture that the node must have. `None` accepts any.
    pub architecture: Option<String>,
    /// Other features that the node must have.
    pub features: BTreeSet<String>,
    /// The node that the VM must run on because it has a local volume there. `None` accepts any.
    pub node: Option<String>,
    /// The bytes that the VM needs in each named storage pool.
    pub pools: BTreeMap<String, u64>,
    /// The SHA-256 digest of the VM's image. Nodes that have cached it are preferred.
    pub image: Option<String>,
    /// The placement groups that the VM will join.
    pub groups: Vec<Group>,
    /// What the node's QEMU and CPU must offer.
    pub platform: Requirement,
    /// The nodes that lack a passthrough device for the VM, each with the reason.
    pub excluded: BTreeMap<String, String>,
}

impl From<&VmRequest> for Placement {
    fn from(request: &VmRequest) -> Self {
        Self {
            resources: request.resources,
            one_cell: request.one_cell,
            node_selector: request.node_selector.clone(),
            network_mode: request.network_mode,
            hypervisor: request.hypervisor.clone(),
            architecture: request.architecture.clone(),
            node: None,
            pools: BTreeMap::new(),
            features: request.features.clone(),
            image: None,
            platform: Requirement::default(),
            excluded: BTreeMap::new(),
            groups: Vec::new(),
        }
    }
}

/// A node together with values that are computed once, when it is inserted into the cluster view.
#[derive(Clone, Debug)]
pub(super) struct NodeEntry {
    pub(super) node: NodeView,
    /// The total that may be claimed on the node.
    pub(super) allocatable: Resources,
    /// The part of `allocatable` that is not claimed.
    pub(super) free: Resources,
    /// The free bytes in each named storage pool.
    pub(super) pool_free_bytes: BTreeMap<String, u64>,
    cells: Vec<CellCapacity>,
    /// Mixed with the scheduler's random number to break ties between nodes.
    pub(super) name_hash: u64,
}

#[derive(Clone, Debug)]
struct CellCapacity {
    allocatable: Resources,
    free: Resources,
}

impl NodeEntry {
    pub(super) fn new(node: NodeView, policy: &Policy) -> Self {
        let allocatable = policy.allocatable(node.capacity);

        let whole_node = [Cell {
            vcpus: node.capacity.vcpus,
            memory_bytes: node.capacity.memory_bytes,
        }];
        let numa_cells: &[Cell] = if node.cells.is_empty() {
            &whole_node
        } else {
            &node.cells
        };
        let mut cells = Vec::new();
        for (number, cell) in (0_u16..).zip(numa_cells) {
            let cell_allocatable = policy.cell_allocatable(*cell);
            let claimed = node.claimed_in_cells.get(&number).copied().unwrap_or_default();
            cells.push(CellCapacity {
                allocatable: cell_allocatable,
                free: cell_allocatable.saturating_sub(claimed),
            });
        }

        let mut pool_free_bytes = BTreeMap::new();
        for (name, pool) in &node.pools {
            if let PoolState::Usable {
                size_bytes,
                claimed_bytes,
            } = pool
            {
                let free = policy
                    .pool_allocatable(*size_bytes)
                    .saturating_sub(*claimed_bytes);
                pool_free_bytes.insert(name.clone(), free);
            }
        }

        Self {
            allocatable,
            free: allocatable.saturating_sub(node.claimed),
            pool_free_bytes,
            cells,
            name_hash: fnv(node.name.as_bytes()),
            node,
        }
    }

    /// Chooses the NUMA cell with the least free memory that still fits the VM. Returns `None` if no cell
    /// fits, and also if the VM does not require one.
    pub(super) fn cell_for(&self, placement: &Placement) -> Option<CellLimit> {
        if !placement.one_cell {
            return None;
        }
        let need = cell_resources(placement.resources);
        (0_u16..)
            .zip(&self.cells)
            .filter(|(_, cell)| need.fits_in(cell.free))
            .min_by_key(|(number, cell)| (cell.free.memory_bytes, cell.free.vcpus, *number))
            .map(|(number, cell)| CellLimit {
                number,
                limit: cell.allocatable,
            })
    }
}

/// Computes the 64-bit FNV-1a hash.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
