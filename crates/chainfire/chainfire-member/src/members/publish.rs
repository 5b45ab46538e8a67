//! Publishes this member's attributes to the cluster. On the leader, also raises the cluster's feature level
//! once every member supports it.
//!
//! ```text
//!   all members support FEATURE_LEVEL ──leader──> Level entry ──each member──> Publish entry
//! ```
//! A new kind of entry is proposed only after every member has reported that it supports it, because a member
//! that runs an earlier release would stop at such an entry. A new cluster is the exception: it takes
//! [`INITIAL_LEVEL`] without waiting for members that do not answer, because they may never start. That level
//! too is set by an entry, so all members change to it at the same index.
//!
//! The *feature level* is the version of the log's entries. The *disk id* is a random number that is stored
//! beside a member's Raft log, and so is lost with it.

use std::time::Duration;

use chainfire_core::OpError;
use raft_host::{Membership, NodeId};
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

use crate::state::members::{
    FEATURE_LEVEL, INITIAL_LEVEL, MEMBER_ENTRIES_LEVEL, MemberRecord, MembersBody, MembersEntry, Publish,
    RaiseLevel,
};
use crate::{
    node::Node,
    peer::{
        outbox::PeerRejection,
        wire::{HelloReply, HelloRequest},
    },
    state::record::LogBody,
};

/// Delay between attempts while this member's record is not yet published.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Delay between checks once the record is published.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// The revision of a store that has never been written to.
const EMPTY_REVISION: i64 = 1;

/// Keeps this member's published record up to date until shutdown.
pub(crate) async fn run(node: &Node) {
    let mut membership = node.membership.clone();
    let mut leader = node.leader.clone();
    // A cluster that has data and no level may be in an upgrade, with an old member that is only stopped.
    let is_new_cluster = node.shared.revision() == EMPTY_REVISION;
    loop {
        // Mark both as seen, so that only later changes end the pause below.
        membership.borrow_and_update();
        leader.borrow_and_update();
        let is_published = reconcile(node, is_new_cluster).await;
        let pause = if is_published {
            IDLE_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        // A published member checks again at once if the membership or the leader changes. A closed channel
        // means that Raft has stopped.
        tokio::select! {
            () = node.tasks.stopping() => return,
            () = sleep(pause) => {}
            changed = membership.changed(), if is_published => if changed.is_err() { return },
            changed = leader.changed(), if is_published => if changed.is_err() { return },
        }
    }
}

/// Takes the next step towards publishing this member's record. Returns true if the record and the cluster's
/// level are already up to date.
async fn reconcile(node: &Node, is_new_cluster: bool) -> bool {
    let members = node.membership.borrow().clone();
    if members.get(node.id).is_none() || node.leader_info().leader.is_none() {
        return false;
    }
    if node.is_leader() && node.shared.members().level() < FEATURE_LEVEL {
        try_raise_level(node, &members, |_| is_new_cluster).await;
    }
    let (level, published_record) = {
        let table = node.shared.members();
        (table.level(), table.get(node.id).cloned())
    };
    if level < MEMBER_ENTRIES_LEVEL {
        return false;
    }
    let record = own_record(node);
    if published_record.as_ref() == Some(&record) {
        return level >= FEATURE_LEVEL;
    }
    let publish = MembersBody::Publish(Publish {
        id: node.id,
        record: Some(record),
    });
    match propose(node, publish).await {
        Ok(()) => tracing::info!(id = %format!("{:x}", node.id), level, "published this member's attributes"),
        // The cluster knows this member with another disk id. The local log therefore lacks the votes and
        // entries that the member has acknowledged. Recording the rejection stops the member.
        Err(OpError::MemberExists) => node.peers.record_rejection(PeerRejection::DiskChanged),
        Err(error) => tracing::debug!(%error, "this member could not be published yet"),
    }
    false
}

fn own_record(node: &Node) -> MemberRecord {
    let config = &node.config;
    let entry = config.members.iter().find(|member| member.name == config.member);
    MemberRecord {
        name: config.member.clone(),
        client_urls: entry
            .map(|entry| config.client_urls(&entry.client))
            .unwrap_or_default(),
        disk: node.peers.identity().disk,
        level: FEATURE_LEVEL,
        removed: false,
    }
}

/// Raises the cluster's feature level to the highest that every member supports. Members that have not
/// published this release's level are queried with `Hello`. Runs on the leader.
///
/// A member that does not answer prevents any raise, unless `may_be_absent` accepts its id. It then counts as
/// supporting [`INITIAL_LEVEL`].
pub(super) async fn try_raise_level(
    node: &Node,
    members: &Membership,
    may_be_absent: impl Fn(NodeId) -> bool,
) {
    let current_level = node.shared.members().level();
    let mut level = FEATURE_LEVEL;
    for member in &members.members {
        let published_level = node
            .shared
            .members()
            .get(member.id)
            .map_or(0, |record| record.level);
        if member.id == node.id || published_level >= FEATURE_LEVEL {
            continue;
        }
        let supported_level = match hello_level(node, member.id).await {
            Some(reported_level) => reported_level,
            None if current_level == 0 && may_be_absent(member.id) => INITIAL_LEVEL,
            None => 0,
        };
        level = level.min(supported_level);
        if level <= current_level {
            tracing::debug!(member = %format!("{:x}", member.id), "not all members understand level {FEATURE_LEVEL} yet");
            return;
        }
    }
    let raise = MembersBody::Level(RaiseLevel {
        level,
        members: members.members.iter().map(|member| member.id).collect(),
    });
    match propose(node, raise).await {
        Ok(()) => tracing::info!(level, "raised the cluster's feature level"),
        Err(error) => tracing::debug!(%error, "the level could not be raised yet"),
    }
}

/// Returns the feature level that a member reports, or `None` if it does not answer.
async fn hello_level(node: &Node, id: u64) -> Option<u32> {
    match call_hello(node, id).await? {
        // The address may now belong to a different member.
        Ok(reply) => reply
            .sender
            .filter(|sender| sender.member == id)
            .map(|sender| sender.level),
        // The member runs a release from before feature levels.
        Err(status) if status.code() == Code::Unimplemented => Some(0),
        Err(_) => None,
    }
}

/// Queries a member's current status. Returns `None` if it does not respond or its release lacks `Hello`.
pub(crate) async fn hello(node: &Node, id: u64) -> Option<HelloReply> {
    call_hello(node, id).await?.ok()
}

/// Returns `None` if the member is unknown or the call times out.
async fn call_hello(node: &Node, id: u64) -> Option<Result<HelloReply, Status>> {
    let mut peer = node.peers.get(id)?;
    let result = timeout(HELLO_TIMEOUT, peer.hello(HelloRequest {})).await.ok()?;
    Some(result.map(Response::into_inner))
}

async fn propose(node: &Node, body: MembersBody) -> Result<(), OpError> {
    let entry = MembersEntry { body: Some(body) };
    node.propose(LogBody::Members(entry)).await.map(drop)
}
