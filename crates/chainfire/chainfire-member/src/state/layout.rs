//! The order-preserving key encoding in the engine.
//!
//! Each row below is a keyspace, the fields of its keys, and its value. `sub` numbers the changes within one
//! revision. In an *escaped key*, each byte `00` is written as `00 FF`.
//!
//! ```text
//!   revisions   revision u64 BE | sub u32 BE                            -> EventRecord
//!   history     escaped key | 00 01 | revision | sub                    -> HistoryRecord
//!   keys        key                                                     -> KeyRecord
//!   leases      id i64 BE                                               -> seconds i64 BE
//!   auth        see [`crate::auth::record`]
//!   members     id u64 BE, or "level"                                   -> MemberRecord, level u32 BE
//!   meta        "state" -> MetaRecord, "reclaim" -> ReclaimRecord
//! ```
//! The terminator `00 01` sorts before any continuation of a longer key, so the versions of a key are
//! contiguous and keys retain their order. A key may be [`chainfire_core::check::MAX_KEY_BYTES`] long,
//! counting zero bytes twice. With the terminator and the revision, that fits the engine's limit.

use std::ops::Bound;

use chainfire_core::{EventRevision, KeyRange};

/// Size of an encoded revision and sub-revision.
pub(crate) const ENCODED_REVISION_BYTES: usize = 12;
/// Marks the end of an escaped key.
const KEY_TERMINATOR: [u8; 2] = [0, 1];

const _: () = assert!(
    chainfire_core::check::MAX_KEY_BYTES + KEY_TERMINATOR.len() + ENCODED_REVISION_BYTES
        <= kv_engine::MAX_KEY_BYTES,
    "every key that the core accepts can be stored"
);

/// Encodes a revision and sub-revision so that the bytes sort in revision order.
pub(crate) fn encode_revision(position: EventRevision) -> [u8; ENCODED_REVISION_BYTES] {
    let mut key = [0; ENCODED_REVISION_BYTES];
    let (main, sub) = key.split_at_mut(8);
    main.copy_from_slice(&position.main.to_be_bytes());
    sub.copy_from_slice(&position.sub.to_be_bytes());
    key
}

/// The inverse of [`encode_revision`].
pub fn decode_revision(key: &[u8]) -> Option<EventRevision> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let sub: [u8; 4] = rest.try_into().ok()?;
    Some(EventRevision {
        main: i64::from_be_bytes(*main),
        sub: u32::from_be_bytes(sub),
    })
}

/// Returns the prefix that all versions of `key` share. No version of another key has it.
pub(crate) fn history_prefix(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len() + KEY_TERMINATOR.len() + ENCODED_REVISION_BYTES);
    for byte in key {
        escaped.push(*byte);
        if *byte == 0 {
            escaped.push(0xFF);
        }
    }
    escaped.extend(KEY_TERMINATOR);
    escaped
}

/// Returns the `history` key of one version of `key`.
pub(crate) fn history_key(key: &[u8], position: EventRevision) -> Vec<u8> {
    let mut escaped = history_prefix(key);
    escaped.extend(encode_revision(position));
    escaped
}

/// Splits a `history` key into its prefix and its revision.
pub(crate) fn split_history_key(key: &[u8]) -> Option<(&[u8], EventRevision)> {
    let prefix_len = key.len().checked_sub(ENCODED_REVISION_BYTES)?;
    let (prefix, position) = key.split_at_checked(prefix_len)?;
    Some((prefix, decode_revision(position)?))
}

/// The inverse of [`history_prefix`]. Returns `None` if the prefix is malformed.
pub(crate) fn unescape(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut rest = prefix.strip_suffix(&KEY_TERMINATOR)?;
    let mut key = Vec::with_capacity(rest.len());
    while let Some((byte, after)) = rest.split_first() {
        key.push(*byte);
        rest = match byte {
            // A zero byte must be followed by its escape byte, which is dropped.
            0 => after.strip_prefix(&[0xFF])?,
            _ => after,
        };
    }
    Some(key)
}

/// The start and end of a range in a keyspace.
pub(crate) type OwnedBounds = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns the `history` bounds that cover all versions of the keys in a range, or `None` if the range is
/// empty.
pub(crate) fn history_bounds(keys: &KeyRange) -> Option<OwnedBounds> {
    let (start, end) = keys.bounds()?;
    // No encoded revision sorts after all `FF` bytes.
    let last_version_of = |prefix: Vec<u8>| [prefix, vec![0xFF; ENCODED_REVISION_BYTES]].concat();
    let start = start.map(history_prefix);
    let end = match end {
        Bound::Included(key) => Bound::Included(last_version_of(history_prefix(key))),
        Bound::Excluded(key) => Bound::Excluded(history_prefix(key)),
        Bound::Unbounded => Bound::Unbounded,
    };
    Some((start, end))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoded_revisions_sort_and_round_trip() {
        let positions = [(1, 0), (1, 1), (1, 256), (2, 0), (300, 0), (i64::MAX, u32::MAX)];
        let positions = positions.map(|(main, sub)| EventRevision { main, sub });
        let keys: Vec<[u8; ENCODED_REVISION_BYTES]> = positions
            .iter()
            .map(|position| encode_revision(*position))
            .collect();
        assert!(keys.is_sorted());
        for (position, key) in positions.iter().zip(&keys) {
            assert_eq!(decode_revision(key), Some(*position));
        }
        assert_eq!(decode_revision(b"short"), None);
    }

    /// Draws from a small alphabet that includes the escape bytes, so that keys are often prefixes of each
    /// other.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 2, b'a', 0xFE, 0xFF]), 1..6)
    }

    fn position() -> impl Strategy<Value = EventRevision> {
        (0i64..1 << 62, any::<u32>()).prop_map(|(main, sub)| EventRevision { main, sub })
    }

    fn bounds_contain(bounds: &OwnedBounds, key: &[u8]) -> bool {
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (
            bounds.0.as_ref().map(Vec::as_slice),
            bounds.1.as_ref().map(Vec::as_slice),
        );
        std::ops::RangeBounds::<[u8]>::contains(&bounds, key)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn versions_sort_by_key_and_then_by_point(a in key(), b in key(), at_a in position(), at_b in position()) {
            let (first, second) = (history_key(&a, at_a), history_key(&b, at_b));
            prop_assert_eq!(first.cmp(&second), (&a, at_a).cmp(&(&b, at_b)));
            let (prefix, at) = split_history_key(&first).unwrap();
            prop_assert_eq!(unescape(prefix), Some(a.clone()));
            prop_assert_eq!(at, at_a);
            prop_assert_eq!(first.starts_with(&history_prefix(&b)), a == b);
        }

        #[test]
        fn bounds_hold_exactly_the_keys_of_the_range(start in key(), end in key(), kind in 0u8..3, k in key(), at in position()) {
            // A single key, an unbounded range, or an exclusive end.
            let end = match kind {
                0 => Bytes::new(),
                1 => Bytes::from_static(b"\0"),
                _ => Bytes::from(end),
            };
            let range = KeyRange::new(Bytes::from(start), end);
            let found = history_bounds(&range).is_some_and(|bounds| bounds_contain(&bounds, &history_key(&k, at)));
            prop_assert_eq!(found, range.contains(&k));
        }
    }

    #[test]
    fn malformed_keys_are_rejected() {
        assert_eq!(split_history_key(b"short"), None);
        // No terminator, half a terminator, a bad escape, and a terminator inside the key.
        for damaged in [&b"k"[..], b"k\0", b"k\0\x02\0\x01", b"\0\x01\0\x01"] {
            assert_eq!(unescape(damaged), None);
        }
        assert_eq!(unescape(b"\0\xFFk\0\x01").as_deref(), Some(&b"\0k"[..]));
    }
}
