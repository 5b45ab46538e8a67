//! The contents of a seal key file.
//!
//! Until its first rotation, the file holds a single raw key. Afterwards it holds the magic `HEARTHKR`, the
//! format version and the index of the current key (32 bits each, big-endian), followed by all keys, oldest
//! first. Keys are never removed, so older backups can still be opened.

use std::fmt;
use std::path::Path;

use crate::{KEY_LEN, KeyFileError};

/// The magic bytes, followed by format version 2.
const HEADER: &[u8] = b"HEARTHKR\0\0\0\x02";

/// A seal key.
pub type Key = [u8; KEY_LEN];

/// A set of keys. Any of them can open data; only the current one seals new data.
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
    /// Creates a keyring with a single key.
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

    /// Parses the contents of a seal key file.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        // A keyring that was never rotated is one raw key.
        if let Ok(key) = bytes.try_into() {
            return Some(Self::new(key));
        }
        let (index, keys) = bytes.strip_prefix(HEADER)?.split_first_chunk()?;
        let keys: Vec<Key> = keys
            .chunks(KEY_LEN)
            .map(|key| key.try_into().ok())
            .collect::<Option<_>>()?;
        let (first, later) = keys.split_first()?;
        let current_index = usize::try_from(u32::from_be_bytes(*index)).ok()?;
        Some(Self {
            first: *first,
            later: later.to_vec(),
            current: *keys.get(current_index)?,
        })
    }

    /// Serializes the keyring in the key file format.
    pub fn to_bytes(&self) -> Vec<u8> {
        if self.later.is_empty() {
            return self.first.to_vec();
        }
        let current_index = self.keys().take_while(|key| **key != self.current).count() as u32;
        [
            HEADER,
            &current_index.to_be_bytes(),
            &self.first,
            self.later.as_flattened(),
        ]
        .concat()
    }

    /// Returns the cluster's original key, which identifies the cluster across rotations.
    pub fn first(&self) -> &Key {
        &self.first
    }

    /// Returns the key that seals new data.
    pub fn current(&self) -> &Key {
        &self.current
    }

    /// Returns all keys, oldest first.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &Key> {
        std::iter::once(&self.first).chain(&self.later)
    }

    /// Adds a key for opening data. It is not used for sealing until [`Self::activate`] is called.
    pub fn add(&mut self, key: Key) {
        if !self.keys().any(|existing| *existing == key) {
            self.later.push(key);
        }
    }

    /// Makes `key` the current key. Does nothing unless it was added after the current key.
    pub fn activate(&mut self, key: &Key) {
        let is_current_or_newer = self
            .keys()
            .skip_while(|existing| **existing != self.current)
            .any(|existing| existing == key);
        if is_current_or_newer {
            self.current = *key;
        }
    }
}
