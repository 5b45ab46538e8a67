//! Changes to a VM's desired power state and boot source.
//!
//! Each change increments the VM's *generation*, by which its node recognizes that there is something new to
//! apply.

use plasmavmc_core::Desired;

use crate::records::{DiskState, ImageRecord, VmRecord, vm_rewrite};
use crate::{Store, StoreError, Stored, WriteSet};

/// The fail points before and after the commit, at which tests can stop the server.
pub const FAIL_POINTS: [&str; 2] = ["change.decided", "change.written"];

/// The desired state after a change.
#[derive(Clone, Copy, Debug)]
pub struct DesiredState<'a> {
    pub desired: Desired,
    /// Whether a stop cuts the power.
    pub forced: bool,
    pub stop_timeout_s: u32,
    pub paused: bool,
    /// Number of resets to add to those already requested.
    pub resets: u64,
    /// Whether this is a power request. If so, a guest that has powered itself off is started again when it
    /// should be running.
    pub is_power_change: bool,
    /// If set, the VM is restarted from this boot source.
    pub boot: Option<BootFrom<'a>>,
    /// For a deletion: the trash item that the VM is moved into.
    pub trash_item: Option<uuid::Uuid>,
}

#[derive(Clone, Copy, Debug)]
pub enum BootFrom<'a> {
    /// The current boot source, as in a plain reboot.
    Same,
    RootDisk,
    Rescue(&'a Stored<ImageRecord>),
}

impl VmRecord {
    /// Returns a copy in the next generation, with the same desired state. A change that the node must apply
    /// starts from this copy.
    pub fn next_generation(&self) -> Self {
        DesiredState::current(self).apply_to(self)
    }

    /// Returns the generation of the last request to start or stop the VM.
    pub(crate) const fn last_power_generation(&self) -> u64 {
        match self.power_generation {
            // An older release wrote the record.
            0 => self.generation,
            generation => generation,
        }
    }
}

impl Store {
    /// Writes a VM's record and its assignment, which sends the record to the VM's node, in one transaction.
    /// Returns false if the VM changed since it was read; the caller must then read it again.
    pub async fn change_desired(
        &self,
        vm: &Stored<VmRecord>,
        record: &VmRecord,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        self.commit_with_fail_points(
            FAIL_POINTS,
            "changing a VM",
            vm_rewrite(vm, record)?.and(write_set),
        )
        .await
    }
}

impl DesiredState<'_> {
    /// Returns the VM's current desired state, as the base for a change.
    pub const fn current(vm: &VmRecord) -> Self {
        Self {
            desired: vm.desired,
            forced: vm.forced,
            stop_timeout_s: vm.stop_timeout_s,
            paused: vm.paused,
            resets: 0,
            is_power_change: false,
            boot: None,
            trash_item: vm.disks.trash_item,
        }
    }

    /// Returns a change to the power state `desired`, which also unpauses the VM.
    pub const fn power_change(vm: &VmRecord, desired: Desired, forced: bool) -> Self {
        Self {
            desired,
            forced,
            paused: false,
            is_power_change: true,
            ..Self::current(vm)
        }
    }

    /// Returns the VM's record with this state applied and its generation incremented.
    pub fn apply_to(self, vm: &VmRecord) -> VmRecord {
        let generation = vm.generation + 1;
        let power_generation = if self.is_power_change {
            generation
        } else {
            vm.last_power_generation()
        };
        VmRecord {
            desired: self.desired,
            forced: self.forced,
            stop_timeout_s: self.stop_timeout_s,
            paused: self.paused,
            resets: vm.resets + self.resets,
            generation,
            power_generation,
            rescue: match self.boot {
                None | Some(BootFrom::Same) => vm.rescue.clone(),
                Some(BootFrom::RootDisk) => None,
                Some(BootFrom::Rescue(image)) => Some((&image.value).into()),
            },
            boot_generation: if self.boot.is_some() {
                generation
            } else {
                vm.boot_generation
            },
            disks: DiskState {
                trash_item: self.trash_item,
                ..vm.disks.clone()
            },
            ..vm.clone()
        }
    }
}
