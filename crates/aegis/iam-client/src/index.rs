//! A secondary index of users and groups by name, email address and external ID. Every service has a policy
//! snapshot, but only Aegis, the identity service, searches it. The index is therefore built on first use.

use std::hash::{BuildHasher as _, RandomState};

use hearth_types::PrincipalId;
use iam_authn::names::{FoldedName, skeletons};
use uuid::Uuid;

use crate::Snapshot;

/// What [`Snapshot::candidates`] searches by.
#[derive(Clone, Copy, Debug, Hash)]
#[non_exhaustive]
pub enum IndexKey<'a> {
    /// A case-folded name, or the DNS label that is derived from the name.
    Name(&'a str),
    /// One of a name's [`skeletons`], which are equal for names that look alike.
    Skeleton(&'a str),
    /// A verified email address, in ASCII lower case.
    Email(&'a str),
    /// The ID of a directory entry.
    DirectoryId(&'a str),
    /// SCIM's `externalId`.
    ExternalId(&'a str),
}

/// Maps the hash of each key to the IDs that have it. The keys themselves are not stored, so a lookup can
/// return false positives.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index {
    hasher: RandomState,
    entries: imbl::OrdSet<(u64, PrincipalId)>,
}

impl Index {
    pub(crate) fn build(snapshot: &Snapshot) -> Self {
        let mut index = Self::default();
        let world = snapshot.world();
        let principal_ids = world.principals().map(|(id, _)| id);
        let group_ids = world.groups().map(|(id, _)| id);
        let no_old_hashes = &[];
        for id in principal_ids.chain(group_ids) {
            index.update(snapshot, id, no_old_hashes);
        }
        index
    }

    /// Returns the hashes of all keys of a principal or group; none if it does not exist.
    pub(crate) fn hashes(&self, snapshot: &Snapshot, id: PrincipalId) -> Vec<u64> {
        // The label is the DNS-safe form of the name.
        let (Some(label), Some(name)) = (snapshot.label_of(id), snapshot.name_of(id)) else {
            return Vec::new();
        };
        let hash = |key: IndexKey<'_>| self.hasher.hash_one(key);
        let mut key_hashes = vec![
            hash(IndexKey::Name(label.as_str())),
            hash(IndexKey::Name(FoldedName::new(name).as_str())),
        ];
        key_hashes.extend(skeletons(name).map(|skeleton| hash(IndexKey::Skeleton(&skeleton))));
        if let Some(profile) = snapshot.profile(id) {
            if profile.email_verified
                && let Some(email) = &profile.email
            {
                key_hashes.push(hash(IndexKey::Email(&email.to_ascii_lowercase())));
            }
            if let Some(directory_id) = &profile.directory_id {
                key_hashes.push(hash(IndexKey::DirectoryId(directory_id)));
            }
            if let Some(external_id) = &profile.external_id {
                key_hashes.push(hash(IndexKey::ExternalId(external_id)));
            }
        }
        key_hashes.dedup();
        key_hashes
    }

    /// Updates the entries of `id` after a change. `old_hashes` holds its hashes from before the change.
    pub(crate) fn update(&mut self, snapshot: &Snapshot, id: PrincipalId, old_hashes: &[u64]) {
        let new_hashes = self.hashes(snapshot, id);
        for hash in old_hashes.iter().filter(|hash| !new_hashes.contains(hash)) {
            self.entries.remove(&(*hash, id));
        }
        for hash in new_hashes.iter().filter(|hash| !old_hashes.contains(hash)) {
            self.entries.insert((*hash, id));
        }
    }

    pub(crate) fn find(&self, key: IndexKey<'_>) -> Vec<PrincipalId> {
        let hash = self.hasher.hash_one(key);
        // Entries are sorted by hash and then by ID, so this range covers all IDs with the hash.
        let first = (hash, PrincipalId::from_uuid(Uuid::nil()));
        let last = (hash, PrincipalId::from_uuid(Uuid::max()));
        self.entries.range(first..=last).map(|(_, id)| *id).collect()
    }
}
