//! The contents of a seal key file.
//!
//! Until its first rotation, the file is one key. Afterwards it is `HEARTHKR`, the format version and the index of the current
//! key (32 bits each, big-endian), and the keys, oldest first. No key is ever dropped, so older backups still open.

use std::fmt;
use std::path::Path;

use crate::{KEY_LEN, KeyFileError};

/// The magic and version 2.
const HEADER: &[u8] = b"HEARTHKR\0\0\0\x02";

/// A seal key.
pub type Key = [u8; KEY_LEN];

/// The keys that open data, one of which seals it.
#[derive(Clone, PartialEq, Eq)]
pub struct Keyring {
    first: Key,
    later: Vec<Key>,
    current: Key,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring(..)")
    }
}

impl Keyring {
    /// A keyring that was never rotated.
    pub fn new(key: Key) -> Self {
        Self {
            first: key,
            later: Vec::new(),
            current: key,
        }
    }

    /// Reads a seal key file.
    pub fn load(path: &Path) -> Result<Self, KeyFileError> {
        let bytes = std::fs::read(path).map_err(|source| KeyFileError::Read(path.to_owned(), source))?;
        Self::parse(&bytes).ok_or_else(|| KeyFileError::Length(path.to_owned(), bytes.len()))
    }

    /// Reads the contents of a seal key file.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        if let Ok(key) = bytes.try_into() {
            return Some(Self::new(key));
        }
        let (index, keys) = bytes.strip_prefix(HEADER)?.split_first_chunk()?;
        let keys: Vec<Key> = keys
            .chunks(KEY_LEN)
            .map(|key| key.try_into().ok())
            .collect::<Option<_>>()?;
        let (first, later) = keys.split_first()?;
        Some(Self {
            first: *first,
            later: later.to_vec(),
            current: *keys.get(usize::try_from(u32::from_be_bytes(*index)).ok()?)?,
        })
    }

    /// The contents of its file.
    pub fn to_bytes(&self) -> Vec<u8> {
        if self.later.is_empty() {
            return self.first.to_vec();
        }
        let index: u32 = self
            .keys()
            .take_while(|key| **key != self.current)
            .map(|_| 1)
            .sum();
        [
            HEADER,
            &index.to_be_bytes(),
            &self.first,
            self.later.as_flattened(),
        ]
        .concat()
    }

    /// The key that the cluster began with, which identifies it across rotations.
    pub fn first(&self) -> &Key {
        &self.first
    }

    /// The key that seals.
    pub fn current(&self) -> &Key {
        &self.current
    }

    /// All keys, oldest first.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &Key> {
        std::iter::once(&self.first).chain(&self.later)
    }

    /// Adds a key that opens data but does not seal yet.
    pub fn add(&mut self, key: Key) {
        if !self.keys().any(|known| *known == key) {
            self.later.push(key);
        }
    }

    /// Seals with `key` from now on, if it was added after the current one.
    pub fn activate(&mut self, key: &Key) {
        if self
            .keys()
            .skip_while(|known| **known != self.current)
            .any(|known| known == key)
        {
            self.current = *key;
        }
    }
}
