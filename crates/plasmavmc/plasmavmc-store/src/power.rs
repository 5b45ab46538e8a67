//! Changes of what is wanted of a VM.

use plasmavmc_core::Desired;

use crate::records::{AssignRecord, ImageRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::{Store, StoreError, Stored};

pub const FAIL_POINTS: [&str; 2] = ["change.decided", "change.written"];

/// The desired state after a change.
#[derive(Clone, Copy, Debug)]
pub struct DesiredState<'a> {
    pub desired: Desired,
    pub forced: bool,
    pub stop_timeout_s: u32,
    pub paused: bool,
    /// Resets asked for beside those of before.
    pub resets: u64,
    /// It is about the VM's power: a guest that has switched itself off is started again if it should run.
    pub power: bool,
    /// It is started anew from this.
    pub boot: Option<BootFrom<'a>>,
    /// For a deletion: the trash item that gets the VM.
    pub trash_item: Option<uuid::Uuid>,
}

#[derive(Clone, Copy, Debug)]
pub enum BootFrom<'a> {
    /// What it has booted from: a reboot.
    Same,
    OwnDisk,
    Rescue(&'a Stored<ImageRecord>),
}

impl Store {
    /// Writes what is wanted of a VM and its assignment in one transaction, if the VM is as it was read. False when
    /// it is not: read again.
    pub async fn change_desired(
        &self,
        vm: &Stored<VmRecord>,
        record: &VmRecord,
        write_set: WriteSet,
    ) -> Result<bool, StoreError> {
        self.commit_between(
            FAIL_POINTS,
            "changing a VM",
            crate::disks::rewriting(vm, record)?.and(write_set),
        )
        .await
    }
}

impl DesiredState<'_> {
    /// As it is wanted now; to be changed.
    pub const fn now(vm: &VmRecord) -> Self {
        Self {
            desired: vm.desired,
            forced: vm.forced,
            stop_timeout_s: vm.stop_timeout_s,
            paused: vm.paused,
            resets: 0,
            power: false,
            boot: None,
            trash_item: vm.disks.trash_item,
        }
    }

    /// Another state of its power, in which it is not paused.
    pub const fn power(vm: &VmRecord, desired: Desired, forced: bool) -> Self {
        Self {
            desired,
            forced,
            paused: false,
            power: true,
            ..Self::now(vm)
        }
    }

    /// The VM as it is wanted then.
    pub fn of(self, vm: &VmRecord) -> VmRecord {
        let generation = vm.generation + 1;
        let power_generation = match (self.power, vm.power_generation) {
            (true, _) => generation,
            (false, 0) => vm.generation,
            (false, known) => known,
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
                Some(BootFrom::OwnDisk) => None,
                Some(BootFrom::Rescue(image)) => Some((&image.value).into()),
            },
            boot_generation: self.boot.map_or(vm.boot_generation, |_| generation),
            disks: crate::disks::DiskState {
                trash_item: self.trash_item,
                ..vm.disks.clone()
            },
            ..vm.clone()
        }
    }
}

/// A fresh assignment of a VM as it is wanted now.
pub fn assignment_of(vm: &VmRecord) -> AssignRecord {
    AssignRecord {
        version: VERSION,
        project_id: vm.project_id,
        epoch: vm.placed.epoch,
        generation: vm.generation,
        nudges: 0,
        nudged_at_ms: 0,
    }
}
