//! Reads etcd's write-ahead log (WAL).
//!
//! The WAL that `etcdutl snapshot restore` writes is a single file that adds the members and ends with a
//! snapshot record. Once etcd has run on the directory, the WAL also has other entries, which may be missing
//! from `snap/db`.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

/// Maximum number of bytes read from a freshly restored WAL. A restore writes a few KiB, and the rest of the
/// file is preallocated.
const MAX_RESTORED_WAL_BYTES: u64 = 1 << 20;
/// Twice the largest request that Chainfire accepts.
const MAX_RECORD_BYTES: u64 = 256 << 20;
/// Types of `walpb.Record`.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;
/// `raftpb.EntryNormal`.
const NORMAL_ENTRY: i32 = 0;
/// `raftpb.EntryConfChange`.
const CONF_CHANGE: i32 = 1;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// CRC-32C of the data of all records so far.
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Message)]
struct ConfChange {
    // The added member, as JSON.
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

#[derive(Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// A member of etcd's cluster.
#[derive(Debug, Deserialize)]
pub(crate) struct RestoredMember {
    pub(crate) id: u64,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(default, rename = "isLearner")]
    pub(crate) is_learner: bool,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Vec<String>,
}

/// The etcd cluster that a data directory belongs to.
#[derive(Debug, Default)]
pub(crate) struct RestoredCluster {
    pub(crate) id: u64,
    /// ID of the member that owns the directory.
    pub(crate) own_id: u64,
    pub(crate) members: Vec<RestoredMember>,
}

/// Lists the WAL's files, oldest first.
fn wal_files(wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(wal_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    files.sort();
    Ok(files)
}

/// Reads the next record, or returns `None` at the end of the file.
///
/// A frame starts with the record's length, whose highest byte holds the length of the padding. The last
/// frame is followed by zeros.
fn next_record(wal: &mut impl BufRead) -> io::Result<Option<Record>> {
    // At the end of the file the header stays zero, which reads like the zeros after the last frame.
    let mut header = [0; 8];
    if !wal.fill_buf()?.is_empty() {
        wal.read_exact(&mut header)?;
    }
    let length = match u64::from_le_bytes(header) & (u64::MAX >> 8) {
        0 => return Ok(None),
        length @ ..MAX_RECORD_BYTES => usize::try_from(length).map_err(io::Error::other)?,
        _ => return Err(io::Error::other("a record's length is corrupt")),
    };
    let padding_bytes = usize::from(header[7] & 0b111);
    let mut frame = vec![0; length + padding_bytes];
    wal.read_exact(&mut frame)?;
    frame.truncate(length);
    Ok(Some(Record::decode(Bytes::from(frame))?))
}

/// Reads the cluster from the WAL of a fresh restore. Returns `None` for any other WAL.
pub(crate) fn restored_cluster(wal_dir: &Path) -> io::Result<Option<RestoredCluster>> {
    let files = wal_files(wal_dir)?;
    let [file] = files.as_slice() else { return Ok(None) };
    let mut bytes = Vec::new();
    File::open(file)?
        .take(MAX_RESTORED_WAL_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(parse_restored_wal(&bytes))
}

fn parse_restored_wal(mut wal: &[u8]) -> Option<RestoredCluster> {
    let mut cluster = RestoredCluster::default();
    let mut last_kind = None;
    while let Some(record) = next_record(&mut wal).ok()? {
        last_kind = Some(record.kind);
        match record.kind {
            METADATA => {
                let metadata = Metadata::decode(record.data).ok()?;
                cluster.id = metadata.cluster;
                cluster.own_id = metadata.member;
            }
            ENTRY => {
                let entry = Entry::decode(record.data)
                    .ok()
                    .filter(|entry| entry.kind == CONF_CHANGE)?;
                let change = ConfChange::decode(entry.data).ok()?;
                cluster
                    .members
                    .push(serde_json::from_slice(&change.context).ok()?);
            }
            _ => {}
        }
    }
    let lists_itself = cluster.members.iter().any(|member| member.id == cluster.own_id);
    (last_kind == Some(SNAPSHOT) && lists_itself).then_some(cluster)
}

/// Returns the index of a WAL file's first entry, from its name `SEQUENCE-INDEX.wal`.
fn first_index(path: &Path) -> Option<u64> {
    let (_sequence, index) = path.file_stem()?.to_str()?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

/// Checks that a database with the applied index `applied` contains every change in the WAL. Returns the
/// cluster, without its members.
///
/// Entries that appear uncommitted count too, because the commit index in the WAL may be stale.
pub(super) fn check_applied(wal_dir: &Path, applied: u64) -> io::Result<RestoredCluster> {
    // Start with the last file that begins at or before the applied entry.
    let files = wal_files(wal_dir)?;
    let start = files
        .iter()
        .rposition(|path| first_index(path).is_some_and(|first| first <= applied));
    let mut cluster = RestoredCluster::default();
    let mut last_index = 0;
    // The lowest index of a change that the database may lack.
    let mut first_unapplied = None;
    for path in files.iter().skip(start.unwrap_or(0)) {
        let corrupt = || io::Error::other(format!("`{}` is corrupt", path.display()));
        let castagnoli = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI);
        let mut previous_crc = 0u32;
        let mut wal = BufReader::new(File::open(path)?);
        while let Some(record) = next_record(&mut wal)? {
            let expected_crc = continue_crc(&castagnoli, previous_crc, &record.data);
            previous_crc = record.crc;
            match record.kind {
                // Each file starts with a record that carries the cumulative CRC of the earlier files.
                CHECKSUM if record.data.is_empty() => {}
                _ if expected_crc != record.crc => return Err(corrupt()),
                METADATA => {
                    let metadata = Metadata::decode(record.data)?;
                    cluster.id = metadata.cluster;
                    cluster.own_id = metadata.member;
                }
                ENTRY => {
                    let entry = Entry::decode(record.data)?;
                    // An entry overwrites all earlier entries at or after its index.
                    first_unapplied.take_if(|index| *index >= entry.index);
                    let follows_gap = entry.index.saturating_sub(1) > last_index.max(applied);
                    if entry.index > applied && (follows_gap || changes_data(&entry)) {
                        first_unapplied.get_or_insert(entry.index);
                    }
                    last_index = entry.index;
                }
                SNAPSHOT => {
                    let index = SnapshotRecord::decode(record.data)?.index;
                    // A snapshot from the leader, which stands for entries that this WAL never held.
                    if index > applied.max(last_index) {
                        first_unapplied.get_or_insert(index);
                    }
                    last_index = last_index.max(index);
                }
                // Only the term, the vote and the commit index.
                STATE => {}
                _ => return Err(corrupt()),
            }
        }
    }
    match first_unapplied {
        Some(index) => Err(io::Error::other(format!(
            "its database may lack entry {index} of its WAL"
        ))),
        // The WAL must reach the applied entry, and cannot be empty.
        None if last_index < applied.max(1) => Err(io::Error::other(format!(
            "its WAL in `{}` is missing or incomplete",
            wal_dir.display()
        ))),
        None => Ok(cluster),
    }
}

/// Extends a finished CRC by `data`. Each record's CRC continues that of the previous record.
fn continue_crc(algorithm: &crc::Crc<u32>, previous_crc: u32, data: &[u8]) -> u32 {
    // Undoing the CRC's final inversion and bit reflection yields its internal state.
    let mut digest = algorithm.digest_with_initial((!previous_crc).reverse_bits());
    digest.update(data);
    digest.finalize()
}

/// Whether an entry may change keys, leases, users or members. Unknown entries are assumed to.
fn changes_data(entry: &Entry) -> bool {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    if entry.kind != NORMAL_ENTRY {
        return true;
    }
    let mut data = entry.data.clone();
    while !data.is_empty() {
        // Match on the field tags of `InternalRaftRequest`.
        match decode_key(&mut data) {
            // Skip the ID and the header.
            Ok((tag @ (1 | 100), wire))
                if skip_field(wire, tag, &mut data, DecodeContext::default()).is_ok() => {}
            // These change no imported data: v2 requests, reads, alarms, lease checkpoints, sign-ins,
            // versions and member attributes.
            Ok((2 | 3 | 10 | 11 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300..=1302, _)) => return false,
            _ => return true,
        }
    }
    false
}

#[cfg(test)]
mod guard_tests;
