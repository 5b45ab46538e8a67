//! Determines a member's identity before any state is opened, and stops the member when it is removed.
//!
//! ```text
//!   DATA/member ── removed ──> refuses to start
//!        │ none
//!        ├─ a log, or state `new` ──> id from cluster and name
//!        └─ state `existing` ──Join──> id from the cluster
//!   write the id to DATA/member, then create the log directory with its disk id, then the log
//! ```

use std::{path::Path, time::Duration};

use hearth_disk::durable;
use raft_host::{NodeId, Peer};
use tokio::time::{Instant, sleep};

use crate::members::{
    identity::{self, MemberFile},
    join::{self, Known},
};
use crate::{
    config::{Chainfire, Config, InitialState},
    error::ServerError,
    node::Node,
    peer::{dialer::Dialer, outbox::Refusal},
};

/// Directory of the Raft log, relative to the data directory.
pub const LOG_DIR: &str = "raft";
/// Directory of the state, relative to the data directory.
pub const STATE_DIR: &str = "state";
/// How many election timeouts a removed member keeps voting. An election starts within two; four leave time
/// for a second election.
const CONFIRMATION_ELECTION_TIMEOUTS: u32 = 4;
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(50);

/// A member's persistent identity.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Begun {
    pub(crate) file: MemberFile,
    /// The random id that identifies this copy of the Raft log.
    pub(crate) disk: u64,
}

/// Durably creates a directory if it does not exist.
pub(crate) fn folder(path: &Path) -> Result<(), ServerError> {
    durable::create_dir_all(path, durable::DEFAULT_DIR).map_err(|source| ServerError::Folder {
        path: path.to_owned(),
        source,
    })
}

/// Loads this member's identity, creating it on the first start. A joining member gets its id from the
/// cluster.
pub(crate) async fn begin(config: &Config, dialer: &Dialer) -> Result<Begun, ServerError> {
    let data_dir = &config.service.data_dir;
    let chainfire = &config.chainfire;
    let log_dir = data_dir.join(LOG_DIR);
    folder(data_dir)?;
    let file = match MemberFile::read(data_dir)? {
        Some(file) => file,
        None => {
            let file = first(chainfire, dialer, identity::has_log(&log_dir)).await?;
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
    folder(&log_dir)?;
    let disk = identity::disk(&log_dir)?;
    Ok(Begun { file, disk })
}

/// Chooses the identity when there is no member file: on the first start, or after an upgrade from a release
/// that did not write the file.
async fn first(config: &Chainfire, dialer: &Dialer, has_log: bool) -> Result<MemberFile, ServerError> {
    let joined = config.initial_cluster_state == InitialState::Existing && !has_log;
    let id = if joined {
        join::ask(config, dialer, Known { id: 0, disk: 0 }).await?.id
    } else {
        config.node_id(&config.member)
    };
    Ok(MemberFile {
        cluster: config.cluster_id(),
        id,
        joined,
        removed: false,
    })
}

/// Returns the initial Raft voters if this member founds the cluster, and none if it joins one.
pub(crate) fn initial(config: &Chainfire, begun: &Begun) -> Vec<Peer> {
    if begun.file.joined {
        return Vec::new();
    }
    let peer = |member: &crate::config::Member| Peer {
        id: config.node_id(&member.name),
        address: member.peer.clone(),
    };
    config.members.iter().map(peer).collect()
}

/// Fetches the ids and addresses of all members from the cluster.
pub(crate) async fn others(
    config: &Config,
    dialer: &Dialer,
    begun: &Begun,
) -> Result<Vec<(NodeId, String)>, ServerError> {
    let known = Known {
        id: begun.file.id,
        disk: begun.disk,
    };
    let joined = join::ask(&config.chainfire, dialer, known).await;
    if matches!(joined, Err(ServerError::Removed)) {
        removed(begun.file, &config.service.data_dir)?;
    }
    Ok(joined?.members)
}

/// Runs until shutdown. Fails if this member is removed, or if the cluster knows it with a different disk id.
pub(crate) async fn until_out(node: &Node, file: MemberFile) -> Result<(), ServerError> {
    let mut final_refusal = node.peers.final_refusal();
    let mut membership = node.membership.clone();
    let out = async {
        loop {
            // The membership is empty until the first snapshot arrives, which does not mean removal.
            let in_it = {
                let members = membership.borrow_and_update();
                members.members.is_empty() || members.get(node.id).is_some()
            };
            if !in_it && node.shared.members().is_removed(node.id) {
                await_confirmation(node).await;
                return Refusal::Removed;
            }
            if membership.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    let refusal = tokio::select! {
        () = node.tasks.stopping() => return Ok(()),
        refusal = out => refusal,
        refused = final_refusal.wait_for(Option::is_some) => match refused.ok().and_then(|refused| *refused) {
            Some(refusal) => refusal,
            None => return Ok(()),
        },
    };
    if refusal == Refusal::Disk {
        return Err(ServerError::LostDisk);
    }
    removed(file, &node.data_dir)?;
    Err(ServerError::Removed)
}

/// Keeps a removed member voting until a peer rejects it, at which point the caller cancels this wait.
///
/// The leader may fail while only this member knows that the removal is committed. The others then need its
/// vote to elect a new leader.
async fn await_confirmation(node: &Node) {
    let end = Instant::now() + node.config.election_timeout() * CONFIRMATION_ELECTION_TIMEOUTS;
    while Instant::now() < end {
        node.peers.ping();
        sleep(CONFIRMATION_PAUSE).await;
    }
}

/// Persists the removal, so that the member cannot start again with this data.
fn removed(file: MemberFile, data_dir: &Path) -> Result<(), ServerError> {
    let file = MemberFile {
        removed: true,
        ..file
    };
    file.write(data_dir)
}
