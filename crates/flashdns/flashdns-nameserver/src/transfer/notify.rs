//! Decides which secondaries get a NOTIFY (RFC 1996), for built-in, primary and secondary zones.
//! `notify_queue` delivers the messages.
//!
//! A secondary is notified when a zone's serial changes, and when the secondary is added to the zone's
//! targets.
//!
//! *Built-in* zones come from the cluster's configuration. A *catalog zone* lists other zones, its members,
//! for secondaries to transfer (RFC 9432).

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flashdns_core::{DnsName, Rtype, Snapshot, name::wire_len, rr::ip_address, transfer, tsig};
use futures::{StreamExt, stream::FuturesUnordered};
use hearth_service::{
    SyncArc,
    tasks::{TaskError, Tasks},
};
use tokio::sync::{mpsc, watch};

pub use super::notify_message::ZoneId;
use super::{notify_message::NotifyMessage, notify_queue};
use crate::{
    config::TransfersConfig,
    context::ServerContext,
    network::DNS_PORT,
    store::{maps, policy::TransferPolicy, primary::PrimaryZones, secondary::SecondaryZones},
};

/// Capacity of the channel for requests to resend a zone's NOTIFY.
pub const REQUEST_QUEUE_CAPACITY: usize = 64;
/// Changes within this time share one NOTIFY.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of zones whose name servers are resolved concurrently.
const MAX_LOOKUPS: usize = 32;
/// Maximum number of name servers that are notified per zone.
const MAX_NAMESERVERS: usize = 16;
/// Maximum number of addresses that are notified per name server.
const MAX_ADDRESSES: usize = 4;

/// The TSIG key that signs a NOTIFY; `None` sends it unsigned.
type NotifyKey = Option<Arc<tsig::Key>>;
const UNSIGNED: NotifyKey = None;

/// The NOTIFY targets of a zone's current version.
struct NotifyPlan {
    name: DnsName,
    tree: Snapshot,
    targets: BTreeMap<SocketAddr, NotifyKey>,
    /// Whether the servers in the zone's NS records are notified in addition to `targets`.
    notifies_nameservers: bool,
    /// The addresses of those servers, as last resolved.
    nameserver_addresses: Vec<SocketAddr>,
    /// The name servers with their keys. An entry of `targets` for the same address takes precedence.
    nameserver_targets: BTreeMap<SocketAddr, NotifyKey>,
    /// Whether a catalog zone lists this zone.
    is_catalog_member: bool,
}

impl NotifyPlan {
    /// Also notifies the zone's name servers. If several settings ask for that, the first one's keys are used.
    fn include_nameservers(&mut self, key_for: impl Fn(SocketAddr) -> NotifyKey) {
        if !self.notifies_nameservers {
            self.notifies_nameservers = true;
            let addresses = self.nameserver_addresses.iter();
            self.nameserver_targets = addresses.map(|&target| (target, key_for(target))).collect();
        }
    }
}

/// The last NOTIFY that was queued for each of a zone's targets.
#[derive(Default)]
struct SentState {
    targets: BTreeMap<SocketAddr, SentVersion>,
    /// The addresses of the zone's name servers, as last resolved.
    nameserver_addresses: Vec<SocketAddr>,
}

/// A target is notified again when either field changes.
#[derive(PartialEq)]
struct SentVersion {
    serial: u32,
    key_name: Option<DnsName>,
}

struct Notifier {
    shared: SyncArc<ServerContext>,
    config: TransfersConfig,
    tasks: Tasks,
    /// This and `secondaries` are the zones as of the last [`Self::take_changes`].
    primaries: Arc<PrimaryZones>,
    secondaries: Arc<SecondaryZones>,
    sent: HashMap<ZoneId, SentState>,
}

/// Runs until shutdown. `snapshots` signals that zones may have changed. `requests` receives the zones whose
/// NOTIFY must be sent again.
#[hearth_service::boxed]
pub async fn run(
    shared: SyncArc<ServerContext>,
    config: TransfersConfig,
    mut snapshots: watch::Receiver<()>,
    mut requests: mpsc::Receiver<ZoneId>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let mut notifier = Notifier {
        shared: shared.clone(),
        config,
        tasks: tasks.clone(),
        primaries: Arc::default(),
        secondaries: Arc::default(),
        sent: HashMap::new(),
    };
    // The zones whose name servers wait to be resolved. The set holds the same zones, to avoid duplicates.
    let mut lookup_queue = VecDeque::new();
    let mut lookup_queue_set = HashSet::new();
    let mut lookups = FuturesUnordered::new();
    loop {
        let changed = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            Ok(()) = snapshots.changed() => {
                tokio::time::sleep(BATCH_DELAY).await;
                notifier.take_changes()
            }
            Some(id) = requests.recv() => {
                notifier.reset_zone(&id);
                BTreeSet::from([id])
            }
            // A lookup has finished. The zone does not count as changed, or it would be looked up again.
            Some((id, addresses)) = lookups.next() => {
                notifier.set_nameserver_addresses(&id, addresses);
                notifier.notify_targets(&id);
                BTreeSet::new()
            }
        };
        for id in changed {
            // Thousands of zones may change at once, so let other tasks run.
            tokio::task::consume_budget().await;
            let needs_lookup = notifier.notify_targets(&id);
            if needs_lookup && lookup_queue_set.insert(id.clone()) {
                lookup_queue.push_back(id);
            }
        }
        while lookups.len() < MAX_LOOKUPS
            && let Some(id) = lookup_queue.pop_front()
        {
            lookup_queue_set.remove(&id);
            if let Some(plan) = notifier.plan(&id) {
                lookups.push(resolve_nameservers(&shared, id, plan));
            }
        }
    }
}

impl Notifier {
    /// Returns the zones whose serial or targets may have changed since the last call.
    fn take_changes(&mut self) -> BTreeSet<ZoneId> {
        let primaries = self.shared.primaries.load_full();
        let secondaries = self.shared.secondaries.load_full();
        // The built-in zones are few, so they always count as changed.
        let mut changed: BTreeSet<ZoneId> =
            self.shared.zones.all().into_iter().map(ZoneId::BuiltIn).collect();
        for (old, new) in primaries.changes_since(&self.primaries) {
            let Some(zone) = new.or(old) else { continue };
            changed.insert(ZoneId::Primary(zone.id.clone()));
            // The members of a catalog zone inherit its NOTIFY targets and keys. If those change, any zone of
            // the project may be affected.
            let has_same_notify_options = match (old, new) {
                (Some(old), Some(new)) => {
                    old.options().distribution() == new.options().distribution()
                        && old.head.key_owners == new.head.key_owners
                }
                _ => false,
            };
            if zone.is_catalog() && !has_same_notify_options {
                changed.extend(
                    primaries
                        .of_project(zone.head.project)
                        .map(|zone| ZoneId::Primary(zone.id.clone())),
                );
            }
        }
        for (_, old, new) in maps::changes(&self.secondaries.by_name, &secondaries.by_name) {
            if let Some(zone) = new.or(old) {
                changed.insert(ZoneId::Secondary(zone.name.clone()));
            }
        }
        self.primaries = primaries;
        self.secondaries = secondaries;
        changed
    }

    /// Computes a zone's targets. Returns `None` if the zone no longer exists or has no records.
    fn plan(&self, id: &ZoneId) -> Option<NotifyPlan> {
        let nameserver_addresses = self
            .sent
            .get(id)
            .map_or(&[][..], |sent| &sent.nameserver_addresses);
        let empty_plan = |name: &DnsName, tree: &Snapshot, is_catalog_member| NotifyPlan {
            name: name.clone(),
            tree: tree.clone(),
            targets: BTreeMap::new(),
            notifies_nameservers: false,
            nameserver_addresses: nameserver_addresses.to_vec(),
            nameserver_targets: BTreeMap::new(),
            is_catalog_member,
        };
        let cluster_has_catalog = self.shared.zones.catalog.is_some();
        match id {
            ZoneId::BuiltIn(name) => {
                // `has_apex` holds for every built-in zone except the catalog zone itself.
                let is_catalog_member = cluster_has_catalog && self.shared.zones.has_apex(name);
                let mut plan = empty_plan(name, &self.shared.published.load(), is_catalog_member);
                self.add_configured_targets(&mut plan);
                Some(plan)
            }
            ZoneId::Primary(id) => {
                let zone = self.primaries.by_id.get(id)?;
                // A zone that is shared with the cluster's own secondaries also notifies the targets in the
                // server's configuration, and is listed in the cluster's catalog zone.
                let goes_to_cluster_secondaries =
                    self.config.include_primary_zones && zone.is_for_cluster_secondaries();
                let is_in_cluster_catalog = goes_to_cluster_secondaries && cluster_has_catalog;
                let is_catalog_member =
                    is_in_cluster_catalog || self.primaries.catalogs_of(zone).next().is_some();
                let mut plan = empty_plan(&zone.head.name, zone.tree(), is_catalog_member);
                for policy in self.primaries.policies(zone) {
                    self.add_targets(&mut plan, policy);
                }
                if goes_to_cluster_secondaries {
                    self.add_configured_targets(&mut plan);
                }
                Some(plan)
            }
            ZoneId::Secondary(name) => {
                let zone = self
                    .secondaries
                    .get(name)
                    .filter(|zone| zone.records.soa().is_some())?;
                let is_catalog_member = zone.definition.catalog.is_some();
                let mut plan = empty_plan(name, zone.records.tree(), is_catalog_member);
                self.add_targets(&mut plan, zone.policy());
                Some(plan)
            }
        }
    }

    /// Adds the targets from the server's configuration. They get unsigned messages.
    fn add_configured_targets(&self, plan: &mut NotifyPlan) {
        for target in &self.config.notify {
            plan.targets.entry(*target).or_insert(UNSIGNED);
        }
        if self.config.notify_nameservers {
            plan.include_nameservers(|_| UNSIGNED);
        }
    }

    /// Adds the targets from a zone's options. Their messages are unsigned if the named key is missing or has
    /// an unexpected owner.
    fn add_targets(&self, plan: &mut NotifyPlan, policy: TransferPolicy<'_>) {
        let keyring = self.shared.keys.load();
        let key_for = |target: SocketAddr| {
            let name = policy.options.notify_key_for(target.ip())?;
            let stored_key = keyring.get(&name).filter(|key| policy.trusts(key))?;
            Some(stored_key.key.clone())
        };
        for &target in &policy.options.notify {
            plan.targets.entry(target).or_insert_with(|| key_for(target));
        }
        if policy.options.notifies_nameservers() {
            plan.include_nameservers(key_for);
        }
    }

    /// Cancels a zone's pending messages and discards the record of what was sent.
    fn reset_zone(&mut self, id: &ZoneId) {
        for target in self.sent.remove(id).unwrap_or_default().targets.keys() {
            self.shared.notifies.cancel(*target, id);
        }
    }

    fn set_nameserver_addresses(&mut self, id: &ZoneId, addresses: Vec<SocketAddr>) {
        self.sent.entry(id.clone()).or_default().nameserver_addresses = addresses;
    }

    /// Queues a NOTIFY for each target that has not been sent the current serial, and cancels those for
    /// former targets.
    ///
    /// Returns whether the zone notifies its name servers, in which case their addresses need a lookup.
    fn notify_targets(&mut self, id: &ZoneId) -> bool {
        let Some(mut plan) = self.plan(id) else {
            self.reset_zone(id);
            return false;
        };
        let notifies_nameservers = plan.notifies_nameservers;
        let has_targets = !plan.targets.is_empty() || notifies_nameservers;
        // The real message ID is set when the message is sent.
        let placeholder_id = [0; 2];
        let mut wire = Vec::new();
        let has_message = has_targets && transfer::notify(&plan.tree, &plan.name, placeholder_id, &mut wire);
        if !has_message {
            self.reset_zone(id);
            return false;
        }

        for (target, key) in std::mem::take(&mut plan.nameserver_targets) {
            plan.targets.entry(target).or_insert(key);
        }

        self.update_queues(id, plan, &wire);
        notifies_nameservers
    }

    /// Queues the encoded NOTIFY `wire` for the plan's targets that lack this version, and cancels the
    /// pending messages of former targets.
    fn update_queues(&mut self, id: &ZoneId, plan: NotifyPlan, wire: &[u8]) {
        let project = match id {
            ZoneId::Primary(id) => self.primaries.by_id.get(id).map(|zone| zone.head.project),
            ZoneId::BuiltIn(_) | ZoneId::Secondary(_) => None,
        };
        let sent = self.sent.entry(id.clone()).or_default();

        // Targets with the same key share one message.
        let mut messages_by_key = HashMap::new();
        // The loop removes the current targets from this map, which leaves only the former ones.
        let mut previous = std::mem::take(&mut sent.targets);
        for (target, key) in plan.targets {
            let version = SentVersion {
                serial: plan.tree.zone_serial(&plan.name),
                key_name: key.as_ref().map(|key| key.name().clone()),
            };
            let last_sent = previous.remove(&target);
            if last_sent.as_ref() != Some(&version) {
                let message = messages_by_key
                    .entry(version.key_name.clone())
                    .or_insert_with(|| {
                        Arc::new(NotifyMessage {
                            project,
                            id: id.clone(),
                            zone: plan.name.clone(),
                            serial: version.serial,
                            wire: wire.to_vec(),
                            key,
                            is_catalog_member: plan.is_catalog_member,
                        })
                    });
                notify_queue::push(&self.shared, &self.tasks, target, message.clone());
            }
            sent.targets.insert(target, version);
        }
        for target in previous.keys() {
            self.shared.notifies.cancel(*target, id);
        }
    }
}

/// Resolves the addresses of a zone's name servers, except those of its primary (RFC 1996, 2.1) and of this
/// cluster.
async fn resolve_nameservers(
    shared: &ServerContext,
    id: ZoneId,
    plan: NotifyPlan,
) -> (ZoneId, Vec<SocketAddr>) {
    let mut targets = Vec::new();
    for host in secondary_hosts(&plan) {
        // Prefer the addresses in the zone itself, and ask the resolver only if there are none.
        let mut addresses = Vec::new();
        for set in plan.tree.sets(&host) {
            addresses.extend(
                set.rdatas()
                    .iter()
                    .filter_map(|rdata| ip_address(set.rtype(), rdata)),
            );
        }
        if addresses.is_empty() {
            addresses = shared.forwarder.resolve_host(&host).await;
        }
        addresses.retain(|address| is_remote(*address) && !shared.local_addresses.is_own(*address));
        targets.extend(
            addresses
                .into_iter()
                .take(MAX_ADDRESSES)
                .map(|address| SocketAddr::new(address, DNS_PORT)),
        );
    }
    targets.retain(|target| !shared.zones.servers.contains(&target.ip()));
    (id, targets)
}

/// Returns the name at the start of record data: the target of an NS, or the primary server of an SOA.
fn leading_name(rdata: &[u8]) -> Option<DnsName> {
    let length = wire_len(rdata)?;
    DnsName::from_wire(rdata.get(..length)?).ok()
}

/// Returns the targets of the zone's NS records, except the primary that the SOA names.
fn secondary_hosts(plan: &NotifyPlan) -> Vec<DnsName> {
    let apex = plan.tree.sets(&plan.name);
    let names = |rtype| {
        let rdatas = apex
            .iter()
            .filter(move |set| set.rtype() == rtype)
            .flat_map(|set| set.rdatas());
        rdatas.filter_map(|rdata| leading_name(rdata))
    };
    let primary = names(Rtype::SOA).next();
    names(Rtype::NS)
        .filter(|host| Some(host) != primary.as_ref())
        .take(MAX_NAMESERVERS)
        .collect()
}

/// Returns whether a name server's address may be notified. Zone editors control these addresses, and must
/// not be able to reach services that are local to the node.
fn is_remote(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_at_local_addresses_are_not_notified() {
        for text in [
            "127.0.0.9",
            "::1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "169.254.1.1",
            "fe80::1",
            "224.0.0.1",
        ] {
            assert!(!is_remote(text.parse().unwrap()), "{text}");
        }
        for text in ["192.0.2.1", "2001:db8::1"] {
            assert!(is_remote(text.parse().unwrap()), "{text}");
        }
    }
}
