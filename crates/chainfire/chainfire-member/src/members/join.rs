//! Both sides of joining a running cluster.
//!
//! An operator first adds the new member's peer address to the cluster. The new member then sends that
//! address to each member in its configuration, and receives its id. Both sides present the
//! `service/chainfire` certificate. A join token is also required if the cluster has one.
//!
//! The *disk id* is a random number that is stored beside a member's Raft log. A known member with another
//! disk id has lost its log and its votes, and is rejected. The *feature level* is the version of the log's
//! entries that a release supports.

use std::{path::Path, time::Duration};

use hearth_service::tasks::chain;
use raft_host::{Membership, NodeId};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::{
    config::Chainfire,
    error::ServerError,
    node::Node,
    peer::{
        dialer::Dialer,
        outbox::{MAX_FRAME_BYTES, PeerRejection},
        wire::{JoinReply, JoinRequest, peer_client::PeerClient},
    },
};
use crate::{
    members::{adopt, change::addresses, urls},
    state::members::{FEATURE_LEVEL, MemberTable},
};

/// How long a joining member retries before it gives up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The shorter timeout that applies once the cluster has answered that the joining member was never added.
const NOT_ADDED_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between rounds of requests to all members.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Handles a join request from another member.
pub(crate) fn handle_request(node: &Node, request: &JoinRequest) -> Result<JoinReply, Status> {
    if let Some(expected) = &node.config.join_token_sha256 {
        check_token(expected, &request.token)?;
    }
    if request.cluster != node.config.cluster_id() {
        return Err(adopt::cluster_mismatch_status(&node.config));
    }
    let table = node.shared.members();
    let members = node.membership.borrow().clone();
    admit(request, &table, &members)
}

/// Matches a join request to a member that was added, and checks its feature level and disk id.
fn admit(request: &JoinRequest, table: &MemberTable, members: &Membership) -> Result<JoinReply, Status> {
    if request.level < table.level() {
        return Err(Status::failed_precondition(format!(
            "the cluster is at feature level {}, but the joining member supports only {}; install the newer release there",
            table.level(),
            request.level
        )));
    }
    if table.is_removed(request.member) {
        return Err(PeerRejection::Removed.to_status());
    }
    // A member that has no id yet is matched by its address alone.
    let is_first_join = request.member == 0;
    let matching_member = members.members.iter().find(|member| {
        (is_first_join || member.id == request.member) && urls::overlap(&member.address, &request.address)
    });
    let Some(matching_member) = matching_member else {
        return Err(Status::not_found(format!(
            "no member with the peer address {} was added",
            request.address
        )));
    };
    let published_disk = table.disk(matching_member.id);
    if published_disk.is_some_and(|disk| disk != request.disk) {
        return Err(PeerRejection::DiskChanged.to_status());
    }
    Ok(JoinReply {
        member: matching_member.id,
        members: addresses(members),
    })
}

fn check_token(expected_sha256: &str, token: &str) -> Result<(), Status> {
    // A malformed digest becomes empty, and so matches no token.
    let expected = hex::decode(expected_sha256).unwrap_or_default();
    let actual = Sha256::digest(token.as_bytes());
    if bool::from(expected.as_slice().ct_eq(actual.as_slice())) {
        return Ok(());
    }
    Err(Status::unauthenticated(
        "the join token is wrong or missing: set join_token_file in the [chainfire] table of the joining member",
    ))
}

/// The cluster's response to a successful join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JoinOutcome {
    pub(crate) id: NodeId,
    /// All members and their addresses.
    pub(crate) members: Vec<(NodeId, String)>,
}

/// The ids that the joining member already has. 0 means not assigned yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownIds {
    pub(crate) id: NodeId,
    pub(crate) disk: u64,
}

/// Requests this member's id and the member list from the members at the addresses `peers`, retrying until one
/// accepts.
pub(crate) async fn join_cluster(
    config: &Chainfire,
    peers: &[String],
    dialer: &Dialer,
    ids: KnownIds,
) -> Result<JoinOutcome, ServerError> {
    let address = own_address(config);
    let request = JoinRequest {
        address: address.clone(),
        member: ids.id,
        disk: ids.disk,
        token: read_token(config.join_token_file.as_deref())?,
        level: FEATURE_LEVEL,
        cluster: config.cluster_id(),
    };
    let started = Instant::now();
    loop {
        let mut failures = Vec::new();
        for peer in peers {
            match send_request(peer, dialer, &request).await {
                Ok(reply) => {
                    let members = reply.members.into_iter().map(|m| (m.id, m.address)).collect();
                    return Ok(JoinOutcome {
                        id: reply.member,
                        members,
                    });
                }
                Err(error) => failures.push((peer.clone(), error)),
            }
        }

        // No member has accepted the request in this round. Decide whether to give up.
        if let Some(error) = failures
            .iter()
            .find_map(|(_, error)| permanent_error(error, &address))
        {
            return Err(error);
        }
        let not_added = failures.iter().any(|(_, error)| error.code() == Code::NotFound);
        let elapsed = started.elapsed();
        if not_added && elapsed >= NOT_ADDED_TIMEOUT {
            return Err(ServerError::NotAdded {
                member: config.member.clone(),
                peer: address,
            });
        }
        if elapsed >= JOIN_TIMEOUT {
            let messages: Vec<String> = failures
                .iter()
                .map(|(peer, error)| format!("{peer}: {}", chain(error)))
                .collect();
            return Err(ServerError::JoinFailed(messages.join("; ")));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the startup error for a rejection that retrying cannot fix.
fn permanent_error(error: &Status, address: &str) -> Option<ServerError> {
    match PeerRejection::from_status(error) {
        Some(PeerRejection::Removed) => return Some(ServerError::Removed),
        Some(PeerRejection::DiskChanged) => return Some(ServerError::LostDisk),
        Some(PeerRejection::WrongCluster) => {
            return Some(ServerError::JoinFailed(
                "the members belong to another cluster; correct `cluster`".to_owned(),
            ));
        }
        Some(PeerRejection::UnknownMember) | None => {}
    }
    // A wrong join token, or a feature level that is too low.
    match error.code() {
        Code::Unauthenticated | Code::FailedPrecondition => Some(ServerError::JoinFailed(format!(
            "{address} is refused: {}",
            error.message()
        ))),
        _ => None,
    }
}

pub(super) async fn send_request(
    address: &str,
    dialer: &Dialer,
    request: &JoinRequest,
) -> Result<JoinReply, Status> {
    let channel = dialer
        .connect(address)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut peer = PeerClient::new(channel).max_decoding_message_size(MAX_FRAME_BYTES);
    match timeout(REQUEST_TIMEOUT, peer.join(request.clone())).await {
        Ok(reply) => reply.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no answer")),
    }
}

/// Reads the join token. Without a token file, the token is empty.
pub(super) fn read_token(file: Option<&Path>) -> Result<String, ServerError> {
    let Some(path) = file else {
        return Ok(String::new());
    };
    let text = std::fs::read_to_string(path).map_err(|source| ServerError::DataDir {
        path: path.to_owned(),
        source,
    })?;
    Ok(text.trim().to_owned())
}

/// This member's peer address.
pub(crate) fn own_address(config: &Chainfire) -> String {
    let entry = config.members.iter().find(|member| member.name == config.member);
    entry.map(|entry| entry.peer.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_compared_by_their_digest() {
        let expected = hex::encode(Sha256::digest(b"secret"));
        assert!(check_token(&expected, "secret").is_ok());
        for wrong in ["", "Secret", "secret "] {
            assert_eq!(
                check_token(&expected, wrong).unwrap_err().code(),
                Code::Unauthenticated
            );
        }
        assert!(check_token("not hex", "secret").is_err());
        assert!(
            check_token("", "").is_err(),
            "a malformed digest must match no token"
        );
    }

    #[test]
    fn a_removed_member_or_a_lost_disk_ends_the_attempt_to_join() {
        let outcome = |refusal: PeerRejection| permanent_error(&refusal.to_status(), "own");
        assert!(matches!(
            outcome(PeerRejection::Removed),
            Some(ServerError::Removed)
        ));
        assert!(matches!(
            outcome(PeerRejection::DiskChanged),
            Some(ServerError::LostDisk)
        ));
        assert!(matches!(
            outcome(PeerRejection::WrongCluster),
            Some(ServerError::JoinFailed(_))
        ));
        assert!(permanent_error(&Status::unavailable("starting"), "own").is_none());
    }

    #[test]
    fn a_member_joins_only_with_its_own_id_address_and_disk() {
        let peers = [1, 2].map(|id| raft_host::Peer {
            id,
            address: format!("m{id}:1"),
        });
        let members = Membership::initial(&peers);
        // Member 1 has published disk 7, member 2 has never started, and member 3 was removed.
        // The arguments of `request` are member id, address and disk id. 0 is an id that is not assigned yet.
        let table = MemberTable::example();
        let request = |member: u64, address: &str, disk: u64| JoinRequest {
            member,
            address: address.to_owned(),
            disk,
            level: FEATURE_LEVEL,
            ..JoinRequest::default()
        };
        let admitted_id = |request: JoinRequest| admit(&request, &table, &members).unwrap().member;
        let rejection = |request: JoinRequest| admit(&request, &table, &members).unwrap_err();
        assert_eq!(admitted_id(request(1, "m1:1", 7)), 1);
        assert_eq!(admitted_id(request(0, "m2:1", 0)), 2);
        // Member 1 returns with another disk id, with no disk id, and with no ids at all.
        for lost_disk in [
            request(1, "m1:1", 8),
            request(1, "m1:1", 0),
            request(0, "m1:1", 0),
        ] {
            assert_eq!(
                PeerRejection::from_status(&rejection(lost_disk)),
                Some(PeerRejection::DiskChanged)
            );
        }
        assert_eq!(
            PeerRejection::from_status(&rejection(request(3, "m2:1", 0))),
            Some(PeerRejection::Removed)
        );
        for not_added in [
            // Another member's address, an unknown id, and an unknown address.
            request(1, "m2:1", 7),
            request(4, "m2:1", 0),
            request(0, "m4:1", 0),
        ] {
            assert_eq!(rejection(not_added).code(), Code::NotFound);
        }
        let older_release = JoinRequest {
            level: FEATURE_LEVEL - 1,
            ..request(1, "m1:1", 7)
        };
        assert_eq!(rejection(older_release).code(), Code::FailedPrecondition);
    }
}
