//! Cluster membership: how members join, change and leave.
//!
//! Raft's configuration (`raft-host`) holds the member ids, their addresses and which are learners. All other
//! attributes are in a table in the replicated state (`crate::state::members`). This module changes both.
//!
//! ```text
//!   MemberAdd ──rules──> Raft's configuration ──> (a record) ──Join──> DATA/member ──start──> snapshot ──> Publish
//!   MemberRemove ──rules──> Raft's configuration ──> record.removed: the id is never used again, its process stops
//! ```

pub mod adopt;
pub mod bootstrap;
pub(crate) mod catch_up;
pub mod change;
pub(crate) mod handover;
pub mod identity;
pub(crate) mod join;
pub(crate) mod learner;
pub(crate) mod publish;
pub mod rebuild;
mod rules;
pub(crate) mod slow_disk;
pub mod urls;
