//! The picture of who may speak with whom, kept by watch: which addresses are in which security group, and what the groups
//! allow. The sessions of agents tell each node what matters to its VMs.
//!
//! It may be behind, by as much as a watch takes: then a VM that was just created is not yet known to its friends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use chainfire_client::{KeyValue, Listing, WatchEvent};
use hearth_service::tasks::chain;
use hearth_types::{Name, ProjectId};
use plasmavmc_client::agent;
use plasmavmc_core::{DEFAULT_GROUP, Direction, Network, Peer, SecurityRule, Subnet6, Traffic};
use plasmavmc_store::background::{BackgroundTask, Cache, Next, PassResult};
use plasmavmc_store::records::{ClaimRecord, Record, SecurityGroupRecord, VmRecord};
use plasmavmc_store::security::untouched_default;
use plasmavmc_store::{StoreError, decode, keys};
use tokio::sync::{Notify, watch};

/// Every announcement wakes every session, so the next one waits this long for each session, and at most the second.
const PAUSE_PER_SESSION: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A security group, as the agents know it: `PROJECT_ID/NAME`.
pub type GroupId = String;

/// The groups that a node was told of, each with the number of the change that it was told in.
pub type Told = BTreeMap<GroupId, u64>;

/// The picture. Clones share it.
#[derive(Clone, Debug)]
pub struct FirewallCache {
    inner: Arc<Mutex<Inner>>,
    /// Number of the last change; 0: nothing is known yet.
    changes: watch::Sender<u64>,
    unannounced: Arc<Notify>,
    routed: Network,
    routed6: Option<Subnet6>,
    user: Network,
}

#[derive(Debug, Default)]
struct Inner {
    /// By the claim's key: projects may have the same addresses.
    claims: BTreeMap<Vec<u8>, Membership>,
    groups: BTreeMap<GroupId, Entry>,
    change: u64,
}

/// The addresses of a claim, and the groups that they are in.
#[derive(Debug, Default, PartialEq, Eq)]
struct Membership {
    addresses: Vec<IpAddr>,
    groups: Vec<GroupId>,
}

#[derive(Debug, Default)]
struct Entry {
    /// `None`: there is no record of it.
    rules: Option<BTreeSet<SecurityRule>>,
    members: BTreeSet<IpAddr>,
    /// Number of the change that it is of.
    change: u64,
}

fn id(project: ProjectId, name: &str) -> GroupId {
    format!("{project}/{name}")
}

/// The groups of a VM or of its address.
pub fn ids(project: ProjectId, groups: &BTreeSet<Name>) -> Vec<GroupId> {
    if groups.is_empty() {
        return vec![id(project, DEFAULT_GROUP)];
    }
    groups.iter().map(|name| id(project, name.as_str())).collect()
}

/// The groups of a VM, as its agent is told.
pub(crate) fn groups_of(vm: &VmRecord) -> Vec<GroupId> {
    ids(vm.project_id, &vm.security_groups)
}

fn readable<T: Record>(kv: &KeyValue) -> Option<T> {
    decode(kv)
        .inspect_err(|error| tracing::error!(error = %chain(error), "invalid security group record"))
        .ok()
        .map(|stored| stored.value)
}

/// The group that a key is of.
fn group_of(key: &[u8]) -> Option<GroupId> {
    let rest = key.strip_prefix(keys::SECURITY_GROUPS.as_bytes())?;
    String::from_utf8(rest.to_vec()).ok()
}

impl Inner {
    /// The group, changed by what is happening now.
    fn entry(&mut self, group: &GroupId) -> &mut Entry {
        let entry = self.groups.entry(group.clone()).or_default();
        entry.change = self.change;
        entry
    }

    fn put(&mut self, kv: &KeyValue) {
        if let Some(group) = group_of(&kv.key) {
            // One that cannot be read allows nothing.
            let rules = readable::<SecurityGroupRecord>(kv).map(|record| record.rules);
            self.entry(&group).rules = Some(rules.unwrap_or_default());
        } else if let Some(address) = keys::last::<Ipv4Addr>(&kv.key) {
            let claim = readable::<ClaimRecord>(kv);
            let membership = claim.map(|claim| Membership {
                addresses: [IpAddr::V4(address)]
                    .into_iter()
                    .chain(claim.ipv6.map(IpAddr::V6))
                    .collect(),
                groups: ids(claim.project_id, &claim.security_groups),
            });
            self.claim(&kv.key, membership.unwrap_or_default());
        }
    }

    fn deleted(&mut self, key: &[u8]) {
        if let Some(group) = group_of(key) {
            self.entry(&group).rules = None;
            self.drop_if_empty(&group);
        } else {
            self.claim(key, Membership::default());
        }
    }

    /// Replaces the membership of a claim.
    fn claim(&mut self, key: &[u8], after: Membership) {
        let before = self.claims.remove(key).unwrap_or_default();
        if before != after {
            for group in &before.groups {
                for address in &before.addresses {
                    self.entry(group).members.remove(address);
                }
                self.drop_if_empty(group);
            }
            for group in &after.groups {
                self.entry(group).members.extend(&after.addresses);
            }
        }
        if !after.groups.is_empty() {
            self.claims.insert(key.to_vec(), after);
        }
    }

    fn drop_if_empty(&mut self, group: &GroupId) {
        if let Some(entry) = self.groups.get(group)
            && entry.rules.is_none()
            && entry.members.is_empty()
        {
            self.groups.remove(group);
        }
    }

    /// What a group allows. The default group does so without a record.
    fn rules(&self, group: &GroupId) -> BTreeSet<SecurityRule> {
        let known = self.groups.get(group).and_then(|entry| entry.rules.clone());
        let default = || {
            let is_default = group.rsplit('/').next() == Some(DEFAULT_GROUP);
            untouched_default()
                .filter(|_| is_default)
                .map(|record| record.rules)
        };
        known.or_else(default).unwrap_or_default()
    }

    fn change_of(&self, group: &GroupId) -> u64 {
        self.groups.get(group).map_or(0, |entry| entry.change)
    }
}

impl FirewallCache {
    pub fn new(routed: Network, routed6: Option<Subnet6>, user: Network) -> Self {
        Self {
            inner: Arc::default(),
            changes: watch::Sender::new(0),
            unannounced: Arc::default(),
            routed,
            routed6,
            user,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says when something changes.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// The task that tells the sessions of changes: the first at once, a burst of them together.
    pub fn announcer(&self) -> BackgroundTask {
        BackgroundTask::new("firewall announcements", self.clone(), |cache| {
            Box::pin(cache.announce())
        })
    }

    async fn announce(&self) -> PassResult {
        self.unannounced.notified().await;
        let change = self.lock().change;
        self.changes.send_replace(change);
        let sessions = u32::try_from(self.changes.receiver_count()).unwrap_or(u32::MAX);
        tokio::time::sleep(PAUSE_PER_SESSION.saturating_mul(sessions).min(MAX_PAUSE)).await;
        Ok(Next::Again)
    }

    /// What has changed, for VMs in the groups `used`, since `told`, which is brought up to date. `None`: nothing.
    pub fn news(&self, used: &BTreeSet<GroupId>, told: &mut Told) -> Option<agent::Firewall> {
        let inner = self.lock();
        let mut wanted = Told::new();
        for group in used {
            wanted.insert(group.clone(), inner.change_of(group));
            for peer in inner.rules(group).iter().filter_map(|rule| peer_of(group, rule)) {
                let change = inner.change_of(&peer);
                wanted.insert(peer, change);
            }
        }
        if wanted == *told {
            return None;
        }
        let changed = wanted
            .iter()
            .filter(|(group, change)| told.get(*group) != Some(change));
        let groups = changed.map(|(group, _)| self.shown(&inner, group)).collect();
        let removed_groups = told
            .keys()
            .filter(|group| !wanted.contains_key(*group))
            .cloned()
            .collect();
        *told = wanted;
        Some(agent::Firewall {
            groups,
            removed_groups,
            shared_ranges: [self.routed.to_string()]
                .into_iter()
                .chain(self.routed6.map(String::from))
                .collect(),
            ..agent::Firewall::default()
        })
    }

    fn shown(&self, inner: &Inner, group: &GroupId) -> agent::SecurityGroup {
        let rules = inner.rules(group);
        let side = |direction| {
            let rules = rules.iter().filter(|rule| rule.direction == direction);
            rules.map(|rule| self.rule(group, rule)).collect()
        };
        let members = inner.groups.get(group).map(|entry| &entry.members);
        agent::SecurityGroup {
            id: group.clone(),
            ingress: side(Direction::Ingress),
            egress: side(Direction::Egress),
            // Those with a user network are not reached by anybody but their node.
            members: members
                .into_iter()
                .flatten()
                .filter(|address| !matches!(address, IpAddr::V4(address) if self.user.contains(*address)))
                .map(IpAddr::to_string)
                .collect(),
        }
    }

    fn rule(&self, group: &GroupId, rule: &SecurityRule) -> agent::FirewallRule {
        // Older agents know three protocols by name. They skip rules with numbers or IPv6 peers, which then allow nothing.
        let protocol = match rule.traffic {
            Traffic::Icmp => "icmp".to_owned(),
            Traffic::Tcp(..) => "tcp".to_owned(),
            Traffic::Udp(..) => "udp".to_owned(),
            other => other
                .protocol()
                .map(|number| number.to_string())
                .unwrap_or_default(),
        };
        let ports = rule.traffic.ports().filter(|ports| *ports != (1, u16::MAX));
        let ports = ports.unwrap_or_default();
        agent::FirewallRule {
            protocol,
            first_port: ports.0.into(),
            last_port: ports.1.into(),
            network: match &rule.peer {
                Peer::Anyone | Peer::Group(_) => String::new(),
                Peer::Outside => self.routed.to_string(),
                Peer::Network(..) | Peer::Network6(..) => rule.peer.to_string(),
            },
            outside: rule.peer == Peer::Outside,
            group: peer_of(group, rule).unwrap_or_default(),
        }
    }
}

/// The group that a rule names: one of the same project.
fn peer_of(group: &GroupId, rule: &SecurityRule) -> Option<GroupId> {
    match &rule.peer {
        Peer::Group(name) => {
            let project = group.split('/').next()?;
            Some(format!("{project}/{name}"))
        }
        _ => None,
    }
}

impl Cache for FirewallCache {
    fn prefixes(&self) -> &'static [&'static str] {
        &[keys::ADDRESSES, keys::NETWORK_ADDRESSES, keys::SECURITY_GROUPS]
    }

    fn load(&mut self, listings: &[Listing]) -> Result<(), StoreError> {
        // Every group counts as changed, also those that are gone.
        let change = {
            let mut inner = self.lock();
            let change = inner.change + 1;
            *inner = Inner {
                change,
                ..Inner::default()
            };
            listings
                .iter()
                .flat_map(|listing| &listing.kvs)
                .for_each(|kv| inner.put(kv));
            change
        };
        self.changes.send_replace(change);
        Ok(())
    }

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError> {
        let mut inner = self.lock();
        inner.change += 1;
        for event in events {
            match event {
                WatchEvent::Put { kv, .. } => inner.put(kv),
                WatchEvent::Delete { key, .. } => inner.deleted(key),
            }
        }
        self.unannounced.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
