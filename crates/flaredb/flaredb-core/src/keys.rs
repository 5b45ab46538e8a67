//! The key format of API V2: a mode byte, a three-byte keyspace ID, then the user's key.
//!
//! Region boundaries and the keys of the versioned column families use kvproto's memory-comparable form
//! ([`encode`]): groups of eight bytes, each followed by a marker that gives the number of padding bytes. The
//! encoding preserves order, and no encoded key is a prefix of another.

use bytes::Bytes;

/// Length of the mode byte and keyspace ID that precede the user's key.
pub const PREFIX_BYTES: usize = 4;
/// Maximum length of a user's key. It must fit the engine's limit after encoding, which turns eight bytes
/// into nine, and after appending a timestamp.
pub const MAX_USER_KEY_BYTES: usize = 32 << 10;
/// The largest keyspace ID. The following ID must also fit in three bytes, because it forms the keyspace's
/// end boundary.
pub const MAX_KEYSPACE_ID: u32 = 0x00FF_FFFE;

const GROUP_BYTES: usize = 8;
/// The marker after a full group. Each padding byte lowers it by one.
const FULL_GROUP_MARKER: u8 = 0xFF;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(pub u32);

/// The keyspace of clients that do not select one.
pub const DEFAULT: KeyspaceId = KeyspaceId(0);
/// The keyspace reserved for Aegis, the identity service.
pub const IAM: KeyspaceId = KeyspaceId(1);
/// The keyspace reserved for the platform's metrics.
pub const METRICS: KeyspaceId = KeyspaceId(2);
/// The keyspaces that every cluster starts with, by name.
pub const BUILT_IN: [(&str, KeyspaceId); 3] = [("DEFAULT", DEFAULT), ("iam", IAM), ("metrics", METRICS)];

/// How values are stored. Each keyspace has a separate key range for each mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// A single unversioned value per key.
    Raw,
    /// Multiple versions per key, written by transactions.
    Txn,
}

impl Mode {
    /// Returns the first byte of keys in this mode.
    pub const fn byte(self) -> u8 {
        match self {
            Mode::Raw => b'r',
            Mode::Txn => b'x',
        }
    }
}

/// The reason why a key is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key does not start with a valid mode byte and keyspace ID.
    #[error("the key does not begin with a mode byte (`r` or `x`) and a keyspace id; use API version 2")]
    NoKeyspace,
    /// The user's key has this length, which exceeds [`MAX_USER_KEY_BYTES`].
    #[error("the key has {0} bytes, the limit is {MAX_USER_KEY_BYTES}")]
    TooLong(usize),
    /// The key is not in memory-comparable form.
    #[error("the key is not memory-comparably encoded; use API version 2")]
    Encoding,
}

/// Returns the prefix of a keyspace's keys in `mode`, which is also the first such key.
pub fn prefix(mode: Mode, id: KeyspaceId) -> [u8; PREFIX_BYTES] {
    let [_, a, b, c] = id.0.to_be_bytes();
    [mode.byte(), a, b, c]
}

/// Returns the inclusive start and exclusive end of a keyspace's range for `mode`.
pub fn bounds(mode: Mode, id: KeyspaceId) -> (Bytes, Bytes) {
    let end = prefix(mode, KeyspaceId(id.0 + 1));
    (
        Bytes::copy_from_slice(&prefix(mode, id)),
        Bytes::copy_from_slice(&end),
    )
}

/// Validates a stored key and returns its mode and keyspace.
pub fn keyspace_of(key: &[u8]) -> Result<(Mode, KeyspaceId), KeyError> {
    let (&[mode, a, b, c], user) = key.split_first_chunk().ok_or(KeyError::NoKeyspace)?;
    let mode = match mode {
        b'r' => Mode::Raw,
        b'x' => Mode::Txn,
        _ => return Err(KeyError::NoKeyspace),
    };
    let id = u32::from_be_bytes([0, a, b, c]);
    if id > MAX_KEYSPACE_ID {
        return Err(KeyError::NoKeyspace);
    }
    if user.len() > MAX_USER_KEY_BYTES {
        return Err(KeyError::TooLong(user.len()));
    }
    Ok((mode, KeyspaceId(id)))
}

/// Returns the stored form of a user's key.
pub fn prefixed(mode: Mode, id: KeyspaceId, key: &[u8]) -> Bytes {
    [prefix(mode, id).as_slice(), key].concat().into()
}

/// Returns the stored form of a range's exclusive end. An empty `end` means the end of the keyspace.
pub fn prefixed_end(mode: Mode, id: KeyspaceId, end: &[u8]) -> Bytes {
    if end.is_empty() {
        let (_, keyspace_end) = bounds(mode, id);
        keyspace_end
    } else {
        prefixed(mode, id, end)
    }
}

/// Returns the exclusive end of the range of keys that start with `prefix`. An empty result means unbounded.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    // Drop trailing 0xFF bytes, which cannot be incremented, and increment the byte before them.
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            break;
        }
    }
    end.into()
}

/// Encodes a key in memory-comparable form.
pub fn encode(key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity((key.len() / GROUP_BYTES + 1) * (GROUP_BYTES + 1));
    let mut groups = key.chunks_exact(GROUP_BYTES);
    for group in &mut groups {
        out.extend_from_slice(group);
        out.push(FULL_GROUP_MARKER);
    }
    // The last group always has padding, which marks the end of the key. It may consist of padding only.
    let rest = groups.remainder();
    let padding = GROUP_BYTES - rest.len();
    out.extend_from_slice(rest);
    out.resize(out.len() + padding, 0);
    out.push(FULL_GROUP_MARKER - u8::try_from(padding).unwrap_or(0));
    out.into()
}

/// Decodes a memory-comparable key and returns it with the remaining bytes.
pub fn decode(encoded: &[u8]) -> Result<(Bytes, &[u8]), KeyError> {
    let mut key = Vec::with_capacity(encoded.len());
    let mut rest = encoded;
    loop {
        let (group, remainder) = rest
            .split_first_chunk::<{ GROUP_BYTES + 1 }>()
            .ok_or(KeyError::Encoding)?;
        rest = remainder;
        let [body @ .., marker] = group;
        let padding = usize::from(FULL_GROUP_MARKER - marker);
        if padding > GROUP_BYTES {
            return Err(KeyError::Encoding);
        }
        let (data, zeros) = body.split_at(GROUP_BYTES - padding);
        if zeros.iter().any(|b| *b != 0) {
            return Err(KeyError::Encoding);
        }
        key.extend_from_slice(data);
        let is_last_group = padding > 0;
        if is_last_group {
            return Ok((key.into(), rest));
        }
    }
}

/// Encodes a region boundary for kvproto. The empty boundaries at both ends of the key space stay empty.
pub fn encode_boundary(key: &[u8]) -> Bytes {
    if key.is_empty() { Bytes::new() } else { encode(key) }
}

/// The inverse of [`encode_boundary`].
pub fn decode_boundary(encoded: &[u8]) -> Result<Bytes, KeyError> {
    if encoded.is_empty() {
        return Ok(Bytes::new());
    }
    let (key, rest) = decode(encoded)?;
    if !rest.is_empty() {
        return Err(KeyError::Encoding);
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keyspace_parsing_and_range_bounds() {
        assert_eq!(keyspace_of(b"r\0\0\x01abc"), Ok((Mode::Raw, IAM)));
        assert_eq!(keyspace_of(b"x\0\0\0"), Ok((Mode::Txn, DEFAULT)));
        // An unknown mode, a truncated prefix, no prefix, and an ID above `MAX_KEYSPACE_ID`.
        for bad in [&b"z\0\0\0"[..], b"r\0\0", b"", b"r\xff\xff\xff"] {
            assert_eq!(keyspace_of(bad), Err(KeyError::NoKeyspace), "{bad:?}");
        }
        let long = [b"r\0\0\0".as_slice(), &[7; MAX_USER_KEY_BYTES + 1]].concat();
        assert!(matches!(keyspace_of(&long), Err(KeyError::TooLong(_))));
        for (prefix, end) in [
            (&b"a"[..], &b"b"[..]),
            (b"a\xff\xff", b"b"),
            (b"\xff", b""),
            (b"", b""),
        ] {
            assert_eq!(prefix_end(prefix), end);
        }
        let (from, to) = bounds(Mode::Raw, KeyspaceId(255));
        assert_eq!(&from[..], &b"r\0\0\xff"[..]);
        assert_eq!(&to[..], &b"r\0\x01\0"[..]);
    }

    #[test]
    fn encoding_matches_the_published_format() {
        // These examples are from the format's documentation.
        let table: [(&[u8], &[u8]); 4] = [
            (b"", &[0, 0, 0, 0, 0, 0, 0, 0, 247]),
            (&[1, 2, 3], &[1, 2, 3, 0, 0, 0, 0, 0, 250]),
            (&[1, 2, 3, 0], &[1, 2, 3, 0, 0, 0, 0, 0, 251]),
            (
                &[1, 2, 3, 4, 5, 6, 7, 8],
                &[1, 2, 3, 4, 5, 6, 7, 8, 255, 0, 0, 0, 0, 0, 0, 0, 0, 247],
            ),
        ];
        for (key, encoded) in table {
            assert_eq!(encode(key), encoded);
        }
        // A truncated group, padding that is not zero, and a marker that claims too much padding.
        for bad in [&[1u8, 2][..], &[1, 2, 3, 4, 5, 6, 7, 8, 250], &[0; 9]] {
            assert_eq!(decode(bad), Err(KeyError::Encoding));
        }
    }

    proptest! {
        #[test]
        fn encoding_preserves_order_and_round_trips(
            a in proptest::collection::vec(0u8..4, 0..20),
            b in proptest::collection::vec(0u8..4, 0..20),
        ) {
            prop_assert_eq!(a.cmp(&b), encode(&a).cmp(&encode(&b)));
            let with_rest = [encode(&a).as_ref(), b"rest"].concat();
            let (decoded, rest) = decode(&with_rest).unwrap();
            prop_assert_eq!(decoded.as_ref(), a.as_slice());
            prop_assert_eq!(rest, b"rest".as_slice());
        }
    }
}
