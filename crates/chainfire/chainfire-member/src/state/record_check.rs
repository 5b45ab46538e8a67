//! Checks the records of a backup.

use bytes::Bytes;
use prost::Message;

use crate::{
    auth,
    state::{
        layout::{decode_revision, split_history_key, unescape},
        members::MemberTable,
        record::{
            EventRecord, HistoryRecord, KeyRecord, META_KEY, MetaRecord, RECLAIM_KEY, ReclaimRecord,
            decode_lease,
        },
    },
};

/// Checks that each exported record can be decoded, and that the records are consistent with each other.
#[derive(Debug, Default)]
pub struct RecordCheck {
    max_revision: i64,
    meta: Option<MetaRecord>,
}

impl RecordCheck {
    pub fn check_record(&mut self, keyspace: &str, key: &[u8], value: &[u8]) -> Result<(), String> {
        match keyspace {
            "revisions" => {
                let position = decode_revision(key).ok_or("the key of a revision is malformed")?;
                EventRecord::decode(value)
                    .map_err(|_| format!("revision {} cannot be read", position.main))?;
                self.max_revision = self.max_revision.max(position.main);
            }
            "history" => {
                let is_key_valid =
                    split_history_key(key).is_some_and(|(escaped_key, _)| unescape(escaped_key).is_some());
                if !is_key_valid {
                    return Err("the key of a version is malformed".to_owned());
                }
                HistoryRecord::decode(value).map_err(|_| "a version cannot be read")?;
            }
            "keys" => {
                KeyRecord::decode(value).map_err(|_| "a key cannot be read")?;
            }
            "leases" => {
                // The key is the lease's 64-bit id. The value decodes the same with any id.
                if key.len() != 8 || decode_lease(0, value).is_none() {
                    return Err("a lease is malformed".to_owned());
                }
            }
            "meta" if key == META_KEY => {
                self.meta = Some(MetaRecord::decode(value).map_err(|_| "the applied index cannot be read")?);
            }
            "meta" if key == RECLAIM_KEY => {
                ReclaimRecord::decode(value).map_err(|_| "the reclaimed revision cannot be read")?;
            }
            // This release reads no other metadata keys.
            "meta" => {}
            "auth" => {
                let pair = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                auth::record::restore([pair]).ok_or("a user or a role cannot be read")?;
            }
            "members" => {
                let pair = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                MemberTable::load(std::iter::once(pair)).map_err(|error| error.to_string())?;
            }
            other => {
                return Err(format!(
                    "it has a keyspace `{other}`, which this release does not know; use a newer one"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the records seen so far are the state at `revision` and log index `applied`.
    pub fn check_header(&self, revision: i64, applied: u64) -> Result<(), String> {
        // An empty store has no metadata. It is at revision 1 and was never compacted.
        let meta = self.meta.clone().unwrap_or(MetaRecord {
            revision: 1,
            compacted: -1,
            ..MetaRecord::default()
        });
        if meta.revision == revision && meta.applied == applied && self.max_revision <= revision {
            Ok(())
        } else {
            Err(format!(
                "its header says revision {revision} and entry {applied}, but its content has revision {} (newest change \
                 {}) and entry {}",
                meta.revision, self.max_revision, meta.applied
            ))
        }
    }
}
