//! The in-memory backend of the store, for tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use iam_client::Authorizer;
use iam_client::records::PUBLIC_PREFIX;

use super::{ABSENT_REVISION, Commit, Store, StoreError, StoredEntry};

/// An in-memory key-value store with Chainfire-style revisions. Clones share the data. There is no watch, so
/// each commit pushes its policy changes to the authorizer directly.
#[derive(Clone, Debug)]
pub struct MemoryStore {
    inner: Arc<Mutex<Inner>>,
    authorizer: Authorizer,
}

#[derive(Debug)]
struct Inner {
    revision: i64,
    /// Each key's value, and the revision of its last change.
    values: BTreeMap<String, (Vec<u8>, i64)>,
}

impl MemoryStore {
    /// Creates an empty store that keeps `authorizer` up to date.
    #[must_use]
    pub fn new(authorizer: Authorizer) -> Self {
        Self {
            inner: Arc::new(Mutex::new(Inner {
                revision: 1,
                values: BTreeMap::new(),
            })),
            authorizer,
        }
    }

    #[must_use]
    pub fn into_store(self) -> Store {
        Store::Memory(self)
    }

    /// Returns all entries, so that tests can check what was stored.
    #[must_use]
    pub fn dump(&self) -> Vec<StoredEntry> {
        self.list("")
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, key: &str) -> Option<StoredEntry> {
        self.lock()
            .values
            .get(key)
            .map(|(value, revision)| new_entry(key, value, *revision))
    }

    pub(super) fn list(&self, prefix: &str) -> Vec<StoredEntry> {
        let inner = self.lock();
        let range = inner.values.range(prefix.to_owned()..);
        range
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, (value, revision))| new_entry(key, value, *revision))
            .collect()
    }

    pub(super) fn list_descending(
        &self,
        prefix: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Vec<StoredEntry> {
        let all = self.list(prefix);
        let earlier = all
            .into_iter()
            .rev()
            .filter(|entry| before.is_none_or(|before| entry.key.as_str() < before));
        earlier.take(limit).collect()
    }

    pub(super) fn list_from(&self, prefix: &str, from: &str, limit: usize) -> Vec<StoredEntry> {
        let all = self.list(prefix);
        let rest = all.into_iter().filter(|entry| entry.key.as_str() >= from);
        rest.take(limit).collect()
    }

    pub(super) fn commit(&self, commit: Commit) -> Result<i64, StoreError> {
        let mut inner = self.lock();
        let guard_holds = |(key, expected_revision): &(String, i64)| {
            let actual_revision = inner
                .values
                .get(key)
                .map_or(ABSENT_REVISION, |(_, mod_revision)| *mod_revision);
            actual_revision == *expected_revision
        };
        if !commit.guards.iter().all(guard_holds) {
            return Err(StoreError::Conflict);
        }

        inner.revision += 1;
        let revision = inner.revision;
        for key in &commit.deletes {
            inner.values.remove(key);
        }
        for prefix in &commit.delete_prefixes {
            inner.values.retain(|key, _| !key.starts_with(prefix));
        }
        for (key, value) in &commit.puts {
            inner.values.insert(key.clone(), (value.clone(), revision));
        }

        // The authorizer follows the policy, which is stored under `PUBLIC_PREFIX`. A value of `None` is a
        // deletion.
        let deletes = commit.deletes.iter().map(|key| (key.as_str(), None));
        let puts = commit
            .puts
            .iter()
            .map(|(key, value)| (key.as_str(), Some(value.as_slice())));
        let policy_changes = deletes
            .chain(puts)
            .filter(|(key, _)| key.starts_with(PUBLIC_PREFIX));
        // The lock is still held, so the authorizer sees the revisions in order.
        self.authorizer.apply(revision, policy_changes);
        Ok(revision)
    }
}

fn new_entry(key: &str, value: &[u8], mod_revision: i64) -> StoredEntry {
    StoredEntry {
        key: key.to_owned(),
        value: value.to_vec(),
        mod_revision,
    }
}
