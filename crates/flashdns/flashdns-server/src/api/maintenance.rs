//! Background maintenance of primary zones: catalog members, names that follow a VM, DNSSEC key rollovers,
//! and raising the serial after Chainfire is restored from a backup. Every server runs it. Each step is a
//! compare-and-swap, so only one server applies it.
//!
//! A name that *follows* a VM or floating IP has its address records kept up to date. The addresses come from
//! the entries that PlasmaVMC, the VM service, publishes in Chainfire. A zone's *head* is the Chainfire entry
//! with its settings, serial and DNSSEC keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flashdns_core::{DnsName, Host, Rtype};
use flashdns_nameserver::{
    model::{Follow, NameData, Names},
    store::{
        dnssec::rollover::{self, Change},
        primary::{Head, PrimaryZone, PrimaryZones, write},
    },
};
use hearth_service::{
    clock::now_ms,
    error::ApiError,
    tasks::{TaskError, Tasks, chain},
};
use plasmavmc_dns::{
    addresses::{AddressKind, AddressName, published_address},
    names,
};
use tokio::{sync::watch, time::Instant};

use super::{
    app::{App, store_error},
    catalogs,
    change::Editor,
    primary::NameGuard,
    zone_ref::ZoneRef,
};

/// Delay before a pass, so that a burst of changes is handled together.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The time between two passes over all zones. In between, a change triggers a pass over the zones that it
/// affects.
const FULL_PASS_INTERVAL: Duration = Duration::from_secs(60);
const ORPHAN_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// Delay before a zone's maintenance is retried after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The network number of an address that is not in a private network.
const NO_PRIVATE_NETWORK: u16 = 0;

/// The state that is carried from one pass to the next.
#[derive(Default)]
struct MaintenanceState {
    /// The zones as of the last pass.
    zones: Arc<PrimaryZones>,
    /// IDs of the zones with names that follow a VM.
    zones_with_followers: BTreeSet<String>,
    /// IDs of the zones whose maintenance failed in the last pass.
    failed_zones: BTreeSet<String>,
}

/// The work that a pass has for one zone, besides the checks that every due zone gets.
#[derive(Default)]
struct DueZone {
    /// For a catalog, the zones that may have to be added to it or removed from it.
    members_to_check: Vec<DnsName>,
}

impl MaintenanceState {
    /// Compares `zones` with those of the last pass, and returns the zones that need maintenance, by ID.
    fn take_due_zones(&mut self, zones: Arc<PrimaryZones>, is_full_pass: bool) -> BTreeMap<String, DueZone> {
        let before = std::mem::replace(&mut self.zones, zones.clone());
        let mut due = BTreeMap::<String, DueZone>::new();
        // The zones to check from scratch. For a catalog, that means all its current and possible members.
        let mut full_check = std::mem::take(&mut self.failed_zones);

        // Every zone that was created, changed or deleted is due.
        for (old, new) in zones.changes_since(&before) {
            let Some(zone) = new.or(old) else { continue };
            due.entry(zone.id.clone()).or_default();
            if new.is_some_and(|zone| zone.followers().next().is_some()) {
                self.zones_with_followers.insert(zone.id.clone());
            } else {
                self.zones_with_followers.remove(&zone.id);
            }
            // `distribution` has the options that decide which catalogs list the zone. If they have changed,
            // every catalog of the project must check whether it lists this zone.
            let old_distribution = old.map(|zone| zone.options().distribution());
            let new_distribution = new.map(|zone| zone.options().distribution());
            if old_distribution != new_distribution {
                full_check.insert(zone.id.clone());
                for catalog in zones.catalogs(zone.head.project) {
                    let due_catalog = due.entry(catalog.id.clone()).or_default();
                    due_catalog.members_to_check.push(zone.head.name.clone());
                }
            }
        }

        // A restore of Chainfire changes its cluster ID, and every zone then needs a new serial.
        let was_restored = before.cluster != zones.cluster;
        // `hosts_revision` advances when the published addresses change.
        let have_addresses_changed = before.hosts_revision != zones.hosts_revision;
        if is_full_pass || was_restored {
            full_check.extend(zones.by_id.keys().cloned());
        } else if have_addresses_changed {
            full_check.extend(self.zones_with_followers.iter().cloned());
        }

        for zone in full_check.iter().filter_map(|id| zones.by_id.get(id)) {
            let due_zone = due.entry(zone.id.clone()).or_default();
            if zone.is_catalog() {
                due_zone.members_to_check = current_and_possible_members(&zones, zone);
            }
        }
        due
    }
}

/// Returns the zones that a catalog lists, and all zones of its project.
fn current_and_possible_members(zones: &PrimaryZones, catalog: &PrimaryZone) -> Vec<DnsName> {
    let mut names = catalogs::listed_members(catalog);
    let project_zones = zones.of_project(catalog.head.project);
    names.extend(project_zones.map(|zone| zone.head.name.clone()));
    names.sort_unstable();
    names.dedup();
    names
}

/// Runs until shutdown. `changes` signals every change to the keys that FlashDNS watches in Chainfire.
pub(crate) async fn run(app: App, mut changes: watch::Receiver<u32>, tasks: Tasks) -> Result<(), TaskError> {
    let mut clock_changes = app.clock.subscribe();
    let mut next_sweep = Instant::now() + ORPHAN_SWEEP_INTERVAL;
    let mut state = MaintenanceState::default();
    let mut next_full_pass = Instant::now();
    loop {
        let is_full_pass = Instant::now() >= next_full_pass;
        if is_full_pass {
            next_full_pass = Instant::now() + FULL_PASS_INTERVAL;
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = app.maintain(&mut state, is_full_pass, &mut next_sweep) => {}
        }

        // Wait for a reason to run the next pass.
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = changes.changed() => {
                let is_sender_dropped = changed.is_err();
                if is_sender_dropped {
                    return Ok(());
                }
            }
            // After a change of the clock, key rollover steps may be due in any zone.
            _ = clock_changes.changed() => next_full_pass = Instant::now(),
            () = tokio::time::sleep_until(next_full_pass) => {}
            () = tokio::time::sleep(RETRY_DELAY), if !state.failed_zones.is_empty() => {}
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

/// Returns the Chainfire key under which the followed VM or floating IP is published.
fn followed_key(zone: &PrimaryZone, follow: &Follow) -> String {
    let project = &zone.head.project_name;
    if let Some(vm) = &follow.vm {
        return names::key(project, vm);
    }
    let Some(floating_ip) = &follow.floating_ip else {
        // The name follows nothing. Return a key that no entry has, so that the name gets no addresses.
        return String::new();
    };
    let name = AddressName {
        project: project.clone(),
        kind: AddressKind::FloatingIp,
        name: floating_ip.clone(),
    };
    name.key()
}

/// Sets a name's addresses to those in the published entry of the followed VM or floating IP. Without an
/// entry, the name has no addresses.
pub(super) fn set_addresses(
    data: &mut NameData,
    zone: &PrimaryZone,
    follow: &Follow,
    published: Option<&[u8]>,
) {
    data.remove(Rtype::A);
    data.remove(Rtype::AAAA);
    if let Some(published) = published
        && let Some(host) = parse_followed_host(zone, follow, published)
    {
        data.sets.extend(host.records());
    }
}

/// Returns the addresses in a published entry, or `None` if the entry is unreadable or not usable in `zone`.
fn parse_followed_host(zone: &PrimaryZone, follow: &Follow, published: &[u8]) -> Option<Host> {
    // A VM's entry. Addresses in a private network are meaningless outside the project, so only a private
    // zone gets them.
    if let Ok(vm) = names::parse(followed_key(zone, follow).as_bytes(), published)
        && (vm.network == NO_PRIVATE_NETWORK || zone.is_private())
    {
        return Some(Host {
            addresses: vm.addresses,
            ttl_s: follow.ttl_s,
            network: vm.network,
        });
    }
    // A floating IP's entry.
    if follow.floating_ip.is_some()
        && let Ok(address) = published_address(published)
    {
        return Some(Host {
            addresses: vec![address],
            ttl_s: follow.ttl_s,
            network: NO_PRIVATE_NETWORK,
        });
    }
    None
}

impl App {
    /// Runs one pass over the zones that are due.
    async fn maintain(&self, state: &mut MaintenanceState, is_full_pass: bool, next_sweep: &mut Instant) {
        if let Err(error) = self.record_missing_key_sources().await {
            tracing::warn!(
                error = error.message,
                "cannot record the sources of TSIG keys yet"
            );
        }
        let primaries = self.primaries.load_full();
        for (id, due_zone) in state.take_due_zones(primaries.clone(), is_full_pass) {
            let Some(zone) = primaries.by_id.get(&id) else {
                continue;
            };
            // Most zones need no I/O, so yield now and then to let other tasks run.
            tokio::task::consume_budget().await;
            let results = [
                self.sync_catalog(zone, &due_zone.members_to_check).await,
                self.update_followers(zone).await,
                self.maintain_head(zone, primaries.cluster).await,
            ];
            for error in results.into_iter().filter_map(Result::err) {
                state.failed_zones.insert(id.clone());
                tracing::warn!(
                    zone = zone.reference(),
                    error = error.message,
                    "cannot maintain the zone; will retry"
                );
            }
        }

        self.sweep_orphans_if_due(next_sweep).await;
    }

    /// Deletes stored batches of records ("runs") that no zone refers to, such as those of a failed commit.
    async fn sweep_orphans_if_due(&self, next_sweep: &mut Instant) {
        if Instant::now() >= *next_sweep {
            *next_sweep = Instant::now() + ORPHAN_SWEEP_INTERVAL;
            if let Err(error) = write::remove_orphans(&self.store, now_ms()).await {
                tracing::debug!(error = %chain(&error), "cannot remove unused runs");
            }
        }
    }

    /// Reads the published entry of the followed VM or floating IP. PlasmaVMC publishes a VM's entry while
    /// the VM runs.
    pub(super) async fn read_followed_entry(
        &self,
        zone: &PrimaryZone,
        follow: &Follow,
    ) -> Result<Option<bytes::Bytes>, ApiError> {
        let entry = self.store.get(followed_key(zone, follow)).await;
        Ok(entry.map_err(store_error)?.map(|kv| kv.value))
    }

    /// Updates the names whose addresses differ from those of the VM or floating IP that they follow.
    async fn update_followers(&self, zone: &Arc<PrimaryZone>) -> Result<(), ApiError> {
        let keys: Vec<String> = zone
            .followers()
            .map(|(_, follow)| followed_key(zone, follow))
            .collect();
        if keys.is_empty() {
            return Ok(());
        }

        // Find the outdated names, using this server's copy of the published entries.
        let local_entries = self.local_values(keys).await?;
        let mut stale = Vec::new();
        for ((name, follow), published) in zone.followers().zip(local_entries) {
            let mut desired = NameData::default();
            set_addresses(&mut desired, zone, follow, published.as_deref());
            if !desired.has_addresses_of(&zone.get(name)) {
                // Read the entry again from Chainfire. This server may lag, and must not overwrite a newer
                // address that another server has already applied.
                let latest = self.read_followed_entry(zone, follow).await?;
                stale.push((name, follow, latest));
            }
        }
        if stale.is_empty() {
            return Ok(());
        }

        // Update those names, unless they have stopped following the same target in the meantime.
        let update = |names: &mut Names| {
            for (name, follow, published) in &stale {
                if let Some(data) = names.get_mut(*name)
                    && data.follows.as_ref() == Some(*follow)
                {
                    set_addresses(data, zone, follow, published.as_deref());
                }
            }
            Ok(())
        };
        let names: BTreeSet<DnsName> = stale.iter().map(|(name, ..)| (*name).clone()).collect();
        let mut editor = Editor::system("VM addresses followed");
        editor.manages_follows = true;
        self.change_names(&editor, &ZoneRef::Primary(zone.clone()), &names, &update)
            .await?;
        Ok(())
    }

    /// Applies due key rollover steps, and increases the serial if Chainfire has been restored from a backup.
    async fn maintain_head(&self, zone: &PrimaryZone, cluster_id: u64) -> Result<(), ApiError> {
        let now_s = self.clock.now_s();
        // The head records the cluster ID under which its serial was last raised. A restore changes that ID.
        let was_restored = |head: &Head| head.cluster != cluster_id;
        let has_due_rollover_step = zone
            .head
            .dnssec
            .as_ref()
            .is_some_and(|stored| stored.keys().next(now_s, &self.timing).is_some());
        if !was_restored(&zone.head) && !has_due_rollover_step {
            return Ok(());
        }
        let edit_head = |head: &mut Head| {
            // Rollover steps need the sealer, which encrypts new private keys.
            let mut key_change = None;
            if let Some(keys) = &mut head.dnssec
                && let Some(sealer) = &self.sealer
            {
                key_change = rollover::advance(&head.name, keys, sealer, now_s, &self.timing)
                    .map_err(|error| ApiError::internal("rolling the zone's keys", error))?;
            }
            if matches!(key_change, Some(Change::Delete)) {
                // The last step of unsigning the zone.
                head.dnssec = None;
            }
            let raises_serial = key_change.is_some() || was_restored(head);
            Ok(raises_serial)
        };
        self.change_head(zone, NameGuard::Skip, &edit_head).await?;
        Ok(())
    }
}
