//! Opens and verifies an etcd snapshot: a bbolt database, followed by its SHA-256.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::{self, Read},
    path::Path,
};

use bytes::Bytes;
use chainfire_core::{
    Event, EventKind, EventRevision, SavedLease,
    auth::{Auth, Role, User},
    check::MAX_KEY_BYTES,
};
use chainfire_member::auth::record::permission;
use prost::Message;
use sha2::{Digest, Sha256};

use super::{
    bolt_reader::{self, ReadError, Reader},
    schema,
    wal::RestoredMember,
};
use crate::offline::{
    backup::{BackupError, BackupInfo, Checksum},
    format::{DIGEST_BYTES, SECTOR_BYTES},
};

/// The newest storage version whose schema is known.
const NEWEST_VERSION: (u32, u32) = (3, 7);
/// Bytes of an overlong key that the error message quotes.
const QUOTED_KEY_BYTES: usize = 60;

type Bucket = BTreeMap<Vec<u8>, Bytes>;

/// An open etcd snapshot with its `meta` bucket loaded.
pub(super) struct Snapshot {
    reader: Reader,
    meta: Bucket,
}

/// Whether the file is a bbolt file.
pub(crate) fn is_snapshot(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| bolt_reader::has_magic(&file))
}

pub(super) fn to_backup_error(path: &Path, error: ReadError) -> BackupError {
    let path = path.to_owned();
    match error {
        ReadError::Io(source) => BackupError::Read { path, source },
        ReadError::Damaged { offset, reason } => BackupError::Damaged { path, offset, reason },
        ReadError::Content(reason) => BackupError::Content { path, reason },
    }
}

fn malformed(subject: &str) -> ReadError {
    ReadError::Content(format!("{subject} is malformed"))
}

/// Returns a big-endian number, or 0 if it is missing.
fn get_u64(bucket: &Bucket, key: &[u8]) -> u64 {
    let bytes = bucket.get(key).and_then(|value| value.first_chunk());
    bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

fn get_string(bucket: &Bucket, key: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(bucket.get(key)?).into_owned())
}

fn parse_major_minor(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.');
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    Some((major, minor))
}

/// Checks that Chainfire can store the key that was written at revision `at`.
fn check_key_length(key: &[u8], at: EventRevision) -> Result<(), ReadError> {
    let zero_bytes = key.iter().filter(|byte| **byte == 0).count();
    if key.len() + zero_bytes > MAX_KEY_BYTES {
        return Err(ReadError::Content(format!(
            "revision {} has a key of {} bytes that starts with `{}`, but keys are limited to {MAX_KEY_BYTES} \
             bytes (a zero byte counts twice); delete it in etcd, compact, and take another snapshot",
            at.main,
            key.len(),
            key[..QUOTED_KEY_BYTES].escape_ascii()
        )));
    }
    Ok(())
}

impl Snapshot {
    pub(super) fn open(path: &Path) -> Result<Snapshot, ReadError> {
        let reader = Reader::open(File::open(path).map_err(ReadError::Io)?)?;
        let mut snapshot = Snapshot {
            reader,
            meta: Bucket::new(),
        };
        snapshot.meta = snapshot.load_bucket(schema::META)?;
        // Releases before 3.6 store no version. A version that cannot be parsed is refused like a newer one.
        if let Some(version) = get_string(&snapshot.meta, schema::STORAGE_VERSION)
            && parse_major_minor(&version).is_none_or(|major_minor| major_minor > NEWEST_VERSION)
        {
            let (major, minor) = NEWEST_VERSION;
            return Err(ReadError::Content(format!(
                "it has etcd's storage version {version:?}, but this release reads up to {major}.{minor}; \
                 upgrade Hearth, or run `etcdctl downgrade` before taking the snapshot"
            )));
        }
        Ok(snapshot)
    }

    /// Loads a small bucket into memory. A missing bucket is returned as empty.
    fn load_bucket(&self, name: &str) -> Result<Bucket, ReadError> {
        let mut bucket = Bucket::new();
        self.reader.visit_bucket(name, &mut |key, value| {
            bucket.insert(key.to_vec(), Bytes::copy_from_slice(&value));
            Ok(())
        })?;
        Ok(bucket)
    }

    /// Returns the oldest readable revision, or -1 if nothing was compacted.
    pub(super) fn compacted(&self) -> Result<i64, ReadError> {
        let mut compacted = -1;
        for key in [schema::FINISHED_COMPACTION, schema::SCHEDULED_COMPACTION] {
            if let Some(value) = self.meta.get(key) {
                let (at, _is_deletion) =
                    schema::decode_revision(value).ok_or_else(|| malformed("the compacted revision"))?;
                compacted = compacted.max(at.main);
            }
        }
        Ok(compacted)
    }

    /// Visits all changes in order. Returns the current revision and the number of live keys.
    pub(super) fn visit_events(
        &self,
        visit: &mut dyn FnMut(EventRevision, Event) -> Result<(), ReadError>,
    ) -> Result<(i64, usize), ReadError> {
        // The latest version of each live key. etcd stores no link to the replaced version, so it is found
        // here.
        let mut live: HashMap<Vec<u8>, EventRevision> = HashMap::new();
        let mut last = EventRevision { main: 0, sub: 0 };
        let has_key_bucket = self.reader.visit_bucket(schema::KEYS, &mut |key, value| {
            let (at, mut event) = match schema::decode_event(&key, value) {
                // Revisions must ascend.
                Some((at, event)) if at > last => (at, event),
                _ => return Err(malformed(&format!("the change after revision {}", last.main))),
            };
            last = at;
            let key = &event.kv.key;
            // `etcdutl snapshot restore --bump-revision` writes an empty key. Only its revision counts.
            if key.is_empty() {
                return Ok(());
            }
            check_key_length(key, at)?;
            event.prev = match event.kind {
                EventKind::Put => live.insert(key.to_vec(), at),
                EventKind::Delete => live.remove(key.as_ref()),
            };
            visit(at, event)
        })?;
        if !has_key_bucket {
            return Err(ReadError::Content(
                "it is a bbolt file, but not one of etcd v3".to_owned(),
            ));
        }
        // Compaction may have removed the newest event, and an empty store is at revision 1.
        let revision = last.main.max(self.compacted()?).max(1);
        Ok((revision, live.len()))
    }

    /// Returns the leases. Each starts again with its full TTL, so `remaining_s` is 0. etcd does not store
    /// the log index of a grant, so `generation` is 0 too.
    pub(super) fn leases(&self) -> Result<Vec<SavedLease>, ReadError> {
        let leases = self.load_bucket(schema::LEASES)?.into_values().map(|value| {
            let lease = schema::Lease::decode(value).map_err(|_| malformed("a lease"))?;
            Ok(SavedLease {
                id: lease.id,
                generation: 0,
                ttl_s: lease
                    .ttl_s
                    .clamp(chainfire_core::MIN_LEASE_TTL_S, chainfire_core::MAX_LEASE_TTL_S),
                remaining_s: 0,
            })
        });
        leases.collect()
    }

    pub(super) fn auth(&self) -> Result<Auth, ReadError> {
        let settings = self.load_bucket(schema::AUTH)?;
        let enabled = settings
            .get(schema::AUTH_ENABLED)
            .is_some_and(|value| value[..] == [1]);
        let revision = get_u64(&settings, schema::AUTH_REVISION).max(1);
        let mut users = Vec::new();
        for value in self.load_bucket(schema::USERS)?.into_values() {
            let user = schema::User::decode(value).map_err(|_| malformed("a user"))?;
            users.push(User {
                name: user.name,
                password: user.password,
                no_password: user.options.is_some_and(|options| options.no_password),
                roles: user.roles,
                credential_revision: revision,
            });
        }
        let mut roles = Vec::new();
        for value in self.load_bucket(schema::ROLES)?.into_values() {
            let role = schema::Role::decode(value).map_err(|_| malformed("a role"))?;
            let permissions: Result<_, _> = role.permissions.into_iter().map(permission).collect();
            roles.push(Role {
                name: role.name,
                permissions: permissions.map_err(|_| malformed("a permission"))?,
            });
        }
        Ok(Auth::restore(enabled, revision, users, roles))
    }

    pub(super) fn applied_index(&self) -> u64 {
        get_u64(&self.meta, schema::RAFT_INDEX)
    }

    pub(super) fn members(&self) -> Result<Vec<RestoredMember>, ReadError> {
        let members = self.load_bucket(schema::MEMBERS)?.into_values();
        members
            .map(|member| serde_json::from_slice(&member).map_err(|_| malformed("a member")))
            .collect()
    }

    /// Returns the first peer URL of each member. Members that cannot be parsed are skipped.
    fn peer_urls(&self) -> Result<Vec<String>, ReadError> {
        let first_peer_url = |member: Bytes| {
            let member: serde_json::Value = serde_json::from_slice(&member).ok()?;
            Some(member["peerURLs"][0].as_str()?.to_owned())
        };
        Ok(self
            .load_bucket(schema::MEMBERS)?
            .into_values()
            .filter_map(first_peer_url)
            .collect())
    }
}

/// Verifies the checksum and every record of a snapshot.
pub(crate) fn check(path: &Path, checksum: Checksum) -> Result<BackupInfo, BackupError> {
    describe(path, checksum).map_err(|error| to_backup_error(path, error))
}

fn describe(path: &Path, checksum: Checksum) -> Result<BackupInfo, ReadError> {
    let snapshot = Snapshot::open(path)?;
    let (bytes, sha256) = hash_file(path, checksum)?;
    let mut event_count = 0;
    let (revision, keys) = snapshot.visit_events(&mut |_, _| {
        event_count += 1;
        Ok(())
    })?;
    let leases = snapshot.leases()?.len();
    let auth = snapshot.auth()?;
    let version = get_string(&snapshot.load_bucket(schema::CLUSTER)?, schema::CLUSTER_VERSION);
    // A snapshot does not record its cluster, its member or its creation time, so those fields are
    // placeholders.
    Ok(BackupInfo {
        cluster: "etcd".to_owned(),
        cluster_id: 0,
        member: String::new(),
        revision,
        compacted: snapshot.compacted()?,
        raft_index: snapshot.applied_index(),
        raft_term: get_u64(&snapshot.meta, schema::RAFT_TERM),
        members: snapshot.peer_urls()?,
        release: version.map_or_else(|| "etcd".to_owned(), |version| format!("etcd {version}")),
        keys: keys as u64,
        leases: leases as u64,
        records: event_count + (leases + auth.users().count() + auth.roles().count()) as u64,
        created_s: 0,
        bytes,
        sha256,
    })
}

/// Returns a digest of the keys, leases, users and roles. Unlike the file's checksum, it is the same for
/// every restore of one snapshot.
pub(crate) fn content_digest(path: &Path) -> Result<String, BackupError> {
    hash_content(path).map_err(|error| to_backup_error(path, error))
}

fn hash_content(path: &Path) -> Result<String, ReadError> {
    let snapshot = Snapshot::open(path)?;
    let mut digest = Sha256::new();
    digest.update(snapshot.compacted()?.to_le_bytes());
    for bucket in [
        schema::KEYS,
        schema::LEASES,
        schema::AUTH,
        schema::USERS,
        schema::ROLES,
    ] {
        snapshot.reader.visit_bucket(bucket, &mut |key, value| {
            digest.update(key);
            digest.update(value);
            Ok(())
        })?;
    }
    Ok(hex::encode(digest.finalize()))
}

/// Returns the file's length and the SHA-256 of its database, and verifies the stored checksum unless that is
/// skipped.
fn hash_file(path: &Path, checksum: Checksum) -> Result<(u64, String), ReadError> {
    let mut file = File::open(path).map_err(ReadError::Io)?;
    let length = file.metadata().map_err(ReadError::Io)?.len();
    // The database is a whole number of sectors, so the length shows whether a digest follows it.
    let has_digest = length % SECTOR_BYTES == DIGEST_BYTES;
    if !has_digest && checksum == Checksum::Verify {
        return Err(ReadError::Content(
            "it has no checksum, so it is incomplete or was copied from etcd's data directory, where the latest \
             writes may be only in the WAL; use `etcdctl snapshot save`, or restore it with --skip-hash-check"
                .to_owned(),
        ));
    }
    let database_bytes = if has_digest { length - DIGEST_BYTES } else { length };
    let mut hasher = Sha256::new();
    let mut database = (&mut file).take(database_bytes);
    io::copy(&mut database, &mut hasher).map_err(ReadError::Io)?;
    let digest = hasher.finalize();
    let mut stored_digest = Vec::new();
    file.read_to_end(&mut stored_digest).map_err(ReadError::Io)?;
    if checksum == Checksum::Verify && digest[..] != stored_digest {
        let reason = "its checksum does not match".to_owned();
        return Err(ReadError::Damaged {
            offset: database_bytes,
            reason,
        });
    }
    Ok((length, hex::encode(digest)))
}
