//! The rules of PlasmaVMC without any of its machinery: what a valid request is, which node a VM goes to, what a
//! report from a node means for a VM's life, and the arithmetic of claims and addresses.
//!
//! It does not know time, randomness, storage, network or any wire format: all of these are inputs or belong to
//! the server, which turns the answers into one transaction.
//!
//! Entry points: [`validate`], [`parse_ssh_keys`], [`UserData`], [`Cluster`] (where a VM goes, and why not), [`Quota`], [`accept`] (a report arrives), [`progress`] (how an operation stands), [`next_step`] (what is left to do),
//! [`Volume`] (who may open a disk that outlives its VM), [`shown_state`] (what people see), [`Alloc`] (claims on a node), [`Network::choose`] (an address), [`SecurityRule`] (who may speak with whom), [`Account`] (what a VM has taken, for a bill), [`fence`] (that no disk is open twice), [`judge_passage`] (how a VM changes its node while it runs).
//!
//! Invariants: [`Cluster::decide`] never chooses a node whose claims would then exceed its capacity times the overcommit;
//! the sum of an [`Alloc`] is the sum of its claims; only a report of "gone" in the current epoch frees anything.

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

pub use account::{Account, Reading, Taken};
pub use address::{Network, NetworkError};
pub use alloc::{Alloc, AllocError, CellRoom, Resources, Room};
pub use explain::{Explain, Explanation};
pub use firewall::{
    DEFAULT_GROUP, Direction, InvalidRule, MAX_RULES, MAX_SECURITY_GROUPS, Peer, SecurityRule, Traffic,
    default_rules, free_egress, is_reserved,
};
pub use hearth_text::{EncodingError, decode_text};
pub use lifecycle::{
    Desired, Effects, IllegalTransition, Phase, Publication, Refused, Report, Shown, Step, Tracked, accept,
    next_step, shown_state,
};
pub use migration::{Migration, PassageReport, Side, Verdict as PassageVerdict, judge_passage, next_epoch};
pub use operation::{Goal, OperationKind, OperationState, Progress, Sight, progress};
pub use quota::{OverQuota, Quota, Usage};
pub use request::{Hypervisor, InvalidRequest, Limits, NetworkMode, RawRequest, VmRequest, validate};
pub use schedule::{
    BEST, Cell, Cluster, Decision, Group, GroupRule, NoPlace, NodeVerdict, NodeView, Pick, Placement, Policy,
    Verdict, Weigher, Weight, WhyNot,
};
pub use ssh_keys::{AuthorizedKey, KeyProblem, SshKeyError, parse_ssh_keys};
pub use subnet6::{Subnet6, Subnet6Error};
pub use user_data::{MAX_USER_DATA_LIMIT, is_ignition};
pub use user_data::{UserData, UserDataError, for_guest as user_data_for_guest};
pub use volume::{
    Holder, KeeperOutcome, KeeperReport, Listed, MAX_VOLUME_BYTES, MAX_VOLUMES_OF_VM, MIN_VOLUME_BYTES,
    Outcome, StorageClass, TrashSource, VmSight, Volume, VolumeGoal, VolumeRefused, check_volume_size,
    volume_progress,
};
