//! Determines a client's API version and mode. Region lookups do not carry that information, so API V2, V1
//! raw and V1 transactional clients each have their own port.
//!
//! Release 0.1.0 had a single port and distinguished clients by the keys that they looked up. The fallback
//! ([`guess_v1_mode`]) keeps programs that rely on this working on the V2 port. It affects only routing:
//! stores use the version in each request, and reject a request that was routed to the wrong region.

use flaredb_core::access::Access;
use flaredb_core::keys::{self, KeyspaceId, Mode};

/// The API version that the clients of a port use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    V1(Mode),
    V2 {
        /// Whether to recognize V1 clients on this port by the keys that they look up.
        fallback: bool,
    },
}

/// Guesses the mode of a V1 client from the keys that it looks up on the V2 port. Returns `None` if they are
/// V2 keys.
///
/// `last_keyspace` is the highest keyspace ID in use.
pub(crate) fn guess_v1_mode(lookups: &[&[u8]], access: &Access, last_keyspace: KeyspaceId) -> Option<Mode> {
    let has_full_access = *access == Access::All;
    let non_empty_keys = lookups.iter().filter(|key| !key.is_empty());
    // V2 clients and V1 transactional clients send keys in the memcomparable encoding. Only V1 raw clients
    // send keys that do not decode.
    let decoded: Result<Vec<_>, _> = non_empty_keys.map(|key| keys::decode_boundary(key)).collect();
    let Ok(decoded) = decoded else {
        return Some(Mode::Raw);
    };
    let Some(first) = decoded.first() else {
        // All keys are empty, which means the start of the whole key space. That position is outside all
        // keyspaces, so it counts as a V2 lookup only for a client with full access.
        return if has_full_access { None } else { Some(Mode::Raw) };
    };
    // A V2 key starts with `r` (raw) or `x` (transactional) and a three-byte keyspace ID. A V1 key such as
    // `xylophone` parses that way too, so the keyspace ID must also be plausible.
    let keyspace = first
        .get(..keys::PREFIX_BYTES)
        .and_then(|prefix| keys::keyspace_of(prefix).ok());
    let is_v2 = keyspace.is_some_and(|(_, id)| id <= last_keyspace || has_full_access);
    if is_v2 { None } else { Some(Mode::Txn) }
}

#[cfg(test)]
mod tests {
    use flaredb_core::access::Grants;
    use flaredb_core::keys::encode;

    use super::*;

    #[test]
    fn only_keys_of_existing_keyspaces_count_as_v2() {
        let mode_of = |lookups: &[&[u8]]| guess_v1_mode(lookups, &Grants::plaintext_access(), KeyspaceId(7));
        // A key is not encoded, or all are empty.
        assert_eq!(mode_of(&[b"k1"]), Some(Mode::Raw));
        assert_eq!(mode_of(&[b"r\0\0\0k"]), Some(Mode::Raw));
        assert_eq!(mode_of(&[b""]), Some(Mode::Raw));
        assert_eq!(mode_of(&[&encode(b"a"), b"b"]), Some(Mode::Raw));
        // The keys are encoded, but name no keyspace up to 7.
        for key in [&b""[..], b"xylophone", b"x\0\0\x08k", b"r\x01\x02\x03k"] {
            assert_eq!(mode_of(&[&encode(key), b""]), Some(Mode::Txn), "{key:?}");
        }
        assert_eq!(mode_of(&[b"", &encode(b"k")]), Some(Mode::Txn));
        // A key of keyspace 7 is V2, and so is the empty key from a client with full access.
        assert_eq!(mode_of(&[&encode(b"x\0\0\x07k")]), None);
        assert_eq!(guess_v1_mode(&[b""], &Access::All, KeyspaceId(7)), None);
    }
}
