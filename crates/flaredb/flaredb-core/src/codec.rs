//! Converts region boundaries and region lookup keys between the stored form and the form that each kind of
//! client uses.
//!
//! A stored key starts with a prefix: `r` for a raw key or `x` for a transactional one, and then the
//! keyspace's ID in three bytes. `encode` below is TiKV's order-preserving (memcomparable) encoding.
//!
//! | client | how it writes the key `k` of keyspace 7 | how it sees the keyspace's start and end |
//! |---|---|---|
//! | API V2 | `encode("r\0\0\x07k")` or `encode("x\0\0\x07k")` | the encoded prefixes of keyspaces 7 and 8 |
//! | API V1, transactional | `encode("k")` | empty, that is, unbounded |
//! | API V1, raw | `k` | empty, that is, unbounded |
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
            // For an API V1 client, "unbounded" is the end of its keyspace.
            Codec::V1(mode, id) if end.is_empty() => {
                let (_, keyspace_end) = keys::bounds(mode, id);
                Ok(keyspace_end)
            }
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
            // The keyspace's end has the next keyspace's prefix, and so becomes the empty, unbounded key.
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

    /// Generates keys from bytes that have a meaning in a prefix or in the encoding's padding.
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

            // A region that spans the keyspace is unbounded for its client, and invisible for others.
            let (start, end) = keys::bounds(mode, id);
            prop_assert_eq!(&codec.decode_end(b"").unwrap(), &end);
            let whole = Region { id: 1, start, end, ..Region::default() };
            prop_assert_eq!(codec.boundaries(&whole), Some((Bytes::new(), Bytes::new())));
            prop_assert_eq!(Codec::V1(mode, KeyspaceId(8)).boundaries(&whole), None);

            // After a split, the client and the store agree on which half holds the key.
            let new_region_id = 2;
            let (low, high) = whole.split(&keys::prefixed(mode, id, &split_key), new_region_id).unwrap();
            for region in [low, high] {
                let (start, end) = codec.boundaries(&region).unwrap();
                let client_view = Region { start, end, ..Region::default() };
                prop_assert_eq!(client_view.contains(&sent), region.contains(&stored));
            }
        }
    }
}
