//! Reads etcd's write-ahead log (WAL), to decide whether etcd's database (`snap/db`) can be imported.
//!
//! - [`restored_cluster`] recognizes a *fresh restore*: a directory that `etcdutl snapshot restore` has
//!   written and etcd has never run on. Its WAL is a single file that adds the members and ends with a
//!   snapshot record.
//! - [`check_applied`] is for a directory that etcd has run on. Its WAL also has other entries, which may be
//!   missing from the database.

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
/// A longer record is treated as corruption. This is twice the largest request that Chainfire accepts.
const MAX_RECORD_BYTES: u64 = 256 << 20;

// A frame starts with a little-endian 64-bit header.
/// The low seven bytes of a frame's header are the length of its record.
const RECORD_LENGTH_MASK: u64 = u64::MAX >> 8;
/// The low three bits of the header's highest byte are the length of the padding after the record.
const PADDING_LENGTH_MASK: u8 = 0b111;

// Types of `walpb.Record`.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;
/// `raftpb.EntryNormal`.
const NORMAL_ENTRY: i32 = 0;
/// `raftpb.EntryConfChange`.
const CONF_CHANGE: i32 = 1;

// Protobuf field tags of etcd's `InternalRaftRequest`, which is the data of a normal entry.
const REQUEST_ID_TAG: u32 = 1;
const REQUEST_HEADER_TAG: u32 = 100;
/// The requests that change none of the data that is imported.
const HARMLESS_REQUEST_TAGS: [u32; 13] = [
    2,    // v2
    3,    // range
    10,   // alarm
    11,   // lease_checkpoint
    1012, // authenticate
    1013, // auth_status
    1102, // auth_user_get
    1106, // auth_user_list
    1107, // auth_role_list
    1202, // auth_role_get
    1300, // cluster_version_set
    1301, // cluster_member_attr_set
    1302, // downgrade_info_set
];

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

/// Reads the next frame and returns its record, or `None` after the last frame.
fn next_record(wal: &mut impl BufRead) -> io::Result<Option<Record>> {
    let is_at_end_of_file = wal.fill_buf()?.is_empty();
    if is_at_end_of_file {
        return Ok(None);
    }
    let mut header = [0; 8];
    wal.read_exact(&mut header)?;
    let length = u64::from_le_bytes(header) & RECORD_LENGTH_MASK;
    // etcd preallocates its files, so the last frame is followed by zeros.
    if length == 0 {
        return Ok(None);
    }
    if length >= MAX_RECORD_BYTES {
        return Err(io::Error::other("a record's length is corrupt"));
    }
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let padding_bytes = usize::from(header[7] & PADDING_LENGTH_MASK);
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

/// Returns `None` unless the WAL is intact, holds no entries but member additions, lists its own member, and
/// ends with a snapshot record.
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
                let entry = Entry::decode(record.data).ok()?;
                if entry.kind != CONF_CHANGE {
                    return None;
                }
                let change = ConfChange::decode(entry.data).ok()?;
                let member = serde_json::from_slice(&change.context).ok()?;
                cluster.members.push(member);
            }
            _ => {}
        }
    }
    let lists_own_member = cluster.members.iter().any(|member| member.id == cluster.own_id);
    if last_kind != Some(SNAPSHOT) || !lists_own_member {
        return None;
    }
    Some(cluster)
}

/// Returns the index of a WAL file's first entry, from its name `SEQUENCE-INDEX.wal`.
fn first_index(path: &Path) -> Option<u64> {
    let (_sequence, index) = path.file_stem()?.to_str()?.split_once('-')?;
    u64::from_str_radix(index, 16).ok()
}

/// Checks that a database with the applied index `applied` contains every change in the WAL. Returns the
/// cluster with only its IDs filled in.
///
/// Entries that appear uncommitted count too, because the commit index in the WAL may be stale.
pub(super) fn check_applied(wal_dir: &Path, applied: u64) -> io::Result<RestoredCluster> {
    // Start with the last file that begins at or before the applied entry.
    let files = wal_files(wal_dir)?;
    let first_relevant_file = files
        .iter()
        .rposition(|path| first_index(path).is_some_and(|first| first <= applied))
        .unwrap_or(0);
    let mut scan = WalScan {
        applied,
        cluster: RestoredCluster::default(),
        last_index: 0,
        first_missing_change: None,
    };
    for path in files.iter().skip(first_relevant_file) {
        scan.read_file(path)?;
    }

    if let Some(index) = scan.first_missing_change {
        return Err(io::Error::other(format!(
            "its database may lack entry {index} of its WAL"
        )));
    }
    let is_wal_empty = scan.last_index == 0;
    if is_wal_empty || scan.last_index < applied {
        return Err(io::Error::other(format!(
            "its WAL in `{}` is missing or incomplete",
            wal_dir.display()
        )));
    }
    Ok(scan.cluster)
}

/// A pass over the WAL that looks for changes that the database lacks.
struct WalScan {
    /// Index of the last entry that the database has applied.
    applied: u64,
    cluster: RestoredCluster,
    /// Index at which the log read so far ends.
    last_index: u64,
    /// The lowest index of a change that the database may lack.
    first_missing_change: Option<u64>,
}

impl WalScan {
    /// Verifies and scans the records of one file. The files must be read oldest first.
    fn read_file(&mut self, path: &Path) -> io::Result<()> {
        let corrupt = || io::Error::other(format!("`{}` is corrupt", path.display()));
        let crc32c = crc::Crc::<u32>::new(&crc::CRC_32_ISCSI);
        let mut previous_crc = 0u32;
        let mut wal = BufReader::new(File::open(path)?);
        while let Some(record) = next_record(&mut wal)? {
            // Each file starts with a record that carries the cumulative CRC of the earlier files.
            let is_initial_crc = record.kind == CHECKSUM && record.data.is_empty();
            if is_initial_crc {
                previous_crc = record.crc;
                continue;
            }
            if record.crc != continue_crc(&crc32c, previous_crc, &record.data) {
                return Err(corrupt());
            }
            previous_crc = record.crc;

            match record.kind {
                METADATA => {
                    let metadata = Metadata::decode(record.data)?;
                    self.cluster.id = metadata.cluster;
                    self.cluster.own_id = metadata.member;
                }
                ENTRY => self.note_entry(&Entry::decode(record.data)?),
                SNAPSHOT => self.note_snapshot(SnapshotRecord::decode(record.data)?.index),
                // A state record holds only the term, the vote and the commit index.
                STATE => {}
                _ => return Err(corrupt()),
            }
        }
        Ok(())
    }

    fn note_entry(&mut self, entry: &Entry) {
        // The WAL is append-only. Raft replaces the tail of its log by appending an entry with an index that
        // was used before, which discards the entries from that index on.
        let discards_missing_change = self
            .first_missing_change
            .is_some_and(|missing| entry.index <= missing);
        if discards_missing_change {
            self.first_missing_change = None;
        }

        // The entries in a gap are in neither the WAL nor the database, and any of them may be a change.
        let preceding_index = entry.index.saturating_sub(1);
        let follows_gap = preceding_index > self.last_known_index();
        let is_unapplied = entry.index > self.applied;
        if is_unapplied && (follows_gap || changes_data(entry)) {
            self.note_missing_change(entry.index);
        }
        self.last_index = entry.index;
    }

    fn note_snapshot(&mut self, index: u64) {
        // A snapshot beyond both the database and the WAL came from the leader. It stands for entries that
        // this WAL never held.
        if index > self.last_known_index() {
            self.note_missing_change(index);
        }
        self.last_index = self.last_index.max(index);
    }

    fn note_missing_change(&mut self, index: u64) {
        if self.first_missing_change.is_none() {
            self.first_missing_change = Some(index);
        }
    }

    /// Returns the highest index that is in the database or in the log read so far.
    fn last_known_index(&self) -> u64 {
        self.applied.max(self.last_index)
    }
}

/// Extends a finished CRC by `data`. Each record's CRC continues that of the previous record.
fn continue_crc(algorithm: &crc::Crc<u32>, previous_crc: u32, data: &[u8]) -> u32 {
    // To resume the computation, recover its internal state: undo the final inversion and bit reflection.
    let internal_state = (!previous_crc).reverse_bits();
    let mut digest = algorithm.digest_with_initial(internal_state);
    digest.update(data);
    digest.finalize()
}

/// Whether an entry may change keys, leases, users or members. Unknown entries are assumed to.
fn changes_data(entry: &Entry) -> bool {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    if entry.kind != NORMAL_ENTRY {
        return true;
    }
    // The first field that is neither the ID nor the header tells the kind of the request.
    let mut data = entry.data.clone();
    while !data.is_empty() {
        let Ok((tag, wire_type)) = decode_key(&mut data) else {
            return true;
        };
        if tag != REQUEST_ID_TAG && tag != REQUEST_HEADER_TAG {
            return !HARMLESS_REQUEST_TAGS.contains(&tag);
        }
        if skip_field(wire_type, tag, &mut data, DecodeContext::default()).is_err() {
            return true;
        }
    }
    // The entry holds no request, like the empty one with which a new leader starts.
    false
}

#[cfg(test)]
mod guard_tests;
