//! Background maintenance of primary zones: catalog members, names that follow a VM, DNSSEC key rollovers,
//! and the serial after a restore. Every server runs it. Each step is a compare-and-swap, so only one server
//! applies it.
//!
//! A name that *follows* a VM or floating IP has its address records kept up to date. A zone's *head* is the
//! Chainfire entry with its settings, serial and DNSSEC keys.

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
    following: BTreeSet<String>,
    /// IDs of the zones whose maintenance failed in the last pass.
    failed: BTreeSet<String>,
}

impl MaintenanceState {
    /// Returns the IDs of the zones that need maintenance. Each catalog is mapped to the zones that may have
    /// to be added to it or removed from it.
    fn take_due_zones(&mut self, zones: Arc<PrimaryZones>, is_full: bool) -> BTreeMap<String, Vec<DnsName>> {
        let before = std::mem::replace(&mut self.zones, zones.clone());
        let mut due = BTreeMap::<String, Vec<DnsName>>::new();
        // The zones to check in full. For a catalog, this covers all its current and possible members.
        let mut full_check = std::mem::take(&mut self.failed);
        for (old, new) in zones.changes_since(&before) {
            let Some(zone) = new.or(old) else { continue };
            due.entry(zone.id.clone()).or_default();
            if new.is_some_and(|zone| zone.followers().next().is_some()) {
                self.following.insert(zone.id.clone());
            } else {
                self.following.remove(&zone.id);
            }
            // `distribution` has the options that decide which catalogs list the zone.
            let old_distribution = old.map(|zone| zone.options().distribution());
            let new_distribution = new.map(|zone| zone.options().distribution());
            if old_distribution != new_distribution {
                full_check.insert(zone.id.clone());
                for catalog in zones.catalogs(zone.head.project) {
                    due.entry(catalog.id.clone())
                        .or_default()
                        .push(zone.head.name.clone());
                }
            }
        }

        // A new cluster ID means that Chainfire was restored; a new hosts revision, that addresses changed.
        if is_full || before.cluster != zones.cluster {
            full_check.extend(zones.by_id.keys().cloned());
        } else if before.hosts_revision != zones.hosts_revision {
            full_check.extend(self.following.iter().cloned());
        }

        for zone in full_check.iter().filter_map(|id| zones.by_id.get(id)) {
            let candidates = due.entry(zone.id.clone()).or_default();
            if zone.is_catalog() {
                *candidates = current_and_possible_members(&zones, zone);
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
    let mut next_full = Instant::now();
    loop {
        let is_full = Instant::now() >= next_full;
        if is_full {
            next_full = Instant::now() + FULL_PASS_INTERVAL;
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = app.maintain(&mut state, is_full, &mut next_sweep) => {}
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            changed = changes.changed() => if changed.is_err() { return Ok(()) },
            _ = clock_changes.changed() => next_full = Instant::now(),
            () = tokio::time::sleep_until(next_full) => {}
            () = tokio::time::sleep(RETRY_DELAY), if !state.failed.is_empty() => {}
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
        // Neither kind of target is set. No entry has the empty key.
        return String::new();
    };
    let name = AddressName {
        project: project.clone(),
        kind: AddressKind::FloatingIp,
        name: floating_ip.clone(),
    };
    name.key()
}

/// Sets a name's addresses to those of the VM or floating IP whose published entry is `value`. Addresses in a
/// private network are meaningless outside the project, so only a private zone gets them.
pub(super) fn set_addresses(data: &mut NameData, zone: &PrimaryZone, follow: &Follow, value: Option<&[u8]>) {
    data.remove(Rtype::A);
    data.remove(Rtype::AAAA);
    if let Some(value) = value
        && let Some(host) = parse_followed_host(zone, follow, value)
    {
        data.sets.extend(host.records());
    }
}

fn parse_followed_host(zone: &PrimaryZone, follow: &Follow, value: &[u8]) -> Option<Host> {
    if let Ok(vm) = names::parse(followed_key(zone, follow).as_bytes(), value)
        && (vm.network == NO_PRIVATE_NETWORK || zone.is_private())
    {
        return Some(Host {
            addresses: vm.addresses,
            ttl_s: follow.ttl_s,
            network: vm.network,
        });
    }
    if follow.floating_ip.is_some()
        && let Ok(address) = published_address(value)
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
    async fn maintain(&self, state: &mut MaintenanceState, is_full: bool, next_sweep: &mut Instant) {
        if let Err(error) = self.record_missing_key_sources().await {
            tracing::warn!(
                error = error.message,
                "cannot record the sources of TSIG keys yet"
            );
        }
        let primaries = self.primaries.load_full();
        for (id, candidates) in state.take_due_zones(primaries.clone(), is_full) {
            let Some(zone) = primaries.by_id.get(&id) else {
                continue;
            };
            tokio::task::consume_budget().await;
            let results = [
                self.sync_catalog(zone, &candidates).await,
                self.follow_vms(zone).await,
                self.maintain_head(zone, primaries.cluster).await,
            ];
            for error in results.into_iter().filter_map(Result::err) {
                state.failed.insert(id.clone());
                tracing::warn!(
                    zone = zone.reference(),
                    error = error.message,
                    "cannot maintain the zone; will retry"
                );
            }
        }

        self.sweep_orphans_if_due(next_sweep).await;
    }

    /// Deletes stored records that no zone refers to, such as those of a failed commit.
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
    pub(super) async fn read_vm(
        &self,
        zone: &PrimaryZone,
        follow: &Follow,
    ) -> Result<Option<bytes::Bytes>, ApiError> {
        let entry = self.store.get(followed_key(zone, follow)).await;
        Ok(entry.map_err(store_error)?.map(|kv| kv.value))
    }

    /// Updates the names whose addresses differ from those of the VM or floating IP that they follow.
    async fn follow_vms(&self, zone: &Arc<PrimaryZone>) -> Result<(), ApiError> {
        let keys: Vec<String> = zone
            .followers()
            .map(|(_, follow)| followed_key(zone, follow))
            .collect();
        if keys.is_empty() {
            return Ok(());
        }
        let mut stale = Vec::new();
        for ((name, follow), value) in zone.followers().zip(self.local_values(keys).await?) {
            let mut desired = NameData::default();
            set_addresses(&mut desired, zone, follow, value.as_deref());
            if !desired.has_addresses_of(&zone.get(name)) {
                // Read the entry again from Chainfire, because this server may lag behind another one that
                // has already applied a newer address.
                stale.push((name, follow, self.read_vm(zone, follow).await?));
            }
        }
        if stale.is_empty() {
            return Ok(());
        }

        let update = |names: &mut Names| {
            for (name, follow, value) in &stale {
                if let Some(data) = names.get_mut(*name)
                    && data.follows.as_ref() == Some(*follow)
                {
                    set_addresses(data, zone, follow, value.as_deref());
                }
            }
            Ok(())
        };
        let names: BTreeSet<DnsName> = stale.iter().map(|(name, ..)| (*name).clone()).collect();
        let mut editor = Editor::system("VM addresses followed");
        editor.manages_follows = true;
        self.change_names(&editor, &ZoneRef::Primary(zone.clone()), &names, &update)
            .await
            .map(|_| ())
    }

    /// Applies due key rollover steps, and increases the serial if Chainfire has been restored from a backup.
    async fn maintain_head(&self, zone: &PrimaryZone, cluster: u64) -> Result<(), ApiError> {
        let now_s = self.clock.now_s();
        // A restore gives Chainfire a new cluster ID. Writing the head records it and increases the serial.
        let needs_serial = |head: &Head| head.cluster != cluster;
        let is_rolling = zone
            .head
            .dnssec
            .as_ref()
            .is_some_and(|keys| keys.keys().next(now_s, &self.timing).is_some());
        if !needs_serial(&zone.head) && !is_rolling {
            return Ok(());
        }
        let edit_head = |head: &mut Head| {
            let change = match (&mut head.dnssec, &self.sealer) {
                (Some(keys), Some(sealer)) => {
                    rollover::advance(&head.name, keys, sealer, now_s, &self.timing)
                }
                _ => Ok(None),
            };
            let change = change.map_err(|error| ApiError::internal("rolling the zone's keys", error))?;
            if matches!(change, Some(Change::Delete)) {
                head.dnssec = None;
            }
            let must_write = change.is_some() || needs_serial(head);
            Ok(must_write)
        };
        self.change_head(zone, NameGuard::Skip, &edit_head)
            .await
            .map(|_| ())
    }
}
