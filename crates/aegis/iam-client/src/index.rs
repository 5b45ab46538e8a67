//! A secondary index of users and groups by name, email address and external ID. Every service has a policy
//! snapshot, but only Aegis, the identity service, searches it. The index is therefore built on first use.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Bound;

use hearth_types::PrincipalId;
use iam_authn::names::{FoldedName, skeletons};
use iam_authz::PrincipalKind;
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
    /// Any email address of a user, verified or not, case-folded like a name.
    AnyEmail(&'a str),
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
    /// The users, in the order of their labels.
    users: imbl::OrdSet<(String, PrincipalId)>,
}

/// What the index holds for one principal or group.
#[derive(Debug, Default)]
pub(crate) struct IndexEntry {
    hashes: Vec<u64>,
    user_label: Option<String>,
}

impl Index {
    pub(crate) fn build(snapshot: &Snapshot) -> Self {
        let mut index = Self::default();
        let world = snapshot.world();
        let principal_ids = world.principals().map(|(id, _)| id);
        let group_ids = world.groups().map(|(id, _)| id);
        for id in principal_ids.chain(group_ids) {
            index.update(snapshot, id, &IndexEntry::default());
        }
        index
    }

    pub(crate) fn entry(&self, snapshot: &Snapshot, id: PrincipalId) -> IndexEntry {
        let user = snapshot
            .world()
            .principal(id)
            .filter(|principal| principal.kind == PrincipalKind::User);
        IndexEntry {
            hashes: self.hashes(snapshot, id),
            user_label: user.map(|user| user.name.to_string()),
        }
    }

    /// Returns the hashes of all keys of a principal or group; none if it does not exist.
    fn hashes(&self, snapshot: &Snapshot, id: PrincipalId) -> Vec<u64> {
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
            let scim_emails = profile
                .scim_emails
                .iter()
                .filter_map(|email| email["value"].as_str());
            for email in scim_emails.chain(profile.email.as_deref()) {
                key_hashes.push(hash(IndexKey::AnyEmail(FoldedName::new(email).as_str())));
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

    /// Updates the entries of `id` after a change. `old` is its entry from before the change.
    pub(crate) fn update(&mut self, snapshot: &Snapshot, id: PrincipalId, old: &IndexEntry) {
        let new = self.entry(snapshot, id);
        for hash in old.hashes.iter().filter(|hash| !new.hashes.contains(hash)) {
            self.entries.remove(&(*hash, id));
        }
        for hash in new.hashes.iter().filter(|hash| !old.hashes.contains(hash)) {
            self.entries.insert((*hash, id));
        }
        if let Some(label) = &old.user_label {
            self.users.remove(&(label.clone(), id));
        }
        if let Some(label) = new.user_label {
            self.users.insert((label, id));
        }
    }

    pub(crate) fn users_after(&self, label: &str, count: usize) -> Vec<PrincipalId> {
        let last_with_label = (label.to_owned(), PrincipalId::from_uuid(Uuid::max()));
        let later = self
            .users
            .range((Bound::Excluded(last_with_label), Bound::Unbounded));
        later.take(count).map(|(_, id)| *id).collect()
    }

    pub(crate) fn find(&self, key: IndexKey<'_>) -> Vec<PrincipalId> {
        let hash = self.hasher.hash_one(key);
        // Entries are sorted by hash and then by ID, so this range covers all IDs with the hash.
        let first = (hash, PrincipalId::from_uuid(Uuid::nil()));
        let last = (hash, PrincipalId::from_uuid(Uuid::max()));
        self.entries.range(first..=last).map(|(_, id)| *id).collect()
    }
}
