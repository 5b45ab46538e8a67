//! PlasmaVMC's domain logic, free of I/O: request validation, scheduling, the VM and volume lifecycles,
//! fencing, resource claims and address allocation.
//!
//! The crate does not know about clocks, randomness, storage, the network or wire formats. Times and random
//! numbers are inputs, and the server commits each result in one transaction.
//!
//! Entry points:
//! * [`validate`], [`parse_ssh_keys`] and [`UserData`] check a request to create a VM.
//! * [`Cluster`] chooses a node for a VM, or explains why none fits.
//! * [`Quota`] limits a project's resources, and [`Alloc`] tracks the claims on a node.
//! * [`accept`] applies a node's report about a VM, and [`next_step`] says what remains to be done.
//! * [`progress`] derives the state of an operation, and [`display_state`] the VM state that users see.
//! * [`Volume`] tracks who may open a disk that outlives its VM.
//! * [`Network::choose`] allocates an address, and [`SecurityRule`] describes permitted traffic.
//! * [`Account`] meters a VM's usage for billing.
//! * [`fence`] ensures that no disk is open on two nodes.
//! * [`evaluate_migration_report`] advances a live migration.
//!
//! Invariants:
//! * [`Cluster::decide`] never chooses a node whose claims would then exceed its capacity times the
//!   overcommit.
//! * The total of an [`Alloc`] is the sum of its claims.
//! * A VM's resources are released only after its node reports [`Phase::Gone`] in the current epoch.

mod account;
mod address;
pub mod admission;
mod alloc;
pub mod backup;
pub mod bridge;
pub mod bridged_port;
pub mod device;
pub mod edge;
mod explain;
pub mod fence;
mod firewall;
mod lifecycle;
mod migration;
pub mod nic;
mod operation;
pub mod pci;
pub mod platform;
mod protocol;
mod quota;
mod request;
mod resize;
mod schedule;
mod ssh_keys;
pub mod storage;
mod subnet6;
pub mod trace;
mod user_data;
mod volume;

pub use account::{Account, CounterReading, MonthlyUsage};
pub use address::{Network, NetworkError};
pub use alloc::{Alloc, AllocError, CellLimit, ClaimLimits, Resources};
pub use explain::{Explain, Explanation};
pub use firewall::{
    DEFAULT_GROUP, Direction, InvalidRule, MAX_RULES, MAX_SECURITY_GROUPS, Peer, SecurityRule, Traffic,
    allow_all_egress, default_rules, is_reserved,
};
pub use hearth_text::{EncodingError, decode_text};
pub use lifecycle::{
    Desired, DisplayState, Effects, IllegalTransition, Phase, Publication, Report, ReportError, Step,
    TrackedVm, accept, display_state, next_step,
};
pub use migration::{
    Migration, MigrationReport, Side, Verdict as PassageVerdict, evaluate_migration_report, next_epoch,
};
pub use operation::{Goal, OperationKind, OperationState, Progress, VmObservation, progress};
pub use quota::{OverQuota, Quota, Usage};
pub use request::{Hypervisor, InvalidRequest, Limits, NetworkMode, RawRequest, VmRequest, validate};
pub use schedule::{
    Cell, Cluster, Decision, Group, GroupRule, MAX_CANDIDATES, NodeScore, NodeVerdict, NodeView, Pick,
    Placement, PlacementError, Policy, PoolState, RejectionReason, Verdict, Weigher,
};
pub use ssh_keys::{AuthorizedKey, KeyProblem, SshKeyError, parse_ssh_keys};
pub use subnet6::{Subnet6, Subnet6Error};
pub use user_data::{MAX_USER_DATA_LIMIT, is_ignition};
pub use user_data::{UserData, UserDataError, for_guest as user_data_for_guest};
pub use volume::{
    AttachmentObservation, BASIC_VOLUMES_OF_VM, Holder, MAX_DISK_BYTES, MAX_VOLUMES_OF_VM, MIN_VOLUME_BYTES,
    ReconcilerOutcome, ReconcilerReport, ReportedAttachment, StorageClass, TrashSource, Volume, VolumeGoal,
    VolumeRequestError, VolumeTransition, check_volume_size, volume_progress,
};
