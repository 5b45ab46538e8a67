//! Errors that prevent a member from starting, or stop it.

use std::path::PathBuf;

use hearth_scrub::{CheckError, is_bad_sector};
use hearth_service::{server::BindError, tasks::chain, tls::TlsError};
use kv_engine::EngineError;
use raft_host::OpenError;
use replica_repair::RepairError;

use crate::{
    auth::TokenConfigError, config::ChainfireConfigError, peer::wire::MEMBER_IDENTITY,
    state::error::StorageError,
};

/// What to do about a damaged member outside a Hearth cluster.
pub const STANDALONE_DAMAGE_ADVICE: &str = "remove this member (`etcdctl member remove`), move its data directory away, \
    add it again (`etcdctl member add`) and disarm its CORRUPT alarm; without an intact majority, restore a snapshot";

/// Why a member cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ChainfireConfigError),
    /// The certificate cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate has the wrong identity.
    #[error("the certificate's identity is `{found}`, but a Chainfire member needs `{MEMBER_IDENTITY}`")]
    Identity {
        /// The identity in the certificate.
        found: String,
    },
    /// The certificate is not from a Hearth cluster's CA.
    #[error(
        "the certificate `{0}` carries no spiffe:// identity, which a member of a Hearth cluster needs; to run Chainfire \
         with your own certificates, use `hearthd etcd` (see docs/guides/moving-from-etcd.md)"
    )]
    ForeignCertificate(PathBuf),
    /// A port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// This member has not been added to the cluster that it tries to join.
    #[error(
        "the cluster has no member with the peer address {peer}: add it first, on a machine that reaches a member, with \
         `etcdctl member add {member} --peer-urls=https://{peer}` or `hearth chainfire member add {member} \
         --peer-urls=https://{peer}`, then start this one again"
    )]
    NotAdded { member: String, peer: String },
    /// Joining the cluster failed.
    #[error("cannot join the cluster: {0}")]
    JoinFailed(String),
    /// The member was removed from the cluster.
    #[error(
        "this member was removed from the cluster permanently: delete its data directory, add it again as a new \
         member (`etcdctl member add`), and start it with initial_cluster_state = \"existing\""
    )]
    Removed,
    /// The member has lost its Raft log, and with it the record of its votes.
    #[error(
        "the disk of this member is not the one that the cluster knows: its Raft log was lost, and with it its \
         votes. It must not rejoin under its old ID: remove the member (`etcdctl member remove`), delete its data \
         directory, add it again (`etcdctl member add`), and start it with initial_cluster_state = \"existing\""
    )]
    LostDisk,
    /// The data directory belongs to another cluster.
    #[error(
        "the data directory `{dir}` belongs to another cluster than `{cluster}`; correct data_dir or cluster"
    )]
    OtherCluster {
        dir: PathBuf,
        /// The cluster name in the configuration.
        cluster: String,
    },
    /// The token configuration or its signing keys are invalid.
    #[error(transparent)]
    Tokens(#[from] TokenConfigError),
    /// A file or directory in the data directory cannot be created or read.
    #[error("cannot create or read `{path}`; check its permissions and the disk")]
    DataDir { path: PathBuf, source: std::io::Error },
    /// The incarnation file is unreadable or invalid. It holds the suffix of the cluster's name that tells a
    /// restored cluster from its original.
    #[error(
        "cannot read `{path}`, which `hearth chainfire restore` or `recover` wrote; without it this member would be \
         taken for one of the old cluster"
    )]
    Incarnation { path: PathBuf, source: std::io::Error },
    /// The stored state cannot be opened.
    #[error("the member's state cannot be opened: {0}")]
    State(String),
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// A file of the member is damaged.
    #[error("{0}")]
    Damaged(String),
    /// The member is damaged and cannot be rebuilt.
    #[error(transparent)]
    Repair(#[from] RepairError),
}

impl ServerError {
    /// Describes the damage in the member's files, if that is why it cannot start.
    pub fn damage(&self) -> Option<String> {
        let is_damage = match self {
            ServerError::Damaged(_) => true,
            ServerError::Log(error) => error.is_damage(),
            ServerError::DataDir { source, .. } | ServerError::Incarnation { source, .. } => {
                source.kind() == std::io::ErrorKind::InvalidData || is_bad_sector(source)
            }
            _ => false,
        };
        is_damage.then(|| chain(self))
    }
}

impl From<StorageError> for ServerError {
    fn from(error: StorageError) -> ServerError {
        match error {
            StorageError::Engine(EngineError::Damaged { .. }) | StorageError::Record { .. } => {
                ServerError::Damaged(error.to_string())
            }
            _ => ServerError::State(error.to_string()),
        }
    }
}

impl From<CheckError> for ServerError {
    fn from(error: CheckError) -> ServerError {
        match error {
            CheckError::Damaged { .. } => ServerError::Damaged(error.to_string()),
            CheckError::Io { path, source } => ServerError::DataDir { path, source },
        }
    }
}
