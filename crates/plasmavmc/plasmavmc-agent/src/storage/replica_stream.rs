//! Wire protocol of one replication run.
//!
//! ```text
//!   source                                         target
//!     Greeting ─────────────────────────────────>
//!     <──────────────────────────────── LastRun    the last committed run
//!     Run ──────────────────────────────────────>
//!     <──────────────────────────────── Digest…    for each disk in `Compared` mode
//!     Data, Zero, Skip… End ────────────────────>
//!     StateFile… Commit ────────────────────────>
//!     <────────────────────────────────── Commit   once durable; or Failed, at any time
//! ```
//!
//! Before the last run of a migration, the target checks its data, and sends `Verifying` messages meanwhile.
//!
//! A greeting with a [`ChecksumQuery`] starts no run. The target answers with `Checksums`, or with `LastRun` if it
//! has none to trust. An agent of the previous release ignores the query, and so answers with `LastRun` too.

use std::io;

use plasmavmc_hypervisor::export::CHUNK_BYTES;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::copy::{STALL_TIMEOUT, read_message, with_timeout, write_message};
use crate::error::MigrationError;

/// The first message on a connection. `task` is the ID of the replica.
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) task: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) checksums: Option<ChecksumQuery>,
    /// Whether the target must first check all its data, because the replica is to become the VM's disks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) verify: bool,
}

/// Asks for the checksums of one slice of a replicated disk.
#[derive(Serialize, Deserialize)]
pub(crate) struct ChecksumQuery {
    pub(crate) disk: String,
    pub(crate) pool: String,
    pub(crate) offset: u64,
    /// Whether the target must first compare its own data at `offset` with the checksums.
    pub(crate) verify: bool,
}

/// Describes one replication run: a copy of the VM's local disks at one point in time.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    /// Identifies that point in time: the name of the dirty bitmaps that were started then, or a fingerprint
    /// of a stopped VM's disk files.
    pub(crate) checkpoint: String,
    pub(crate) taken_at_ms: i64,
    /// The generation of the VM's assignment.
    pub(crate) generation: u64,
    /// The plan's request counter when the run started. The control plane raises it to request an immediate
    /// run.
    pub(crate) request: u64,
    pub(crate) disks: Vec<RunDisk>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RunDisk {
    /// A volume's id, or "root".
    pub(crate) name: String,
    pub(crate) pool: String,
    pub(crate) size_bytes: u64,
    pub(crate) mode: SyncMode,
}

/// Which parts of a disk a run sends.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SyncMode {
    Full,
    /// The extents that the disk's dirty bitmap marks as changed.
    Dirty,
    /// The chunks whose digests differ from the replica's. Used when the dirty bitmap was lost because the
    /// guest's process exited.
    Compared,
    Unchanged,
}

impl Run {
    pub(crate) fn disk(&self, name: &str, pool: &str) -> Option<&RunDisk> {
        self.disks
            .iter()
            .find(|disk| disk.name == name && disk.pool == pool)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    /// The target's last committed run, if any.
    #[serde(rename = "has")]
    LastRun(Option<Run>),
    /// The target has checked another slice of its data.
    Verifying {
        left_bytes: u64,
    },
    Run(Run),
    /// The digest of one non-zero chunk of the replica.
    Digest {
        offset: u64,
        length: u64,
        sha256: String,
    },
    /// Header of a data extent. `length` bytes follow the message.
    Data {
        offset: u64,
        length: usize,
    },
    Zero {
        offset: u64,
        length: u64,
    },
    /// Carries no data. It shows progress, so that the peer does not time out.
    Skip,
    /// Ends the digests or the data of one disk.
    End,
    /// Header of a state file. `length` bytes follow the message.
    StateFile {
        name: String,
        length: usize,
    },
    /// Header of the checksums from `offset` on, as of `run`. `length` bytes follow the message.
    Checksums {
        run: Run,
        offset: u64,
        length: usize,
    },
    Commit,
    Failed(String),
}

pub(crate) type Reader<'a> = &'a mut (dyn AsyncRead + Send + Unpin);
pub(crate) type Writer<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

pub(crate) fn unexpected_message() -> MigrationError {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected replication message").into()
}

pub(crate) fn digest(chunk: &[u8]) -> String {
    hex::encode(Sha256::digest(chunk))
}

impl Message {
    /// Sends this message, followed by the payload `bytes`. Only the headers have a payload.
    pub(crate) async fn send(&self, mut writer: Writer<'_>, bytes: &[u8]) -> Result<(), MigrationError> {
        with_timeout(STALL_TIMEOUT, "sending to the other node", async {
            write_message(&mut writer, self).await?;
            writer.write_all(bytes).await?;
            writer.flush().await
        })
        .await
    }

    /// Receives a message and its payload. A `Failed` message is returned as an error.
    pub(crate) async fn receive(mut reader: Reader<'_>) -> Result<(Self, Vec<u8>), MigrationError> {
        with_timeout(STALL_TIMEOUT, "waiting for the other node", async {
            let message = read_message(&mut reader).await?;
            let length = match message {
                Self::Failed(reason) => return Err(MigrationError::Refused(reason)),
                Self::Data { length, .. }
                | Self::StateFile { length, .. }
                | Self::Checksums { length, .. } => length,
                _ => 0,
            };
            if length > CHUNK_BYTES as usize {
                return Err(unexpected_message());
            }
            let mut bytes = vec![0; length];
            reader.read_exact(&mut bytes).await?;
            Ok((message, bytes))
        })
        .await
    }
}
