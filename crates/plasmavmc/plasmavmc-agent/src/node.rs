//! The resources that all VMs of this node share. The VMs' tasks are started by `supervisor`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_service::fail_points::FailPoints;
use hearth_service::tasks::{Tasks, chain};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::NodeStatus;
use plasmavmc_hypervisor::{ConsoleStream, HypervisorRegistry, MachineId};

use crate::capacity;
use crate::ceph::Ceph;
use crate::config::{AgentConfig, MEMORY_RESERVE_MIB};
use crate::fencing::{self, FencingError};
use crate::images::ImageCache;
use crate::journal::{Entry, Journal};
use crate::net::Network;
use crate::observations::Observations;
use crate::start_order::StartQueue;
use crate::vm_table::VmTable;
use crate::volumes::Volumes;

/// The name that selects the default hypervisor, QEMU, in the registry.
pub(crate) const DEFAULT_HYPERVISOR: &str = "";

/// Shared by the VM tasks, the control-plane session and the local control socket.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) config: AgentConfig,
    pub(crate) data_dir: PathBuf,
    pub(crate) registry: HypervisorRegistry,
    pub(crate) images: ImageCache,
    pub(crate) network: Network,
    pub(crate) observations: Observations,
    pub(crate) tasks: Tasks,
    pub(crate) fail_points: FailPoints,
    pub(crate) volumes: Volumes,
    pub(crate) storage: crate::storage::Storage,
    /// The listening socket for copies from other nodes.
    pub(crate) port: Arc<crate::copy::listener::Port>,
    pub(crate) vms: VmTable,
    pub(crate) start_queue: StartQueue,
    pub(crate) session: Arc<crate::session::SessionState>,
    pub(crate) blocked_merges: crate::blocked_merges::BlockedMerges,
    pub(crate) integrity: crate::integrity::ledger::Ledger,
    pub(crate) trash: crate::trash::Trash,
    /// A random ID of this agent process, by which the control plane can tell it from an earlier one.
    pub(crate) incarnation: String,
    /// The running guests, as seen through their guest agents.
    pub(crate) guests: crate::guest::Guests,
    /// The recorded resource usage of the node and its VMs.
    pub(crate) history: crate::usage::History,
    pub(crate) latest_usage: crate::usage::LatestSamples,
    /// The node's certificate.
    pub(crate) identity: Option<Identity>,
}

/// The components that are opened at startup.
#[derive(Debug)]
pub(crate) struct NodeComponents {
    pub(crate) config: AgentConfig,
    pub(crate) data_dir: PathBuf,
    pub(crate) registry: HypervisorRegistry,
    pub(crate) images: ImageCache,
    pub(crate) network: Network,
    pub(crate) journal: Journal,
    pub(crate) tasks: Tasks,
    pub(crate) fail_points: FailPoints,
    pub(crate) identity: Option<Identity>,
}

impl Node {
    pub(crate) fn new(components: NodeComponents, entries: Vec<(MachineId, Entry)>) -> Arc<Self> {
        let NodeComponents {
            config,
            data_dir,
            registry,
            images,
            network,
            journal,
            tasks,
            fail_points,
            identity,
        } = components;
        let mut volumes = Volumes::new(
            config.node.to_string(),
            &data_dir,
            config.shared_dir.clone(),
            fail_points.clone(),
        );
        volumes.pools = config
            .pools
            .iter()
            .map(|(name, path)| (name.to_string(), path.clone()))
            .collect();
        let ceph = config.ceph.clone();
        volumes.ceph = ceph.map(|ceph| Ceph::new(ceph, config.node.to_string(), &data_dir));
        let assigned = entries
            .iter()
            .filter_map(|(id, entry)| Some((id, entry.assignment.as_ref()?)));
        Arc::new(Self {
            start_queue: StartQueue::new(assigned, tokio::time::Instant::now()),
            session: Arc::default(),
            history: crate::usage::History::new(&data_dir),
            latest_usage: crate::usage::LatestSamples::default(),
            integrity: crate::integrity::ledger::Ledger::open(&data_dir),
            fail_points,
            volumes,
            identity,
            config,
            data_dir,
            registry,
            images,
            network,
            observations: Observations::new(),
            tasks,
            guests: crate::guest::Guests::default(),
            vms: VmTable::new(journal, entries),
            blocked_merges: Default::default(),
            trash: Default::default(),
            storage: Default::default(),
            port: Arc::default(),
            incarnation: uuid::Uuid::now_v7().to_string(),
        })
    }

    /// Fails if a highly available guest must not start now, because fencing could not stop it if this node
    /// were cut off from the cluster.
    pub(crate) fn check_fencing_allows_start(&self, id: &MachineId) -> Result<(), FencingError> {
        fencing::check_start(self.config.guard_dir.as_deref(), self.vms.assigned_ms(id))
    }

    /// Handles a VM that is no longer assigned. If it has been removed, its observation is dropped. Otherwise
    /// it is left untouched, because only an explicit deletion may destroy data.
    pub(crate) fn handle_unassigned(&self, id: &MachineId) {
        let is_gone = self.observations.remove_if_gone(id);
        if !is_gone {
            tracing::warn!(vm = %id, "the VM is no longer assigned to this node; leaving it untouched");
        }
    }

    /// Dropped packets of a guest, by reason.
    pub(crate) fn dropped_packets(&self, id: &MachineId) -> BTreeMap<&'static str, u64> {
        self.network.drops(&self.vms.port(id))
    }

    /// Describes what exists on this host without an assignment.
    pub(crate) fn orphans(&self) -> Vec<String> {
        let known: BTreeSet<MachineId> = self.vms.ids().into_iter().collect();
        let mut orphans = Vec::new();
        for hypervisor in self.registry.iter() {
            match hypervisor.inventory() {
                Ok(inventory) => {
                    let unassigned = inventory.machines.into_iter().filter(|id| !known.contains(id));
                    orphans.extend(unassigned.map(|id| format!("machine {id} has no assignment")));
                    orphans.extend(inventory.orphans);
                }
                Err(error) => tracing::warn!(error = %chain(&error), "cannot list the hypervisor's machines"),
            }
        }
        orphans
    }

    /// Opens a VNC connection to a guest.
    pub(crate) async fn open_vnc(&self, vm_id: &str) -> Result<Box<dyn ConsoleStream>, String> {
        let id = MachineId::try_from(vm_id.to_owned()).map_err(|e| e.to_string())?;
        let spec = self.vms.spec(&id).ok_or("this VM is not on this node")?;
        let hypervisor = self.registry.get(&spec.hypervisor).map_err(|e| chain(&e))?;
        hypervisor
            .screen(&id)
            .await
            .map_err(|e| format!("it has no VNC display: {e}"))
    }

    /// The node's capacity and capabilities.
    pub(crate) fn status(&self) -> NodeStatus {
        // A configured value of 0 means that the guests may use the whole host.
        let host_cpus = std::thread::available_parallelism().map_or(1, |n| n.get());
        let vcpus = match self.config.vcpus {
            0 => u32::try_from(host_cpus).unwrap_or(u32::MAX),
            configured => configured,
        };
        let memory_mib = match self.config.memory_mib {
            0 => capacity::memory_mib().saturating_sub(MEMORY_RESERVE_MIB),
            configured => configured,
        };
        // NUMA cells describe the whole host, so they are omitted if only part of it is available to guests.
        let cells = if self.config.vcpus == 0 && self.config.memory_mib == 0 {
            capacity::numa_cells(Path::new("/sys/devices/system/node"))
        } else {
            Vec::new()
        };
        let qemu = self.registry.get(DEFAULT_HYPERVISOR).ok();
        let accelerator = qemu.map(|qemu| qemu.accelerator());
        // The data directory's pool is listed first. Its size is reported as `disk_bytes`.
        let named_pools = self.volumes.pool_usage().into_iter().skip(1);
        let (usable_pools, failed_pools): (Vec<_>, Vec<_>) =
            named_pools.partition(|pool| pool.error.is_empty());
        let backends = self.registry.iter().map(|hypervisor| &**hypervisor);
        let offered =
            backends.filter(|hypervisor| crate::host::unavailable_reason(self, *hypervisor).is_none());
        NodeStatus {
            vcpus,
            memory_bytes: memory_mib << 20,
            disk_bytes: capacity::disk_bytes(&self.data_dir),
            network_mode: self.network.mode().to_owned(),
            accelerator: accelerator.map_or_else(String::new, |a| a.kind.as_str().to_owned()),
            accelerator_reason: accelerator.map_or_else(String::new, |a| a.reason.clone()),
            labels: self.config.labels.clone().into_iter().collect(),
            architecture: std::env::consts::ARCH.to_owned(),
            hypervisors: offered.map(|hypervisor| hypervisor.name().to_owned()).collect(),
            cells,
            images: self.images.cached_digests(),
            host: qemu.and_then(|qemu| crate::host::info(self, &**qemu)),
            pools: usable_pools
                .into_iter()
                .map(|pool| (pool.name, pool.total_bytes))
                .collect(),
            pool_errors: failed_pools
                .into_iter()
                .map(|pool| (pool.name, pool.error))
                .collect(),
            storage_classes: self.volumes.classes(),
            network: if self.network.has_firewall() {
                Some(self.network.host_status().borrow().clone())
            } else {
                None
            },
        }
    }
}
