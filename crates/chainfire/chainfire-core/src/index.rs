//! The in-memory index of live keys and their current versions.
//!
//! The index holds everything about a version except its value, so counts, key listings and most comparisons
//! do not touch storage. Past versions are only in storage (see
//! [`crate::storage::RevisionReader::versions_at`]).

use bytes::Bytes;
use imbl::OrdMap;

use crate::{Event, EventKind, EventRevision, KeyRange};

/// The metadata of one version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    /// The event that wrote this version.
    pub revision: EventRevision,
    /// Revision at which the key was created, or 0 for a deletion.
    pub create_revision: i64,
    /// Number of puts since the key was created, or 0 for a deletion.
    pub version: i64,
    /// ID of the attached lease, or 0 for none.
    pub lease: i64,
}

impl Version {
    /// Extracts the version metadata from an event.
    pub fn from_event(revision: EventRevision, event: &Event) -> Version {
        match event.kind {
            EventKind::Delete => Version {
                revision,
                create_revision: 0,
                version: 0,
                lease: 0,
            },
            EventKind::Put => Version {
                revision,
                create_revision: event.kv.create_revision,
                version: event.kv.version,
                lease: event.kv.lease,
            },
        }
    }

    /// Whether this version is a tombstone.
    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }
}

/// The live keys with their versions. A clone is cheap, and shares the keys that neither copy changes.
#[derive(Debug, Default, Clone)]
pub struct KeyIndex {
    keys: OrdMap<Bytes, Version>,
}

impl KeyIndex {
    /// Builds the index from the live keys. This is fastest if they are sorted. Each key must own its
    /// allocation, or it would keep a larger buffer alive.
    pub(crate) fn load<E>(keys: impl Iterator<Item = Result<(Bytes, Version), E>>) -> Result<KeyIndex, E> {
        Ok(KeyIndex {
            keys: keys.collect::<Result<_, E>>()?,
        })
    }

    /// Makes `version` the latest version of `key`. Returns the previous version if the key existed.
    pub(crate) fn record(&mut self, key: &Bytes, version: Version) -> Option<Version> {
        if version.is_deletion() {
            return self.keys.remove(key.as_ref());
        }
        match self.keys.get_mut(key.as_ref()) {
            Some(current) => {
                assert!(
                    current.revision < version.revision,
                    "versions are recorded in order"
                );
                Some(std::mem::replace(current, version))
            }
            // Copy the key: it is a slice of a whole request, and would keep that buffer alive.
            None => self.keys.insert(Bytes::copy_from_slice(key), version),
        }
    }

    /// Returns the current version of `key`, if it exists.
    pub fn get(&self, key: &[u8]) -> Option<Version> {
        self.keys.get(key).copied()
    }

    /// Iterates over the keys of a range in order, with their current versions.
    pub fn range<'a>(&'a self, keys: &'a KeyRange) -> impl Iterator<Item = (&'a Bytes, Version)> + 'a {
        // A lookup costs much less than an iterator. An empty range has no bounds, and yields nothing.
        let (single, bounds) = if keys.is_single() {
            (self.keys.get_key_value(keys.start().as_ref()), None)
        } else {
            (None, keys.bounds())
        };
        let several = bounds
            .into_iter()
            .flat_map(|bounds| self.keys.range::<_, [u8]>(bounds));
        single
            .into_iter()
            .chain(several)
            .map(|(key, version)| (key, *version))
    }

    /// Returns the number of live keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}
