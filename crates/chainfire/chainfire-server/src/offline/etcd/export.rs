//! Writes a member's state as a snapshot that etcd 3.4 to 3.7 can restore.
//!
//! The file uses etcd 3.5's schema. etcd 3.4 ignores the two metadata keys that 3.5 added, and releases after
//! 3.5 migrate the file.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{BufWriter, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use bytes::Bytes;
use chainfire_client::wire::authpb::UserAddOptions;
use chainfire_core::{Event, EventRevision, auth::Auth, reclaim::obsolete_events};
use chainfire_member::{
    auth::record::{self as auth_record, permission_message},
    state::{
        layout::decode_revision,
        record::{EventRecord, decode_lease},
    },
};
use hearth_disk::durable;
use kv_engine::ExportedPairs;
use prost::Message;
use sha2::{Digest, Sha256};

use super::{
    bolt_writer::{Layout, Sink, Writer},
    schema, snapshot,
};
use crate::offline::{
    backup::{BackupError, BackupInfo, check_backup, read_backup},
    data_dir,
    error::OfflineError,
    format::DIGEST_BYTES,
};

/// A source of a member's stored records. Calling it passes all records to the given callback. Every call
/// must yield the same records in the same order.
pub(crate) type Records<'a> =
    &'a dyn Fn(&mut dyn FnMut(ExportedPairs) -> Result<(), String>) -> Result<(), String>;

type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

/// A snapshot that is ready to be written.
pub(crate) struct Export<'a> {
    records: Records<'a>,
    /// Events that are compacted but not yet reclaimed. They are left out, because etcd would keep them until
    /// its next compaction.
    obsolete_revisions: BTreeSet<EventRevision>,
    /// Every bucket but that of the keys. These are small enough to hold in memory.
    small_buckets: Vec<(&'static str, Bucket)>,
    layout: Layout,
}

fn decode_stored_event(key: &[u8], value: Bytes) -> Result<(EventRevision, Event), String> {
    let at = decode_revision(key).ok_or("the key of a revision is malformed")?;
    let record = EventRecord::decode(value).map_err(|_| format!("revision {} cannot be read", at.main))?;
    Ok((at, record.into_event(at)))
}

/// Converts a record of the `leases` keyspace to etcd's encoding.
fn to_etcd_lease(key: &[u8], value: &[u8]) -> Result<Vec<u8>, String> {
    let malformed = "a lease is malformed";
    let id = <[u8; 8]>::try_from(key).map_err(|_| malformed)?;
    let lease = decode_lease(i64::from_be_bytes(id), value).ok_or(malformed)?;
    let record = schema::Lease {
        id: lease.id,
        ttl_s: lease.ttl_s,
    };
    Ok(record.encode_to_vec())
}

impl<'a> Export<'a> {
    /// Prepares an export of a state that is compacted up to revision `compacted`. Reads the records twice:
    /// once to collect the small buckets and the obsolete events, and once to compute the file's layout.
    pub(crate) fn plan(records: Records<'a>, compacted: i64) -> Result<Export<'a>, String> {
        let mut obsolete_revisions = BTreeSet::new();
        let mut leases = Bucket::new();
        let mut auth_records = Vec::new();
        records(&mut |ExportedPairs { keyspace, pairs }| {
            for (key, value) in pairs {
                match keyspace.as_str() {
                    "revisions" if decode_revision(&key).is_some_and(|at| at.main <= compacted) => {
                        let (at, event) = decode_stored_event(&key, value)?;
                        obsolete_revisions.extend(obsolete_events(at, &event, compacted));
                    }
                    "leases" => {
                        leases.insert(key.to_vec(), to_etcd_lease(&key, &value)?);
                    }
                    "auth" => auth_records.push((key, value)),
                    _ => {}
                }
            }
            Ok(())
        })?;
        let auth = auth_record::restore(auth_records).ok_or("a user or a role cannot be read")?;

        let mut small_buckets = vec![(schema::LEASES, leases), (schema::META, meta_bucket(compacted))];
        small_buckets.extend(auth_buckets(&auth));
        let empty_buckets = [
            schema::ALARMS,
            schema::CLUSTER,
            schema::MEMBERS,
            schema::REMOVED_MEMBERS,
        ];
        small_buckets.extend(empty_buckets.map(|name| (name, Bucket::new())));
        let mut export = Export {
            records,
            obsolete_revisions,
            small_buckets,
            layout: Layout::default(),
        };

        // The first pages describe the whole file, so a dry run has to find its layout.
        let discard: Sink<'_> = &mut |_| Ok(());
        export.layout = export.write_database(discard)?;
        Ok(export)
    }

    /// Returns the length of the file in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.layout.bytes() + DIGEST_BYTES
    }

    /// Writes the snapshot: the database, then its SHA-256.
    pub(crate) fn write(&self, sink: Sink<'_>) -> Result<(), String> {
        let mut digest = Sha256::new();
        let layout = self.write_database(&mut |bytes| {
            digest.update(bytes);
            sink(bytes)
        })?;
        if layout != self.layout {
            return Err("the data changed while it was exported".to_owned());
        }
        sink(&digest.finalize())
    }

    /// Writes the bbolt file, without the checksum that follows it.
    fn write_database(&self, sink: Sink<'_>) -> Result<Layout, String> {
        let mut writer = Writer::begin(sink, self.layout)?;
        (self.records)(&mut |ExportedPairs { keyspace, pairs }| {
            if keyspace != "revisions" {
                return Ok(());
            }
            for (key, value) in pairs {
                let (at, event) = decode_stored_event(&key, value)?;
                if !self.obsolete_revisions.contains(&at) {
                    let (key, value) = schema::encode_event(at, event);
                    writer.put(key, value)?;
                }
            }
            Ok(())
        })?;
        writer.end_bucket(schema::KEYS)?;
        for (name, bucket) in &self.small_buckets {
            for (key, value) in bucket {
                writer.put(key.clone(), value.clone())?;
            }
            writer.end_bucket(name)?;
        }
        writer.finish()
    }
}

/// Builds the `meta` bucket. The Raft keys are placeholders that etcd replaces on restore. They must be
/// present, because etcd 3.6 infers the storage version from them.
fn meta_bucket(compacted: i64) -> Bucket {
    let mut meta = Bucket::from([
        (schema::RAFT_INDEX.into(), 1_u64.to_be_bytes().into()),
        (schema::RAFT_TERM.into(), 1_u64.to_be_bytes().into()),
        (
            schema::RAFT_MEMBERS.into(),
            br#"{"voters":[1],"auto_leave":false}"#.into(),
        ),
    ]);
    // -1 means that nothing was compacted.
    if compacted >= 0 {
        let revision = EventRevision {
            main: compacted,
            sub: 0,
        };
        for key in [schema::FINISHED_COMPACTION, schema::SCHEDULED_COMPACTION] {
            meta.insert(key.into(), schema::encode_revision(revision));
        }
    }
    meta
}

fn auth_buckets(auth: &Auth) -> [(&'static str, Bucket); 3] {
    let settings = Bucket::from([
        (schema::AUTH_ENABLED.into(), vec![u8::from(auth.enabled())]),
        (schema::AUTH_REVISION.into(), auth.revision().to_be_bytes().into()),
    ]);
    let users = auth.users().map(|user| {
        let record = schema::User {
            name: user.name.clone(),
            password: user.password.clone(),
            roles: user.roles.clone(),
            options: Some(UserAddOptions {
                no_password: user.no_password,
            }),
        };
        (user.name.clone().into_bytes(), record.encode_to_vec())
    });
    let roles = auth.roles().map(|role| {
        let record = schema::Role {
            name: role.name.clone(),
            permissions: role.permissions.iter().map(permission_message).collect(),
        };
        (role.name.clone().into_bytes(), record.encode_to_vec())
    });
    [
        (schema::AUTH, settings),
        (schema::USERS, users.collect()),
        (schema::ROLES, roles.collect()),
    ]
}

/// Converts a backup into a snapshot that etcd can restore, and verifies the result. `target` is created
/// atomically.
pub fn export(backup: &Path, target: &Path) -> Result<BackupInfo, OfflineError> {
    let compacted = check_backup(backup)?.compacted;
    let temp_path = target.with_added_extension("export");
    let result = write_and_commit(backup, compacted, &temp_path, target);
    if result.is_err() {
        let _ = std::fs::remove_file(&temp_path);
    }
    result
}

/// Writes the snapshot to `temp_path`, verifies it, and renames it to `target`.
fn write_and_commit(
    backup: &Path,
    compacted: i64,
    temp_path: &Path,
    target: &Path,
) -> Result<BackupInfo, OfflineError> {
    write_file(backup, compacted, temp_path)?;
    let info = check_backup(temp_path)?;
    durable::rename(temp_path, target).map_err(data_dir::io_error("rename", temp_path))?;
    Ok(info)
}

fn write_file(backup: &Path, compacted: i64, path: &Path) -> Result<(), OfflineError> {
    let to_write_error = |error: std::io::Error| data_dir::io_error("write", path)(error);
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .map_err(to_write_error)?;
    let mut file = BufWriter::new(file);
    if snapshot::is_snapshot(backup) {
        // The file is already in etcd's format.
        let mut source = File::open(backup).map_err(to_write_error)?;
        std::io::copy(&mut source, &mut file).map_err(to_write_error)?;
    } else {
        let records: Records<'_> = &|on_records| {
            read_backup(backup, on_records).map_err(|error| error.to_string())?;
            Ok(())
        };
        // The sink can only return a string. Keep the I/O error, so that it is not blamed on the backup.
        let mut write_error = None;
        let mut sink = |bytes: &[u8]| {
            file.write_all(bytes).map_err(|error| {
                let message = error.to_string();
                write_error = Some(error);
                message
            })
        };
        let export_result = Export::plan(records, compacted).and_then(|export| export.write(&mut sink));
        if let Some(error) = write_error {
            return Err(to_write_error(error).into());
        }
        export_result.map_err(|reason| BackupError::Content {
            path: backup.to_owned(),
            reason,
        })?;
    }
    file.flush().map_err(to_write_error)?;
    Ok(())
}
