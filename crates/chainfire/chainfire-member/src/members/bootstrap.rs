//! Determines a member's identity before any state is opened, and stops the member when it is removed.
//!
//! The identity is stored in the file `DATA/member`. At startup:
//!
//! - If the file says that the member was removed, the member refuses to start.
//! - Without the file, a member that has a Raft log, or whose initial cluster state is `new`, derives its id
//!   from the cluster's name and its own. Any other member joins the cluster and is given an id.
//!
//! The file is written first, then the log directory with its disk id, and the log last. The *disk id* is a
//! random number that is lost with the log, so the cluster can detect a member that has lost its votes.

use std::{path::Path, time::Duration};

use hearth_disk::durable;
use raft_host::{NodeId, Peer};
use tokio::time::{Instant, sleep};

use crate::data_dir::LOG_DIR;
use crate::members::{
    identity::{self, MemberFile},
    join::{self, KnownIds},
    rebuild::known_peers,
};
use crate::{
    config::{Chainfire, Config, InitialState},
    error::ServerError,
    node::Node,
    peer::{dialer::Dialer, outbox::PeerRejection},
};

/// How many election timeouts a removed member keeps voting. An election starts within two; four leave time
/// for a second election.
const REMOVAL_GRACE_ELECTION_TIMEOUTS: u32 = 4;
const REMOVAL_PING_INTERVAL: Duration = Duration::from_millis(50);

/// A member's persistent identity.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberIdentity {
    pub(crate) file: MemberFile,
    /// The random id that identifies this copy of the Raft log.
    pub(crate) disk: u64,
}

/// Durably creates a directory if it does not exist.
pub(crate) fn ensure_dir(path: &Path) -> Result<(), ServerError> {
    durable::create_dir_all(path, durable::DEFAULT_DIR_MODE).map_err(|source| ServerError::DataDir {
        path: path.to_owned(),
        source,
    })
}

/// Loads this member's identity, creating it on the first start. A joining member gets its id from the
/// cluster.
pub(crate) async fn load_identity(config: &Config, dialer: &Dialer) -> Result<MemberIdentity, ServerError> {
    let data_dir = &config.service.data_dir;
    let chainfire = &config.chainfire;
    let log_dir = data_dir.join(LOG_DIR);
    ensure_dir(data_dir)?;
    let file = match MemberFile::read(data_dir)? {
        Some(file) => file,
        None => {
            let file = initial_identity(chainfire, data_dir, dialer, identity::has_log(&log_dir)).await?;
            file.write(data_dir)?;
            file
        }
    };
    if file.removed {
        return Err(ServerError::Removed);
    }
    if file.cluster != chainfire.cluster_id() {
        return Err(ServerError::OtherCluster {
            dir: data_dir.clone(),
            cluster: chainfire.cluster.clone(),
        });
    }
    ensure_dir(&log_dir)?;
    let disk = identity::load_or_create_disk_id(&log_dir)?;
    Ok(MemberIdentity { file, disk })
}

/// Chooses the identity when there is no member file: on the first start, or after an upgrade from a release
/// that did not write the file.
async fn initial_identity(
    config: &Chainfire,
    data_dir: &Path,
    dialer: &Dialer,
    has_log: bool,
) -> Result<MemberFile, ServerError> {
    let must_join = config.initial_cluster_state == InitialState::Existing && !has_log;
    let id = if must_join {
        config.check_can_join()?;
        let unassigned = KnownIds { id: 0, disk: 0 };
        join::join_cluster(config, &known_peers(config, data_dir), dialer, unassigned)
            .await?
            .id
    } else {
        config.node_id(&config.member)
    };
    Ok(MemberFile {
        cluster: config.cluster_id(),
        id,
        joined: must_join,
        removed: false,
    })
}

/// Returns the initial Raft voters if this member founds the cluster, and none if it joins one.
pub(crate) fn initial_peers(config: &Chainfire, member_identity: &MemberIdentity) -> Vec<Peer> {
    if member_identity.file.joined {
        return Vec::new();
    }
    let peer = |member: &crate::config::Member| Peer {
        id: config.node_id(&member.name),
        address: member.peer.clone(),
    };
    config.members.iter().map(peer).collect()
}

/// Fetches the ids and addresses of all members from the cluster.
pub(crate) async fn fetch_members(
    config: &Config,
    dialer: &Dialer,
    member_identity: &MemberIdentity,
) -> Result<Vec<(NodeId, String)>, ServerError> {
    let ids = KnownIds {
        id: member_identity.file.id,
        disk: member_identity.disk,
    };
    let peers = known_peers(&config.chainfire, &config.service.data_dir);
    let result = join::join_cluster(&config.chainfire, &peers, dialer, ids).await;
    if matches!(result, Err(ServerError::Removed)) {
        persist_removal(member_identity.file, &config.service.data_dir)?;
    }
    Ok(result?.members)
}

/// Runs until shutdown. Fails if this member is removed, or if the cluster knows it with a different disk id.
pub(crate) async fn watch_for_removal(node: &Node, file: MemberFile) -> Result<(), ServerError> {
    let mut peer_rejections = node.peers.fatal_rejection();
    // The member learns of its removal either from its own applied state or from a peer's rejection.
    let applied_removal = async {
        wait_until_removal_is_applied(node).await;
        keep_voting_after_removal(node).await;
    };
    let reason = tokio::select! {
        () = node.tasks.stopping() => return Ok(()),
        () = applied_removal => PeerRejection::Removed,
        reported = peer_rejections.wait_for(Option::is_some) => match reported.as_deref() {
            Ok(Some(rejection)) => *rejection,
            // The connections to the peers are gone, so the member is shutting down.
            _ => return Ok(()),
        },
    };
    if reason == PeerRejection::DiskChanged {
        return Err(ServerError::LostDisk);
    }
    persist_removal(file, &node.data_dir)?;
    Err(ServerError::Removed)
}

/// Waits until this member has applied its own removal. Never resolves if Raft stops first.
async fn wait_until_removal_is_applied(node: &Node) {
    let mut membership = node.membership.clone();
    loop {
        let is_unlisted = {
            let current = membership.borrow_and_update();
            // A joining member's list is empty until its first snapshot arrives. That is not a removal.
            !current.members.is_empty() && current.get(node.id).is_none()
        };
        if is_unlisted && node.shared.members().is_removed(node.id) {
            return;
        }
        let has_raft_stopped = membership.changed().await.is_err();
        if has_raft_stopped {
            std::future::pending::<()>().await;
        }
    }
}

/// Keeps a removed member voting for a limited time.
///
/// The leader may fail while only this member knows that the removal is committed. The others then need its
/// vote to elect a new leader.
///
/// Meanwhile this member pings its peers. A peer that has applied the removal answers with a rejection, which
/// shows that the vote is no longer needed. [`watch_for_removal`] then cancels this wait.
async fn keep_voting_after_removal(node: &Node) {
    let deadline = Instant::now() + node.config.election_timeout() * REMOVAL_GRACE_ELECTION_TIMEOUTS;
    while Instant::now() < deadline {
        node.peers.ping();
        sleep(REMOVAL_PING_INTERVAL).await;
    }
}

/// Persists the removal, so that the member cannot start again with this data.
fn persist_removal(file: MemberFile, data_dir: &Path) -> Result<(), ServerError> {
    let file = MemberFile {
        removed: true,
        ..file
    };
    file.write(data_dir)
}
