//! Encodes records as JSON. Each has a format version, and a reader rejects versions newer than it supports.

use chainfire_client::{KeyValue, Op, OpOutcome, TxnOutcome};
use hearth_service::format::Format;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::StoreError;

/// The version of a record whose format has never changed.
pub const VERSION: u32 = 1;
/// The version with which records whose format has changed are written. It is the newest that this build
/// reads.
pub(crate) const NEWEST_VERSION: u32 = 3;

pub(crate) const FORMAT: Format = Format::new("the PlasmaVMC record", NEWEST_VERSION);

/// Returns [`VERSION`], for serde attributes that need a function.
pub(crate) const fn base_version() -> u32 {
    VERSION
}

/// Serializes the field `version` as [`NEWEST_VERSION`], whatever its value in memory.
///
/// Earlier versions of such a record only lack fields, so no code needs the stored version. The field is
/// therefore not deserialized, and is [`VERSION`] in memory.
pub(crate) fn newest_version<T, S: serde::Serializer>(_: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u32(NEWEST_VERSION)
}

/// A value that is stored under its own key. Its first field is `version`.
pub trait Record: Serialize + DeserializeOwned {}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the form that serde calls")]
pub(crate) const fn is_false(value: &bool) -> bool {
    !*value
}

/// The revision of a key that does not exist.
pub const ABSENT_REVISION: i64 = 0;

/// A record and its modification revision, for use in an [`unchanged`](crate::unchanged) guard.
#[derive(Clone, Debug)]
pub struct Stored<T> {
    pub value: T,
    pub revision: i64,
}

impl<T> Stored<T> {
    /// Wraps a value whose key does not exist yet.
    pub const fn absent(value: T) -> Self {
        Self {
            value,
            revision: ABSENT_REVISION,
        }
    }
}

/// Returns the revision at which a key was read, whether or not it had a record.
pub fn revision_of<T>(stored: Option<&Stored<T>>) -> i64 {
    match stored {
        Some(stored) => stored.revision,
        None => ABSENT_REVISION,
    }
}

impl<T> From<chainfire_client::Stored<T>> for Stored<T> {
    fn from(stored: chainfire_client::Stored<T>) -> Self {
        Self {
            value: stored.value,
            revision: stored.revision,
        }
    }
}

/// Decodes a record, refusing format versions that this build does not know.
pub fn decode<T: Record>(kv: &KeyValue) -> Result<Stored<T>, StoreError> {
    let damaged = |reason: String| StoreError::Damaged {
        key: kv.key_text().into_owned(),
        reason,
    };
    FORMAT.check_json(kv.key_text(), "version", &kv.value)?;
    let value: T = serde_json::from_slice(&kv.value).map_err(|error| damaged(error.to_string()))?;
    Ok(Stored {
        value,
        revision: kv.mod_revision,
    })
}

/// Returns the operation that writes `value` to `key`.
pub fn encode<T: Record>(key: &str, value: &T) -> Result<Op, StoreError> {
    let bytes = serde_json::to_vec(value).map_err(|error| StoreError::Damaged {
        key: key.to_owned(),
        reason: error.to_string(),
    })?;
    Ok(Op::put(key, bytes))
}

/// Returns the key-value pairs that the transaction's operation at `index` read.
pub(crate) fn response_kvs(outcome: &TxnOutcome, index: usize) -> &[KeyValue] {
    match outcome.responses.get(index) {
        Some(OpOutcome::Get { kvs }) => kvs,
        _ => &[],
    }
}

/// Returns the key-value pairs that each of the transaction's first `N` operations read.
pub(crate) fn listings<const N: usize>(outcome: &TxnOutcome) -> [&[KeyValue]; N] {
    std::array::from_fn(|index| response_kvs(outcome, index))
}

#[cfg(test)]
mod tests {
    use hearth_service::error::ApiError;

    use super::*;
    use crate::records::VmRecord;

    #[test]
    fn a_newer_format_is_refused() {
        let kv = KeyValue {
            key: "/k".into(),
            value: r#"{"version":99}"#.into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        };
        let error = ApiError::from(decode::<VmRecord>(&kv).unwrap_err());
        assert!(
            error.to_string().contains("`/k` has format version 99"),
            "{error}"
        );
    }
}
