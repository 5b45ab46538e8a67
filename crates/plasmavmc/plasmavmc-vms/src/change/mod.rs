//! The building blocks of a change to a VM or volume.
//!
//! A [`Change`] is what the user requested, and its [`Subject`] is the VM or volume that it acts on. A
//! planner turns the two into a [`PlannedChange`]. [`admission`] then decides whether that may run beside the
//! work in progress. [`crate::dispatch`] takes a request through these steps.

pub mod admission;
pub(crate) mod apply;
pub(crate) mod blockers;
mod kinds;
pub mod operation;
mod plan;
pub mod queued;
pub(crate) mod subject;

pub use self::kinds::{Change, NicChange, PowerAction, ReplicationAction, VolumeAction};
pub use self::plan::{Context, PlannedChange};
pub use self::subject::{Subject, SubjectIds};
