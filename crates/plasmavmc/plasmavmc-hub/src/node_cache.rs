//! The picture of all nodes that placements are decided on, kept by watch.
//!
//! It may be behind: the store is the judge of every placement, and what it says when it refuses one is put in here
//! at once. Before a VM is refused for want of a node, [`NodeCache::refresh`] makes sure that nothing was missed.
//!
//! Every key carries the revision that it was last seen at, and only something newer changes it: what arrives twice
//! or in the wrong order (a watch, a transaction's answer, a refresh) does no harm.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use chainfire_client::{KeyValue, Listing, WatchEvent};
use hearth_service::tasks::chain;
use hearth_types::{Name, VmId};
use plasmavmc_core::{Cluster, Decision, NoPlace, NodeVerdict, Pick, Placement, Policy, Resources};
use plasmavmc_store::background::Cache;
use plasmavmc_store::node::{NodeSnapshot, name_of, no_claims};
use plasmavmc_store::records::{AllocRecord, NodeRecord, Record};
use plasmavmc_store::{Store, StoreError, Stored, decode, keys};
use tokio::sync::watch;

/// The picture. Clones share it.
#[derive(Clone, Debug)]
pub struct NodeCache(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    entries: BTreeMap<Name, Entry>,
    cluster: Cluster,
    changed: watch::Sender<()>,
}

/// One node's keys: what they hold, and the revision that this was seen at.
#[derive(Debug, Default)]
struct Entry {
    info: Option<Stored<NodeRecord>>,
    info_seen: i64,
    alloc: Option<Stored<AllocRecord>>,
    alloc_seen: i64,
    alive: bool,
    session_seen: i64,
    /// The claims cannot be read: nothing may be placed there.
    damaged: bool,
}

enum Part {
    Info,
    Alloc,
    Session,
}

/// Which part of which node a key is.
fn part_of(key: &[u8]) -> Option<(Name, Part)> {
    if key.starts_with(keys::SESSIONS.as_bytes()) {
        return Some((keys::last(key)?, Part::Session));
    }
    if let Some(name) = name_of(key, "/info") {
        return Some((name, Part::Info));
    }
    Some((name_of(key, "/alloc")?, Part::Alloc))
}

impl Entry {
    fn seen(&mut self, part: &Part) -> &mut i64 {
        match part {
            Part::Info => &mut self.info_seen,
            Part::Alloc => &mut self.alloc_seen,
            Part::Session => &mut self.session_seen,
        }
    }

    fn snapshot(&self, name: &Name) -> Option<NodeSnapshot> {
        if self.damaged {
            return None;
        }
        Some(NodeSnapshot {
            name: name.clone(),
            alive: self.alive,
            info: self.info.clone()?,
            alloc: self.alloc.clone().unwrap_or(Stored {
                value: no_claims(),
                revision: 0,
            }),
        })
    }
}

/// A node's record, if it can be read.
fn readable<T: Record>(kv: &KeyValue) -> Option<Stored<T>> {
    decode(kv)
        .inspect_err(|error| tracing::error!(error = %chain(error), "invalid node record"))
        .ok()
}

impl Inner {
    /// Puts a key in, unless something newer is known of it. A record that cannot be read takes its node out of the
    /// picture, and no other.
    fn put(&mut self, kv: &KeyValue) {
        let Some((name, part)) = part_of(&kv.key) else {
            return;
        };
        let entry = self.entries.entry(name.clone()).or_default();
        if *entry.seen(&part) >= kv.mod_revision {
            return;
        }
        *entry.seen(&part) = kv.mod_revision;
        match part {
            Part::Info => entry.info = readable(kv),
            Part::Alloc => {
                entry.alloc = readable(kv);
                entry.damaged = entry.alloc.is_none();
            }
            Part::Session => entry.alive = true,
        }
        self.show(&name);
    }

    /// Notes that a key was not there at a revision, unless something newer is known of it.
    fn deleted(&mut self, key: &[u8], revision: i64) {
        let Some((name, part)) = part_of(key) else {
            return;
        };
        let Some(entry) = self.entries.get_mut(&name) else {
            return;
        };
        if *entry.seen(&part) >= revision {
            return;
        }
        match part {
            Part::Info => entry.info = None,
            Part::Alloc => {
                entry.alloc = None;
                entry.damaged = false;
            }
            Part::Session => entry.alive = false,
        }
        *entry.seen(&part) = revision;
        self.show(&name);
    }

    /// Gives the scheduler the node as it is known now.
    fn show(&mut self, name: &Name) {
        self.changed.send_replace(());
        match self.entries.get(name).and_then(|entry| entry.snapshot(name)) {
            Some(node) => self.cluster.upsert(node.view()),
            None => drop(self.cluster.remove(name.as_str())),
        }
    }
}

/// Placements that each see the claims of those before.
pub struct Plan<'a> {
    inner: &'a mut Inner,
    nodes: BTreeMap<Name, NodeSnapshot>,
}

impl Plan<'_> {
    /// Chooses a node for a VM and claims its resources there.
    pub fn claim(&mut self, vm: VmId, resources: Resources, wanted: &Placement) -> Option<Name> {
        let decision = self
            .inner
            .cluster
            .decide(wanted, Pick::Near, rand::random())
            .ok()?;
        let name: Name = decision.node.parse().ok()?;
        let mut node = match self.nodes.get(&name) {
            Some(node) => node.clone(),
            None => self.inner.entries.get(&name)?.snapshot(&name)?,
        };
        node.alloc.value.alloc.claim(vm, resources, decision.room).ok()?;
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

    /// Signals each change of any node.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.lock().changed.subscribe()
    }

    /// The number of registered nodes, up or down.
    pub fn count(&self) -> usize {
        self.lock()
            .entries
            .values()
            .filter(|entry| entry.info.is_some())
            .count()
    }

    /// Takes over what a transaction said of keys.
    pub fn learn(&self, kvs: &[KeyValue]) {
        let mut inner = self.lock();
        kvs.iter().for_each(|kv| inner.put(kv));
    }

    /// Takes over that a key was not there at a revision.
    pub fn learn_absent(&self, key: &str, revision: i64) {
        self.lock().deleted(key.as_bytes(), revision);
    }

    /// Takes over the claims that a transaction of our own has written.
    pub fn learn_claims(&self, node: &Name, alloc: Stored<AllocRecord>) {
        let mut inner = self.lock();
        let entry = inner.entries.entry(node.clone()).or_default();
        if entry.alloc_seen < alloc.revision {
            entry.alloc_seen = alloc.revision;
            entry.alloc = Some(alloc);
            entry.damaged = false;
            inner.show(node);
        }
    }

    /// Compares the revisions of all keys with the store's and reads what differs: afterwards the picture is at least
    /// as new as the call. The revision that it is of.
    pub async fn refresh(&self, store: &Store) -> Result<i64, StoreError> {
        let (revision, there) = store.node_revisions().await?;
        let missed: Vec<Vec<u8>> = {
            let mut inner = self.lock();
            let mut missed = Vec::new();
            for (key, mod_revision) in &there {
                let Some((name, part)) = part_of(key) else {
                    continue;
                };
                let seen = inner.entries.get_mut(&name).map_or(0, |entry| *entry.seen(&part));
                if seen < *mod_revision {
                    missed.push(key.clone());
                }
            }
            let known: Vec<Name> = inner.entries.keys().cloned().collect();
            for name in known {
                for key in [
                    keys::node_info(&name),
                    keys::node_alloc(&name),
                    keys::session(&name),
                ] {
                    if !there.contains_key(key.as_bytes()) {
                        inner.deleted(key.as_bytes(), revision);
                    }
                }
            }
            missed
        };
        for kv in store.read_keys(&missed).await? {
            self.lock().put(&kv);
        }
        Ok(revision)
    }

    /// Chooses a node, and gives it as it was decided on.
    pub fn decide(
        &self,
        wanted: &Placement,
        pick: Pick,
        random: u64,
    ) -> Result<(Decision, NodeSnapshot), NoPlace> {
        let inner = self.lock();
        let decision = inner.cluster.decide(wanted, pick, random)?;
        let name = decision.node.parse::<Name>().ok();
        let node = name.and_then(|name| inner.entries.get(&name)?.snapshot(&name));
        match node {
            Some(node) => Ok((decision, node)),
            // Cannot be: the scheduler's picture is made of the entries. Then there is no node, not a panic.
            None => Err(NoPlace { rejected: Vec::new() }),
        }
    }

    /// Places several VMs. Returns the chosen nodes with their new claims and the revisions that these replace; the cache keeps
    /// none of them.
    pub fn plan(&self, place: impl FnOnce(&mut Plan<'_>)) -> BTreeMap<Name, NodeSnapshot> {
        let mut inner = self.lock();
        let mut plan = Plan {
            inner: &mut inner,
            nodes: BTreeMap::new(),
        };
        place(&mut plan);
        let nodes = plan.nodes;
        nodes.keys().for_each(|name| inner.show(name));
        nodes
    }

    /// The nodes whose agent has a feature, and whether each is being drained.
    pub(crate) fn with_feature(&self, feature: &str) -> BTreeMap<Name, bool> {
        let inner = self.lock();
        let all = inner.entries.iter();
        let all = all.filter_map(|(name, entry)| Some((name, &entry.info.as_ref()?.value)));
        all.filter(|(_, info)| info.features.contains(feature))
            .map(|(name, info)| (name.clone(), info.draining))
            .collect()
    }

    /// The nodes that are to be empty.
    pub fn draining(&self) -> Vec<NodeSnapshot> {
        let inner = self.lock();
        let all = inner.entries.iter();
        all.filter(|(_, entry)| entry.info.as_ref().is_some_and(|info| info.value.draining))
            .filter_map(|(name, entry)| entry.snapshot(name))
            .collect()
    }

    /// Chooses another node than `from`: the one that is wished for, or any.
    pub fn decide_elsewhere(
        &self,
        wanted: &Placement,
        from: &Name,
        to: Option<&Name>,
        random: u64,
    ) -> Result<(Decision, NodeSnapshot), NoPlace> {
        let inner = self.lock();
        let mut cluster = inner.cluster.clone();
        for name in inner.entries.keys() {
            if name == from || to.is_some_and(|to| to != name) {
                cluster.remove(name.as_str());
            }
        }
        let decision = cluster.decide(wanted, Pick::Near, random)?;
        let name = decision.node.parse::<Name>().ok();
        let node = name.and_then(|name| inner.entries.get(&name)?.snapshot(&name));
        node.map(|node| (decision, node))
            .ok_or(NoPlace { rejected: Vec::new() })
    }

    /// What the scheduler thinks of every node; without the claim of one VM, if it is about that VM.
    pub fn explain(&self, wanted: &Placement, without: Option<(&Name, VmId)>) -> Vec<NodeVerdict> {
        let (mut cluster, freed) = {
            let inner = self.lock();
            let freed = without.and_then(|(name, vm)| {
                let mut node = inner.entries.get(name)?.snapshot(name)?;
                node.alloc.value.alloc.release(vm);
                Some(node.view())
            });
            (inner.cluster.clone(), freed)
        };
        if let Some(node) = freed {
            cluster.upsert(node);
        }
        cluster.explain(wanted)
    }
}

impl Cache for NodeCache {
    fn prefixes(&self) -> &'static [&'static str] {
        &[keys::NODES, keys::SESSIONS]
    }

    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError> {
        let mut inner = self.lock();
        let known: Vec<String> = inner
            .entries
            .keys()
            .flat_map(|name| [keys::node_info(name), keys::node_alloc(name), keys::session(name)])
            .collect();
        for (prefix, listing) in self.prefixes().iter().zip(listings) {
            listing.kvs.iter().for_each(|kv| inner.put(kv));
            for key in known.iter().filter(|key| key.starts_with(prefix)) {
                if listing
                    .kvs
                    .binary_search_by(|kv| kv.key[..].cmp(key.as_bytes()))
                    .is_err()
                {
                    inner.deleted(key.as_bytes(), listing.revision);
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
                } => inner.deleted(key, *mod_revision),
            }
        }
        Ok(())
    }
}
