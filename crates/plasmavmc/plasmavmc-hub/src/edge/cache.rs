//! Keeps the state of the *edge* up to date from a Chainfire watch. The edge consists of the external
//! addresses: floating IPs and load balancers. Every server runs its own cache.
//!
//! A *plan* lists the external addresses that one node must serve.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use chainfire_client::{KeyValue, Listing, WatchEvent};
use hearth_service::tasks::chain;
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_client::agent::EdgePlan;
use plasmavmc_store::background::Cache;
use plasmavmc_store::db::codec::Record;
use plasmavmc_store::network::edge::{EDGE, POOLS, PROJECTS, PoolsRecord, STATUSES};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::{StoreError, Stored, decode, keys};
use tokio::sync::watch;

use super::state::{EdgeState, VmSummary};

/// A handle to the cached state. Clones share the same state.
#[derive(Clone, Debug)]
pub struct EdgeCache {
    state: Arc<Mutex<EdgeState>>,
    /// Whether the cache has been loaded. The value is sent again after every change that may alter a plan.
    changes: watch::Sender<bool>,
}

fn decode_or_log<T: Record>(kv: &KeyValue) -> Option<Stored<T>> {
    decode(kv)
        .inspect_err(
            |error| tracing::error!(error = %chain(error), "cannot read a record for external addresses"),
        )
        .ok()
}

fn parse_vm_key(key: &str) -> Option<(ProjectId, VmId)> {
    let (project, vm) = key.strip_prefix(keys::VMS)?.split_once('/')?;
    Some((project.parse().ok()?, vm.parse().ok()?))
}

/// Parses the part of `key` that follows `prefix`. Returns `None` for a key with another prefix.
fn parse_after<T: std::str::FromStr>(key: &str, prefix: &str) -> Option<T> {
    key.strip_prefix(prefix)?.parse().ok()
}

impl EdgeState {
    /// Applies the new value of a key, or its deletion if `kv` is `None`. An unreadable record counts as
    /// deleted. Returns whether a plan may have changed.
    fn apply(&mut self, key: &[u8], kv: Option<&KeyValue>) -> bool {
        let key = String::from_utf8_lossy(key);
        if let Some((project, id)) = parse_vm_key(&key) {
            let has_changed = self.apply_vm(project, id, kv);
            // A VM affects a plan only if its project has a record of external addresses.
            return has_changed && self.projects.contains_key(&project);
        }

        if key == POOLS {
            self.pools = kv
                .and_then(decode_or_log::<PoolsRecord>)
                .map(|pools| pools.value)
                .unwrap_or_default();
        } else if let Some(project) = parse_after::<ProjectId>(&key, PROJECTS) {
            self.projects.remove(&project);
            if let Some(record) = kv.and_then(decode_or_log) {
                self.projects.insert(project, record);
            }
        } else if let Some(node) = parse_after::<Name>(&key, STATUSES) {
            self.statuses.remove(&node);
            if let Some(status) = kv.and_then(decode_or_log) {
                self.statuses.insert(node, status.value);
            }
        } else if let Some(node) = parse_after::<Name>(&key, keys::SESSIONS) {
            // A node is live for as long as its session key exists.
            if kv.is_some() {
                self.live_nodes.insert(node);
            } else {
                self.live_nodes.remove(&node);
            }
        }
        true
    }

    /// Updates or removes the summary of a VM, and returns whether it has changed.
    fn apply_vm(&mut self, project: ProjectId, id: VmId, kv: Option<&KeyValue>) -> bool {
        let after = kv
            .and_then(decode_or_log::<VmRecord>)
            .and_then(|vm| VmSummary::from_record(&vm.value));
        let vms = self.vms.entry(project).or_default();
        let before = match after.clone() {
            Some(summary) => vms.insert(id, summary),
            None => vms.remove(&id),
        };
        if vms.is_empty() {
            self.vms.remove(&project);
        }
        before != after
    }
}

impl EdgeCache {
    pub(crate) fn new() -> Self {
        Self {
            state: Arc::default(),
            changes: watch::Sender::new(false),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, EdgeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.changes.subscribe()
    }

    /// Returns the plan for `node`, or `None` until the cache is loaded.
    pub fn plan(&self, node: &Name) -> Option<EdgePlan> {
        let is_loaded = *self.changes.borrow();
        is_loaded.then(|| self.lock().plan(node))
    }
}

impl Cache for EdgeCache {
    fn prefixes(&self) -> &'static [&'static str] {
        &[EDGE, keys::VMS, keys::SESSIONS]
    }

    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError> {
        let mut loaded = EdgeState::default();
        for kv in listings.iter().flat_map(|listing| &listing.kvs) {
            loaded.apply(&kv.key, Some(kv));
        }
        *self.lock() = loaded;
        self.changes.send_replace(true);
        Ok(())
    }

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError> {
        let mut state = self.lock();
        let mut changed = false;
        for event in events {
            changed |= match event {
                WatchEvent::Put { kv, .. } => state.apply(&kv.key, Some(kv)),
                WatchEvent::Delete { key, .. } => state.apply(key, None),
            };
        }
        drop(state);
        if changed {
            self.changes.send_replace(true);
        }
        Ok(())
    }
}
