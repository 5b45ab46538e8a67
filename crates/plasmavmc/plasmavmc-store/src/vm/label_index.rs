//! An in-memory index of the labels of each project's VMs, so that a list by label reads only its result.
//!
//! Nothing is stored, and no task runs. A project's index is loaded by its first query. Each later query first
//! reads the project's [change record](crate::db::changes), and then the VMs that the changes since the last
//! query name. A query thus sees every write that was committed before it began, by any server.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use chainfire_client::{KeyValue, WatchEvent, WatchOptions, WatchUpdate};
use hearth_types::{LabelSelector, Labels, ProjectId, VmId};
use serde::{Deserialize, Serialize};

use super::VmView;
use crate::db::changes::ChangeRecord;
use crate::db::codec::Record;
use crate::db::label_indexes::ProjectIndex;
use crate::records::VmRecord;
use crate::{Store, StoreError, decode, keys, while_doing};

/// How long a query waits for the changes that it has missed, before it loads all labels instead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The part of a [`VmRecord`] that the index holds.
#[derive(Serialize, Deserialize)]
struct IndexedVm {
    id: VmId,
    #[serde(default)]
    labels: Labels,
}

impl Record for IndexedVm {}

impl ProjectIndex {
    fn insert_all(&mut self, records: &[KeyValue]) -> Result<(), StoreError> {
        for record in records {
            let vm = decode::<IndexedVm>(record)?.value;
            self.insert(vm.id, vm.labels);
        }
        Ok(())
    }
}

impl Store {
    /// Like [`Self::vms_page`], for the VMs that match `selector`. A VM may have changed since it was selected.
    pub async fn vms_page_by_label(
        &self,
        project: ProjectId,
        selector: &LabelSelector,
        after: Option<&str>,
        limit: u32,
    ) -> Result<(Vec<VmView>, Option<VmId>), StoreError> {
        let start = match after.map(str::parse::<VmId>) {
            None => Some(Bound::Unbounded),
            Some(last) => last.ok().map(Bound::Excluded),
        };
        // The writes of a dry run cannot be watched.
        let Some(start) = start.filter(|_| !selector.is_empty() && !self.is_dry_run()) else {
            return self.vms_page(project, after, limit).await;
        };

        let mut slot = self.label_indexes.of(project).lock_owned().await;
        // The index is taken out while it changes, so that a failure or a cancellation leaves none.
        let index = self.updated_index(project, slot.take()).await?;
        // One more than the page holds shows whether there is a next page.
        let mut ids = index.select(selector, start, (limit as usize).saturating_add(1));
        *slot = Some(index);
        drop(slot);

        let has_more = ids.len() > limit as usize;
        ids.truncate(limit as usize);
        let next = ids.last().copied().filter(|_| has_more);
        let vms: Vec<_> = ids.into_iter().map(|id| (project, id)).collect();
        Ok((self.vms_by_id(&vms).await?, next))
    }

    async fn updated_index(
        &self,
        project: ProjectId,
        index: Option<ProjectIndex>,
    ) -> Result<ProjectIndex, StoreError> {
        let Some(mut index) = index else {
            return self.load_index(project).await;
        };
        let current_revision = 0;
        let feed = self
            .client()
            .get_at(keys::changes(project), current_revision)
            .await;
        let feed = feed.map_err(while_doing("reading a project's changes"))?;
        // The record is missing if the project has never had a VM, or has been purged.
        let Some(last_change) = feed.kv.filter(|_| feed.revision >= index.revision) else {
            return self.load_index(project).await;
        };

        if last_change.mod_revision > index.revision {
            let changed = self.changed_vms(project, index.revision, last_change.mod_revision);
            let Ok(Some(changed)) = tokio::time::timeout(CATCH_UP_TIMEOUT, changed).await else {
                return self.load_index(project).await;
            };
            let mut vm_keys = Vec::new();
            for vm in changed {
                index.remove(vm);
                vm_keys.push(keys::vm(project, vm).into_bytes());
            }
            index.insert_all(&self.read_keys(&vm_keys).await?)?;
        }
        index.revision = feed.revision;
        Ok(index)
    }

    async fn load_index(&self, project: ProjectId) -> Result<ProjectIndex, StoreError> {
        let listing = self.client().list(keys::vms_of(project)).await;
        let listing = listing.map_err(while_doing("listing VMs"))?;
        let mut index = ProjectIndex::default();
        index.revision = listing.revision;
        index.insert_all(&listing.kvs)?;
        Ok(index)
    }

    /// Returns the VMs that changed after the revision `after` and up to `last`, at which there was a change.
    /// Returns `None` if that history cannot be read, as after a compaction.
    async fn changed_vms(&self, project: ProjectId, after: i64, last: i64) -> Option<BTreeSet<VmId>> {
        let options = WatchOptions::key(keys::changes(project)).from_revision(after + 1);
        let mut watcher = self.client().watch_with(options);
        let mut changed = BTreeSet::new();
        while watcher.next_revision() <= last {
            let events = match watcher.next().await.ok()? {
                WatchUpdate::Events { events, .. } => events,
                WatchUpdate::Progress { .. } => continue,
                WatchUpdate::Compacted { .. } => return None,
            };
            for event in events {
                let WatchEvent::Put { kv, .. } = event else {
                    return None;
                };
                changed.extend(decode::<ChangeRecord>(&kv).ok()?.value.vms);
            }
        }
        Some(changed)
    }

    /// Reads many VMs in few transactions, and leaves out those that do not exist.
    pub async fn vms_by_id(&self, vms: &[(ProjectId, VmId)]) -> Result<Vec<VmView>, StoreError> {
        let vm_keys = vms
            .iter()
            .map(|(project, vm)| keys::vm(*project, *vm).into_bytes());
        let records = self.read_keys(&vm_keys.collect::<Vec<_>>()).await?;
        let records = records.iter().map(decode::<VmRecord>).collect::<Result<_, _>>()?;
        self.with_observations(records).await
    }
}
