//! Cache of security group rules and member addresses, kept current by a Chainfire watch. Each agent session
//! uses it to send its node the groups that the node's VMs need.
//!
//! A group's members come from *claims*. A claim is the record that reserves an address for a VM, and it
//! lists the VM's security groups.
//!
//! The cache lags by the watch latency. During that time, rules that refer to a group do not yet match a
//! newly created member.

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
use plasmavmc_store::db::codec::Record;
use plasmavmc_store::network::security::initial_default_group;
use plasmavmc_store::records::{ClaimRecord, SecurityGroupRecord, VmRecord};
use plasmavmc_store::{StoreError, decode, keys};
use tokio::sync::{Notify, watch};

/// Announcing a new cache version wakes all sessions, so the announcer pauses after each announcement. The
/// pause is this duration times the number of sessions, but at most `MAX_PAUSE`.
const PAUSE_PER_SESSION: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A security group's id in the agent protocol: `PROJECT_ID/NAME`.
pub type GroupId = String;

/// The groups that were sent to a node, each with the version that was sent.
pub type GroupVersions = BTreeMap<GroupId, u64>;

/// Cache of all security groups and their members. Clones share the same state.
#[derive(Clone, Debug)]
pub struct FirewallCache {
    inner: Arc<Mutex<Inner>>,
    /// The last announced version; 0 until the cache has been loaded.
    changes: watch::Sender<u64>,
    /// Wakes the announcer task when there are changes that it has not announced yet.
    pending_changes: Arc<Notify>,
    /// The IPv4 and IPv6 ranges of the routed network that all projects share.
    routed: Network,
    routed6: Option<Subnet6>,
    /// The loopback addresses of guests on nodes with user-mode networking.
    user_mode: Network,
}

#[derive(Debug, Default)]
struct Inner {
    /// Keyed by the claim's Chainfire key rather than by address, because projects may use the same
    /// addresses.
    claims: BTreeMap<Vec<u8>, Membership>,
    groups: BTreeMap<GroupId, CachedGroup>,
    /// Incremented by every reload and every batch of watch events.
    version: u64,
}

/// The addresses of an address claim, and the groups that they belong to.
#[derive(Debug, Default, PartialEq, Eq)]
struct Membership {
    addresses: Vec<IpAddr>,
    groups: Vec<GroupId>,
}

#[derive(Debug, Default)]
struct CachedGroup {
    /// `None` if the group has no record.
    rules: Option<BTreeSet<SecurityRule>>,
    members: BTreeSet<IpAddr>,
    /// The cache version at which this group last changed.
    version: u64,
}

fn group_id(project: ProjectId, name: &str) -> GroupId {
    format!("{project}/{name}")
}

/// Returns the ids of `groups`. An empty set means the project's default group.
pub fn group_ids(project: ProjectId, groups: &BTreeSet<Name>) -> Vec<GroupId> {
    if groups.is_empty() {
        return vec![group_id(project, DEFAULT_GROUP)];
    }
    groups
        .iter()
        .map(|name| group_id(project, name.as_str()))
        .collect()
}

/// Returns the ids of a VM's security groups.
pub(crate) fn groups_of(vm: &VmRecord) -> Vec<GroupId> {
    group_ids(vm.project_id, &vm.security_groups)
}

fn decode_or_log<T: Record>(kv: &KeyValue) -> Option<T> {
    decode(kv)
        .inspect_err(|error| tracing::error!(error = %chain(error), "invalid security group record"))
        .ok()
        .map(|stored| stored.value)
}

/// Returns the group id if `key` is the key of a security group record.
fn group_id_from_key(key: &[u8]) -> Option<GroupId> {
    let rest = key.strip_prefix(keys::SECURITY_GROUPS.as_bytes())?;
    String::from_utf8(rest.to_vec()).ok()
}

impl Inner {
    /// Returns a group's entry, creating it if needed, and marks it as changed in the current version.
    fn touch_group(&mut self, group: &GroupId) -> &mut CachedGroup {
        let entry = self.groups.entry(group.clone()).or_default();
        entry.version = self.version;
        entry
    }

    /// Applies a new or changed record: a security group, or a claim, whose key ends with its IPv4 address.
    fn put(&mut self, kv: &KeyValue) {
        if let Some(group) = group_id_from_key(&kv.key) {
            // Fail closed: a group whose record cannot be decoded allows nothing.
            let rules = decode_or_log::<SecurityGroupRecord>(kv).map(|record| record.rules);
            self.touch_group(&group).rules = Some(rules.unwrap_or_default());
        } else if let Some(address) = keys::parse_last_segment::<Ipv4Addr>(&kv.key) {
            let mut membership = Membership::default();
            // An unreadable claim is a member of no group.
            if let Some(claim) = decode_or_log::<ClaimRecord>(kv) {
                membership.addresses.push(IpAddr::V4(address));
                if let Some(ipv6) = claim.ipv6 {
                    membership.addresses.push(IpAddr::V6(ipv6));
                }
                membership.groups = group_ids(claim.project_id, &claim.security_groups);
            }
            self.set_membership(&kv.key, membership);
        }
    }

    fn delete(&mut self, key: &[u8]) {
        if let Some(group) = group_id_from_key(key) {
            self.touch_group(&group).rules = None;
            self.drop_if_empty(&group);
        } else {
            self.set_membership(key, Membership::default());
        }
    }

    /// Replaces the membership of the claim with this key. An empty membership removes the claim.
    fn set_membership(&mut self, key: &[u8], after: Membership) {
        let before = self.claims.remove(key).unwrap_or_default();
        if before != after {
            for group in &before.groups {
                for address in &before.addresses {
                    self.touch_group(group).members.remove(address);
                }
                self.drop_if_empty(group);
            }
            for group in &after.groups {
                self.touch_group(group).members.extend(&after.addresses);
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

    /// Returns a group's rules. The default group has built-in rules as long as it has no record.
    fn rules(&self, group: &GroupId) -> BTreeSet<SecurityRule> {
        let stored = self.groups.get(group).and_then(|entry| entry.rules.clone());
        if let Some(rules) = stored {
            return rules;
        }
        let is_default = group.rsplit('/').next() == Some(DEFAULT_GROUP);
        match initial_default_group() {
            Some(record) if is_default => record.rules,
            _ => BTreeSet::new(),
        }
    }

    /// Returns the current versions of the groups `used` and of every group that their rules refer to.
    fn required_versions(&self, used: &BTreeSet<GroupId>) -> GroupVersions {
        let mut required = GroupVersions::new();
        for group in used {
            required.insert(group.clone(), self.version_of(group));
            for peer in self
                .rules(group)
                .iter()
                .filter_map(|rule| peer_group(group, rule))
            {
                let version = self.version_of(&peer);
                required.insert(peer, version);
            }
        }
        required
    }

    /// Returns 0 for a group that has neither a record nor members.
    fn version_of(&self, group: &GroupId) -> u64 {
        self.groups.get(group).map_or(0, |entry| entry.version)
    }
}

impl FirewallCache {
    pub fn new(routed: Network, routed6: Option<Subnet6>, user_mode: Network) -> Self {
        Self {
            inner: Arc::default(),
            changes: watch::Sender::new(0),
            pending_changes: Arc::default(),
            routed,
            routed6,
            user_mode,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a receiver that is notified of each announced version.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns the task that notifies sessions of changes. The first change is announced immediately, and
    /// later changes in a burst are coalesced.
    pub fn announcer(&self) -> BackgroundTask {
        BackgroundTask::new("firewall announcements", self.clone(), |cache| {
            Box::pin(cache.announce())
        })
    }

    async fn announce(&self) -> PassResult {
        self.pending_changes.notified().await;
        let version = self.lock().version;
        self.changes.send_replace(version);
        let sessions = u32::try_from(self.changes.receiver_count()).unwrap_or(u32::MAX);
        tokio::time::sleep(PAUSE_PER_SESSION.saturating_mul(sessions).min(MAX_PAUSE)).await;
        Ok(Next::Again)
    }

    /// Returns the update for a node whose VMs are in the groups `used`, or `None` if the node is up to date.
    ///
    /// The node needs those groups and every group that their rules refer to. `sent` holds the versions that
    /// the node already has, and is updated to match.
    pub fn update_for_node(
        &self,
        used: &BTreeSet<GroupId>,
        sent: &mut GroupVersions,
    ) -> Option<agent::Firewall> {
        let inner = self.lock();
        let required = inner.required_versions(used);
        if required == *sent {
            return None;
        }
        let mut groups = Vec::new();
        for (group, version) in &required {
            if sent.get(group) != Some(version) {
                groups.push(self.group_message(&inner, group));
            }
        }
        let removed_groups = sent
            .keys()
            .filter(|group| !required.contains_key(*group))
            .cloned()
            .collect();
        *sent = required;

        let mut shared_ranges = vec![self.routed.to_string()];
        shared_ranges.extend(self.routed6.map(String::from));
        Some(agent::Firewall {
            groups,
            removed_groups,
            shared_ranges,
            ..agent::Firewall::default()
        })
    }

    /// Converts a cached group to its agent protocol message.
    fn group_message(&self, inner: &Inner, group: &GroupId) -> agent::SecurityGroup {
        let rules = inner.rules(group);
        let rules_for = |direction| {
            let rules = rules.iter().filter(|rule| rule.direction == direction);
            rules.map(|rule| self.rule_message(group, rule)).collect()
        };
        let members = inner.groups.get(group).map(|entry| &entry.members);
        // Members with user-mode addresses are omitted, because they are reachable only from their own node.
        let is_user_mode =
            |address: &IpAddr| matches!(address, IpAddr::V4(ipv4) if self.user_mode.contains(*ipv4));
        agent::SecurityGroup {
            id: group.clone(),
            ingress: rules_for(Direction::Ingress),
            egress: rules_for(Direction::Egress),
            members: members
                .into_iter()
                .flatten()
                .filter(|address| !is_user_mode(address))
                .map(IpAddr::to_string)
                .collect(),
        }
    }

    fn rule_message(&self, group: &GroupId, rule: &SecurityRule) -> agent::FirewallRule {
        // ICMP, TCP and UDP are sent by name, because older agents know only these names. Such agents skip a
        // rule with a protocol number or an IPv6 peer, so that the rule allows nothing.
        let protocol = match rule.traffic {
            Traffic::Icmp => "icmp".to_owned(),
            Traffic::Tcp(..) => "tcp".to_owned(),
            Traffic::Udp(..) => "udp".to_owned(),
            other => other
                .protocol()
                .map(|number| number.to_string())
                .unwrap_or_default(),
        };

        // In the protocol, the range 0 to 0 stands for all ports.
        let (first_port, last_port) = match rule.traffic.ports() {
            None | Some((1, u16::MAX)) => (0, 0),
            Some(range) => range,
        };
        agent::FirewallRule {
            protocol,
            first_port: first_port.into(),
            last_port: last_port.into(),
            network: match &rule.peer {
                Peer::Anyone | Peer::Group(_) => String::new(),
                // Together with the `outside` flag, this means every address that is not in the range.
                Peer::Outside => self.routed.to_string(),
                Peer::Network(..) | Peer::Network6(..) => rule.peer.to_string(),
            },
            outside: rule.peer == Peer::Outside,
            group: peer_group(group, rule).unwrap_or_default(),
        }
    }
}

/// Returns the id of the group that `rule` has as its peer, if any. The peer is always in the same project as
/// `group`.
fn peer_group(group: &GroupId, rule: &SecurityRule) -> Option<GroupId> {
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
        // After a reload, every group counts as changed, including groups that no longer exist.
        let version = {
            let mut inner = self.lock();
            let version = inner.version + 1;
            *inner = Inner {
                version,
                ..Inner::default()
            };
            for kv in listings.iter().flat_map(|listing| &listing.kvs) {
                inner.put(kv);
            }
            version
        };
        self.changes.send_replace(version);
        Ok(())
    }

    fn apply(&mut self, events: &[WatchEvent]) -> Result<(), StoreError> {
        let mut inner = self.lock();
        inner.version += 1;
        for event in events {
            match event {
                WatchEvent::Put { kv, .. } => inner.put(kv),
                WatchEvent::Delete { key, .. } => inner.delete(key),
            }
        }
        self.pending_changes.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
