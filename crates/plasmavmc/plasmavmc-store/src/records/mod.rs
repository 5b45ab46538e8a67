//! The JSON records that several modules share, with one file per resource. A record that only one module
//! needs is defined in that module.
//!
//! Servers of other releases read the same records, so a stored field keeps its name through
//! `#[serde(rename)]`, and a new field needs a default.

mod assignment;
mod claim;
mod device;
mod disks;
mod image;
mod microvm;
mod network;
mod node;
mod observed;
mod operation;
mod port;
mod quota;
mod replication;
mod snapshot;
mod vm;
mod volume;

pub use self::assignment::{AssignRecord, EvictedRecord, assignment_of, vm_rewrite};
pub use self::claim::ClaimRecord;
pub use self::device::{Device, DeviceClaim};
pub use self::disks::{Disk, DiskMove, DiskState, DisksSeen, Rebuild};
pub use self::image::{ImageRecord, ImageReference, ImageSourceRecord};
pub use self::microvm::{ContainerRecord, MicroVm};
pub use self::network::{
    NetworkNumberRecord, NetworkOptions, NetworkRecord, NetworksRecord, SecurityGroupRecord, VmBridge,
    VmNetwork,
};
pub use self::node::{AllocRecord, NodeBridge, NodeNetwork, NodeRecord};
pub use self::observed::{ObservedRecord, RunningRecord, StateCause};
pub use self::operation::{MigrationGoal, OperationRecord, OperationRef, StepRecord, VolumeTarget};
pub use self::port::{Nics, Port, PortOptions};
pub use self::quota::{GroupRecord, QuotaRecord};
pub use self::replication::{Promotion, Replica, Replication};
pub use self::snapshot::{CloneSource, Rollback, SnapshotEntry, Snapshots};
pub(crate) use self::vm::claimed_nodes;
pub use self::vm::{
    InheritedIdentity, MigrationRecord, StartHold, UpdateState, VmNodeRequirements, VmPlacement, VmRecord,
    WarmImport,
};
pub use self::volume::{SourceVolumeRef, VmVolume, VolumeCopy, VolumeRecord, VolumeWorkRecord};
