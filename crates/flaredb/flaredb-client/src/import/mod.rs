//! Imports keys from any cluster that speaks TiKV's protocol into a keyspace.
//!
//! The source and the target are scanned side by side in key order, and only the differences are written. An
//! interrupted import can therefore simply be run again.

mod error;
mod reader;

use std::cmp::Ordering;

use bytes::Bytes;
use flaredb_core::keys::{MAX_USER_KEY_BYTES, Mode, prefix_end};
use flaredb_core::quota::MAX_WRITE_BYTES;

pub use self::error::ImportError;
use self::reader::Reader;
use crate::backup::KeyspaceHandle;
use crate::backup::bulk_writer::BulkWriter;
pub use crate::remote::source::{ApiVersion, Source};
pub use crate::remote::tls::SourceTls;
use crate::{Item, KeyspaceCursor, Kv, Raw};

/// The source reports a TTL in whole seconds from now, so two reads of the same key give slightly different
/// expiry times. Times this close count as equal.
const EXPIRY_TOLERANCE_S: u64 = 5;
/// Error messages show at most this many bytes of a key.
const MAX_DISPLAYED_KEY_BYTES: usize = 200;

/// What to do when the target has a key that is missing from the source or has a different value there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnConflict {
    /// Fail before anything is written.
    Fail,
    /// Overwrite or delete the target's key.
    Sync,
}

/// Statistics of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Summary {
    /// Keys that were written.
    pub written: u64,
    /// Keys that were already up to date in the target.
    pub unchanged: u64,
    /// Keys that were deleted from the target.
    pub deleted: u64,
    /// The size of the source's keys and values.
    pub bytes: u64,
    /// The source's timestamp at which transactional keys were read.
    pub timestamp: Option<u64>,
}

/// Returns the start of the key, escaped for an error message.
fn display_key(item: &Item) -> String {
    let start = item.key.get(..MAX_DISPLAYED_KEY_BYTES).unwrap_or(&item.key);
    start.escape_ascii().to_string()
}

/// An import that is connected to its source and ready to run.
pub struct Import {
    reader: Reader,
    mode: Mode,
    prefix: Bytes,
}

impl std::fmt::Debug for Import {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Import")
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

impl Import {
    /// Connects to the source.
    #[hearth_service::boxed]
    pub async fn open(source: &Source) -> Result<Import, ImportError> {
        Ok(Import {
            reader: Reader::open(source).await.map_err(ImportError::Source)?,
            mode: source.mode,
            prefix: source.prefix.clone(),
        })
    }

    /// Copies the source's keys so that the target matches. No other client may write to these keys
    /// meanwhile.
    pub async fn run(
        mut self,
        target: &KeyspaceHandle,
        on_conflict: OnConflict,
        mut progress: impl FnMut(Summary) + Send,
    ) -> Result<Summary, ImportError> {
        // Both sides are read from snapshots, which must not be garbage-collected meanwhile. The GC hold
        // protects the target's. The reader protects the source's with a service safe point.
        let copy = Box::pin(self.copy(target, on_conflict, &mut progress));
        let result = target.with_gc_hold(copy).await;
        self.reader.release_safe_point().await;
        result
    }

    async fn copy(
        &mut self,
        target: &KeyspaceHandle,
        on_conflict: OnConflict,
        progress: &mut (dyn FnMut(Summary) + Send),
    ) -> Result<Summary, ImportError> {
        self.reader.begin().await.map_err(ImportError::Source)?;
        let target_keys = Raw::new(target.pd.clone(), target.identity.clone(), target.keyspace).kv(self.mode);

        // The first pass looks for conflicts before anything is written. It stops after the target's last
        // key, because only a key that exists in the target can conflict.
        if on_conflict == OnConflict::Fail {
            let mut diff = self.start_diff(&target_keys).await?;
            while diff.has_more_target_keys()
                && let Some(key_diff) = diff.next().await?
            {
                key_diff.check_conflict()?;
            }
        }

        // The second pass writes the differences.
        let mut writer = BulkWriter::new(&target.pd, target.identity.clone(), target.keyspace);
        let mut summary = Summary {
            timestamp: self.reader.timestamp(),
            ..Summary::default()
        };
        let mut diff = self.start_diff(&target_keys).await?;
        while let Some(key_diff) = diff.next().await? {
            if on_conflict == OnConflict::Fail {
                key_diff.check_conflict()?;
            }
            apply(key_diff, &target_keys, &mut writer, &mut summary).await?;
            progress(summary);
        }
        writer.flush().await?;

        // The renewal of the source's safe point fails if the source has garbage-collected the snapshot. If
        // it succeeds, the copy is therefore complete.
        self.reader
            .renew_safe_point()
            .await
            .map_err(ImportError::Source)?;
        Ok(summary)
    }

    /// Starts a comparison of the source and the target at their first keys.
    async fn start_diff(&mut self, target_keys: &Kv) -> Result<DiffCursor<'_>, ImportError> {
        let mut target = target_keys.scan(&self.prefix, &prefix_end(&self.prefix)).await?;
        self.reader.rewind();
        Ok(DiffCursor {
            next_in_source: self.reader.next().await.map_err(ImportError::Source)?,
            next_in_target: target.next().await?,
            source: &mut self.reader,
            target,
        })
    }
}

/// The state of one key in the source and the target. `desired` is the source's item, and `existing` is the
/// target's.
enum KeyDiff {
    /// The key is only in the source.
    Missing(Item),
    /// The key is only in the target.
    Extra(Item),
    Both {
        desired: Item,
        existing: Item,
    },
}

impl KeyDiff {
    /// Fails if the import would delete the target's key or change its value.
    fn check_conflict(&self) -> Result<(), ImportError> {
        match self {
            KeyDiff::Extra(existing) => Err(ImportError::Conflict(display_key(existing))),
            KeyDiff::Both { desired, existing } if desired.value != existing.value => {
                Err(ImportError::Conflict(display_key(existing)))
            }
            KeyDiff::Missing(_) | KeyDiff::Both { .. } => Ok(()),
        }
    }
}

/// Makes the target match the source for one key, and counts the key in `summary`.
async fn apply(
    key_diff: KeyDiff,
    target_keys: &Kv,
    writer: &mut BulkWriter,
    summary: &mut Summary,
) -> Result<(), ImportError> {
    let (desired, existing) = match key_diff {
        KeyDiff::Missing(desired) => (desired, None),
        KeyDiff::Both { desired, existing } => (desired, Some(existing)),
        KeyDiff::Extra(existing) => {
            // Setting no value deletes the key.
            let no_ttl = 0;
            target_keys.set(&existing.key, None, no_ttl).await?;
            summary.deleted += 1;
            return Ok(());
        }
    };
    let size = desired.key.len() + desired.value.len();
    summary.bytes += size as u64;
    let is_up_to_date = |existing: Item| {
        existing.value == desired.value
            && existing.ends_at_s.abs_diff(desired.ends_at_s) <= EXPIRY_TOLERANCE_S
    };
    if existing.is_some_and(is_up_to_date) {
        summary.unchanged += 1;
        return Ok(());
    }
    if desired.key.len() > MAX_USER_KEY_BYTES || size > MAX_WRITE_BYTES {
        return Err(ImportError::TooLarge(display_key(&desired)));
    }
    writer.add(desired).await?;
    summary.written += 1;
    Ok(())
}

/// A merge join of the source and the target, with one item of lookahead on each side.
///
/// The import writes only keys that sort before the target's next item, so the scan never sees the import's
/// own writes.
struct DiffCursor<'a> {
    source: &'a mut Reader,
    next_in_source: Option<Item>,
    target: KeyspaceCursor,
    next_in_target: Option<Item>,
}

impl DiffCursor<'_> {
    fn has_more_target_keys(&self) -> bool {
        self.next_in_target.is_some()
    }

    /// Returns the smallest key that either side has left, or `None` when both are exhausted.
    async fn next(&mut self) -> Result<Option<KeyDiff>, ImportError> {
        // A side that is exhausted counts as having the greater key.
        let order = match (&self.next_in_source, &self.next_in_target) {
            (Some(desired), Some(existing)) => desired.key.cmp(&existing.key),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let mut desired = None;
        let mut existing = None;
        // Advance the side with the smaller key, or both sides if the keys are equal.
        if order.is_le() {
            let next = self.source.next().await.map_err(ImportError::Source)?;
            desired = std::mem::replace(&mut self.next_in_source, next);
        }
        if order.is_ge() {
            let next = self.target.next().await?;
            existing = std::mem::replace(&mut self.next_in_target, next);
        }
        Ok(match (desired, existing) {
            (Some(desired), Some(existing)) => Some(KeyDiff::Both { desired, existing }),
            (Some(desired), None) => Some(KeyDiff::Missing(desired)),
            (None, Some(existing)) => Some(KeyDiff::Extra(existing)),
            (None, None) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::KeyDiff;
    use crate::{Item, Mode};

    fn item(value: &'static str) -> Item {
        Item {
            mode: Mode::Raw,
            key: "key".into(),
            value: value.into(),
            ends_at_s: 0,
        }
    }

    #[test]
    fn a_key_that_would_be_deleted_or_overwritten_is_a_conflict() {
        let both = |existing| KeyDiff::Both {
            desired: item("new"),
            existing: item(existing),
        };
        assert!(KeyDiff::Missing(item("new")).check_conflict().is_ok());
        assert!(both("new").check_conflict().is_ok());
        assert!(both("old").check_conflict().is_err());
        assert!(KeyDiff::Extra(item("old")).check_conflict().is_err());
    }
}
