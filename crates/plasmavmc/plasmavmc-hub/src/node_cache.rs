//! Cache of all nodes for the scheduler, kept current by a Chainfire watch.
//!
//! The cache may be stale. That is safe because a Chainfire transaction validates every placement, and the
//! current values that a failed transaction returns are applied here immediately. Before a VM is rejected
//! because no node fits, [`NodeCache::refresh`] ensures that no change was missed.
//!
//! The cache records the revision at which each key was last seen, and applies only newer revisions.
//! Duplicate or reordered updates from the watch, transaction responses and refreshes are therefore harmless.
//!
//! A node has three keys: `info` describes it, `alloc` lists the capacity that VMs and volumes have claimed,
//! and `session` exists while its agent is alive.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use chainfire_client::{KeyValue, Listing, WatchEvent};
use hearth_service::tasks::chain;
use hearth_types::{Name, VmId};
use plasmavmc_core::{Cluster, Decision, NodeVerdict, Pick, Placement, PlacementError, Policy, Resources};
use plasmavmc_store::background::Cache;
use plasmavmc_store::db::codec::Record;
use plasmavmc_store::node::{NodeSnapshot, announces_shutdown, empty_alloc_record, node_name_from_key};
use plasmavmc_store::records::{AllocRecord, NodeRecord};
use plasmavmc_store::{Store, StoreError, Stored, decode, keys};
use tokio::sync::watch;

/// The scheduler's cache of all nodes. Clones share the same state.
#[derive(Clone, Debug)]
pub struct NodeCache(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    entries: BTreeMap<Name, CachedNode>,
    /// The scheduler's view of the nodes, derived from `entries`.
    cluster: Cluster,
    changed: watch::Sender<()>,
}

/// Whether a node is being emptied of its workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainState {
    Active,
    Draining,
}

/// What a node's session key says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SessionState {
    #[default]
    Absent,
    Running,
    Stopping,
}

/// The values of one node's keys, each with the revision at which it was last seen.
#[derive(Debug, Default)]
struct CachedNode {
    info: Option<Stored<NodeRecord>>,
    info_revision: i64,
    alloc: Option<Stored<AllocRecord>>,
    alloc_revision: i64,
    session: SessionState,
    session_revision: i64,
    /// Set if the allocation record cannot be decoded. The node's free capacity is then unknown, so nothing
    /// may be placed on it.
    is_alloc_corrupt: bool,
}

enum NodeKeyKind {
    Info,
    Alloc,
    Session,
}

fn keys_of_node(name: &Name) -> [String; 3] {
    [keys::node_info(name), keys::node_alloc(name), keys::session(name)]
}

/// Returns the node that `key` belongs to, and which of the node's keys it is.
fn parse_node_key(key: &[u8]) -> Option<(Name, NodeKeyKind)> {
    if key.starts_with(keys::SESSIONS.as_bytes()) {
        return Some((keys::parse_last_segment(key)?, NodeKeyKind::Session));
    }
    if let Some(name) = node_name_from_key(key, "/info") {
        return Some((name, NodeKeyKind::Info));
    }
    Some((node_name_from_key(key, "/alloc")?, NodeKeyKind::Alloc))
}

impl CachedNode {
    fn is_alive(&self) -> bool {
        self.session != SessionState::Absent
    }

    fn revision(&self, kind: &NodeKeyKind) -> i64 {
        match kind {
            NodeKeyKind::Info => self.info_revision,
            NodeKeyKind::Alloc => self.alloc_revision,
            NodeKeyKind::Session => self.session_revision,
        }
    }

    fn revision_mut(&mut self, kind: &NodeKeyKind) -> &mut i64 {
        match kind {
            NodeKeyKind::Info => &mut self.info_revision,
            NodeKeyKind::Alloc => &mut self.alloc_revision,
            NodeKeyKind::Session => &mut self.session_revision,
        }
    }

    /// Returns `None` if the node has no readable `info`, or has a corrupt `alloc`.
    fn snapshot(&self, name: &Name) -> Option<NodeSnapshot> {
        if self.is_alloc_corrupt {
            return None;
        }
        Some(NodeSnapshot {
            name: name.clone(),
            alive: self.is_alive(),
            is_stopping: self.session == SessionState::Stopping,
            info: self.info.clone()?,
            // A node without claims has no `alloc` key. Chainfire gives a missing key the revision 0.
            alloc: self.alloc.clone().unwrap_or(Stored {
                value: empty_alloc_record(),
                revision: 0,
            }),
        })
    }
}

/// Decodes a node's record, or logs the error and returns `None`.
fn decode_or_log<T: Record>(kv: &KeyValue) -> Option<Stored<T>> {
    decode(kv)
        .inspect_err(|error| tracing::error!(error = %chain(error), "invalid node record"))
        .ok()
}

impl Inner {
    /// Applies a key's value, unless the same or a newer revision was already seen. A record that cannot be
    /// decoded removes only its own node from scheduling.
    fn put(&mut self, kv: &KeyValue) {
        let Some((name, kind)) = parse_node_key(&kv.key) else {
            return;
        };
        let entry = self.entries.entry(name.clone()).or_default();
        if entry.revision(&kind) >= kv.mod_revision {
            return;
        }
        *entry.revision_mut(&kind) = kv.mod_revision;
        match kind {
            NodeKeyKind::Info => entry.info = decode_or_log(kv),
            NodeKeyKind::Alloc => {
                entry.alloc = decode_or_log(kv);
                entry.is_alloc_corrupt = entry.alloc.is_none();
            }
            NodeKeyKind::Session if announces_shutdown(kv) => entry.session = SessionState::Stopping,
            NodeKeyKind::Session => entry.session = SessionState::Running,
        }
        self.update_cluster(&name);
    }

    /// Records that a key was absent at `revision`, unless the same or a newer revision was already seen.
    fn mark_absent(&mut self, key: &[u8], revision: i64) {
        let Some((name, kind)) = parse_node_key(key) else {
            return;
        };
        let Some(entry) = self.entries.get_mut(&name) else {
            return;
        };
        if entry.revision(&kind) >= revision {
            return;
        }
        match kind {
            NodeKeyKind::Info => entry.info = None,
            NodeKeyKind::Alloc => {
                entry.alloc = None;
                entry.is_alloc_corrupt = false;
            }
            NodeKeyKind::Session => entry.session = SessionState::Absent,
        }
        *entry.revision_mut(&kind) = revision;
        self.update_cluster(&name);
    }

    fn snapshot_of(&self, name: &Name) -> Option<NodeSnapshot> {
        self.entries.get(name)?.snapshot(name)
    }

    /// Notifies subscribers, and updates the scheduler's view of a node from the node's cache entry.
    fn update_cluster(&mut self, name: &Name) {
        self.changed.send_replace(());
        match self.snapshot_of(name) {
            Some(node) => self.cluster.upsert(node.view()),
            None => {
                self.cluster.remove(name.as_str());
            }
        }
    }

    /// Returns the keys whose revision in Chainfire is newer than the cached one.
    fn outdated_keys(&self, current_revisions: &BTreeMap<Vec<u8>, i64>) -> Vec<Vec<u8>> {
        let mut outdated = Vec::new();
        for (key, mod_revision) in current_revisions {
            let Some((name, kind)) = parse_node_key(key) else {
                continue;
            };
            let cached_revision = self.entries.get(&name).map_or(0, |entry| entry.revision(&kind));
            if cached_revision < *mod_revision {
                outdated.push(key.clone());
            }
        }
        outdated
    }

    /// Marks the cached keys that are missing from `current_revisions` as absent. That list was read at
    /// `revision`.
    fn mark_unlisted_absent(&mut self, current_revisions: &BTreeMap<Vec<u8>, i64>, revision: i64) {
        let cached_nodes: Vec<Name> = self.entries.keys().cloned().collect();
        for key in cached_nodes.iter().flat_map(keys_of_node) {
            if !current_revisions.contains_key(key.as_bytes()) {
                self.mark_absent(key.as_bytes(), revision);
            }
        }
    }

    /// Pairs a decision with the snapshot of the node that it chose.
    fn with_chosen_node(&self, decision: Decision) -> Result<(Decision, NodeSnapshot), PlacementError> {
        let name = decision.node.parse::<Name>().ok();
        match name.and_then(|name| self.snapshot_of(&name)) {
            Some(node) => Ok((decision, node)),
            // Unreachable, because `cluster` is built from `entries`. Report that no node fits instead of
            // panicking.
            None => Err(PlacementError { rejected: Vec::new() }),
        }
    }
}

/// A batch of tentative placements, each of which sees the claims of the earlier ones.
pub struct PlacementBatch<'a> {
    inner: &'a mut Inner,
    /// The nodes chosen so far, with their tentative claims.
    nodes: BTreeMap<Name, NodeSnapshot>,
}

impl PlacementBatch<'_> {
    /// Chooses a node for a VM and claims its resources there. Returns `None` if no node fits.
    pub fn claim(&mut self, vm: VmId, resources: Resources, placement: &Placement) -> Option<Name> {
        let decision = self
            .inner
            .cluster
            .decide(placement, Pick::NearBest, rand::random())
            .ok()?;
        let name: Name = decision.node.parse().ok()?;
        let mut node = match self.nodes.get(&name) {
            Some(node) => node.clone(),
            None => self.inner.snapshot_of(&name)?,
        };
        let claims = &mut node.alloc.value.alloc;
        claims.claim(vm, resources, decision.limits).ok()?;
        // The next placement of the batch must see this claim.
        self.inner.cluster.upsert(node.view());
        self.nodes.insert(name.clone(), node);
        Some(name)
    }
}

impl NodeCache {
    pub fn new(policy: Policy) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            entries: BTreeMap::new(),
            cluster: Cluster::new(policy),
            changed: watch::Sender::new(()),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a receiver that is notified whenever any node changes.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.lock().changed.subscribe()
    }

    /// Returns the number of registered nodes, whether up or down.
    pub fn count(&self) -> usize {
        self.lock()
            .entries
            .values()
            .filter(|entry| entry.info.is_some())
            .count()
    }

    /// Applies the key values that a transaction returned.
    pub fn observe(&self, kvs: &[KeyValue]) {
        let mut inner = self.lock();
        for kv in kvs {
            inner.put(kv);
        }
    }

    /// Records that a key was absent at `revision`.
    pub fn observe_absent(&self, key: &str, revision: i64) {
        self.lock().mark_absent(key.as_bytes(), revision);
    }

    /// Applies the allocation record that one of this server's transactions has written.
    pub fn observe_claims(&self, node: &Name, alloc: Stored<AllocRecord>) {
        let mut inner = self.lock();
        let entry = inner.entries.entry(node.clone()).or_default();
        if entry.alloc_revision < alloc.revision {
            entry.alloc_revision = alloc.revision;
            entry.alloc = Some(alloc);
            entry.is_alloc_corrupt = false;
            inner.update_cluster(node);
        }
    }

    /// Compares the revisions of all node keys with Chainfire and reads the keys that differ. Afterwards, the
    /// cache is at least as recent as the start of the call. Returns the revision of the comparison.
    pub async fn refresh(&self, store: &Store) -> Result<i64, StoreError> {
        let (revision, current_revisions) = store.node_revisions().await?;
        let outdated = {
            let mut inner = self.lock();
            let outdated = inner.outdated_keys(&current_revisions);
            inner.mark_unlisted_absent(&current_revisions, revision);
            outdated
        };
        for kv in store.read_keys(&outdated).await? {
            self.lock().put(&kv);
        }
        Ok(revision)
    }

    /// Chooses a node, and returns the decision with the node snapshot that it was based on.
    pub fn decide(
        &self,
        placement: &Placement,
        pick: Pick,
        random: u64,
    ) -> Result<(Decision, NodeSnapshot), PlacementError> {
        let inner = self.lock();
        let decision = inner.cluster.decide(placement, pick, random)?;
        inner.with_chosen_node(decision)
    }

    /// Plans the placement of several VMs, which `place` adds to a batch.
    ///
    /// Returns a snapshot of each chosen node. Its `alloc` includes the new claims, but still has the
    /// revision of the stored record. The tentative claims are not kept in the cache.
    pub fn plan(&self, place: impl FnOnce(&mut PlacementBatch<'_>)) -> BTreeMap<Name, NodeSnapshot> {
        let mut inner = self.lock();
        let mut batch = PlacementBatch {
            inner: &mut inner,
            nodes: BTreeMap::new(),
        };
        place(&mut batch);
        let nodes = batch.nodes;
        // Undo the tentative claims by rebuilding each chosen node from its cache entry.
        for name in nodes.keys() {
            inner.update_cluster(name);
        }
        nodes
    }

    /// Returns the nodes whose agent has `feature`.
    pub(crate) fn with_feature(&self, feature: &str) -> BTreeMap<Name, DrainState> {
        let inner = self.lock();
        let mut nodes = BTreeMap::new();
        for (name, entry) in &inner.entries {
            if let Some(info) = &entry.info
                && info.value.features.contains(feature)
            {
                let state = if info.value.draining {
                    DrainState::Draining
                } else {
                    DrainState::Active
                };
                nodes.insert(name.clone(), state);
            }
        }
        nodes
    }

    /// Returns whether a node is up, and its agent has `feature`.
    pub fn is_up_with_feature(&self, node: &Name, feature: &str) -> bool {
        let inner = self.lock();
        let entry = inner.entries.get(node).filter(|entry| entry.is_alive());
        let info = entry.and_then(|entry| entry.info.as_ref());
        info.is_some_and(|info| info.value.features.iter().any(|each| each == feature))
    }

    /// Returns the nodes that are being drained.
    pub fn draining(&self) -> Vec<NodeSnapshot> {
        let inner = self.lock();
        inner
            .entries
            .iter()
            .filter(|(_, entry)| entry.info.as_ref().is_some_and(|info| info.value.draining))
            .filter_map(|(name, entry)| entry.snapshot(name))
            .collect()
    }

    /// Chooses a node other than `from`. If `to` is set, only that node is considered.
    pub fn decide_other_node(
        &self,
        placement: &Placement,
        from: &Name,
        to: Option<&Name>,
        random: u64,
    ) -> Result<(Decision, NodeSnapshot), PlacementError> {
        let inner = self.lock();
        let mut cluster = inner.cluster.clone();
        for name in inner.entries.keys() {
            if name == from || to.is_some_and(|to| to != name) {
                cluster.remove(name.as_str());
            }
        }
        let decision = cluster.decide(placement, Pick::NearBest, random)?;
        inner.with_chosen_node(decision)
    }

    /// Returns the scheduler's verdict on every node. To explain an existing VM, pass its node and id as
    /// `excluded_claim`, so that its own claim is not counted.
    pub fn explain(&self, placement: &Placement, excluded_claim: Option<(&Name, VmId)>) -> Vec<NodeVerdict> {
        let inner = self.lock();
        let mut cluster = inner.cluster.clone();
        if let Some((name, vm)) = excluded_claim
            && let Some(mut node) = inner.snapshot_of(name)
        {
            let claims = &mut node.alloc.value.alloc;
            claims.release(vm);
            cluster.upsert(node.view());
        }
        drop(inner);
        cluster.explain(placement)
    }
}

impl Cache for NodeCache {
    fn prefixes(&self) -> &'static [&'static str] {
        &[keys::NODES, keys::SESSIONS]
    }

    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError> {
        let mut inner = self.lock();
        let cached_keys: Vec<String> = inner.entries.keys().flat_map(keys_of_node).collect();
        for (prefix, listing) in self.prefixes().iter().zip(listings) {
            for kv in &listing.kvs {
                inner.put(kv);
            }
            // A cached key that the sorted listing lacks was deleted while no watch ran.
            for key in cached_keys.iter().filter(|key| key.starts_with(prefix)) {
                let is_listed = listing
                    .kvs
                    .binary_search_by(|kv| kv.key[..].cmp(key.as_bytes()))
                    .is_ok();
                if !is_listed {
                    inner.mark_absent(key.as_bytes(), listing.revision);
                }
            }
        }
        Ok(())
    }

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError> {
        let mut inner = self.lock();
        for event in events {
            match event {
                WatchEvent::Put { kv, .. } => inner.put(kv),
                WatchEvent::Delete {
                    key, mod_revision, ..
                } => inner.mark_absent(key, *mod_revision),
            }
        }
        Ok(())
    }
}
