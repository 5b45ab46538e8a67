//! Converts region boundaries and region lookup keys between the stored form and the form that each kind of
//! client uses.
//!
//! | client | the key `k` of keyspace 7 | the keyspace's own boundaries |
//! |---|---|---|
//! | API V2 | `encode("r\0\0\x07k")`, or with `x` | the prefixes, encoded |
//! | API V1, transactional | `encode("k")` | empty |
//! | API V1, raw | `k` | empty |
//!
//! Any byte string is a valid raw V1 key, so the kind of client cannot be inferred from a key.

use bytes::Bytes;

use crate::keys::{self, KeyError, KeyspaceId, Mode};
use crate::region::Region;

/// A client's view of the key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    /// API V1: the client sees only the raw or only the transactional range of one keyspace.
    V1(Mode, KeyspaceId),
    /// API V2: keys carry their mode and keyspace.
    V2,
}

impl Codec {
    /// Converts the key of a region lookup to its stored form.
    pub fn decode_key(self, key: &[u8]) -> Result<Bytes, KeyError> {
        Ok(match self {
            Codec::V1(Mode::Raw, id) => keys::prefixed(Mode::Raw, id, key),
            Codec::V1(Mode::Txn, id) => keys::prefixed(Mode::Txn, id, &keys::decode_boundary(key)?),
            Codec::V2 => keys::decode_boundary(key)?,
        })
    }

    /// Converts the exclusive end of a range to its stored form. An empty `end` means unbounded.
    pub fn decode_end(self, end: &[u8]) -> Result<Bytes, KeyError> {
        match self {
            Codec::V1(mode, id) if end.is_empty() => Ok(keys::bounds(mode, id).1),
            _ => self.decode_key(end),
        }
    }

    /// Returns a region's start and end as the client sees them, or `None` if the region is outside the
    /// client's view.
    pub fn boundaries(self, region: &Region) -> Option<(Bytes, Bytes)> {
        let Codec::V1(mode, id) = self else {
            return Some((
                keys::encode_boundary(&region.start),
                keys::encode_boundary(&region.end),
            ));
        };
        if region.keyspace() != Some((mode, id)) {
            return None;
        }
        let prefix = keys::prefix(mode, id);
        let encode = |boundary: &Bytes| {
            let key = boundary.strip_prefix(prefix.as_slice()).unwrap_or_default();
            match mode {
                Mode::Raw => Bytes::copy_from_slice(key),
                Mode::Txn => keys::encode_boundary(key),
            }
        };
        Some((encode(&region.start), encode(&region.end)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(prop::sample::select(vec![0, 7, b'r', b'x', 247, 254, 255]), 0..20)
    }

    proptest! {
        /// A client that compares its key with the boundaries finds the region that stores the key.
        #[test]
        fn v1_boundaries_agree_with_stored_keys(key in key(), split_key in key(), raw in any::<bool>()) {
            prop_assume!(!split_key.is_empty());
            let mode = if raw { Mode::Raw } else { Mode::Txn };
            let id = KeyspaceId(7);
            let codec = Codec::V1(mode, id);
            let sent = if raw { Bytes::from(key.clone()) } else { keys::encode(&key) };
            let stored = codec.decode_key(&sent).unwrap();
            prop_assert_eq!(&stored, &keys::prefixed(mode, id, &key));

            let (start, end) = keys::bounds(mode, id);
            prop_assert_eq!(&codec.decode_end(b"").unwrap(), &end);
            let whole = Region { id: 1, start, end, ..Region::default() };
            prop_assert_eq!(codec.boundaries(&whole), Some((Bytes::new(), Bytes::new())));
            prop_assert_eq!(Codec::V1(mode, KeyspaceId(8)).boundaries(&whole), None);
            let (low, high) = whole.split(&keys::prefixed(mode, id, &split_key), 2).unwrap();
            for region in [low, high] {
                let (start, end) = codec.boundaries(&region).unwrap();
                let client_view = Region { start, end, ..Region::default() };
                prop_assert_eq!(client_view.contains(&sent), region.contains(&stored));
            }
        }
    }
}
