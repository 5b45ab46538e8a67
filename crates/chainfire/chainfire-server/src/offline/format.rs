//! The backup format, used both by `Maintenance.Snapshot` and in backup files.
//!
//! ```text
//!   "CHAINFIRE-BACKUP" | format u32 | header length u32 | header (BackupHeader) | kv-engine's export | zeros | SHA-256
//! ```
//! Numbers are little-endian. The zeros pad to a multiple of 512 bytes, and the digest covers everything
//! before it. The file therefore passes the only check that etcd's clients make (`length % 512 == 32`),
//! although it is not a bbolt file.
//!
//! Compatibility: header fields may only be added. Any other layout change needs a new format number.

use kv_engine::{EngineError, Export, ExportReader, ExportedPairs, Keyspace, Snapshot};
use prost::Message;
use sha2::{Digest, Sha256};

/// First bytes of every backup.
pub(crate) const MAGIC: &[u8; 16] = b"CHAINFIRE-BACKUP";
/// Format number of the layout described above.
pub(crate) const FORMAT: u32 = 1;
/// Bytes before the header: magic, format, header length.
pub(crate) const PREFIX_BYTES: usize = 24;
/// A longer header is treated as corruption.
pub(crate) const MAX_HEADER_BYTES: usize = 1 << 20;
/// The body is padded to a multiple of this size.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// Length of the digest at the end.
pub(crate) const DIGEST_BYTES: u64 = 32;
/// Approximate size of one export frame.
const FRAME_BYTES: usize = 256 << 10;

/// Metadata about the cluster and the state in a backup.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct BackupHeader {
    /// The cluster's name, including the suffix that a restore or recovery adds to it.
    #[prost(string, tag = "1")]
    pub(crate) cluster: String,
    #[prost(uint64, tag = "2")]
    pub(crate) cluster_id: u64,
    /// The member that created the backup.
    #[prost(string, tag = "3")]
    pub(crate) member: String,
    #[prost(uint64, tag = "4")]
    pub(crate) member_id: u64,
    #[prost(int64, tag = "5")]
    pub(crate) revision: i64,
    #[prost(int64, tag = "6")]
    pub(crate) compacted: i64,
    /// Raft index of the last applied entry.
    #[prost(uint64, tag = "7")]
    pub(crate) applied: u64,
    /// The member's Raft term when the backup was created.
    #[prost(uint64, tag = "8")]
    pub(crate) term: u64,
    #[prost(message, repeated, tag = "9")]
    pub(crate) members: Vec<BackupMember>,
    /// The release that wrote the backup.
    #[prost(string, tag = "10")]
    pub(crate) release: String,
    /// Number of live keys.
    #[prost(uint64, tag = "11")]
    pub(crate) keys: u64,
    #[prost(uint64, tag = "12")]
    pub(crate) leases: u64,
    /// Creation time in Unix seconds, on the member's clock.
    #[prost(uint64, tag = "13")]
    pub(crate) created_s: u64,
}

/// A member of the backed-up cluster. Informational only.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct BackupMember {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) peer: String,
    #[prost(bool, tag = "3")]
    pub(crate) learner: bool,
}

/// A consistent snapshot of a member's state. Every backup written from it has identical bytes.
pub(crate) struct StateSnapshot {
    pub(crate) header: BackupHeader,
    pub(crate) snapshot: Snapshot,
    pub(crate) keyspaces: Vec<Keyspace>,
}

/// An error from writing a backup.
#[derive(Debug)]
pub(crate) enum BackupWriteError<E> {
    Engine(EngineError),
    Sink(E),
}

impl StateSnapshot {
    /// Encodes everything that precedes the export: the prefix and the header.
    fn encode_header(&self) -> Vec<u8> {
        let header = self.header.encode_to_vec();
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(header.len()).unwrap_or(u32::MAX).to_le_bytes());
        bytes.extend_from_slice(&header);
        bytes
    }

    fn export(&self) -> Export {
        self.snapshot.export(&self.keyspaces)
    }

    /// Passes all stored records to `on_records`.
    pub(crate) fn records(
        &self,
        on_records: &mut dyn FnMut(ExportedPairs) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut export = self.export();
        let mut reader = ExportReader::default();
        while let Some(frame) = export
            .next_chunk(FRAME_BYTES)
            .map_err(|error| error.to_string())?
        {
            let batches = reader.feed(&frame).map_err(|error| error.to_string())?;
            for batch in batches {
                on_records(batch)?;
            }
        }
        Ok(())
    }

    /// Computes the length of the backup by reading the whole state once, without buffering it.
    pub(crate) fn length(&self) -> Result<u64, EngineError> {
        let mut length = self.encode_header().len() as u64;
        let mut export = self.export();
        while let Some(frame) = export.next_chunk(FRAME_BYTES)? {
            length += frame.len() as u64;
        }
        Ok(length.next_multiple_of(SECTOR_BYTES) + DIGEST_BYTES)
    }

    /// Writes the whole backup to `sink`, in chunks of arbitrary size.
    pub(crate) fn write<E>(
        &self,
        mut sink: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), BackupWriteError<E>> {
        let mut digest = Sha256::new();
        let mut length = 0;
        let mut put = |bytes: &[u8]| {
            digest.update(bytes);
            length += bytes.len() as u64;
            sink(bytes).map_err(BackupWriteError::Sink)
        };
        put(&self.encode_header())?;
        let mut export = self.export();
        while let Some(frame) = export.next_chunk(FRAME_BYTES).map_err(BackupWriteError::Engine)? {
            put(&frame)?;
        }
        let padding_len = length.next_multiple_of(SECTOR_BYTES) - length;
        let padding = vec![0_u8; padding_len as usize];
        digest.update(&padding);
        sink(&padding).map_err(BackupWriteError::Sink)?;
        sink(&digest.finalize()).map_err(BackupWriteError::Sink)
    }
}
