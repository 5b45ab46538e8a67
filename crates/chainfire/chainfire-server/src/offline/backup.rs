//! Reads and fully verifies a backup file: its length, header, every frame and record, the record count, and
//! the digest.
//!
//! The file is `magic | format | header length | header | records | zero padding | SHA-256`. The padding
//! makes the digest start at a multiple of 512 bytes.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use kv_engine::{ExportReader, ExportedPairs};
use prost::Message;
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::offline::etcd;
use crate::offline::format::{
    BackupHeader, DIGEST_BYTES, FORMAT, MAGIC, MAX_HEADER_BYTES, PREFIX_BYTES, SECTOR_BYTES,
};

/// Size of the read buffer.
const READ_BUFFER_BYTES: usize = 256 << 10;

/// An error from reading or verifying a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read.
    #[error("cannot read the backup `{path}`")]
    Read { path: PathBuf, source: io::Error },
    /// The file is not a backup.
    #[error("`{path}` is not a Chainfire backup: {reason}")]
    NotABackup { path: PathBuf, reason: String },
    /// The backup was written in the format of a newer release.
    #[error(
        "the backup `{path}` has format {found}, this release reads {FORMAT}: use the release that wrote it"
    )]
    NewerFormat { path: PathBuf, found: u32 },
    /// The backup is corrupt or truncated.
    #[error("the backup `{path}` is damaged at byte {offset}: {reason}; use another one")]
    Damaged {
        path: PathBuf,
        /// Approximate position of the damage.
        offset: u64,
        reason: String,
    },
    /// Validating or importing one of the backup's records failed.
    #[error("the content of the backup `{path}` cannot be used: {reason}")]
    Content { path: PathBuf, reason: String },
}

/// A summary of a verified backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupInfo {
    /// The cluster's name. After a restore or recovery it has a suffix, the *incarnation*, which
    /// distinguishes the new cluster from the old one.
    pub cluster: String,
    /// The cluster ID that clients see.
    pub cluster_id: u64,
    /// The member that created the backup.
    pub member: String,
    /// Revision of the last change in the backup.
    pub revision: i64,
    /// Oldest readable revision, or -1 if nothing was compacted.
    pub compacted: i64,
    /// Raft index of the last applied entry.
    pub raft_index: u64,
    /// Raft term when the backup was created.
    pub raft_term: u64,
    /// Peer addresses of the members when the backup was created.
    pub members: Vec<String>,
    /// The release that wrote the backup.
    pub release: String,
    /// Number of keys.
    pub keys: u64,
    /// Number of leases.
    pub leases: u64,
    /// Number of stored records of all kinds, including old revisions.
    pub records: u64,
    /// Creation time in Unix seconds, on the creating member's clock.
    pub created_s: u64,
    /// Length of the file.
    pub bytes: u64,
    /// The digest at the end of the file, in hexadecimal.
    pub sha256: String,
}

/// Whether to verify the checksum of an etcd snapshot. A database copied from etcd's data directory has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// The checksum must be present and correct.
    Verify,
    /// The checksum is ignored.
    Skip,
}

/// Verifies an entire Chainfire backup or etcd snapshot.
pub fn check_backup(path: &Path) -> Result<BackupInfo, BackupError> {
    check_with(path, Checksum::Verify)
}

/// Like [`check_backup`], but the checksum of an etcd snapshot can be skipped.
pub(crate) fn check_with(path: &Path, checksum: Checksum) -> Result<BackupInfo, BackupError> {
    if etcd::is_snapshot(path) {
        return etcd::check(path, checksum);
    }
    let mut check = chainfire_member::state::record_check::RecordCheck::default();
    let info = read_backup(path, |exported| {
        for (key, value) in &exported.pairs {
            check.check_record(&exported.keyspace, key, value)?;
        }
        Ok(())
    })?;
    check
        .check_header(info.revision, info.raft_index)
        .map_err(|reason| BackupError::Damaged {
            path: path.to_owned(),
            offset: 0,
            reason,
        })?;
    Ok(info)
}

/// Reads a backup and passes its records to `on_records`. Verifies everything except the contents of the
/// records.
///
/// The digest is at the end of the file, so the caller may trust the records only after this returns `Ok`.
pub(crate) fn read_backup(
    path: &Path,
    on_records: impl FnMut(ExportedPairs) -> Result<(), String>,
) -> Result<BackupInfo, BackupError> {
    let mut file = HashingReader::open(path)?;
    let header = file.read_header()?;
    let records = file.read_body(on_records)?;
    let sha256 = file.verify_digest()?;
    Ok(BackupInfo {
        cluster: header.cluster,
        cluster_id: header.cluster_id,
        member: header.member,
        revision: header.revision,
        compacted: header.compacted,
        raft_index: header.applied,
        raft_term: header.term,
        members: header.members.into_iter().map(|member| member.peer).collect(),
        release: header.release,
        keys: header.keys,
        leases: header.leases,
        records,
        created_s: header.created_s,
        bytes: file.length,
        sha256,
    })
}

/// Whether a file starts with the signature of a common compression format.
fn is_compressed(start: &[u8]) -> bool {
    const GZIP: &[u8] = b"\x1f\x8b";
    const ZIP: &[u8] = b"PK\x03\x04";
    const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";
    const XZ: &[u8] = b"\xfd7z";
    const BZIP2: &[u8] = b"BZh";
    [GZIP, ZIP, ZSTD, XZ, BZIP2]
        .iter()
        .any(|signature| start.starts_with(signature))
}

/// A backup file reader that hashes the bytes as it reads them.
struct HashingReader {
    path: PathBuf,
    file: File,
    length: u64,
    offset: u64,
    digest: Sha256,
}

impl HashingReader {
    fn open(path: &Path) -> Result<HashingReader, BackupError> {
        let read_error = |source| BackupError::Read {
            path: path.to_owned(),
            source,
        };
        let file = File::open(path).map_err(read_error)?;
        let length = file.metadata().map_err(read_error)?.len();
        Ok(HashingReader {
            path: path.to_owned(),
            file,
            length,
            offset: 0,
            digest: Sha256::new(),
        })
    }

    fn damaged(&self, reason: impl Into<String>) -> BackupError {
        BackupError::Damaged {
            path: self.path.clone(),
            offset: self.offset,
            reason: reason.into(),
        }
    }

    /// Fills `buffer` and adds its bytes to the digest.
    fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), BackupError> {
        self.file.read_exact(buffer).map_err(|source| {
            if source.kind() == io::ErrorKind::UnexpectedEof {
                self.damaged("it is truncated")
            } else {
                BackupError::Read {
                    path: self.path.clone(),
                    source,
                }
            }
        })?;
        self.digest.update(&*buffer);
        self.offset += buffer.len() as u64;
        Ok(())
    }

    fn not_a_backup(&self, reason: impl Into<String>) -> BackupError {
        BackupError::NotABackup {
            path: self.path.clone(),
            reason: reason.into(),
        }
    }

    fn read_header(&mut self) -> Result<BackupHeader, BackupError> {
        if self.length < PREFIX_BYTES as u64 + DIGEST_BYTES {
            return Err(self.not_a_backup(format!("it has only {} bytes", self.length)));
        }

        // The prefix is the magic number and two `u32`s: the format and the header's length.
        let mut prefix = [0; PREFIX_BYTES];
        self.read_exact(&mut prefix)?;
        let (magic, rest) = prefix.split_at(MAGIC.len());
        if magic != MAGIC {
            let reason = if is_compressed(magic) {
                "it is compressed; unpack it first"
            } else {
                "its header is unknown, and it is no snapshot of etcd (a bbolt file) either"
            };
            return Err(self.not_a_backup(reason));
        }
        let u32_at = |at: usize| {
            let bytes = rest.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
            bytes.map_or(0, u32::from_le_bytes)
        };
        let format = u32_at(0);
        let header_len = u32_at(4) as usize;
        if format != FORMAT {
            let path = self.path.clone();
            return Err(BackupError::NewerFormat { path, found: format });
        }

        // An intact file is a whole number of sectors, followed by the digest.
        if self.length % SECTOR_BYTES != DIGEST_BYTES {
            return Err(self.damaged(format!(
                "its length of {} bytes is invalid: it is truncated or has trailing data",
                self.length
            )));
        }
        if header_len > MAX_HEADER_BYTES || self.offset + header_len as u64 > self.body_end() {
            return Err(self.damaged("its header has an invalid length"));
        }
        let mut header = vec![0; header_len];
        self.read_exact(&mut header)?;
        BackupHeader::decode(header.as_slice()).map_err(|error| self.damaged(format!("its header: {error}")))
    }

    /// Returns the offset of the digest.
    fn body_end(&self) -> u64 {
        self.length.saturating_sub(DIGEST_BYTES)
    }

    /// Reads the records and the zero padding after them. Returns the number of records.
    fn read_body(
        &mut self,
        mut on_records: impl FnMut(ExportedPairs) -> Result<(), String>,
    ) -> Result<u64, BackupError> {
        let mut reader = ExportReader::default();
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut padding_is_valid = true;
        while self.offset < self.body_end() {
            let remaining = usize::try_from(self.body_end() - self.offset).unwrap_or(usize::MAX);
            let chunk = &mut buffer[..remaining.min(READ_BUFFER_BYTES)];
            let chunk_offset = self.offset;
            self.read_exact(chunk)?;
            if reader.is_complete() {
                // The records ended in an earlier chunk, so all of this chunk is padding.
                padding_is_valid &= chunk.iter().all(|byte| *byte == 0);
                continue;
            }
            let batches = reader.feed(chunk).map_err(|error| BackupError::Damaged {
                path: self.path.clone(),
                offset: chunk_offset,
                reason: error.to_string(),
            })?;
            for exported in batches {
                on_records(exported).map_err(|reason| BackupError::Content {
                    path: self.path.clone(),
                    reason,
                })?;
            }
            if reader.is_complete() {
                // The records ended within this chunk, and the rest of it is padding.
                let padding = reader.unconsumed();
                let is_all_zero = padding.iter().all(|byte| *byte == 0);
                padding_is_valid &= is_all_zero && padding.len() < SECTOR_BYTES as usize;
            }
        }
        if !reader.is_complete() {
            return Err(self.damaged("its end is missing"));
        }
        if !padding_is_valid {
            return Err(self.damaged("it has trailing data"));
        }
        Ok(reader.pair_count())
    }

    /// Verifies the digest at the end of the file and returns it in hexadecimal.
    fn verify_digest(&mut self) -> Result<String, BackupError> {
        let computed = self.digest.clone().finalize();
        let mut stored = [0; DIGEST_BYTES as usize];
        self.read_exact(&mut stored)?;
        if computed.as_slice() != stored {
            return Err(self.damaged("its checksum does not match"));
        }
        let has_more_bytes = self.file.read(&mut [0]).is_ok_and(|count| count > 0);
        if has_more_bytes {
            return Err(self.damaged("it grew while it was read"));
        }
        Ok(stored.iter().map(|byte| format!("{byte:02x}")).collect())
    }
}
