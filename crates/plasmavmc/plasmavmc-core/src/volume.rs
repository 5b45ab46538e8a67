//! The state machine of a volume, a disk that outlives the VMs it is attached to.
//!
//! ```text
//!   create ──> reconciling ──file ready──> unheld ──attach──> attached ──detach──> detaching
//!               │      ^                    │ ^ ^              │    ^               │     │
//!               │      └───resize, delete───┘ │ └───VM gone────┘    └─guest refuses─┘     │
//!               v                             └────────────node has closed it─────────────┘
//!   file deleted: the record is released
//! ```
//!
//! A volume has at most one [`Holder`], and only the holder may open its file. Each new holder raises the
//! epoch, which is the file's fencing token: a node that opens the file records its epoch beside it, and a
//! later attempt with a lower epoch is refused ([`crate::fence::may_open`]). A holder is removed only after
//! its node has reported that the file is closed, or has been fenced.
//!
//! The *reconciler* is a node that holds a volume without a VM in order to create, resize or delete its file.
//! Stored records call it `Keeper`, and call a detaching volume `leaving`.

use std::str::FromStr;

use hearth_text::format::exact_size;
use hearth_types::VmId;
use serde::{Deserialize, Serialize};

use crate::explain::{Explain, Explanation};

/// Maximum number of data volumes attached to one VM. A boot volume does not count.
pub const MAX_VOLUMES_OF_VM: usize = 24;
/// The limit under `microvm` and `firecracker`, and before the upgrade to this release is finalized.
pub const BASIC_VOLUMES_OF_VM: usize = 8;
pub const MIN_VOLUME_BYTES: u64 = 1 << 20;
/// The maximum size of a root disk or a volume, 16 TiB.
pub const MAX_DISK_BYTES: u64 = 16 << 40;
/// Volume sizes are multiples of this.
const SIZE_GRANULARITY_BYTES: u64 = 1 << 20;

/// Where a volume is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageClass {
    /// In a directory on one node.
    Local,
    /// In a directory that every node can access.
    Shared,
    /// In a Ceph pool that every node can access.
    Rbd,
}

impl StorageClass {
    /// Returns the name used in the API and CLI.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Shared => "shared",
            Self::Rbd => "rbd",
        }
    }

    /// Returns whether every node can open volumes of this class.
    #[must_use]
    pub const fn is_shared(self) -> bool {
        !matches!(self, Self::Local)
    }
}

impl FromStr for StorageClass {
    type Err = VolumeRequestError;

    fn from_str(text: &str) -> Result<Self, VolumeRequestError> {
        match text {
            "local" => Ok(Self::Local),
            "shared" => Ok(Self::Shared),
            "rbd" => Ok(Self::Rbd),
            other => Err(VolumeRequestError::Class(other.to_owned())),
        }
    }
}

/// The only party that may open a volume's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// The file is not in use.
    Nobody,
    /// The reconciler: a node that creates, resizes or deletes the file while no VM has the volume.
    Keeper { node: String },
    /// The VM that the volume is attached to.
    Vm {
        vm: VmId,
        /// The node that the VM is placed on.
        node: String,
        /// A detach was requested and has not completed.
        leaving: bool,
        /// The node has reported that the guest has the volume, or will have it at its next start.
        plugged: bool,
    },
}

impl Holder {
    /// Returns the holder of a volume that is attached to `vm`, and that the guest does not have yet.
    fn newly_attached(vm: VmId, node: &str) -> Self {
        let plugged = false;
        Self::attached(vm, node, plugged)
    }

    /// Returns the holder of a volume that is attached to `vm` and is not being detached.
    fn attached(vm: VmId, node: &str, plugged: bool) -> Self {
        Self::Vm {
            vm,
            node: node.to_owned(),
            leaving: false,
            plugged,
        }
    }
}

/// The desired and observed state of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub class: StorageClass,
    /// The node that stores a local volume.
    pub node: Option<String>,
    /// The named pool that stores a local volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The epoch that was last reserved for a copy of the file, such as the destination of a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_epoch: Option<u64>,
    /// The move to other storage that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Box<crate::storage::Move>>,
    /// The requested size.
    pub size_bytes: u64,
    /// The fencing token. It increases whenever the volume gets a new holder.
    pub epoch: u64,
    /// Increases with every change to the desired state.
    pub generation: u64,
    pub holder: Holder,
    /// Deletion was requested.
    pub deleting: bool,
    /// The file has been created.
    #[serde(rename = "made")]
    pub provisioned: bool,
    /// The size of the file as last reported by a node.
    #[serde(rename = "seen_bytes")]
    pub observed_bytes: u64,
    /// The last error reported by the node.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
    /// The volume is a snapshot and is read-only.
    #[serde(default)]
    pub frozen: bool,
    /// The volume may be neither deleted nor overwritten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// The serial number inherited from the volume that this one was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// During deletion, the trash item in which the data is kept for a later restore. If `None`, the data is
    /// destroyed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash_item: Option<String>,
    /// The most recent restore from the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<TrashSource>>,
}

/// A request to restore a disk from the trash. The node moves the trash entry into the place of the current
/// disk. That consumes the entry, so the request has no effect when the node sees it again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashSource {
    /// The trash entry that has the disk to restore.
    pub entry: String,
    /// The trash item that receives the replaced disk.
    pub replaced_item: String,
}

/// Why a request on a volume is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum VolumeRequestError {
    /// The storage class is unknown.
    Class(String),
    /// The size is out of range or not a whole number of MiB.
    Size(u64),
    /// The new size is below the current size, which this variant holds.
    Shrinks(u64),
    /// The volume is being deleted.
    Deleting,
    /// The volume is attached to the given VM.
    InUse(VmId),
    /// The volume is already attached to the requested VM.
    Attached,
    /// The volume is being detached.
    Detaching,
    /// The volume is not attached to a VM.
    NotAttached,
    /// The volume is local to a node other than the VM's.
    WrongNode {
        /// The volume's node.
        volume: String,
        /// The VM's node.
        vm: String,
    },
    /// A local volume would pin a highly available VM to one node.
    PinsHaVm,
    /// The volume is a read-only snapshot.
    Frozen,
    /// The volume is the VM's boot volume.
    Boot,
    /// The VM already has [`MAX_VOLUMES_OF_VM`] volumes.
    TooMany,
}

impl Explain for VolumeRequestError {
    fn explain(&self) -> Explanation {
        match self {
            Self::Class(value) => Explanation::new(format!("invalid storage class `{value}`"))
                .hint("use `local`, `shared` or `rbd`"),
            Self::Size(value) => Explanation::new(format!("invalid volume size of {value} bytes"))
                .hint("use whole MiB from 1 MiB to 16 TiB"),
            Self::Shrinks(value) => {
                Explanation::new(format!("the volume has {} and cannot shrink", exact_size(*value)))
                    .hint("create a smaller one and copy the data")
            }
            Self::Deleting => Explanation::new("the volume is being deleted").hint("create another one"),
            Self::InUse(value) => Explanation::new(format!("the volume is already attached to VM {value}"))
                .hint("detach it first"),
            Self::Attached => Explanation::new("the volume is already attached to this VM"),
            Self::Detaching => {
                Explanation::new("the volume is being detached").hint("try again when that has finished")
            }
            Self::NotAttached => Explanation::new("the volume is not attached to a VM"),
            Self::WrongNode { volume, vm } => Explanation::new(format!(
                "the volume is local to node `{volume}` but the VM is on `{vm}`"
            ))
            .hint("move it with `hearth volume move`, or use a volume of class `shared`"),
            Self::PinsHaVm => {
                Explanation::new("a highly available VM cannot use a local volume unless it is replicated")
                    .hint("run `hearth vm replication set` first, or use a volume of class `shared`")
            }
            Self::Frozen => Explanation::new("snapshots are read-only").hint("create a volume from it"),
            Self::Boot => {
                Explanation::new("the volume is the VM's boot volume").hint("delete the VM to release it")
            }
            Self::TooMany => Explanation::new(format!(
                "the VM has reached its limit of {MAX_VOLUMES_OF_VM} volumes"
            ))
            .hint("detach one first"),
        }
    }
}

/// Checks that `bytes` is a whole number of MiB within the size limits.
pub const fn check_volume_size(bytes: u64) -> Result<(), VolumeRequestError> {
    if bytes < MIN_VOLUME_BYTES || bytes > MAX_DISK_BYTES || !bytes.is_multiple_of(SIZE_GRANULARITY_BYTES) {
        return Err(VolumeRequestError::Size(bytes));
    }
    Ok(())
}

/// A report from the node that is reconciling a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReconcilerReport {
    /// The epoch in which the node became the holder.
    pub epoch: u64,
    /// The version of the desired state that the report refers to.
    pub generation: u64,
    pub outcome: ReconcilerOutcome,
}

/// The result of a node's attempt to reconcile a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconcilerOutcome {
    /// The file exists and has this size in bytes.
    Ready(u64),
    /// The attempt failed with this error. The node will retry.
    Failed(String),
    /// The file does not exist.
    Gone,
}

/// What a node's report about a VM says about one of the VM's volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachmentObservation {
    /// The VM, in its current epoch.
    pub vm: VmId,
    /// The report reflects the change that attached or detached the volume, or a later change.
    pub up_to_date: bool,
    /// The report lists every volume that the VM has open, so a missing volume is known to be closed.
    pub is_complete: bool,
    /// The VM is not running.
    pub vm_stopped: bool,
    /// The report's entry for this volume, if it has one.
    pub entry: Option<ReportedAttachment>,
}

/// A volume's entry in a node's report about a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedAttachment {
    /// The volume's epoch.
    pub epoch: u64,
    /// The volume is plugged into the guest.
    pub plugged: bool,
    /// The guest did not release the volume, and the node has stopped asking it to.
    pub detach_refused: bool,
    /// The size of the volume, or 0 if it is unknown.
    pub size_bytes: u64,
    /// The node's error for this volume.
    pub error: Option<String>,
}

/// The effect of a report on a volume's record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a return value that is never stored")]
pub enum VolumeTransition {
    Unchanged,
    /// The record must be replaced with this value.
    Changed(Volume),
    /// The file has been deleted, so the record must be deleted too.
    Released,
}

impl Volume {
    /// Returns a new volume whose file the node `reconciler` has to create.
    #[must_use]
    pub fn new(class: StorageClass, reconciler: &str, size_bytes: u64) -> Self {
        Self {
            class,
            node: (class == StorageClass::Local).then(|| reconciler.to_owned()),
            size_bytes,
            pool: None,
            copy_epoch: None,
            moving: None,
            epoch: 1,
            generation: 1,
            holder: Holder::Keeper {
                node: reconciler.to_owned(),
            },
            deleting: false,
            provisioned: false,
            observed_bytes: 0,
            last_error: None,
            frozen: false,
            protected: false,
            serial: None,
            trash_item: None,
            restore: None,
        }
    }

    /// Returns the holder's node. For a local volume without a holder, returns the node that stores it.
    #[must_use]
    pub fn holder_node(&self) -> Option<&str> {
        match &self.holder {
            Holder::Vm { node, .. } | Holder::Keeper { node } => Some(node),
            Holder::Nobody => self.node.as_deref(),
        }
    }

    /// Returns a new shared volume that is attached to a VM from the start. The VM's node creates the file.
    #[must_use]
    pub fn new_attached(vm: VmId, node: &str, size_bytes: u64) -> Self {
        Self {
            holder: Holder::newly_attached(vm, node),
            ..Self::new(StorageClass::Shared, node, size_bytes)
        }
    }

    /// Returns the VM that the volume is attached to.
    #[must_use]
    pub const fn vm(&self) -> Option<VmId> {
        match &self.holder {
            Holder::Vm { vm, .. } => Some(*vm),
            Holder::Nobody | Holder::Keeper { .. } => None,
        }
    }

    /// Returns the node that is reconciling the volume.
    #[must_use]
    pub fn reconciler(&self) -> Option<&str> {
        match &self.holder {
            Holder::Keeper { node } => Some(node),
            Holder::Nobody | Holder::Vm { .. } => None,
        }
    }

    /// Returns whether the file has to be created, resized or deleted, and the volume has no holder to do it.
    #[must_use]
    pub fn needs_reconciler(&self) -> bool {
        let file_is_as_desired = self.provisioned && self.observed_bytes >= self.size_bytes && !self.deleting;
        self.holder == Holder::Nobody && !file_is_as_desired && self.moving.is_none()
    }

    /// Returns the volume with a new holder in a higher epoch, which fences the previous holder.
    fn with_new_holder(&self, holder: Holder) -> Self {
        let next = Self {
            holder,
            epoch: self.epoch + 1,
            ..self.clone()
        };
        assert!(next.epoch > self.epoch, "a new holder needs a higher epoch");
        next
    }

    /// Marks a change to the desired state by raising the generation and clearing the last error.
    fn next_generation(self) -> Self {
        Self {
            generation: self.generation + 1,
            last_error: None,
            ..self
        }
    }

    /// Makes `node` the volume's reconciler.
    ///
    /// # Panics
    /// Panics if the volume is attached to a VM.
    #[must_use]
    pub fn assign_reconciler(&self, node: &str) -> Self {
        assert!(self.vm().is_none(), "an attached volume cannot get a reconciler");
        self.with_new_holder(Holder::Keeper {
            node: node.to_owned(),
        })
    }

    /// Records that an upload has replaced the contents. A pending restore from the trash is dropped, because
    /// it would overwrite the upload.
    #[must_use]
    pub fn after_upload(self) -> Self {
        Self {
            restore: None,
            ..self.next_generation()
        }
    }

    /// Attaches the volume to `vm`, which is placed on `node`.
    pub fn attach(&self, vm: VmId, node: &str) -> Result<Self, VolumeRequestError> {
        if self.deleting {
            return Err(VolumeRequestError::Deleting);
        }
        if self.frozen {
            return Err(VolumeRequestError::Frozen);
        }
        match &self.holder {
            Holder::Vm { vm: holder, .. } if *holder != vm => return Err(VolumeRequestError::InUse(*holder)),
            Holder::Vm { leaving: true, .. } => return Err(VolumeRequestError::Detaching),
            Holder::Vm { .. } => return Err(VolumeRequestError::Attached),
            Holder::Nobody | Holder::Keeper { .. } => {}
        }
        if let Some(volume_node) = &self.node
            && volume_node != node
        {
            return Err(VolumeRequestError::WrongNode {
                volume: volume_node.to_owned(),
                vm: node.to_owned(),
            });
        }
        let holder = Holder::newly_attached(vm, node);
        Ok(self.with_new_holder(holder).next_generation())
    }

    /// Requests that the volume be detached. This is idempotent. The VM remains the holder until its node
    /// confirms the detach.
    pub fn detach(&self) -> Result<Self, VolumeRequestError> {
        match &self.holder {
            Holder::Vm { leaving: true, .. } => Ok(self.clone()),
            Holder::Vm { vm, node, .. } => {
                let mut next = self.clone();
                // The volume counts as plugged until the node reports that it is closed.
                next.holder = Holder::Vm {
                    vm: *vm,
                    node: node.clone(),
                    leaving: true,
                    plugged: true,
                };
                Ok(next.next_generation())
            }
            Holder::Nobody | Holder::Keeper { .. } => Err(VolumeRequestError::NotAttached),
        }
    }

    /// Removes the holder. The caller must know that the holder no longer has the file open.
    #[must_use]
    pub fn freed(&self) -> Self {
        Self {
            holder: Holder::Nobody,
            last_error: None,
            ..self.clone()
        }
    }

    /// Returns the volume after its VM has moved to node `to`, in a higher epoch. Returns `None` unless the
    /// volume is attached and on shared storage.
    #[must_use]
    pub fn moved(&self, to: &str) -> Option<Self> {
        if !self.class.is_shared() {
            return None;
        }
        let Holder::Vm { vm, leaving, .. } = self.holder else {
            return None;
        };
        let holder = Holder::Vm {
            vm,
            node: to.to_owned(),
            leaving,
            plugged: false,
        };
        Some(self.with_new_holder(holder))
    }

    /// Requests a larger size. The holder resizes the file; a volume without a holder then needs a
    /// reconciler.
    pub fn resize(&self, bytes: u64) -> Result<Self, VolumeRequestError> {
        check_volume_size(bytes)?;
        if self.deleting {
            return Err(VolumeRequestError::Deleting);
        }
        if self.frozen {
            return Err(VolumeRequestError::Frozen);
        }
        if bytes < self.size_bytes {
            return Err(VolumeRequestError::Shrinks(self.size_bytes));
        }
        if bytes == self.size_bytes {
            return Ok(self.clone());
        }
        let larger = Self {
            size_bytes: bytes,
            ..self.clone()
        };
        Ok(larger.next_generation())
    }

    /// Requests deletion. This is idempotent, and fails while the volume is attached.
    pub fn delete(&self) -> Result<Self, VolumeRequestError> {
        if let Some(vm) = self.vm() {
            return Err(VolumeRequestError::InUse(vm));
        }
        if self.deleting {
            return Ok(self.clone());
        }
        let marked_for_deletion = Self {
            deleting: true,
            ..self.clone()
        };
        Ok(marked_for_deletion.next_generation())
    }

    /// Returns the effect of a report from the reconciler on `node`.
    ///
    /// Reports from another node or epoch are ignored. Only a report on the current generation frees the
    /// volume or releases its record, so a late report cannot complete a newer request.
    #[must_use]
    pub fn apply_reconciler_report(&self, node: &str, report: &ReconcilerReport) -> VolumeTransition {
        if self.reconciler() != Some(node) || report.epoch != self.epoch {
            return VolumeTransition::Unchanged;
        }
        let is_current = report.generation >= self.generation;
        let mut next = self.clone();
        match &report.outcome {
            ReconcilerOutcome::Failed(error) => next.last_error = Some(error.clone()),
            ReconcilerOutcome::Gone if self.deleting && is_current => return VolumeTransition::Released,
            ReconcilerOutcome::Gone => next.last_error = Some("its file is missing".to_owned()),
            ReconcilerOutcome::Ready(bytes) => {
                next.provisioned = true;
                next.observed_bytes = *bytes;
                let reconciler_is_done = is_current && !self.deleting && *bytes >= self.size_bytes;
                if reconciler_is_done {
                    next = next.freed();
                }
            }
        }
        VolumeTransition::between(self, next)
    }

    /// Returns the effect of a report from the node of the attached VM.
    ///
    /// A detach completes only when a complete, up-to-date report omits the volume. Until then, the VM may
    /// still have the file open.
    #[must_use]
    pub fn apply_vm_report(&self, observation: &AttachmentObservation) -> VolumeTransition {
        let Holder::Vm {
            vm,
            node,
            leaving: is_detaching,
            plugged: was_plugged,
        } = &self.holder
        else {
            return VolumeTransition::Unchanged;
        };
        if *vm != observation.vm {
            return VolumeTransition::Unchanged;
        }
        let mut next = self.clone();

        // First case: the report does not list the volume.
        let Some(entry) = &observation.entry else {
            let is_known_closed = observation.is_complete && observation.up_to_date;
            if !is_known_closed {
                return VolumeTransition::Unchanged;
            }
            if *is_detaching {
                return VolumeTransition::between(self, self.freed());
            }
            // A stopped VM has no volumes open. It gets this one at its next start, which counts as plugged.
            let plugged = *was_plugged || observation.vm_stopped;
            next.holder = Holder::attached(*vm, node, plugged);
            next.last_error = None;
            return VolumeTransition::between(self, next);
        };

        // Second case: the report lists the volume. An entry for another epoch of the volume says nothing
        // about the current attachment.
        if entry.epoch != self.epoch {
            return VolumeTransition::Unchanged;
        }
        let file_exists = entry.size_bytes > 0;
        if file_exists {
            next.provisioned = true;
            next.observed_bytes = next.observed_bytes.max(entry.size_bytes);
        }
        if !*is_detaching {
            next.holder = Holder::attached(*vm, node, entry.plugged);
        } else if observation.up_to_date && entry.detach_refused {
            // The guest did not release the volume, so the detach is cancelled.
            let still_plugged = true;
            next.holder = Holder::attached(*vm, node, still_plugged);
            next = next.next_generation();
        }
        next.last_error.clone_from(&entry.error);
        VolumeTransition::between(self, next)
    }
}

impl VolumeTransition {
    fn between(before: &Volume, after: Volume) -> Self {
        if *before == after {
            Self::Unchanged
        } else {
            Self::Changed(after)
        }
    }
}

/// The state that completes an operation on a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeGoal {
    /// The file has been created.
    #[serde(rename = "made")]
    Provisioned,
    /// The file has at least this size in bytes.
    Size(u64),
    /// The volume is attached to this VM.
    Attached(VmId),
    /// The volume is no longer attached to this VM.
    Detached(VmId),
    /// The volume has been deleted.
    Gone,
}

/// Compares the goal of an operation with a volume. The result is one of:
///
/// * `Ok(None)`: the goal is reached.
/// * `Ok(Some(error))`: the operation is in progress. `error` is the node's last error, or empty.
/// * `Err(reason)`: the goal can no longer be reached.
pub fn volume_progress(goal: VolumeGoal, volume: &Volume) -> Result<Option<String>, String> {
    let reached = Ok(None);
    let in_progress = || Ok(Some(volume.last_error.clone().unwrap_or_default()));
    let failed = |message: &str| match &volume.last_error {
        Some(error) => Err(format!("{message}: {error}")),
        None => Err(message.to_owned()),
    };
    let is_detaching = matches!(volume.holder, Holder::Vm { leaving: true, .. });
    let is_plugged = matches!(volume.holder, Holder::Vm { plugged: true, .. });
    match goal {
        VolumeGoal::Provisioned if volume.provisioned => reached,
        VolumeGoal::Size(bytes) if volume.observed_bytes >= bytes => reached,
        VolumeGoal::Provisioned | VolumeGoal::Size(_) => {
            if volume.deleting {
                failed("it is being deleted")
            } else {
                in_progress()
            }
        }
        VolumeGoal::Attached(vm) => {
            if volume.vm() != Some(vm) || is_detaching {
                failed("it was detached again")
            } else if is_plugged {
                reached
            } else {
                in_progress()
            }
        }
        VolumeGoal::Detached(vm) => {
            if volume.vm() != Some(vm) {
                reached
            } else if is_detaching {
                in_progress()
            } else {
                failed("it is still attached")
            }
        }
        // `Gone` is not reached while there is still a record to compare.
        VolumeGoal::Gone => in_progress(),
    }
}

#[cfg(test)]
mod tests;
