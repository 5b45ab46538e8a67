//! The change history of each zone: who changed which records and when, and the previous values. An entry is
//! written in the same transaction as its change.
//!
//! ```text
//! /flashdns/history/v1/ZONE/ID   JSON (StoredChange)
//! ```
//!
//! ZONE is the name of a built-in zone, or the ID of a project's primary zone. ID is hexadecimal: the Unix
//! time in milliseconds, a sequence byte, and three random bytes. The history lies outside the prefix that
//! the name servers watch, so they do not hold it in memory. The last [`MAX_CHANGES_PER_ZONE`] changes of
//! each zone are retained.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use aws_lc_rs::rand;
use chainfire_client::{
    Client, Op,
    wire::etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
};
use hearth_service::clock::now_ms;
use hearth_service::format::{Format, VersionError};
use hearth_service::tasks::{TaskError, Tasks, chain};
use serde::{Deserialize, Serialize};

use crate::{
    model::{Edit, NameData},
    store::record::{self, RecordError},
};

pub const PREFIX: &str = "/flashdns/history/v1/";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the zone history entry", VERSION);
/// Number of changes retained per zone. Older ones are deleted.
const MAX_CHANGES_PER_ZONE: usize = 1000;
/// Maximum size of an entry. A larger change is recorded without its edits and cannot be undone.
const MAX_ENTRY_BYTES: usize = 256 * 1024;
/// How often a server deletes the entries beyond [`MAX_CHANGES_PER_ZONE`].
const TRIM_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_DELETES_PER_TXN: usize = 100;
/// A lower bound for the size of one stored edit.
const MIN_EDIT_BYTES: usize = 64;
/// A change with this many edits cannot fit into an entry.
const MAX_EDITS: usize = MAX_ENTRY_BYTES / MIN_EDIT_BYTES;
/// Number of hexadecimal digits at the start of an ID that hold its time.
const TIMESTAMP_DIGITS: usize = 12;

/// The principal and request responsible for a change.
#[derive(Clone, Debug)]
pub struct Author {
    /// Name of the principal.
    pub actor: String,
    /// The request's ID in the log, or the TSIG key that signed it.
    pub request: String,
    /// A short description of the change, such as "record added".
    pub summary: &'static str,
    /// The change that this one undoes.
    pub undoes: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredEdit {
    name: String,
    /// The name's stored value before and after the change. `None` if the name had no data.
    before: Option<serde_json::Value>,
    after: Option<serde_json::Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredChange {
    version: u32,
    #[serde(rename = "when_ms")]
    timestamp_ms: u64,
    actor: String,
    request: String,
    #[serde(rename = "what")]
    summary: String,
    #[serde(default)]
    undoes: Option<String>,
    /// Number of names changed. `edits` is empty if the change was too large.
    #[serde(rename = "names")]
    name_count: usize,
    #[serde(default)]
    edits: Vec<StoredEdit>,
}

/// A change read from the history.
#[derive(Clone, Debug)]
pub struct Change {
    pub id: String,
    pub timestamp_ms: u64,
    pub actor: String,
    pub request: String,
    pub summary: String,
    pub undoes: Option<String>,
    pub name_count: usize,
    /// `None` if the change was too large for its edits to be stored.
    pub edits: Option<Vec<Edit>>,
}

/// An error while reading or writing a history entry.
#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("the history entry is invalid")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("the history entry has an invalid name")]
    Name(#[from] flashdns_core::name::NameError),
    #[error("no system randomness")]
    Randomness,
    #[error("the history entry has an invalid key")]
    Key,
}

pub fn prefix(zone: &str) -> String {
    format!("{PREFIX}{zone}/")
}

/// Rewrites the stored entry `value`, passing the DNS name of each edit through `rename`. Returns `None` if
/// the entry is unreadable or `rename` returns `None`.
pub fn with_names(value: &[u8], rename: &dyn Fn(&str) -> Option<String>) -> Option<Vec<u8>> {
    let mut stored: StoredChange = serde_json::from_slice(value).ok()?;
    for edit in &mut stored.edits {
        edit.name = rename(&edit.name)?;
    }
    serde_json::to_vec(&stored).ok()
}

/// Returns the Unix time in milliseconds at which the entry with this key was written.
pub fn written_ms(key: &str) -> Option<u64> {
    let id = key.rsplit('/').next()?;
    let timestamp_hex = id.get(..TIMESTAMP_DIGITS)?;
    u64::from_str_radix(timestamp_hex, 16).ok()
}

/// Converts a name's data to the JSON in which records are stored. A name without data becomes `None`.
fn pack(data: &NameData) -> Result<Option<serde_json::Value>, HistoryError> {
    if data.is_empty() {
        return Ok(None);
    }
    let encoded = record::value(data)?;
    Ok(Some(serde_json::from_slice(&encoded)?))
}

/// The inverse of [`pack`].
fn unpack(value: Option<&serde_json::Value>) -> Result<NameData, HistoryError> {
    let Some(value) = value else {
        return Ok(NameData::default());
    };
    let encoded = serde_json::to_vec(value)?;
    Ok(record::parse_value(&encoded)?)
}

/// Returns a sequence number within the millisecond, so that the changes of one transaction sort in order.
fn next_sequence_number(timestamp_ms: u64) -> u8 {
    // `NEXT` holds the latest timestamp in its upper bits and the count in its low byte. For a later
    // timestamp, `fetch_max` replaces the whole value, which resets the count to 0.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_max(timestamp_ms << 8, Relaxed);
    let [low_byte, ..] = NEXT.fetch_add(1, Relaxed).to_le_bytes();
    low_byte
}

/// Returns an ID made of the time, a sequence byte and three random bytes.
fn new_change_id(timestamp_ms: u64) -> Result<String, HistoryError> {
    let mut suffix = [0; 4];
    rand::fill(&mut suffix).map_err(|_| HistoryError::Randomness)?;
    suffix[0] = next_sequence_number(timestamp_ms);
    Ok(format!("{timestamp_ms:012x}{}", record::hex(&suffix)))
}

/// Builds the history entries for a change, one for each affected zone. Returns the put operations, which
/// must be added to the change's own transaction, and the change's ID.
pub fn entry_ops<'a>(
    zones: impl IntoIterator<Item = (&'a str, &'a [Edit])>,
    author: &Author,
) -> Result<(Vec<Op>, String), HistoryError> {
    let timestamp_ms = now_ms();
    let id = new_change_id(timestamp_ms)?;
    let mut ops = Vec::new();
    for (zone, edits) in zones {
        let mut stored = StoredChange {
            version: VERSION,
            timestamp_ms,
            actor: author.actor.clone(),
            request: author.request.clone(),
            summary: author.summary.to_owned(),
            undoes: author.undoes.clone(),
            name_count: edits.len(),
            edits: Vec::new(),
        };
        // Skip serializing the edits if there are too many to fit, whatever their contents.
        if edits.len() < MAX_EDITS {
            for edit in edits {
                stored.edits.push(StoredEdit {
                    name: edit.name.to_string(),
                    before: pack(&edit.before)?,
                    after: pack(&edit.after)?,
                });
            }
        }
        let mut value = serde_json::to_vec(&stored)?;
        if value.len() > MAX_ENTRY_BYTES {
            stored.edits.clear();
            value = serde_json::to_vec(&stored)?;
        }
        ops.push(Op::put(format!("{}{id}", prefix(zone)), value));
    }
    Ok((ops, id))
}

fn parse_entry(zone: &str, key: &[u8], value: &[u8]) -> Result<Change, HistoryError> {
    let id = key.strip_prefix(prefix(zone).as_bytes());
    let id = id.and_then(|id| std::str::from_utf8(id).ok());
    FORMAT.check_json("", "version", value)?;
    let stored: StoredChange = serde_json::from_slice(value)?;
    let mut edits = Vec::with_capacity(stored.edits.len());
    for edit in &stored.edits {
        edits.push(Edit {
            name: edit.name.parse()?,
            before: unpack(edit.before.as_ref())?,
            after: unpack(edit.after.as_ref())?,
        });
    }
    // A change that was too large is stored with its count, but without its edits.
    let has_edits = stored.name_count == edits.len();
    Ok(Change {
        id: id.ok_or(HistoryError::Key)?.to_owned(),
        timestamp_ms: stored.timestamp_ms,
        actor: stored.actor,
        request: stored.request,
        summary: stored.summary,
        undoes: stored.undoes,
        name_count: stored.name_count,
        edits: has_edits.then_some(edits),
    })
}

/// Returns up to `limit` changes of a zone, newest first. With `before`, only changes older than the change
/// with that ID are returned. Unreadable entries are logged and skipped.
///
/// If there are more changes, also returns the ID to pass as `before` for the next page.
#[hearth_service::boxed]
pub async fn list(
    client: &Client,
    zone: &str,
    before: Option<&str>,
    limit: usize,
) -> Result<(Vec<Change>, Option<String>), chainfire_client::Error> {
    let start = prefix(zone);
    let end = match before {
        Some(before) => format!("{start}{before}").into(),
        None => chainfire_client::prefix_end(start.as_bytes()),
    };
    let request = RangeRequest {
        key: start.into(),
        range_end: end,
        limit: i64::try_from(limit).unwrap_or(i64::MAX),
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Key.into(),
        ..RangeRequest::default()
    };
    let reply = client.range(request).await?;

    let mut changes = Vec::new();
    for kv in &reply.kvs {
        match parse_entry(zone, &kv.key, &kv.value) {
            Ok(change) => changes.push(change),
            Err(error) => {
                let key = String::from_utf8_lossy(&kv.key);
                tracing::warn!(%key, error = %chain(&error), "cannot read a history entry");
            }
        }
    }

    // The ID comes from the last key, because the last entry may have been unreadable.
    let mut next_id = None;
    if reply.more
        && let Some(last) = reply.kvs.last()
        && let Ok(key) = std::str::from_utf8(&last.key)
    {
        next_id = key.rsplit('/').next().map(str::to_owned);
    }
    Ok((changes, next_id))
}

/// Returns the revision of the last change below `prefix`, or 0 if there is none.
#[hearth_service::boxed]
pub async fn last_revision(client: &Client, prefix: String) -> Result<i64, chainfire_client::Error> {
    let request = RangeRequest {
        range_end: chainfire_client::prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        limit: 1,
        keys_only: true,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..RangeRequest::default()
    };
    let reply = client.range(request).await?;
    Ok(reply.kvs.first().map_or(0, |kv| kv.mod_revision))
}

/// Returns the change with the given ID, or `None` if it does not exist. The inner error means that the entry
/// exists but is unreadable.
#[hearth_service::boxed]
pub async fn find(
    client: &Client,
    zone: &str,
    id: &str,
) -> Result<Option<Result<Change, HistoryError>>, chainfire_client::Error> {
    let key = format!("{}{id}", prefix(zone));
    let entry = client.get(&key).await?;
    Ok(entry.map(|kv| parse_entry(zone, &kv.key, &kv.value)))
}

/// Trims the history periodically, until shutdown.
#[hearth_service::boxed]
pub async fn run_trimming(client: Client, tasks: Tasks) -> Result<(), TaskError> {
    loop {
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = tokio::time::sleep(TRIM_INTERVAL) => {}
        }
        if let Err(error) = trim(&client, MAX_CHANGES_PER_ZONE).await {
            tracing::debug!(error = %chain(&error), "the history cannot be kept short");
        }
    }
}

/// Deletes all but the newest `max_entries` entries of each zone.
async fn trim(client: &Client, max_entries: usize) -> Result<(), chainfire_client::Error> {
    let request = RangeRequest {
        key: PREFIX.into(),
        range_end: chainfire_client::prefix_end(PREFIX.as_bytes()),
        keys_only: true,
        ..RangeRequest::default()
    };
    let reply = client.range(request).await?;
    let mut keys_by_zone: BTreeMap<&[u8], Vec<&[u8]>> = BTreeMap::new();
    for kv in &reply.kvs {
        let last_slash = kv.key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        let zone_prefix = kv.key.get(..last_slash).unwrap_or(&[]);
        keys_by_zone.entry(zone_prefix).or_default().push(&kv.key);
    }
    // The keys are sorted, so each zone's oldest entries come first.
    let mut expired: Vec<&[u8]> = Vec::new();
    for keys in keys_by_zone.values() {
        let excess_count = keys.len().saturating_sub(max_entries);
        expired.extend_from_slice(&keys[..excess_count]);
    }
    for batch in expired.chunks(MAX_DELETES_PER_TXN) {
        let deletes = batch.iter().map(Op::delete);
        client.txn(chainfire_client::Txn::new().then(deletes)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use flashdns_core::{RrSet, Rtype};

    #[test]
    fn changes_round_trip() {
        let zone = "p.h.i.";
        let set = RrSet::new(Rtype::A, 60, vec![[192, 0, 2, 1].into()]).unwrap();
        let edit = Edit {
            name: "www.p.h.i".parse().unwrap(),
            before: NameData::default(),
            after: vec![set].into(),
        };
        let author = Author {
            actor: "root".to_owned(),
            request: "r-1".to_owned(),
            summary: "record added",
            undoes: None,
        };
        let stored = StoredChange {
            version: VERSION,
            timestamp_ms: 5,
            actor: author.actor.clone(),
            request: author.request.clone(),
            summary: author.summary.to_owned(),
            undoes: None,
            name_count: 1,
            edits: vec![StoredEdit {
                name: edit.name.to_string(),
                before: pack(&edit.before).unwrap(),
                after: pack(&edit.after).unwrap(),
            }],
        };
        let value = serde_json::to_vec(&stored).unwrap();
        let key = format!("{}000000000005aabbccdd", prefix(zone));
        let change = parse_entry(zone, key.as_bytes(), &value).unwrap();
        assert_eq!(change.id.as_str(), "000000000005aabbccdd");
        assert_eq!(change.timestamp_ms, 5);
        assert_eq!(change.edits, Some(vec![edit.clone()]));

        // Recording the edit gives one put for its one zone, and an ID of the documented length.
        let (ops, id) = entry_ops([(zone, &[edit][..])], &author).unwrap();
        assert_eq!(ops.len(), 1);
        assert_eq!(id.len(), 20);
    }

    #[test]
    fn a_newer_format_is_refused() {
        let error = parse_entry("a.test.", b"", br#"{"version":2}"#).err().unwrap();
        assert!(error.to_string().contains("has format version 2"), "{error}");
    }
}

#[cfg(test)]
mod guard_tests;
