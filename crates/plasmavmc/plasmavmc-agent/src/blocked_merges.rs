//! The merges of snapshot layers that this node cannot carry out, for the health report.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use plasmavmc_hypervisor::MachineId;

/// The reason why each merge is blocked, by VM and then by disk directory.
#[derive(Debug, Default)]
pub(crate) struct BlockedMerges(Mutex<BTreeMap<MachineId, BTreeMap<PathBuf, String>>>);

impl BlockedMerges {
    pub(crate) fn insert(&self, vm: &MachineId, disk: &Path, cause: String) {
        let mut vms = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        vms.entry(vm.clone()).or_default().insert(disk.to_owned(), cause);
    }

    /// Removes the VM's entries, except those for `disks`.
    pub(crate) fn retain(&self, vm: &MachineId, disks: &[PathBuf]) {
        let mut vms = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if disks.is_empty() {
            vms.remove(vm);
        } else if let Some(causes) = vms.get_mut(vm) {
            causes.retain(|disk, _| disks.contains(disk));
        }
    }

    pub(crate) fn causes(&self) -> Vec<String> {
        let vms = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        vms.values().flat_map(BTreeMap::values).cloned().collect()
    }
}
