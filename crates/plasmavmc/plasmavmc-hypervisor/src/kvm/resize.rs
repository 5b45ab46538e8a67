//! Growing a running guest: vCPUs, memory modules and the root disk.
//!
//! QEMU is the only record of what was added, so every step can be repeated after a crash. The target of a
//! live migration starts with the source's original size and adds the same devices before the guest arrives.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::address_space::MEMORY_SLOTS;
use super::machine::KvmMachine;
use crate::{DiskId, HotplugLimits, HypervisorError, MachineSize, MachineSpec};

/// Linux adds memory in blocks of this size, and ignores a module that does not fill them.
const MEMORY_BLOCK_MIB: u64 = 128;
const SECTOR_BYTES: u64 = 512;
/// Selects the VM's root disk in calls that otherwise take a volume.
const ROOT_DISK: Option<&DiskId> = None;

/// A guest's size at boot and the resources that were hot-plugged since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Topology {
    boot_vcpus: u32,
    boot_memory_mib: u64,
    limits: HotplugLimits,
    vcpus: u32,
    /// The sizes of the added memory modules, by slot.
    modules_mib: Vec<u64>,
    /// The size of the root disk; 0 if the guest boots from a volume.
    disk_bytes: u64,
}

impl Topology {
    pub(super) fn size(&self) -> MachineSize {
        MachineSize {
            vcpus: self.vcpus,
            memory_mib: self.boot_memory_mib + self.modules_mib.iter().sum::<u64>(),
            disk_bytes: self.disk_bytes,
        }
    }

    /// Sets `spec` to the vCPUs, memory and limits that the machine booted with, and to the root disk's
    /// current size.
    pub(super) fn apply_to(&self, spec: &mut MachineSpec) {
        spec.vcpus = self.boot_vcpus;
        spec.memory_mib = self.boot_memory_mib;
        spec.hotplug = self.limits;
        if spec.boot_volume.is_none() {
            spec.disk.size_bytes = self.disk_bytes;
        }
    }

    /// Returns the size of the module that would bring the memory to `memory_mib`, or `None` if no such
    /// module can be added.
    fn module_for(&self, memory_mib: u64) -> Option<u64> {
        let extra_mib = memory_mib.saturating_sub(self.size().memory_mib);
        let fits = memory_mib <= self.limits.max_memory_mib && self.modules_mib.len() < MEMORY_SLOTS;
        let is_whole_blocks = extra_mib > 0 && extra_mib.is_multiple_of(MEMORY_BLOCK_MIB);
        if !fits || !is_whole_blocks {
            return None;
        }
        Some(extra_mib)
    }
}

impl KvmMachine {
    pub(super) async fn topology(&mut self) -> Result<Topology, HypervisorError> {
        let cpus = self.qmp_command("query-cpus-fast", json!({})).await?;
        let modules = self.qmp_command("query-memory-devices", json!({})).await?;
        let mut modules: Vec<&Value> = items(&modules).map(|module| &module["data"]).collect();
        modules.sort_by_key(|module| module["slot"].as_u64());
        let root_node = self.active_node(ROOT_DISK).await?;
        let disk_bytes = match root_node {
            Some(node) if self.has_root_overlay() => node["image"]["virtual-size"].as_u64().unwrap_or(0),
            _ => 0,
        };
        let spec = self.spec();
        Ok(Topology {
            boot_vcpus: spec.vcpus,
            boot_memory_mib: spec.memory_mib,
            limits: spec.hotplug,
            vcpus: u32::try_from(items(&cpus).count()).unwrap_or(u32::MAX),
            modules_mib: modules
                .iter()
                .map(|module| module["size"].as_u64().unwrap_or(0) >> 20)
                .collect(),
            disk_bytes,
        })
    }

    /// Grows the guest to the requested size, as far as the limits allow. A failure to add one resource does
    /// not prevent the others; the first such failure is returned at the end.
    pub(super) async fn grow_to(&mut self, desired: MachineSize) -> Result<(), HypervisorError> {
        let current = self.topology().await?;
        let mut outcome = Ok(());
        if self.has_root_overlay() && desired.disk_bytes > current.disk_bytes {
            outcome = self.grow_root(desired.disk_bytes).await;
        }
        // A request above the limit adds no vCPU at all.
        let vcpus = if desired.vcpus <= current.limits.max_vcpus {
            desired.vcpus.max(current.vcpus)
        } else {
            current.vcpus
        };
        let module_mib = current.module_for(desired.memory_mib);
        if vcpus > current.vcpus || module_mib.is_some() {
            // Raise the cgroup's limits before the guest can use more.
            self.set_limits(vcpus, current.size().memory_mib + module_mib.unwrap_or(0))
                .await?;
        }
        if vcpus > current.vcpus {
            let added = self.add_vcpus(vcpus - current.vcpus).await;
            outcome = outcome.and(added);
        }
        if let Some(module_mib) = module_mib {
            let next_slot = current.modules_mib.len();
            let added = self.add_memory(next_slot, module_mib).await;
            outcome = outcome.and(added);
        }
        outcome
    }

    /// Gives a migration target the devices that were hot-plugged into the source.
    pub(super) async fn restore_topology(&mut self, source: &Topology) -> Result<(), HypervisorError> {
        self.set_limits(source.vcpus, source.size().memory_mib).await?;
        if source.vcpus > source.boot_vcpus {
            self.add_vcpus(source.vcpus - source.boot_vcpus).await?;
        }
        for (slot, size_mib) in source.modules_mib.iter().enumerate() {
            self.add_memory(slot, *size_mib).await?;
        }
        Ok(())
    }

    async fn grow_root(&mut self, size_bytes: u64) -> Result<(), HypervisorError> {
        // A job that merges the disk's snapshot files would block the resize.
        self.cancel_merges().await?;
        // Round up, because the requested size need not be a whole number of sectors.
        let size = size_bytes.next_multiple_of(SECTOR_BYTES);
        let node = self.active_name(ROOT_DISK).await?;
        let resize = json!({ "node-name": node, "size": size });
        self.qmp_command("block_resize", resize).await.map(drop)
    }

    async fn add_vcpus(&mut self, count: u32) -> Result<(), HypervisorError> {
        let sockets = self.qmp_command("query-hotpluggable-cpus", json!({})).await?;
        // Only a CPU that is plugged in has a `qom-path`.
        let mut free_sockets: Vec<&Value> = items(&sockets)
            .filter(|cpu| cpu.get("qom-path").is_none())
            .collect();
        free_sockets.sort_by_key(|cpu| cpu["props"]["core-id"].as_u64());
        for cpu in free_sockets.into_iter().take(count as usize) {
            let mut device = cpu["props"].clone();
            device["driver"] = cpu["type"].clone();
            device["id"] = format!("cpu{}", cpu["props"]["core-id"]).into();
            self.qmp_command("device_add", device).await?;
        }
        Ok(())
    }

    /// Hot-plugs a memory module. QEMU gives modules the lowest free addresses, so adding the same sizes in
    /// the same order on a migration target reproduces the same addresses.
    async fn add_memory(&mut self, slot: usize, size_mib: u64) -> Result<(), HypervisorError> {
        let backend = format!("mem{slot}");
        // The backend exists only if an earlier attempt was interrupted, so this normally fails.
        let _ = self.qmp_command("object-del", json!({ "id": backend })).await;
        let object = json!({ "qom-type": "memory-backend-ram", "id": backend, "size": size_mib << 20 });
        self.qmp_command("object-add", object).await?;
        let device =
            json!({ "driver": "pc-dimm", "id": format!("dimm{slot}"), "memdev": backend, "slot": slot });
        self.qmp_command("device_add", device).await.map(drop)
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_added_in_whole_blocks_within_the_limit_and_the_slots() {
        // The guest has 1128 MiB, and may grow to 8192 MiB.
        let mut topology = Topology {
            boot_vcpus: 1,
            boot_memory_mib: 1000,
            limits: HotplugLimits::new(1, 1000, None, Some(8192)),
            vcpus: 1,
            modules_mib: vec![128],
            disk_bytes: 0,
        };
        for (desired, module) in [
            (1384, Some(256)),
            (1128, None), // the current size
            (1000, None), // smaller
            (1200, None), // not a whole block more
            (9320, None), // above the limit
        ] {
            assert_eq!(topology.module_for(desired), module, "{desired}");
        }

        // With all slots in use, not even a single block can be added.
        topology.modules_mib = vec![128; MEMORY_SLOTS];
        let one_block_more = topology.size().memory_mib + MEMORY_BLOCK_MIB;
        assert_eq!(topology.module_for(one_block_more), None);
    }
}
