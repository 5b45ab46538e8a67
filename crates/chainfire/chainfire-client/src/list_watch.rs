//! The list-and-watch pattern: list a prefix, watch it from that revision, and list again when the watch
//! ends.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Client, Listing, Result, Stored, Table, TableError, WatchEvent, WatchUpdate, Watcher};

/// An update from a [`ListWatch`].
#[derive(Debug)]
pub enum ListWatchUpdate {
    /// All keys under the prefix. This replaces everything delivered before.
    Snapshot(Listing),
    /// The changes up to and including `revision`, in order. Empty for a progress notification.
    Events {
        /// The receiver's revision after it has applied `events`.
        revision: i64,
        events: Vec<WatchEvent>,
    },
}

/// A snapshot of a prefix, followed by every change to it.
#[derive(Debug)]
pub struct ListWatch {
    client: Client,
    prefix: Vec<u8>,
    watcher: Option<Watcher>,
}

impl Client {
    /// Follows the keys under `prefix`. Nothing is sent before the first [`ListWatch::next`].
    pub fn list_watch(&self, prefix: impl AsRef<[u8]>) -> ListWatch {
        ListWatch {
            client: self.clone(),
            prefix: prefix.as_ref().to_vec(),
            watcher: None,
        }
    }
}

impl ListWatch {
    /// Returns the next update. The first update is a snapshot, as is the one after a compaction or an error.
    /// Back off before calling again after an error. Cancel-safe.
    #[hearth_service::boxed]
    pub async fn next(&mut self) -> Result<ListWatchUpdate> {
        let Some(watcher) = &mut self.watcher else {
            return self.list().await;
        };
        match watcher.next().await {
            Ok(WatchUpdate::Events { revision, events }) => Ok(ListWatchUpdate::Events { revision, events }),
            Ok(WatchUpdate::Progress { revision }) => Ok(ListWatchUpdate::Events {
                revision,
                events: Vec::new(),
            }),
            Ok(WatchUpdate::Compacted { .. }) => {
                self.reset();
                self.list().await
            }
            Err(error) => {
                self.reset();
                Err(error)
            }
        }
    }

    /// Makes the next update a snapshot.
    pub fn reset(&mut self) {
        self.watcher = None;
    }

    async fn list(&mut self) -> Result<ListWatchUpdate> {
        let listing = self.client.list(&self.prefix).await?;
        self.watcher = Some(self.client.watch(&self.prefix, listing.revision + 1));
        Ok(ListWatchUpdate::Snapshot(listing))
    }
}

/// The decoded records of a [`Table`] by name, which the owner keeps current by calling [`Self::refresh`]. To
/// index records by anything else, use a [`ListWatch`] directly.
#[derive(Debug)]
pub struct WatchCache<T> {
    table: Table<T>,
    updates: ListWatch,
    records: BTreeMap<String, Stored<T>>,
}

impl<T: Serialize + DeserializeOwned> WatchCache<T> {
    /// An empty cache; the first [`Self::refresh`] fills it.
    pub fn new(table: Table<T>) -> Self {
        let table_prefix = table.key("");
        Self {
            updates: table.client().list_watch(table_prefix),
            table,
            records: BTreeMap::new(),
        }
    }

    /// The records by name.
    pub const fn records(&self) -> &BTreeMap<String, Stored<T>> {
        &self.records
    }

    /// Waits for the next update, applies it and returns its revision. After an error the records may be
    /// incomplete, and the next call loads them all again. Cancel-safe.
    pub async fn refresh(&mut self) -> std::result::Result<i64, TableError> {
        let update = self.updates.next().await?;
        let applied = self.apply(update);
        if applied.is_err() {
            self.updates.reset();
        }
        applied
    }

    fn apply(&mut self, update: ListWatchUpdate) -> std::result::Result<i64, TableError> {
        let (revision, events) = match update {
            ListWatchUpdate::Events { revision, events } => (revision, events),
            ListWatchUpdate::Snapshot(Listing { revision, kvs }) => {
                self.records.clear();
                let puts = kvs.into_iter().map(|kv| WatchEvent::Put { kv, prev: None });
                (revision, puts.collect())
            }
        };
        for event in events {
            let name = self.table.name_of(event.key());
            match event {
                WatchEvent::Put { kv, .. } => self.records.insert(name, self.table.decode(&kv)?),
                WatchEvent::Delete { .. } => self.records.remove(&name),
            };
        }
        Ok(revision)
    }
}
