//! Volumes: disks that live longer than the VMs they are attached to.
//!
//! ```text
//!   create ──> Keeper ──made──> Nobody ──attach──> Vm ──detach──> Vm, leaving ──the node let go──> Nobody
//!                ^                │  ^              │  ^                 │
//!                └─resize, delete─┘  │              │  └─the guest keeps it
//!                └──gone: released   └──────────────┴─the VM is gone
//! ```
//!
//! A volume has at most one [`Holder`]: the only one that may open its file. Each change of holder raises the epoch,
//! which is the fencing token of the file: whoever opens it leaves a note with his epoch beside it, and who comes later
//! with a lower one is refused ([`crate::fence::may_open`]). A holder is let go only when its node has said that it has
//! nothing open any more, or is fenced.

use std::str::FromStr;

use hearth_types::VmId;
use serde::{Deserialize, Serialize};

use crate::explain::{Explain, Explanation};
use crate::request::size_text;

/// Volumes that one VM may have.
pub const MAX_VOLUMES_OF_VM: usize = 8;
/// Smallest volume.
pub const MIN_VOLUME_BYTES: u64 = 1 << 20;
/// Largest volume: 2 TiB.
pub const MAX_VOLUME_BYTES: u64 = 2 << 40;
/// Sizes are multiples of this.
const GRAIN_BYTES: u64 = 1 << 20;

/// Where volumes are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageClass {
    /// In a folder of one node.
    Local,
    /// In a directory that every node sees.
    Shared,
    /// In a Ceph pool that every node reaches.
    Rbd,
}

impl StorageClass {
    /// The word for it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Shared => "shared",
            Self::Rbd => "rbd",
        }
    }

    /// Whether every node can open its volumes.
    #[must_use]
    pub const fn is_shared(self) -> bool {
        !matches!(self, Self::Local)
    }
}

impl FromStr for StorageClass {
    type Err = VolumeRefused;

    fn from_str(text: &str) -> Result<Self, VolumeRefused> {
        match text {
            "local" => Ok(Self::Local),
            "shared" => Ok(Self::Shared),
            "rbd" => Ok(Self::Rbd),
            other => Err(VolumeRefused::Class(other.to_owned())),
        }
    }
}

/// Who may open a volume's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// No one.
    Nobody,
    /// A node that works on it while no VM has it.
    Keeper {
        /// Which.
        node: String,
    },
    /// A VM, on its node.
    Vm {
        /// Which.
        vm: VmId,
        /// Where it is placed.
        node: String,
        /// It is to let go.
        leaving: bool,
        /// Its node has said that the VM has it, or will have it at its next start.
        plugged: bool,
    },
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Its storage class.
    pub class: StorageClass,
    /// The node of a local one.
    pub node: Option<String>,
    /// The named pool of a local one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The epoch that was last reserved for a new copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_epoch: Option<u64>,
    /// It is being moved to other storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Box<crate::storage::Move>>,
    /// The size that is wanted.
    pub size_bytes: u64,
    /// Raised by every change of its holder.
    pub epoch: u64,
    /// Raised by every change of what is wanted.
    pub generation: u64,
    /// Who may open it.
    pub holder: Holder,
    /// Deletion was asked for.
    pub deleting: bool,
    /// Its file is there.
    pub made: bool,
    /// The size that the file was last seen with.
    pub seen_bytes: u64,
    /// What stands in the way, in the node's words.
    pub trouble: Option<String>,
    /// It is a snapshot: nobody writes to it any more.
    #[serde(default)]
    pub frozen: bool,
    /// It may be neither deleted nor overwritten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected: bool,
    /// The serial number that it has inherited from the volume that it was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// While it is being deleted: the trash item that gets its data. `None`: the data is destroyed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash_item: Option<String>,
    /// Its last restore from the trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<TrashSource>>,
}

/// A trash entry that a node moves into a disk's place. It has no effect once the entry is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashSource {
    /// The entry's name.
    pub entry: String,
    /// The trash item that gets the disk that is there.
    pub replaced_item: String,
}

/// Why something cannot be done with a volume. The text is for people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum VolumeRefused {
    /// No such class.
    Class(String),
    /// A size that is none.
    Size(u64),
    /// Volumes only grow.
    Shrinks(u64),
    /// Its end has begun.
    Deleting,
    /// Another VM has it.
    InUse(VmId),
    /// This VM has it.
    Attached,
    /// Its VM lets go.
    Leaving,
    /// It has not got it.
    NotAttached,
    /// A local volume of another node.
    Elsewhere {
        /// The volume's node.
        volume: String,
        /// The VM's.
        vm: String,
    },
    /// It would hold the VM to one node.
    HoldsTheVm,
    /// A snapshot stays as it is.
    Frozen,
    /// Its VM cannot do without it.
    Boot,
    /// Too many.
    TooMany,
}

impl Explain for VolumeRefused {
    fn explain(&self) -> Explanation {
        match self {
            Self::Class(value) => Explanation::new(format!("invalid storage class `{value}`"))
                .hint("use `local`, `shared` or `rbd`"),
            Self::Size(value) => Explanation::new(format!("invalid volume size of {value} bytes"))
                .hint("use whole MiB from 1 MiB to 2 TiB"),
            Self::Shrinks(value) => {
                Explanation::new(format!("the volume has {} and cannot shrink", size_text(*value)))
                    .hint("create a smaller one and copy the data")
            }
            Self::Deleting => Explanation::new("the volume is being deleted").hint("create another one"),
            Self::InUse(value) => Explanation::new(format!("the volume is already attached to VM {value}"))
                .hint("detach it first"),
            Self::Attached => Explanation::new("the volume is already attached to this VM"),
            Self::Leaving => {
                Explanation::new("the volume is being detached").hint("try again when that has finished")
            }
            Self::NotAttached => Explanation::new("the volume is not attached to a VM"),
            Self::Elsewhere { volume, vm } => Explanation::new(format!(
                "the volume is local to node `{volume}` but the VM is on `{vm}`"
            ))
            .hint("move it with `hearth volume move`, or use a volume of class `shared`"),
            Self::HoldsTheVm => {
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

/// Checks a size.
///
/// # Errors
/// [`VolumeRefused::Size`].
pub const fn check_volume_size(bytes: u64) -> Result<(), VolumeRefused> {
    if bytes < MIN_VOLUME_BYTES || bytes > MAX_VOLUME_BYTES || !bytes.is_multiple_of(GRAIN_BYTES) {
        return Err(VolumeRefused::Size(bytes));
    }
    Ok(())
}

/// What a keeper says of its work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeeperReport {
    /// The epoch that it was given.
    pub epoch: u64,
    /// The version of what is wanted that it speaks of.
    pub generation: u64,
    /// What it has come to.
    pub outcome: KeeperOutcome,
}

/// What work on a volume has come to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeeperOutcome {
    /// The file is there, with this size.
    Ready(u64),
    /// Not yet; it is tried again.
    Trouble(String),
    /// Nothing of it is left.
    Gone,
}

/// What the node of a VM says of one of the VM's volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmSight {
    /// The VM, in its current epoch.
    pub vm: VmId,
    /// The report is of the change that attached or detached the volume, or of a later one.
    pub up_to_date: bool,
    /// The report names everything that is open.
    pub known: bool,
    /// The VM does not run.
    pub at_rest: bool,
    /// What it says of this volume, if it names it.
    pub listed: Option<Listed>,
}

/// A volume in the report of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The volume's epoch.
    pub epoch: u64,
    /// The guest has it.
    pub plugged: bool,
    /// The guest does not let go of it, and it is not asked any more.
    pub kept: bool,
    /// Its size; 0: not known.
    pub size_bytes: u64,
    /// What stands in the way.
    pub trouble: Option<String>,
}

/// What follows from a report.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a return value that is never stored")]
pub enum Outcome {
    /// Nothing.
    Same,
    /// The volume is so from now on.
    Changed(Volume),
    /// Nothing of it is left: its record goes.
    Released,
}

impl Volume {
    /// A new one, which `keeper` makes.
    #[must_use]
    pub fn new(class: StorageClass, keeper: &str, size_bytes: u64) -> Self {
        Self {
            class,
            node: (class == StorageClass::Local).then(|| keeper.to_owned()),
            size_bytes,
            pool: None,
            copy_epoch: None,
            moving: None,
            epoch: 1,
            generation: 1,
            holder: Holder::Keeper {
                node: keeper.to_owned(),
            },
            deleting: false,
            made: false,
            seen_bytes: 0,
            trouble: None,
            frozen: false,
            protected: false,
            serial: None,
            trash_item: None,
            restore: None,
        }
    }

    /// The node that has it open, or would: its holder's, or a local one's own.
    #[must_use]
    pub fn holder_node(&self) -> Option<&str> {
        match &self.holder {
            Holder::Vm { node, .. } | Holder::Keeper { node } => Some(node),
            Holder::Nobody => self.node.as_deref(),
        }
    }

    /// A new shared one that a new VM has from the beginning; the VM's node makes it.
    #[must_use]
    pub fn born_with(vm: VmId, node: &str, size_bytes: u64) -> Self {
        let holder = Holder::Vm {
            vm,
            node: node.to_owned(),
            leaving: false,
            plugged: false,
        };
        Self {
            holder,
            ..Self::new(StorageClass::Shared, node, size_bytes)
        }
    }

    /// The VM that has it.
    #[must_use]
    pub const fn vm(&self) -> Option<VmId> {
        match &self.holder {
            Holder::Vm { vm, .. } => Some(*vm),
            Holder::Nobody | Holder::Keeper { .. } => None,
        }
    }

    /// The node that works on it.
    #[must_use]
    pub fn keeper(&self) -> Option<&str> {
        match &self.holder {
            Holder::Keeper { node } => Some(node),
            Holder::Nobody | Holder::Vm { .. } => None,
        }
    }

    /// True when a node has to work on it and none does.
    #[must_use]
    pub fn needs_keeper(&self) -> bool {
        let done = self.made && self.seen_bytes >= self.size_bytes && !self.deleting;
        self.holder == Holder::Nobody && !done && self.moving.is_none()
    }

    fn held(&self, holder: Holder) -> Self {
        let next = Self {
            holder,
            epoch: self.epoch + 1,
            ..self.clone()
        };
        assert!(next.epoch > self.epoch, "a holder without an epoch of its own");
        next
    }

    fn wanted(self) -> Self {
        Self {
            generation: self.generation + 1,
            trouble: None,
            ..self
        }
    }

    /// A node works on it from now on.
    #[must_use]
    pub fn keep(&self, node: &str) -> Self {
        assert!(self.vm().is_none(), "a volume is taken from a VM that has it");
        self.held(Holder::Keeper {
            node: node.to_owned(),
        })
    }

    /// An upload has replaced its contents. A pending restore from the trash is dropped, because it would replace the upload.
    #[must_use]
    pub fn refilled(self) -> Self {
        Self {
            restore: None,
            ..self.wanted()
        }
    }

    /// A VM gets it.
    ///
    /// # Errors
    /// [`VolumeRefused`].
    pub fn attach(&self, vm: VmId, node: &str) -> Result<Self, VolumeRefused> {
        if self.deleting {
            return Err(VolumeRefused::Deleting);
        }
        if self.frozen {
            return Err(VolumeRefused::Frozen);
        }
        match &self.holder {
            Holder::Vm { vm: holder, .. } if *holder != vm => return Err(VolumeRefused::InUse(*holder)),
            Holder::Vm { leaving: true, .. } => return Err(VolumeRefused::Leaving),
            Holder::Vm { .. } => return Err(VolumeRefused::Attached),
            Holder::Nobody | Holder::Keeper { .. } => {}
        }
        if let Some(own) = self.node.as_deref().filter(|own| *own != node) {
            return Err(VolumeRefused::Elsewhere {
                volume: own.to_owned(),
                vm: node.to_owned(),
            });
        }
        let holder = Holder::Vm {
            vm,
            node: node.to_owned(),
            leaving: false,
            plugged: false,
        };
        Ok(self.held(holder).wanted())
    }

    /// Its VM is to let go. Once is enough.
    ///
    /// # Errors
    /// [`VolumeRefused`].
    pub fn detach(&self) -> Result<Self, VolumeRefused> {
        match &self.holder {
            Holder::Vm { leaving: true, .. } => Ok(self.clone()),
            Holder::Vm { vm, node, .. } => Ok(self.with_vm(*vm, node, true, true).wanted()),
            Holder::Nobody | Holder::Keeper { .. } => Err(VolumeRefused::NotAttached),
        }
    }

    fn with_vm(&self, vm: VmId, node: &str, leaving: bool, plugged: bool) -> Self {
        Self {
            holder: Holder::Vm {
                vm,
                node: node.to_owned(),
                leaving,
                plugged,
            },
            ..self.clone()
        }
    }

    /// Its VM is gone, or has let go.
    #[must_use]
    pub fn freed(&self) -> Self {
        Self {
            holder: Holder::Nobody,
            trouble: None,
            ..self.clone()
        }
    }

    /// Its VM goes to another node, in a higher epoch. `None`: it cannot go along.
    #[must_use]
    pub fn moved(&self, to: &str) -> Option<Self> {
        match &self.holder {
            Holder::Vm { vm, leaving, .. } if self.class.is_shared() => {
                let holder = Holder::Vm {
                    vm: *vm,
                    node: to.to_owned(),
                    leaving: *leaving,
                    plugged: false,
                };
                Some(self.held(holder))
            }
            Holder::Vm { .. } | Holder::Nobody | Holder::Keeper { .. } => None,
        }
    }

    /// It gets larger. Whoever holds it makes it so; if nobody does, it needs a keeper.
    ///
    /// # Errors
    /// [`VolumeRefused`].
    pub fn resize(&self, bytes: u64) -> Result<Self, VolumeRefused> {
        check_volume_size(bytes)?;
        if self.deleting {
            return Err(VolumeRefused::Deleting);
        }
        if self.frozen {
            return Err(VolumeRefused::Frozen);
        }
        if bytes < self.size_bytes {
            return Err(VolumeRefused::Shrinks(self.size_bytes));
        }
        if bytes == self.size_bytes {
            return Ok(self.clone());
        }
        let larger = Self {
            size_bytes: bytes,
            ..self.clone()
        };
        Ok(larger.wanted())
    }

    /// It is to be gone. Once is enough.
    ///
    /// # Errors
    /// [`VolumeRefused::InUse`].
    pub fn delete(&self) -> Result<Self, VolumeRefused> {
        if let Some(vm) = self.vm() {
            return Err(VolumeRefused::InUse(vm));
        }
        if self.deleting {
            return Ok(self.clone());
        }
        let dying = Self {
            deleting: true,
            ..self.clone()
        };
        Ok(dying.wanted())
    }

    /// What follows from what its keeper says.
    #[must_use]
    pub fn heard_from_keeper(&self, node: &str, report: &KeeperReport) -> Outcome {
        if self.keeper() != Some(node) || report.epoch != self.epoch {
            return Outcome::Same;
        }
        let current = report.generation >= self.generation;
        let mut next = self.clone();
        match &report.outcome {
            KeeperOutcome::Trouble(why) => next.trouble = Some(why.clone()),
            KeeperOutcome::Gone if self.deleting && current => return Outcome::Released,
            KeeperOutcome::Gone => next.trouble = Some("its file is missing".to_owned()),
            KeeperOutcome::Ready(bytes) => {
                next.made = true;
                next.seen_bytes = *bytes;
                if current && !self.deleting && *bytes >= self.size_bytes {
                    next = next.freed();
                }
            }
        }
        Outcome::of(self, next)
    }

    /// What follows from what the node of its VM says.
    #[must_use]
    pub fn heard_from_vm(&self, sight: &VmSight) -> Outcome {
        let Holder::Vm {
            vm,
            node,
            leaving,
            plugged,
        } = &self.holder
        else {
            return Outcome::Same;
        };
        if *vm != sight.vm {
            return Outcome::Same;
        }
        let mut next = self.clone();
        // What is said of an earlier epoch of the volume says nothing of this one.
        match sight.listed.as_ref() {
            Some(listed) if listed.epoch == self.epoch => {
                next.made |= listed.size_bytes > 0;
                next.seen_bytes = next.seen_bytes.max(listed.size_bytes);
                next.trouble.clone_from(&listed.trouble);
                if sight.up_to_date && *leaving && listed.kept {
                    let why = listed.trouble.clone();
                    next = next.with_vm(*vm, node, false, true).wanted();
                    next.trouble = why;
                } else if !leaving {
                    next = next.with_vm(*vm, node, false, listed.plugged);
                }
            }
            Some(_) => {}
            None if !(sight.known && sight.up_to_date) => {}
            None if *leaving => next = next.freed(),
            None => {
                next = next.with_vm(*vm, node, false, *plugged || sight.at_rest);
                next.trouble = None;
            }
        }
        Outcome::of(self, next)
    }
}

impl Outcome {
    fn of(before: &Volume, after: Volume) -> Self {
        if *before == after {
            Self::Same
        } else {
            Self::Changed(after)
        }
    }
}

/// What has to be so for an operation on a volume to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeGoal {
    /// Its file is there.
    Made,
    /// It is at least so large.
    Size(u64),
    /// This VM has it.
    Attached(VmId),
    /// This VM does not have it.
    Detached(VmId),
    /// Nothing of it is left.
    Gone,
}

/// How an operation on a volume stands: `Ok(None)`: done, `Ok(Some)`: what is in its way, `Err`: it will not be.
///
/// # Errors
/// Why it will not be so.
pub fn volume_progress(goal: VolumeGoal, volume: &Volume) -> Result<Option<String>, String> {
    let waits = || Ok(Some(volume.trouble.clone().unwrap_or_default()));
    let failed = |what: &str| match &volume.trouble {
        Some(why) => Err(format!("{what}: {why}")),
        None => Err(what.to_owned()),
    };
    match (goal, &volume.holder) {
        (VolumeGoal::Made, _) if volume.made => Ok(None),
        (VolumeGoal::Size(bytes), _) if volume.seen_bytes >= bytes => Ok(None),
        (VolumeGoal::Made | VolumeGoal::Size(_), _) if volume.deleting => failed("it is being deleted"),
        (
            VolumeGoal::Attached(vm),
            Holder::Vm {
                vm: holder,
                leaving: false,
                plugged,
                ..
            },
        ) if *holder == vm => {
            if *plugged {
                Ok(None)
            } else {
                waits()
            }
        }
        (VolumeGoal::Attached(_), _) => failed("it was detached again"),
        (
            VolumeGoal::Detached(vm),
            Holder::Vm {
                vm: holder, leaving, ..
            },
        ) if *holder == vm => {
            if *leaving {
                waits()
            } else {
                failed("it is still attached")
            }
        }
        (VolumeGoal::Detached(_), _) => Ok(None),
        (VolumeGoal::Made | VolumeGoal::Size(_) | VolumeGoal::Gone, _) => waits(),
    }
}

#[cfg(test)]
mod tests;
