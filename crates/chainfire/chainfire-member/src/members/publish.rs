//! Publishes this member's attributes to the cluster. On the leader, also raises the cluster's feature level
//! once every member supports it.
//!
//! ```text
//!   all members support FEATURE_LEVEL ──leader──> Level entry ──each member──> Publish entry
//! ```
//! A new kind of entry is proposed only after every member has reported that it supports it, because a member
//! that runs an earlier release would stop at such an entry.
//!
//! The *feature level* is the version of the log's entries. The *disk id* is a random number that is stored
//! beside a member's Raft log, and so is lost with it.

use std::time::Duration;

use chainfire_core::OpError;
use raft_host::Membership;
use tokio::time::{sleep, timeout};

use crate::state::members::{FEATURE_LEVEL, MemberRecord, MembersBody, MembersEntry, Publish, RaiseLevel};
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

/// Keeps this member's published record up to date until shutdown.
pub(crate) async fn run(node: &Node) {
    let mut membership = node.membership.clone();
    let mut leader = node.leader.clone();
    loop {
        // Mark both as seen, so that only later changes end the pause below.
        membership.borrow_and_update();
        leader.borrow_and_update();
        let is_published = reconcile(node).await;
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

/// Takes the next step towards publishing this member's record. Returns true if the record is already up to
/// date.
async fn reconcile(node: &Node) -> bool {
    let members = node.membership.borrow().clone();
    if members.get(node.id).is_none() || node.leader_info().leader.is_none() {
        return false;
    }
    let (level, published_record) = {
        let table = node.shared.members();
        (table.level(), table.get(node.id).cloned())
    };
    if level < FEATURE_LEVEL {
        if node.is_leader() {
            let leaving = None;
            try_raise_level(node, &members, leaving).await;
        }
        return false;
    }
    let record = own_record(node);
    if published_record.as_ref() == Some(&record) {
        return true;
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

/// Raises the cluster's feature level if every member supports it. `leaving` is a member that is about to be
/// removed, and need not support it. Members that have not published their level are queried with `Hello`.
/// Runs on the leader.
pub(super) async fn try_raise_level(node: &Node, members: &Membership, leaving: Option<u64>) {
    let mut ids = Vec::new();
    for member in &members.members {
        let published_level = node
            .shared
            .members()
            .get(member.id)
            .map_or(0, |record| record.level);
        let must_ask = member.id != node.id && Some(member.id) != leaving && published_level < FEATURE_LEVEL;
        if must_ask && hello_level(node, member.id).await < FEATURE_LEVEL {
            tracing::debug!(member = %format!("{:x}", member.id), "not all members understand level {FEATURE_LEVEL} yet");
            return;
        }
        ids.push(member.id);
    }
    let raise = MembersBody::Level(RaiseLevel {
        level: FEATURE_LEVEL,
        members: ids,
    });
    match propose(node, raise).await {
        Ok(()) => tracing::info!(level = FEATURE_LEVEL, "raised the cluster's feature level"),
        Err(error) => tracing::debug!(%error, "the level could not be raised yet"),
    }
}

/// Returns the feature level that a member reports, or 0 if it does not answer.
async fn hello_level(node: &Node, id: u64) -> u32 {
    let reply = hello(node, id).await.and_then(|reply| reply.sender);
    // The address may now belong to a different member.
    reply
        .filter(|sender| sender.member == id)
        .map_or(0, |sender| sender.level)
}

/// Queries a member's current status. Returns `None` if it does not respond or its release lacks `Hello`.
pub(crate) async fn hello(node: &Node, id: u64) -> Option<HelloReply> {
    let mut peer = node.peers.get(id)?;
    match timeout(HELLO_TIMEOUT, peer.hello(HelloRequest {})).await {
        Ok(Ok(reply)) => Some(reply.into_inner()),
        Ok(Err(_)) | Err(_) => None,
    }
}

async fn propose(node: &Node, body: MembersBody) -> Result<(), OpError> {
    let entry = MembersEntry { body: Some(body) };
    node.propose(LogBody::Members(entry)).await.map(drop)
}
