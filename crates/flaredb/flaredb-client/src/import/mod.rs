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

/// Returns the first 200 bytes of the key, escaped for an error message.
fn display_key(item: &Item) -> String {
    item.key
        .get(..200)
        .unwrap_or(&item.key)
        .escape_ascii()
        .to_string()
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
        let result = target
            .with_gc_hold(Box::pin(self.copy(target, on_conflict, &mut progress)))
            .await;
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
        let keys = Raw::new(target.pd.clone(), target.identity.clone(), target.keyspace).kv(self.mode);
        // Look for conflicts before writing anything. There can be none after the target's last key.
        if on_conflict == OnConflict::Fail {
            let mut diff = self.start_diff(&keys).await?;
            while diff.existing.is_some()
                && let Some(key_diff) = diff.next().await?
            {
                key_diff.check_conflict()?;
            }
        }
        let mut writer = BulkWriter::new(&target.pd, target.identity.clone(), target.keyspace);
        let mut summary = Summary {
            timestamp: self.reader.timestamp(),
            ..Summary::default()
        };
        let mut diff = self.start_diff(&keys).await?;
        while let Some(key_diff) = diff.next().await? {
            if on_conflict == OnConflict::Fail {
                key_diff.check_conflict()?;
            }
            apply(key_diff, &keys, &mut writer, &mut summary).await?;
            progress(summary);
        }
        writer.flush().await?;
        // A successful renewal proves that the source collected nothing of the snapshot during the copy.
        self.reader
            .renew_safe_point()
            .await
            .map_err(ImportError::Source)?;
        Ok(summary)
    }

    async fn start_diff(&mut self, keys: &Kv) -> Result<DiffCursor<'_>, ImportError> {
        let mut target = keys.scan(&self.prefix, &prefix_end(&self.prefix)).await?;
        self.reader.rewind();
        Ok(DiffCursor {
            desired: self.reader.next().await.map_err(ImportError::Source)?,
            existing: target.next().await?,
            source: &mut self.reader,
            target,
        })
    }
}

/// A key that is only in the source (`Missing`), only in the target (`Extra`), or in both.
enum KeyDiff {
    Missing(Item),
    Extra(Item),
    Both { desired: Item, existing: Item },
}

impl KeyDiff {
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

async fn apply(
    key_diff: KeyDiff,
    keys: &Kv,
    writer: &mut BulkWriter,
    summary: &mut Summary,
) -> Result<(), ImportError> {
    let (desired, existing) = match key_diff {
        KeyDiff::Missing(desired) => (desired, None),
        KeyDiff::Both { desired, existing } => (desired, Some(existing)),
        KeyDiff::Extra(existing) => {
            // Setting no value deletes the key.
            let no_ttl = 0;
            keys.set(&existing.key, None, no_ttl).await?;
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
    desired: Option<Item>,
    target: KeyspaceCursor,
    existing: Option<Item>,
}

impl DiffCursor<'_> {
    async fn next(&mut self) -> Result<Option<KeyDiff>, ImportError> {
        let order = match (&self.desired, &self.existing) {
            (Some(desired), Some(existing)) => desired.key.cmp(&existing.key),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let mut desired = None;
        let mut existing = None;
        // Advance the side with the smaller key, or both sides if the keys are equal.
        if order.is_le() {
            let next = self.source.next().await.map_err(ImportError::Source)?;
            desired = std::mem::replace(&mut self.desired, next);
        }
        if order.is_ge() {
            let next = self.target.next().await?;
            existing = std::mem::replace(&mut self.existing, next);
        }
        Ok(match (desired, existing) {
            (Some(desired), Some(existing)) => Some(KeyDiff::Both { desired, existing }),
            (Some(desired), None) => Some(KeyDiff::Missing(desired)),
            (None, existing) => existing.map(KeyDiff::Extra),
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
