//! Keys as the clients of API version 2 make them: a mode byte, three bytes of keyspace id, then what the user wrote.
//!
//! Where kvproto wants keys in order of their *encoded* form (region borders, and the keys of the versioned column
//! families), they go through [`encode`]: groups of eight bytes, each followed by a byte that says how many are
//! padding. The order of encoded keys is that of the keys, and no encoded key is a prefix of another one.

use bytes::Bytes;

/// Bytes before the user's key.
pub const PREFIX_BYTES: usize = 4;
/// Longest key of a user, bytes: what the engine takes when every eight bytes have become nine, with room for the
/// timestamp.
pub const MAX_USER_KEY_BYTES: usize = 32 << 10;
/// The largest keyspace id: three bytes, and the one after it must exist as a border.
pub const MAX_KEYSPACE_ID: u32 = 0x00FF_FFFE;

const GROUP: usize = 8;
const MARKER: u8 = 0xFF;

/// A keyspace's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(pub u32);

/// The keyspace that clients use when they name none.
pub const DEFAULT: KeyspaceId = KeyspaceId(0);
/// Aegis's.
pub const IAM: KeyspaceId = KeyspaceId(1);
/// The platform's metrics.
pub const METRICS: KeyspaceId = KeyspaceId(2);
/// Keyspaces that exist from the beginning, by name.
pub const BUILT_IN: [(&str, KeyspaceId); 3] = [("DEFAULT", DEFAULT), ("iam", IAM), ("metrics", METRICS)];

/// How a key's values are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// One value, without versions.
    Raw,
    /// Versions, written by transactions.
    Txn,
}

impl Mode {
    /// The byte that keys of this mode begin with.
    pub const fn byte(self) -> u8 {
        match self {
            Mode::Raw => b'r',
            Mode::Txn => b'x',
        }
    }
}

/// A key that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// No mode byte and keyspace id.
    #[error("the key does not begin with a mode byte (`r` or `x`) and a keyspace id; use API version 2")]
    NoKeyspace,
    /// Too long.
    #[error("the key has {0} bytes, the limit is {MAX_USER_KEY_BYTES}")]
    TooLong(usize),
    /// Not an encoded key.
    #[error("the key is not memory-comparably encoded; use API version 2")]
    Encoding,
}

/// First key of a keyspace's half.
pub fn prefix(mode: Mode, id: KeyspaceId) -> [u8; PREFIX_BYTES] {
    let [_, a, b, c] = id.0.to_be_bytes();
    [mode.byte(), a, b, c]
}

/// First key of a keyspace's half, and the first key behind it.
pub fn bounds(mode: Mode, id: KeyspaceId) -> (Bytes, Bytes) {
    let end = prefix(mode, KeyspaceId(id.0 + 1));
    (
        Bytes::copy_from_slice(&prefix(mode, id)),
        Bytes::copy_from_slice(&end),
    )
}

/// Which keyspace a key lies in.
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

/// A user's key as it is stored.
pub fn prefixed(mode: Mode, id: KeyspaceId, key: &[u8]) -> Bytes {
    [prefix(mode, id).as_slice(), key].concat().into()
}

/// The exclusive end of a user's range as it is stored. An empty one is the end of the keyspace.
pub fn prefixed_end(mode: Mode, id: KeyspaceId, end: &[u8]) -> Bytes {
    if end.is_empty() {
        bounds(mode, id).1
    } else {
        prefixed(mode, id, end)
    }
}

/// The exclusive end of the range of all keys with this prefix. Empty: the range has no end.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            break;
        }
    }
    end.into()
}

/// The key in its memory-comparable form.
pub fn encode(key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity((key.len() / GROUP + 1) * (GROUP + 1));
    let mut groups = key.chunks_exact(GROUP);
    for group in &mut groups {
        out.extend_from_slice(group);
        out.push(MARKER);
    }
    let rest = groups.remainder();
    out.extend_from_slice(rest);
    out.resize(out.len() + GROUP - rest.len(), 0);
    let padding = u8::try_from(GROUP - rest.len()).unwrap_or(0);
    out.push(MARKER - padding);
    out.into()
}

/// The key of an encoded one, and what follows it.
pub fn decode(encoded: &[u8]) -> Result<(Bytes, &[u8]), KeyError> {
    let mut key = Vec::with_capacity(encoded.len());
    let mut rest = encoded;
    loop {
        let (group, behind) = rest
            .split_first_chunk::<{ GROUP + 1 }>()
            .ok_or(KeyError::Encoding)?;
        rest = behind;
        let [body @ .., marker] = group;
        let padding = usize::from(MARKER - marker);
        if padding > GROUP {
            return Err(KeyError::Encoding);
        }
        let (data, zeros) = body.split_at(GROUP - padding);
        if zeros.iter().any(|b| *b != 0) {
            return Err(KeyError::Encoding);
        }
        key.extend_from_slice(data);
        if padding > 0 {
            return Ok((key.into(), rest));
        }
    }
}

/// A region's border as kvproto has it: encoded, but for the ends of the key space, which stay empty.
pub fn encode_border(key: &[u8]) -> Bytes {
    if key.is_empty() { Bytes::new() } else { encode(key) }
}

/// The reverse of [`encode_border`].
pub fn decode_border(encoded: &[u8]) -> Result<Bytes, KeyError> {
    if encoded.is_empty() {
        return Ok(Bytes::new());
    }
    match decode(encoded)? {
        (key, []) => Ok(key),
        _ => Err(KeyError::Encoding),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keyspaces_are_told_apart() {
        assert_eq!(keyspace_of(b"r\0\0\x01abc"), Ok((Mode::Raw, IAM)));
        assert_eq!(keyspace_of(b"x\0\0\0"), Ok((Mode::Txn, DEFAULT)));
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
        assert_eq!((&from[..], &to[..]), (&b"r\0\0\xff"[..], &b"r\0\x01\0"[..]));
    }

    #[test]
    fn encoding_is_that_of_the_published_format() {
        // Examples of the format's own description.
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
        for bad in [&[1u8, 2][..], &[1, 2, 3, 4, 5, 6, 7, 8, 250], &[0; 9]] {
            assert_eq!(decode(bad), Err(KeyError::Encoding));
        }
    }

    proptest! {
        #[test]
        fn encoding_keeps_order_and_comes_back(
            a in proptest::collection::vec(0u8..4, 0..20),
            b in proptest::collection::vec(0u8..4, 0..20),
        ) {
            prop_assert_eq!(a.cmp(&b), encode(&a).cmp(&encode(&b)));
            let with_rest = [encode(&a).as_ref(), b"rest"].concat();
            let (back, rest) = decode(&with_rest).unwrap();
            prop_assert_eq!((back.as_ref(), rest), (a.as_slice(), b"rest".as_slice()));
        }
    }
}
