//! Watches a project's change feed, which lists the VMs and operations that each transaction changed.

use chainfire_client::{WatchOptions, WatchUpdate, Watcher};
use hearth_types::ProjectId;

use crate::db::changes::ChangeRecord;
use crate::{Store, StoreError, decode, keys, while_doing};

/// A watch on a project's change feed.
#[derive(Debug)]
pub struct ChangeWatcher(Watcher);

/// An item from a [`ChangeWatcher`].
#[derive(Debug)]
pub enum ChangeFeedItem {
    /// The changes up to and including the given revision.
    Batch(i64, ChangeRecord),
    /// Chainfire has compacted the next revisions, so changes were missed.
    Compacted,
}

impl Store {
    /// Returns Chainfire's current revision and the revision of the project's last change.
    pub async fn revision(&self, project: ProjectId) -> Result<(i64, i64), StoreError> {
        let listing = self.client().list(keys::changes(project)).await;
        let listing = listing.map_err(while_doing("asking for the revision"))?;
        let last_change = listing.kvs.first().map_or(0, |kv| kv.mod_revision);
        Ok((listing.revision, last_change))
    }

    /// Watches the project's changes, starting after revision `after`.
    pub fn watch_project_changes(&self, project: ProjectId, after: i64) -> ChangeWatcher {
        let options = WatchOptions::key(keys::changes(project)).from_revision(after + 1);
        ChangeWatcher(self.client().watch_with(options))
    }
}

impl ChangeWatcher {
    /// Waits for the next changes. Events that arrive together are merged into one item.
    pub async fn next(&mut self) -> Result<ChangeFeedItem, StoreError> {
        loop {
            match self.0.next().await.map_err(while_doing("watching a project"))? {
                WatchUpdate::Progress { .. } => {}
                WatchUpdate::Compacted { .. } => return Ok(ChangeFeedItem::Compacted),
                WatchUpdate::Events { revision, events } => {
                    let mut merged = ChangeRecord::default();
                    for event in events {
                        if let chainfire_client::WatchEvent::Put { kv, .. } = event {
                            let change: ChangeRecord = decode(&kv)?.value;
                            merged.vms.extend(change.vms);
                            merged.operations.extend(change.operations);
                        }
                    }
                    return Ok(ChangeFeedItem::Batch(revision, merged));
                }
            }
        }
    }
}
