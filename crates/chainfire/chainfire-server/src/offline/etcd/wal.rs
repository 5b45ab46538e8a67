//! Recognizes the WAL that `etcdutl snapshot restore` writes: one file that adds the members and ends with a snapshot. Once
//! etcd has run on it, it holds other entries, which `snap/db` may lack.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
};

use bytes::{Buf, Bytes};
use prost::Message;
use serde::Deserialize;

/// A restore writes a few KiB; the rest of the file is preallocated.
const MAX_BYTES: u64 = 1 << 20;
/// Types of `walpb.Record`.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const SNAPSHOT: i64 = 5;
/// `raftpb.EntryConfChange`.
const CONF_CHANGE: i32 = 1;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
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
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Message)]
struct ConfChange {
    #[prost(bytes = "bytes", tag = "4")]
    context: Bytes,
}

/// A member of the restore's `--initial-cluster`.
#[derive(Debug, Deserialize)]
pub(crate) struct RestoredMember {
    pub(crate) id: u64,
    pub(crate) name: String,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Vec<String>,
}

/// The cluster that a directory was restored for.
#[derive(Debug, Default)]
pub(crate) struct RestoredCluster {
    pub(crate) id: u64,
    /// The member whose directory it is.
    pub(crate) own_id: u64,
    pub(crate) members: Vec<RestoredMember>,
}

/// Reads etcd's WAL directory. `None`: it is not that of a fresh restore.
pub(crate) fn restored_cluster(wal_dir: &Path) -> io::Result<Option<RestoredCluster>> {
    let entries = match fs::read_dir(wal_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    let mut files = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    let [file] = files.as_slice() else { return Ok(None) };
    let mut bytes = Vec::new();
    File::open(file)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(parse(bytes.into()))
}

fn parse(mut wal: Bytes) -> Option<RestoredCluster> {
    let (mut cluster, mut last_kind) = (RestoredCluster::default(), 0);
    // A frame starts with the record's length; the highest byte holds the length of its padding.
    while let Ok(header @ 1..) = wal.try_get_u64_le() {
        let length = usize::try_from(header & (u64::MAX >> 8)).ok()?;
        let padded = length + usize::try_from((header >> 56) & 7).ok()?;
        let record = Record::decode(wal.get(..padded)?.get(..length)?).ok()?;
        wal.advance(padded);
        last_kind = record.kind;
        match record.kind {
            METADATA => {
                let metadata = Metadata::decode(record.data).ok()?;
                (cluster.id, cluster.own_id) = (metadata.cluster, metadata.member);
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
    (last_kind == SNAPSHOT && lists_itself).then_some(cluster)
}
