//! The stream of one replication run.
//!
//! ```text
//!   source                                         target
//!     Greeting ─────────────────────────────────>
//!     <───────────────────────────────────  Has    its last complete run
//!     Run ──────────────────────────────────────>
//!     <──────────────────────────────── Digest…    for each disk in turn; only if it is compared
//!     Data, Zero, Skip… End ────────────────────>
//!     StateFile… Commit ────────────────────────>
//!     <────────────────────────────────── Commit   durable; or at any time: Failed
//! ```

use std::io;

use plasmavmc_hypervisor::export::CHUNK_BYTES;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::copy::{STALL_TIMEOUT, read_message, with_timeout, write_message};
use crate::error::MigrationError;

#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) task: String,
}

/// The VM's local disks at one point in time.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The dirty bitmaps that began then, or the fingerprint of a stopped VM's files.
    pub(crate) checkpoint: String,
    pub(crate) taken_at_ms: i64,
    pub(crate) generation: u64,
    pub(crate) request: u64,
    pub(crate) disks: Vec<RunDisk>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RunDisk {
    /// A volume's id, or "root".
    pub(crate) name: String,
    pub(crate) pool: String,
    pub(crate) size_bytes: u64,
    pub(crate) mode: Mode,
}

/// What is sent of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Mode {
    Full,
    /// What its dirty bitmap marks.
    Dirty,
    /// The chunks whose digests differ, because the bitmap ended with the guest's process.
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
    Has(Option<Run>),
    Run(Run),
    /// Of a chunk that is not zero.
    Digest {
        offset: u64,
        length: u64,
        sha256: String,
    },
    /// Its bytes follow.
    Data {
        offset: u64,
        length: usize,
    },
    Zero {
        offset: u64,
        length: u64,
    },
    /// Only shows progress.
    Skip,
    End,
    /// Its bytes follow.
    StateFile {
        name: String,
        length: usize,
    },
    Commit,
    Failed(String),
}

pub(crate) type Reader<'a> = &'a mut (dyn AsyncRead + Send + Unpin);
pub(crate) type Writer<'a> = &'a mut (dyn AsyncWrite + Send + Unpin);

pub(crate) fn unexpected() -> MigrationError {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected replication message").into()
}

pub(crate) fn digest(chunk: &[u8]) -> String {
    hex::encode(Sha256::digest(chunk))
}

impl Message {
    pub(crate) async fn send(&self, mut to: Writer<'_>, bytes: &[u8]) -> Result<(), MigrationError> {
        with_timeout(STALL_TIMEOUT, "sending to the other node", async {
            write_message(&mut to, self).await?;
            to.write_all(bytes).await?;
            to.flush().await
        })
        .await
    }

    pub(crate) async fn receive(mut from: Reader<'_>) -> Result<(Self, Vec<u8>), MigrationError> {
        with_timeout(STALL_TIMEOUT, "waiting for the other node", async {
            let message = read_message(&mut from).await?;
            let length = match message {
                Self::Failed(why) => return Err(MigrationError::Refused(why)),
                Self::Data { length, .. } | Self::StateFile { length, .. } => length,
                _ => 0,
            };
            if length > CHUNK_BYTES as usize {
                return Err(unexpected());
            }
            let mut bytes = vec![0; length];
            from.read_exact(&mut bytes).await?;
            Ok((message, bytes))
        })
        .await
    }
}
