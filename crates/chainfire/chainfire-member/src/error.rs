//! Errors that prevent a member from starting, or stop it.

use std::path::PathBuf;

use hearth_service::{server::BindError, tls::TlsError};
use raft_host::OpenError;

use crate::{
    auth::TokenConfigProblem, config::ConfigProblem, peer::wire::MEMBER_IDENTITY, state::error::StorageError,
};

/// Why a member cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The configuration cannot work.
    #[error(transparent)]
    Config(#[from] ConfigProblem),
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is of somebody else.
    #[error("the certificate's identity is `{found}`, but a Chainfire member needs `{MEMBER_IDENTITY}`")]
    Identity {
        /// What it says.
        found: String,
    },
    /// The certificate is not from a Hearth cluster's CA.
    #[error(
        "the certificate `{0}` carries no spiffe:// identity, which a member of a Hearth cluster needs; to run Chainfire \
         with your own certificates, use `hearthd etcd` (see docs/guides/moving-from-etcd.md)"
    )]
    ForeignCertificate(PathBuf),
    /// A port is taken.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// Nobody has added this member.
    #[error(
        "the cluster has no member with the peer address {peer}: add it first, on a machine that reaches a member, with \
         `etcdctl member add {member} --peer-urls=https://{peer}` or `hearth chainfire member add {member} \
         --peer-urls=https://{peer}`, then start this one again"
    )]
    NotAdded {
        /// Its name.
        member: String,
        /// Its address.
        peer: String,
    },
    /// The cluster could not be joined.
    #[error("cannot join the cluster: {0}")]
    Unjoined(String),
    /// The member was removed.
    #[error(
        "this member was removed from the cluster permanently: delete its data directory, add it again as a new \
         member (`etcdctl member add`), and start it with initial_cluster_state = \"existing\""
    )]
    Removed,
    /// The log is not the one that the cluster knows.
    #[error(
        "the disk of this member is not the one that the cluster knows: its Raft log was lost, and with it its \
         votes. It must not rejoin under its old ID: remove the member (`etcdctl member remove`), delete its data \
         directory, add it again (`etcdctl member add`), and start it with initial_cluster_state = \"existing\""
    )]
    LostDisk,
    /// The data folder belongs to somebody else.
    #[error(
        "the data directory `{dir}` belongs to another cluster than `{cluster}`; correct data_dir or cluster"
    )]
    OtherCluster {
        /// The folder.
        dir: PathBuf,
        /// The cluster of the configuration.
        cluster: String,
    },
    /// The keys that tokens are signed with cannot be used.
    #[error(transparent)]
    Tokens(#[from] TokenConfigProblem),
    /// A folder or file of the data folder cannot be made or read.
    #[error("cannot create or read `{path}`; check its permissions and the disk")]
    Folder {
        /// The folder or file.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// The file that says which life of the cluster this is cannot be used.
    #[error(
        "cannot read `{path}`, which `hearth chainfire restore` or `recover` wrote; without it this member would be \
         taken for one of the old cluster"
    )]
    Incarnation {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: std::io::Error,
    },
    /// The stored state cannot be opened.
    #[error("the member's state cannot be opened: {0}")]
    State(String),
    /// The Raft log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
}

impl From<StorageError> for ServerError {
    fn from(error: StorageError) -> ServerError {
        ServerError::State(error.to_string())
    }
}
