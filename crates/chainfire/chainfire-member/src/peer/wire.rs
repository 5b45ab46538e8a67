//! Messages of the peer protocol, generated from `proto/chainfire`.

#![allow(
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    unused_qualifications,
    reason = "generated from proto/chainfire, which carries the documentation"
)]

include!("../../generated/chainfire.peer.v1.rs");

/// The ID of Chainfire's only Raft group.
pub const GROUP: raft_host::GroupId = 1;

/// The certificate identity that every member presents.
pub const MEMBER_IDENTITY: &str = "service/chainfire";
