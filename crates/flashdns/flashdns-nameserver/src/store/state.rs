//! The DNS entries in Chainfire and the catalog built from them. No I/O: the caller watches Chainfire, passes
//! the entries in, and takes snapshots out.
//!
//! The *catalog* is the editable name tree of the cluster's built-in zones, not a catalog zone. The entries
//! have two [sources](Source), which are watched separately. A *listing* is a full read of both. The
//! *journal* serves incremental transfers: each of its *steps* holds the records that one revision changed.
//!
//! # Serials
//!
//! The SOA serial is a Chainfire revision, and all servers must compute the same one. At startup a server
//! replays the last hour of Chainfire's history: it builds a new state with `State::rebuild_at`, applies the
//! changes, and [swaps it in](State::replace). It then has the same serials and journal as a server that
//! never stopped.
//!
//! For anything older, the serial is the maximum of the entries' revisions and the serial marker at
//! `record::SERIAL_KEY`. A deletion leaves no entry, so a server that observes one writes the deletion's
//! revision into the marker (`State::pending_serial_marker`).
//!
//! # Out-of-order changes
//!
//! If one source is silent for a long time, one of its changes may arrive after a newer change of the other
//! source. The records are then correct, but the current serial has already been published without that
//! change. The server notes this (`State::take_out_of_order_flag`) and writes `record::SETTLE_KEY`, whose
//! revision becomes the next serial on all servers. Until then, and whenever the serial moves other than
//! through an in-order change, the journal is reset and secondaries get full transfers.

mod primaries;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use flashdns_core::{Catalog, DnsName, Host, RrSet, Rtype, Snapshot, journal::Journal, serial};
use hearth_seal::Sealer;
use hearth_service::tasks::chain;
use plasmavmc_dns::{
    addresses::{AddressName, published_address},
    names,
};

use crate::{
    config::Zones,
    metrics::Metrics,
    model::NameData,
    store::{
        cookies::{self, Secrets, SecretsError},
        dnssec::{self, DnssecError, StoredZone},
        entries::{Entries, Entry},
        inputs, key_source,
        keys::{self, KeyError, Keyring},
        parse_cache::{self, ParsedCatalog},
        persist::SavedState,
        primary::{self, PrimaryZones},
        record::{self, RecordError},
        secondary::{self, RefreshedZone, SecondaryError, SecondaryZones},
        zone_table::ZoneTable,
    },
    zones::ZoneError,
};

/// A key prefix in Chainfire that is watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// FlashDNS's own zones and records.
    Zones,
    /// Names of running VMs.
    Names,
}

impl Source {
    pub(crate) const ALL: [Self; 2] = [Self::Zones, Self::Names];

    pub(crate) const fn prefix(self) -> &'static str {
        match self {
            Self::Zones => record::PREFIX,
            Self::Names => names::PREFIX,
        }
    }

    pub(crate) fn of(key: &[u8]) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|source| key.starts_with(source.prefix().as_bytes()))
    }
}

/// A put or deletion in Chainfire.
#[derive(Clone, Debug)]
pub enum Change {
    Put(Entry),
    Delete { key: Bytes, mod_revision: i64 },
}

impl Change {
    pub fn revision(&self) -> i64 {
        match self {
            Self::Put(entry) => entry.mod_revision,
            Self::Delete { mod_revision, .. } => *mod_revision,
        }
    }
}

/// The name server's view of Chainfire. Owned by the state task.
#[derive(Debug)]
pub struct State {
    zones: Arc<Zones>,
    /// Key prefix of the names stored in the domain's own zone.
    domain_prefix: String,
    catalog: Catalog,
    primaries: PrimaryZones,
    primaries_changed: bool,
    /// The secondary zones, and the index that tells queries which zone serves a name.
    table: ZoneTable,
    /// The domain's own names that look as if they belonged to a project, such as `www.x.DOMAIN`. They are
    /// *common*: the guests of all projects can resolve them.
    common_names: BTreeSet<DnsName>,
    entries: Entries,
    /// Chainfire's cluster ID; 0 until it is known.
    cluster_id: u64,
    /// The serial as a revision. It never decreases while the cluster ID stays the same.
    serial_revision: i64,
    /// The serial that another server would compute from a listing taken now. After a deletion it is below
    /// `serial_revision` until the serial marker is written.
    listing_serial: i64,
    /// The revision up to which all changes are applied; 0 until Chainfire has been listed.
    revision: i64,
    /// Whether the state was restored from disk.
    restored: bool,
    metrics: Metrics,
    /// Decrypts the stored secrets: TSIG keys, DNSSEC keys and cookie secrets.
    sealer: Option<Arc<Sealer>>,
    keys: Keyring,
    keys_changed: bool,
    /// New DNS cookie secrets that have not been published yet.
    secrets: Option<Secrets>,
    secondaries: secondary::Settings,
    journal: Arc<Mutex<Journal>>,
    /// Set when the serial moved in a way that a journal step cannot describe, so the journal must be reset.
    needs_journal_reset: bool,
    saw_out_of_order_change: bool,
    signatures: dnssec::Cache,
    /// Zones that should be signed but whose key set is unusable.
    unsignable: BTreeSet<DnsName>,
    /// While history is being replayed, the unreadable entries and their errors. They are reported only
    /// afterwards, because a later change may fix them.
    deferred_errors: Option<BTreeMap<Bytes, String>>,
}

/// A name with its records.
#[derive(Debug)]
pub struct ListedName {
    pub name: DnsName,
    pub data: NameData,
    /// Whether the records belong to a running VM rather than being stored in the zone.
    pub is_vm: bool,
}

/// One page of a zone's names.
#[derive(Debug)]
pub struct NamePage {
    pub names: Vec<ListedName>,
    /// Whether more names follow this page.
    pub has_more: bool,
    /// Number of names stored in the whole zone.
    pub stored_names: usize,
    /// Total size of those names' keys and values.
    pub stored_bytes: usize,
}

/// Why an entry is skipped.
#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Name(#[from] names::NameError),
    #[error("the value is not a published external address")]
    Address(#[source] serde_json::Error),
    #[error("the name does not fit below the domain")]
    NameTooLong(#[from] flashdns_core::name::NameError),
    #[error("the name does not belong to the zone in its key")]
    Zone,
    #[error("the cookie secrets cannot be used")]
    Secrets(#[from] SecretsError),
    #[error("the TSIG key cannot be used")]
    Key(#[from] KeyError),
    #[error("cannot sign the zone; queries with DO set get SERVFAIL")]
    Dnssec(#[from] DnssecError),
    #[error("the secondary zone is ignored")]
    Secondary(#[from] SecondaryError),
    #[error("the primary zone is not served")]
    Primary(#[from] primary::PrimaryError),
    #[error("the serial marker is not a revision")]
    SerialMarker,
    #[error("unknown key prefix")]
    Prefix,
}

impl State {
    pub fn new(zones: Arc<Zones>, metrics: Metrics, sealer: Option<Arc<Sealer>>) -> Result<Self, ZoneError> {
        let mut catalog = Catalog::new();
        zones.add_to(&mut catalog)?;
        let signatures = dnssec::Cache::new(metrics.clone());
        Ok(Self::with_catalog(catalog, zones, metrics, sealer, signatures))
    }

    fn with_catalog(
        catalog: Catalog,
        zones: Arc<Zones>,
        metrics: Metrics,
        sealer: Option<Arc<Sealer>>,
        signatures: dnssec::Cache,
    ) -> Self {
        Self {
            signatures,
            unsignable: BTreeSet::new(),
            deferred_errors: None,
            domain_prefix: record::zone_prefix(&zones.domain),
            table: ZoneTable::new(zones.clone()),
            zones,
            catalog,
            primaries: PrimaryZones::default(),
            primaries_changed: true,
            common_names: BTreeSet::new(),
            entries: Entries::default(),
            cluster_id: 0,
            serial_revision: 0,
            listing_serial: 0,
            revision: 0,
            restored: false,
            metrics,
            sealer,
            keys: Keyring::new(),
            keys_changed: false,
            secrets: None,
            secondaries: secondary::Settings::default(),
            journal: Arc::default(),
            needs_journal_reset: false,
            saw_out_of_order_change: false,
        }
    }

    /// Returns the journal of recent changes, which is shared with the code that serves transfers.
    pub fn journal(&self) -> Arc<Mutex<Journal>> {
        self.journal.clone()
    }

    /// Returns the TSIG keys if they have changed since the last call.
    pub(crate) fn take_keys(&mut self) -> Option<Keyring> {
        if !std::mem::take(&mut self.keys_changed) {
            return None;
        }
        // The credential that a key was created with limits the key, and is stored in a separate entry.
        let stored_value = |key: &str| self.entries.get(key.as_bytes()).map(|entry| entry.value);
        Some(key_source::attach(&self.keys, stored_value))
    }

    /// Returns the DNS cookie secrets if they have changed since the last call.
    pub(crate) fn take_secrets(&mut self) -> Option<Secrets> {
        self.secrets.take()
    }

    /// Makes the next snapshot serve the current primary and secondary zones. Returns the secondary zones.
    pub(crate) fn resolve_zones(&mut self) -> &SecondaryZones {
        self.table.update(&self.primaries, &self.secondaries);
        &self.table.secondaries
    }

    /// Serves the newly transferred records of a secondary zone.
    pub(crate) fn install(&mut self, refreshed: RefreshedZone) {
        self.table.install(refreshed);
    }

    /// Returns whether a change has arrived out of order since the last call.
    pub(crate) fn take_out_of_order_flag(&mut self) -> bool {
        std::mem::take(&mut self.saw_out_of_order_change)
    }

    /// Restores the state that was saved before a restart. `parsed` is a catalog from a disk cache. It
    /// already contains the built-in zones' stored records, so those entries need not be parsed again.
    pub fn restore(&mut self, saved: SavedState, parsed: Option<Catalog>) {
        self.cluster_id = saved.cluster;
        if let Some(parsed) = parsed {
            self.catalog = parsed;
            self.raise_serial(saved.serial_revision);
            for entry in saved.entries.without_prefix(record::ZONES_PREFIX.as_bytes()) {
                self.apply_put(&entry);
            }
            // `common_names` is not part of the cache.
            for entry in saved.entries.with_prefix(self.domain_prefix.clone().as_bytes()) {
                let exists = true;
                self.track_common_name(&entry.key, exists);
            }
        } else {
            for entry in saved.entries.iter() {
                self.apply_put(&entry);
            }
        }
        self.entries = saved.entries;
        self.load_primaries();
        self.serial_revision = self.serial_revision.max(saved.serial_revision);
        self.restored = true;
    }

    /// Returns the part of the state that is saved to disk.
    pub(crate) fn to_saved(&self) -> SavedState {
        SavedState {
            cluster: self.cluster_id,
            serial_revision: self.serial_revision,
            entries: self.entries.clone(),
        }
    }

    /// Returns the contents for the parse cache, or `None` if the state is too small to need one.
    pub(crate) fn to_parse_cache(&self) -> Option<ParsedCatalog> {
        parse_cache::is_worthwhile(&self.entries).then(|| ParsedCatalog {
            zones: self.zones.clone(),
            catalog: self.catalog.clone(),
        })
    }

    /// Returns whether the state has been loaded, either from disk or from Chainfire.
    pub(crate) fn is_loaded(&self) -> bool {
        self.restored || self.revision > 0
    }

    /// Returns the revision up to which all changes are applied.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let revision = u64::try_from(self.serial_revision).unwrap_or(0);
        let snapshot = self.catalog.snapshot(serial::from_revision(revision));
        snapshot.with_own_tree_zones(Arc::new(self.table.served.clone()))
    }

    /// Returns the revision to write into the serial marker, if a server that lists now would compute a lower
    /// serial than this one.
    pub(crate) fn pending_serial_marker(&self) -> Option<i64> {
        (self.serial_revision > self.listing_serial).then_some(self.serial_revision)
    }

    /// Returns the record sets that each name would serve if the given sets were stored at it.
    pub(crate) fn preview_answers(
        &self,
        stored: Vec<(DnsName, Vec<RrSet>)>,
    ) -> BTreeMap<DnsName, Vec<RrSet>> {
        let mut answers = BTreeMap::new();
        for (name, sets) in stored {
            let served = self.catalog.served_with(&name, sets);
            answers.insert(name, served);
        }
        answers
    }

    /// Lists a zone's names after `after`, sorted by their presentation format. A project's zone also
    /// includes the names of its running VMs.
    pub fn list(&self, zone: &DnsName, after: Option<&str>, limit: usize) -> NamePage {
        let prefix = record::zone_prefix(zone);
        let is_after_cursor = |name: &DnsName| after.is_none_or(|after| *name.to_string() > *after);
        // Read one name more than the limit, to learn whether another page follows.
        let mut names = Vec::new();
        for entry in self.entries.with_prefix(prefix.as_bytes()) {
            if let Ok(name) = self.record_name(&entry.key)
                && is_after_cursor(&name)
            {
                names.push(ListedName {
                    name,
                    data: record::parse_value(&entry.value).unwrap_or_default(),
                    is_vm: false,
                });
            }
            if names.len() > limit {
                break;
            }
        }
        if let Some(project) = self.zones.project_of_zone(zone) {
            names.extend(self.running_vms(&project));
            names.retain(|listed| is_after_cursor(&listed.name));
            names.sort_by_cached_key(|listed| (listed.name.to_string(), listed.is_vm));
        }

        // A name that has both stored records and a running VM is listed twice. Do not split the pair across
        // pages.
        let mut end = limit.min(names.len());
        while end > 0 && end < names.len() && names[end - 1].name == names[end].name {
            end += 1;
        }
        let has_more = names.len() > end;
        names.truncate(end);

        let (stored_names, stored_bytes) = self.count_and_size(&prefix);
        NamePage {
            names,
            has_more,
            stored_names,
            stored_bytes,
        }
    }

    /// Returns the number of entries under `prefix`, and the total size of their keys and values.
    fn count_and_size(&self, prefix: &str) -> (usize, usize) {
        let mut count = 0;
        let mut bytes = 0;
        for entry in self.entries.with_prefix(prefix.as_bytes()) {
            count += 1;
            bytes += entry.key.len() + entry.value.len();
        }
        (count, bytes)
    }

    fn running_vms(&self, project: &hearth_types::Name) -> Vec<ListedName> {
        let prefix = format!("{}{project}/", names::PREFIX);
        let mut vms = Vec::new();
        for entry in self.entries.with_prefix(prefix.as_bytes()) {
            if let Ok(EntryContent::Host(name, hosts)) = self.parse_entry(&entry.key, &entry.value) {
                vms.push(ListedName {
                    data: hosts.first().map(Host::records).unwrap_or_default().into(),
                    name,
                    is_vm: true,
                });
            }
        }
        vms
    }

    /// Builds a separate state from Chainfire's contents at `revision`. The caller applies the later changes
    /// to it and then passes it to [`Self::replace`]. Both states share the memory of unchanged names.
    pub(crate) fn rebuild_at(&self, cluster_id: u64, revision: i64, entries: Entries) -> Self {
        let is_same_cluster = self.cluster_id == cluster_id;
        // The ID changes when Chainfire is restored from a backup or set up again.
        let has_cluster_changed = self.cluster_id != 0 && !is_same_cluster;
        if has_cluster_changed {
            tracing::warn!("Chainfire's cluster ID changed; serials restart from its revisions");
        }
        let mut next = Self {
            cluster_id,
            revision,
            keys_changed: true,
            deferred_errors: Some(BTreeMap::new()),
            primaries: self.primaries.clone(),
            common_names: self.common_names.clone(),
            ..Self::with_catalog(
                self.catalog.clone(),
                self.zones.clone(),
                self.metrics.clone(),
                self.sealer.clone(),
                self.signatures.clone(),
            )
        };
        next.catalog.track_changes(false);
        let has_same_entries = next.apply_diff(&self.entries, &entries);
        next.entries = entries;
        next.primaries.hosts_revision = revision;
        next.load_primaries();

        // The new state must not fall below a serial that this server published up to `revision`, even if the
        // listing no longer accounts for that serial.
        let published_serial = self.serial_revision;
        let was_published_by_then = published_serial <= revision;
        let has_serial_risen = next.serial_revision > published_serial;
        if is_same_cluster && was_published_by_then && !has_serial_risen {
            // If the entries differ, something may have been deleted while no server was watching. Neither an
            // entry nor the marker records when, so use the revision of the listing.
            next.serial_revision = if has_same_entries {
                published_serial
            } else {
                revision
            };
        } else if has_cluster_changed && published_serial < revision {
            // The entries of a restored backup have old revisions, but secondaries only follow a serial that
            // rises.
            next.serial_revision = revision;
        }

        next.catalog.track_changes(true);
        next.needs_journal_reset = false;
        lock(&next.journal).restart(Some(next.serial_revision));
        next
    }

    /// Loads the `new` entries into a state whose catalog still reflects the `old` entries. Returns whether
    /// both sets of entries are equal, ignoring the serial marker.
    fn apply_diff(&mut self, old: &Entries, new: &Entries) -> bool {
        let mut old_entries = old.iter().peekable();
        let mut has_difference = false;
        // Merge the two sorted sequences. An old entry that sorts before the next new one has been deleted.
        for entry in new.iter() {
            while let Some(deleted) = old_entries.next_if(|old| old.key < entry.key) {
                has_difference |= !is_serial_marker(&deleted.key);
                self.unload_entry(&deleted.key);
            }
            let old_entry = old_entries.next_if(|old| old.key == entry.key);
            let is_unchanged = old_entry.is_some_and(|old| old == entry);
            if !is_unchanged && !is_serial_marker(&entry.key) {
                has_difference = true;
            }
            // The cloned catalog already has an unchanged name. Everything else must be loaded again.
            if is_unchanged && is_name_key(&entry.key) {
                self.raise_serial(entry.mod_revision);
            } else {
                self.apply_put(&entry);
            }
        }
        for deleted in old_entries {
            has_difference |= !is_serial_marker(&deleted.key);
            self.unload_entry(&deleted.key);
        }
        !has_difference
    }

    /// Replaces this state with one that has caught up, and reports that state's deferred errors. The zone
    /// table is retained, because transferred records are not in Chainfire.
    pub fn replace(&mut self, mut next: Self) {
        for (key, error) in next.deferred_errors.take().unwrap_or_default() {
            // An entry that the old state also has was reported when that state loaded it.
            if next.entries.get(&key) != self.entries.get(&key) {
                next.report_bad_entry(&key, &error);
            }
        }
        next.update_unsignable_metric();
        next.inherit_signatures(self);
        std::mem::swap(&mut next.table, &mut self.table);
        // Other tasks hold clones of the journal's `Arc`, so replace only its contents.
        let journal = std::mem::take(&mut *lock(&next.journal));
        *lock(&self.journal) = journal;
        next.journal = self.journal.clone();
        *self = next;
    }

    /// Records the changes of one revision in the journal, for incremental transfers. `previous_serial` is
    /// the value of `serial_revision` before those changes.
    fn finish_journal_step(&mut self, previous_serial: i64) {
        let step = self.catalog.take_changes(self.serial_revision);
        let needs_reset = std::mem::take(&mut self.needs_journal_reset);
        let mut journal = lock(&self.journal);
        if self.serial_revision <= previous_serial {
            if !step.is_empty() {
                // The records changed but the serial did not, so the change arrived out of order. Stop the
                // journal until the next serial.
                journal.restart(None);
                self.saw_out_of_order_change = true;
            }
        } else if needs_reset || !journal.is_running() {
            // Start an empty journal at the new serial. It stays stopped until the state is loaded.
            let start = self.is_loaded().then_some(self.serial_revision);
            journal.restart(start);
        } else {
            journal.push(step);
        }
    }

    /// Applies changes in order, and marks the state as current up to `revision`.
    pub fn apply_changes(&mut self, revision: i64, changes: Vec<Change>) {
        let mut previous_serial = self.serial_revision;
        let mut step_revision = None;
        for change in changes {
            // All changes of one revision form one journal step.
            let change_revision = change.revision();
            if step_revision.is_some_and(|step_revision| step_revision != change_revision) {
                self.finish_journal_step(previous_serial);
                previous_serial = self.serial_revision;
            }
            step_revision = Some(change_revision);
            self.apply_change(change);
        }
        if step_revision.is_some() {
            self.finish_journal_step(previous_serial);
        }
        self.revision = self.revision.max(revision);
    }

    fn apply_change(&mut self, change: Change) {
        let (Change::Put(Entry { key, .. }) | Change::Delete { key, .. }) = &change;
        // Names in primary zones may follow the addresses of a VM or floating IP.
        if Source::of(key) == Some(Source::Names) {
            self.primaries.hosts_revision = change.revision();
            self.primaries_changed = true;
        }
        match change {
            Change::Put(entry) => {
                self.apply_put(&entry);
                self.entries.insert(entry.clone());
                let is_in_order = true;
                self.load_primary(&entry, is_in_order);
            }
            Change::Delete { key, mod_revision } => {
                self.entries.replace(&key, None);
                if let Some(errors) = &mut self.deferred_errors {
                    errors.remove(&key);
                }
                self.unload_entry(&key);
                // A listing does not show a deletion, so `listing_serial` stays behind.
                if !is_serial_marker(&key) {
                    self.serial_revision = self.serial_revision.max(mod_revision);
                }
            }
        }
    }

    /// Applies an entry according to its key, and raises the serial.
    fn apply_put(&mut self, entry: &Entry) {
        let outcome = if is_serial_marker(&entry.key) {
            self.load_serial_marker(&entry.value)
        } else {
            self.raise_serial(entry.mod_revision);
            self.load_entry(entry)
        };
        self.record_outcome(&entry.key, outcome);
    }

    /// Raises the serial to the marker's value. The marker's own revision does not count.
    fn load_serial_marker(&mut self, value: &[u8]) -> Result<(), EntryError> {
        let marker = parse_serial_marker(value)?;
        self.needs_journal_reset |= marker > self.serial_revision;
        self.raise_serial(marker);
        Ok(())
    }

    fn load_entry(&mut self, entry: &Entry) -> Result<(), EntryError> {
        let Entry { key, value, .. } = entry;
        if *key == *record::SETTLE_KEY.as_bytes() || *key == *record::CONFIGURED_ZONES_KEY.as_bytes() {
            // These keys are written only to raise the serial. No journal step describes such a rise.
            self.needs_journal_reset = true;
        } else if *key == *inputs::KEY.as_bytes() {
            // This key holds the signing time and the ALIAS addresses for transfers. Before the key first
            // appears, secondaries may have received other signatures from an earlier release, which an
            // incremental transfer would not replace.
            let is_new_key = self.entries.get(key).is_none();
            self.needs_journal_reset |= is_new_key;
            self.catalog.set_inputs(inputs::parse(value));
        } else if *key == *cookies::KEY.as_bytes() {
            self.secrets = Some(Secrets::parse(self.sealer.as_deref(), value)?);
        } else if key.starts_with(keys::PREFIX.as_bytes()) {
            self.load_tsig_key(key, value)?;
        } else if key.starts_with(key_source::PREFIX.as_bytes()) {
            // `take_keys` reads the entry when it publishes the keys.
            self.keys_changed = true;
        } else if key.starts_with(dnssec::PREFIX.as_bytes()) {
            self.load_dnssec_keys(key, value)?;
        } else if secondary::is_key(key) {
            self.secondaries.set(key, Some((value, entry.mod_revision)))?;
        } else if primary::is_key(key) {
            // `load_primary` loads the zone once all of its records are among the entries.
        } else {
            self.load_records(key, value)?;
        }
        Ok(())
    }

    /// Reports an unreadable entry. During a replay, only remembers the key's latest error.
    fn record_outcome(&mut self, key: &Bytes, outcome: Result<(), EntryError>) {
        let error = outcome.err().map(|error| chain(&error).to_string());
        if let Some(deferred) = &mut self.deferred_errors {
            match error {
                Some(error) => deferred.insert(key.clone(), error),
                None => deferred.remove(key),
            };
        } else if let Some(error) = error {
            self.report_bad_entry(key, &error);
        }
    }

    /// Replaces the stored records of a name.
    fn set_stored_records(&mut self, key: &[u8], name: &DnsName, sets: Vec<RrSet>) {
        if self.zones.has_apex(name) {
            // Journal steps do not contain the SOA, and a new SOA may change the serial.
            let soa = |sets: &[RrSet]| sets.iter().find(|set| set.rtype() == Rtype::SOA).cloned();
            self.needs_journal_reset |= soa(&self.catalog.stored(name)) != soa(&sets);
        }
        self.track_common_name(key, !sets.is_empty());
        self.catalog.set_records(name, sets);
    }

    /// Updates `common_names` and the catalog after the name in `key` was stored (`exists`) or deleted.
    /// Does nothing unless the name is stored in the domain's zone and looks as if it belonged to a project.
    fn track_common_name(&mut self, key: &[u8], exists: bool) {
        let domain = &self.zones.domain;
        if !key.starts_with(self.domain_prefix.as_bytes()) {
            return;
        }
        let Ok((_, name)) = record::parse_key(key) else {
            return;
        };
        let looks_like_project_name = self.zones.zone_of(&name).is_some_and(|zone| zone != *domain);
        if !looks_like_project_name {
            return;
        }
        let is_changed = if exists {
            self.common_names.insert(name.clone())
        } else {
            self.common_names.remove(&name)
        };
        if is_changed {
            self.catalog.set_common(&name, domain, exists);
        }
    }

    /// Returns the current value of each key.
    pub fn values(&self, keys: &[String]) -> Vec<Option<Bytes>> {
        let value = |key: &String| self.entries.get(key.as_bytes()).map(|entry| entry.value);
        keys.iter().map(value).collect()
    }

    /// Raises the serial to at least a revision that any server would also derive from a listing.
    fn raise_serial(&mut self, revision: i64) {
        self.listing_serial = self.listing_serial.max(revision);
        self.serial_revision = self.serial_revision.max(revision);
    }

    fn report_bad_entry(&self, key: &[u8], reason: &str) {
        self.metrics.bad_entries.inc();
        let key = String::from_utf8_lossy(key);
        tracing::error!(%key, error = reason, "skipping an unreadable entry in Chainfire");
    }

    fn load_tsig_key(&mut self, key: &[u8], value: &[u8]) -> Result<(), EntryError> {
        let name = keys::parse_key(key)?;
        self.keys_changed = true;
        match keys::parse(self.sealer.as_deref(), &name, value) {
            Ok(tsig_key) => {
                self.keys.insert(name, tsig_key);
                Ok(())
            }
            Err(error) => {
                self.keys.remove(&name);
                Err(error.into())
            }
        }
    }

    fn load_dnssec_keys(&mut self, key: &[u8], value: &[u8]) -> Result<(), EntryError> {
        // Only built-in zones have entries of this kind. A primary zone's keys are in the zone's own entry.
        let zone = dnssec::parse_key(key).filter(|zone| self.zones.has_apex(zone));
        let zone = zone.ok_or(DnssecError::Zone)?;
        let signing = StoredZone::parse(value)
            .and_then(|stored| stored.signing_config(&zone, self.sealer.as_deref(), &self.signatures));
        let result = match signing {
            Ok(signing) => {
                self.catalog.set_signing(&zone, Some(signing));
                self.unsignable.remove(&zone);
                Ok(())
            }
            Err(error) => {
                let broken = flashdns_core::dnssec::Zone::broken(zone.clone());
                self.catalog.set_signing(&zone, Some(broken));
                self.unsignable.insert(zone);
                Err(error.into())
            }
        };
        // Journal steps do not contain signatures, so secondaries need a full transfer after the keys change.
        self.needs_journal_reset = true;
        self.update_unsignable_metric();
        result
    }

    fn update_unsignable_metric(&self) {
        let count = self.primaries.total.unsignable;
        let count = i64::try_from(count + self.unsignable.len()).unwrap_or(i64::MAX);
        self.metrics.unsignable.set(count);
    }

    /// Loads an entry's records into the catalog. An unreadable entry is treated as absent, so that all
    /// servers agree.
    fn load_records(&mut self, key: &Bytes, value: &Bytes) -> Result<(), EntryError> {
        let content = self.parse_entry(key, value);
        match content {
            Ok(EntryContent::Records(name, sets)) => self.set_stored_records(key, &name, sets),
            Ok(EntryContent::Host(name, hosts)) => self.catalog.set_hosts(&name, hosts),
            Err(error) => {
                self.unload_entry(key);
                return Err(error);
            }
        }
        Ok(())
    }

    fn parse_entry(&self, key: &[u8], value: &[u8]) -> Result<EntryContent, EntryError> {
        match Source::of(key).ok_or(EntryError::Prefix)? {
            Source::Zones => {
                let name = self.record_name(key)?;
                Ok(EntryContent::Records(name, record::parse_value(value)?.sets))
            }
            Source::Names => self.parse_host_entry(key, value),
        }
    }

    /// Parses the published addresses of a floating IP, a load balancer or a VM. A VM has one [`Host`] per NIC.
    fn parse_host_entry(&self, key: &[u8], value: &[u8]) -> Result<EntryContent, EntryError> {
        if let Some(name) = AddressName::from_key(key) {
            let host = Host {
                addresses: vec![published_address(value).map_err(EntryError::Address)?],
                ttl_s: names::DEFAULT_TTL_S,
                // Network 0 is the shared network, not a private one.
                network: 0,
            };
            return Ok(EntryContent::Host(self.address_name(&name)?, vec![host]));
        }
        let published = names::parse(key, value)?;
        let name = self.host_name(&published.project, &published.name)?;
        let host = Host {
            addresses: published.addresses,
            ttl_s: published.ttl_s,
            network: published.network,
        };
        let other_nics = names::secondary_nics(value).into_iter().map(|nic| Host {
            addresses: nic.addresses,
            ttl_s: published.ttl_s,
            network: nic.network,
        });
        Ok(EntryContent::Host(
            name,
            std::iter::once(host).chain(other_nics).collect(),
        ))
    }

    /// Removes the effect of the entry with this key.
    fn unload_entry(&mut self, key: &[u8]) {
        if key == inputs::KEY.as_bytes() {
            self.catalog.set_inputs(Default::default());
            return;
        }
        if let Ok(name) = keys::parse_key(key) {
            self.keys_changed |= self.keys.remove(&name).is_some();
            return;
        }
        if key.starts_with(key_source::PREFIX.as_bytes()) {
            self.keys_changed = true;
            return;
        }
        if let Some(id) = primary::parse_head_key(key) {
            self.remove_primary(id);
            return;
        }
        if secondary::is_key(key) {
            // An invalid key was already reported when it was put.
            let _ = self.secondaries.set(key, None);
            return;
        }
        if let Some(zone) = dnssec::parse_key(key) {
            if self.zones.has_apex(&zone) {
                self.catalog.set_signing(&zone, None);
                self.needs_journal_reset = true;
                self.unsignable.remove(&zone);
                self.update_unsignable_metric();
            }
            return;
        }
        match Source::of(key) {
            Some(Source::Zones) => {
                if let Ok(name) = self.record_name(key) {
                    self.set_stored_records(key, &name, Vec::new());
                }
            }
            Some(Source::Names) => {
                // The key is that of a floating IP or load balancer, or that of a VM.
                if let Some(address) = AddressName::from_key(key)
                    && let Ok(name) = self.address_name(&address)
                {
                    self.catalog.set_host(&name, None);
                }
                if let Ok((project, vm)) = names::parse_key(key)
                    && let Ok(name) = self.host_name(&project, &vm)
                {
                    self.catalog.set_host(&name, None);
                }
            }
            None => {}
        }
    }

    /// Returns the DNS name in a record's key, after checking that the key's zone may hold that name.
    fn record_name(&self, key: &[u8]) -> Result<DnsName, EntryError> {
        let (zone, name) = record::parse_key(key)?;
        let is_default_zone = self.zones.zone_of(&name).as_ref() == Some(&zone);
        if !is_default_zone && !self.zones.candidate_zones(&name).contains(&zone) {
            return Err(EntryError::Zone);
        }
        Ok(name)
    }

    /// The DNS name of a floating IP or load balancer.
    fn address_name(&self, name: &AddressName) -> Result<DnsName, EntryError> {
        let parent = self.zones.project_zone(&name.project)?.child(name.kind.label())?;
        Ok(parent.child(name.name.as_str())?)
    }

    fn host_name(
        &self,
        project: &hearth_types::Name,
        name: &hearth_types::Name,
    ) -> Result<DnsName, EntryError> {
        Ok(self.zones.project_zone(project)?.child(name.as_str())?)
    }
}

fn is_serial_marker(key: &[u8]) -> bool {
    key == record::SERIAL_KEY.as_bytes()
}

/// Returns whether the key holds a name's records or addresses. Such an entry affects only the catalog.
fn is_name_key(key: &[u8]) -> bool {
    key.starts_with(record::ZONES_PREFIX.as_bytes()) || Source::of(key) == Some(Source::Names)
}

fn lock(journal: &Mutex<Journal>) -> MutexGuard<'_, Journal> {
    journal.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The parsed value of a name's entry.
enum EntryContent {
    Records(DnsName, Vec<RrSet>),
    Host(DnsName, Vec<Host>),
}

fn parse_serial_marker(value: &[u8]) -> Result<i64, EntryError> {
    std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or(EntryError::SerialMarker)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cluster ID of a new state. The tests pass it when the ID does not matter.
    const NO_CLUSTER: u64 = 0;
    const CLUSTER: u64 = 7;
    const OTHER_CLUSTER: u64 = 8;

    /// Returns an empty state with the domain `h.i` and a reverse zone for 10.77.0.0/16.
    fn state() -> State {
        let zones = Zones {
            domain: "h.i".parse().unwrap(),
            reverse: vec!["77.10.in-addr.arpa".parse().unwrap()],
            servers: vec!["127.0.0.1".parse().unwrap()],
            catalog: None,
            includes_primaries: false,
        };
        State::new(Arc::new(zones), Metrics::default(), None).unwrap()
    }

    /// Loads `entries` as Chainfire's contents at `revision`, with no later changes.
    fn load_listing(state: &mut State, revision: i64, entries: Vec<Entry>) {
        let next = state.rebuild_at(state.cluster_id, revision, Entries::from_iter(entries));
        state.replace(next);
    }

    /// Returns the entry of a running VM in the project `p`. Its DNS name is `NAME.p.h.i`.
    fn vm(name: &str, address: &str, mod_revision: i64) -> Entry {
        let published = names::PublishedName {
            project: "p".parse().unwrap(),
            name: name.parse().unwrap(),
            vm: "0190d0c0-0000-7000-8000-000000000001".parse().unwrap(),
            addresses: vec![address.parse().unwrap()],
            ttl_s: 30,
            network: 0,
        };
        Entry {
            key: published.key().into(),
            value: published.value().unwrap().into(),
            mod_revision,
        }
    }

    fn delete_vm(name: &str, mod_revision: i64) -> Change {
        Change::Delete {
            key: format!("{}p/{name}", names::PREFIX).into(),
            mod_revision,
        }
    }

    fn served(state: &State, name: &str) -> Vec<Rtype> {
        state
            .catalog
            .served(&name.parse().unwrap())
            .iter()
            .map(RrSet::rtype)
            .collect()
    }

    #[test]
    fn vms_appear_and_vanish_with_their_reverse_names() {
        let mut state = state();
        assert!(!state.is_loaded());
        load_listing(&mut state, 10, vec![vm("web", "10.77.0.5", 8)]);
        assert!(state.is_loaded());
        assert_eq!(served(&state, "web.p.h.i"), [Rtype::A]);
        assert_eq!(served(&state, "5.0.77.10.in-addr.arpa"), [Rtype::PTR]);
        assert_eq!(state.snapshot().serial(), 8);
        state.apply_changes(12, vec![delete_vm("web", 12)]);
        assert!(served(&state, "web.p.h.i").is_empty());
        assert!(served(&state, "5.0.77.10.in-addr.arpa").is_empty());
        assert_eq!(state.snapshot().serial(), 12);
    }

    #[test]
    fn relisting_keeps_the_latest_records_of_configured_secondary_zones() {
        let zone: DnsName = "office.example".parse().unwrap();
        let config_entry = |mod_revision| Entry {
            key: secondary::key(&zone).into(),
            value: r#"{"version":1,"primaries":[],"key":null}"#.into(),
            mod_revision,
        };
        let transfer = |state: &mut State, serial| {
            let delta = flashdns_core::incoming::ZoneDelta {
                soa: state.zones.settings(&zone).unwrap().soa(serial).unwrap(),
                names: flashdns_core::NameRows::default(),
                is_full_transfer: true,
            };
            let current = state.resolve_zones().get(&zone).unwrap().clone();
            state.install(RefreshedZone {
                refresh: current.refresh.clone(),
                records: Arc::new(current.records.apply(&delta)),
                members: None,
            });
        };
        // The zone is configured at revision 5 and transferred with serial 1. Then Chainfire is listed again,
        // and shows the configuration with one of these revisions, or not at all.
        let unchanged = Some(5);
        let changed = Some(15);
        let deleted = None;
        // `transferred_serial` is the serial of a transfer that finishes while the new state catches up.
        let no_transfer = None;
        let not_served = None;
        for (config_revision, transferred_serial, expected_serial) in [
            (unchanged, no_transfer, Some(1)),
            (unchanged, Some(2), Some(2)),
            (changed, no_transfer, Some(1)),
            (changed, Some(2), Some(2)),
            (deleted, no_transfer, not_served),
        ] {
            let mut state = state();
            load_listing(&mut state, 10, vec![config_entry(5)]);
            transfer(&mut state, 1);
            let listing = config_revision.map(config_entry).into_iter().collect();
            let next = state.rebuild_at(NO_CLUSTER, 20, listing);
            if let Some(serial) = transferred_serial {
                transfer(&mut state, serial);
            }
            state.replace(next);
            assert_eq!(
                state
                    .resolve_zones()
                    .get(&zone)
                    .and_then(|zone| zone.records.serial()),
                expected_serial,
                "{config_revision:?} {transferred_serial:?}"
            );
        }
    }

    #[test]
    fn a_fresh_server_computes_the_same_serial() {
        let mut old = state();
        load_listing(
            &mut old,
            10,
            vec![vm("a", "10.77.0.1", 5), vm("b", "10.77.0.2", 9)],
        );
        assert_eq!(old.pending_serial_marker(), None);
        // The deletion raises the serial to 11, which no entry shows until the marker is written.
        old.apply_changes(11, vec![delete_vm("b", 11)]);
        assert_eq!(old.pending_serial_marker(), Some(11));
        let marker = |mod_revision| Entry {
            key: record::SERIAL_KEY.into(),
            value: "11".into(),
            mod_revision,
        };
        old.apply_changes(12, vec![Change::Put(marker(12))]);
        assert_eq!(old.pending_serial_marker(), None);

        let mut fresh = state();
        load_listing(&mut fresh, 15, vec![vm("a", "10.77.0.1", 5), marker(12)]);
        assert_eq!(old.snapshot().serial(), 11);
        assert_eq!(fresh.snapshot().serial(), 11);
        assert_eq!(fresh.pending_serial_marker(), None);
    }

    #[test]
    fn an_unobserved_deletion_raises_the_serial() {
        let mut state = state();
        load_listing(
            &mut state,
            10,
            vec![vm("a", "10.77.0.1", 5), vm("b", "10.77.0.2", 9)],
        );
        load_listing(&mut state, 20, vec![vm("a", "10.77.0.1", 5)]);
        assert_eq!(state.snapshot().serial(), 20);
        assert_eq!(state.pending_serial_marker(), Some(20));
    }

    #[test]
    fn parse_cache_is_valid_only_for_the_entries_it_was_built_from() {
        let stored = |zone: &str, name: String| Entry {
            key: record::key(&zone.parse().unwrap(), &name.parse().unwrap()).into(),
            value: r#"{"version":1,"sets":[{"type":16,"ttl_s":9,"data":["0178"]}]}"#.into(),
            mod_revision: 6,
        };
        // Fill a state with enough names to get a parse cache, and restore a second state from that cache.
        let mut entries: Vec<Entry> = (0..10_000)
            .map(|n| stored("p.h.i", format!("n{n}.p.h.i")))
            .collect();
        entries.extend([
            stored("h.i", "h.i".into()),
            vm("n1", "10.77.0.1", 5),
            vm("b", "10.77.0.2", 5),
        ]);
        entries.sort_by_key(|entry| entry.key.clone());
        let mut before = state();
        let mut after = state();
        let dir = tempfile::tempdir().unwrap();
        load_listing(&mut before, 10, entries);
        parse_cache::store(dir.path(), &before.entries, before.to_parse_cache()).unwrap();
        let load = |zones: &Zones, state: &State| parse_cache::load(dir.path(), zones, &state.entries);
        after.restore(before.to_saved(), Some(load(&before.zones, &before).unwrap()));

        // The cache is ignored if the zones differ or the file is damaged.
        let other_zones = Zones {
            reverse: Vec::new(),
            ..Zones::clone(&before.zones)
        };
        assert!(load(&other_zones, &before).is_none());
        let file = std::fs::File::options()
            .write(true)
            .open(dir.path().join("parsed"))
            .unwrap();
        // Truncate the file, then extend it again so that it ends in zeros.
        let full_length = file.metadata().unwrap().len();
        for length in [full_length - 8, full_length] {
            file.set_len(length).unwrap();
            assert!(load(&before.zones, &before).is_none());
        }
        parse_cache::store(dir.path(), &before.entries, before.to_parse_cache()).unwrap();

        // The restored state serves the same records as the original.
        let served_records = |state: &State| -> BTreeMap<_, _> {
            let names = state.snapshot().names_within(&DnsName::root()).into_iter();
            names
                .map(|name| (name.clone(), state.catalog.served(&name)))
                .collect()
        };
        assert!(served_records(&after) == served_records(&before));
        // The cache must not turn VM records into stored records.
        for state in [&mut before, &mut after] {
            state.apply_changes(11, vec![delete_vm("n1", 11), delete_vm("b", 11)]);
        }
        assert!(served_records(&after) == served_records(&before));
        // The deletions changed the entries, so the cache no longer matches.
        assert!(load(&before.zones, &before).is_none());
    }

    #[test]
    fn a_restart_without_chainfire_serves_the_same_records() {
        let mut before = state();
        let entries = vec![vm("a", "10.77.0.1", 5), vm("b", "10.77.0.2", 9)];
        before.replace(before.rebuild_at(CLUSTER, 10, Entries::from_iter(entries)));
        before.apply_changes(11, vec![delete_vm("b", 11)]);
        let mut after = state();
        after.restore(before.to_saved(), None);
        assert!(after.is_loaded());
        assert_eq!(served(&after, "a.p.h.i"), [Rtype::A]);
        assert!(served(&after, "b.p.h.i").is_empty());
        assert_eq!(after.snapshot().serial(), 11);
        assert_eq!(after.to_saved(), before.to_saved());

        // With another cluster ID, the serial restarts from the revisions of that cluster.
        after.replace(after.rebuild_at(OTHER_CLUSTER, 3, Entries::from_iter([vm("c", "10.77.0.3", 2)])));
        assert_eq!(after.snapshot().serial(), 2);
        assert!(served(&after, "a.p.h.i").is_empty());
    }

    #[test]
    fn the_serial_rises_when_the_store_is_restored_from_a_backup() {
        let mut state = state();
        let backup = || Entries::from_iter([vm("a", "10.77.0.1", 5)]);
        state.replace(state.rebuild_at(CLUSTER, 10, backup()));
        state.apply_changes(11, vec![Change::Put(vm("b", "10.77.0.2", 11))]);
        // The restored store has a new cluster ID and a much higher revision, but only the old entry.
        state.replace(state.rebuild_at(OTHER_CLUSTER, 1_000_010, backup()));
        assert_eq!(state.snapshot().serial(), 1_000_010);
        assert!(served(&state, "b.p.h.i").is_empty());
    }

    #[test]
    fn a_restarted_server_rebuilds_its_journal_from_history() {
        let put = |name: &str, address: &str, revision| Change::Put(vm(name, address, revision));
        // Returns the revisions of the steps between two serials, or `None` if the journal lacks any.
        let steps = |state: &State, from: u32, to: u32| {
            let steps = lock(&state.journal).between(from, to);
            steps.map(|steps| steps.iter().map(|step| step.revision).collect::<Vec<_>>())
        };
        let changes = || {
            vec![
                put("b", "10.77.0.2", 12),
                delete_vm("a", 15),
                put("c", "10.77.0.3", 17),
            ]
        };
        let mut old = state();
        load_listing(&mut old, 10, vec![vm("a", "10.77.0.1", 5)]);
        old.apply_changes(18, changes());

        // A restarted server has the saved records but no journal. It replays the changes since revision 10.
        let mut restarted = state();
        restarted.restore(old.to_saved(), None);
        let shared_journal = restarted.journal();
        assert_eq!(steps(&restarted, 17, 17), None);
        let mut next = restarted.rebuild_at(NO_CLUSTER, 10, Entries::from_iter([vm("a", "10.77.0.1", 5)]));
        next.apply_changes(18, changes());
        // The restored state is served while the new one catches up.
        assert_eq!(served(&restarted, "c.p.h.i"), [Rtype::A]);
        restarted.replace(next);
        for state in [&old, &restarted] {
            assert_eq!(state.snapshot().serial(), 17);
            assert_eq!(steps(state, 5, 17), Some(vec![12, 15, 17]));
            assert_eq!(steps(state, 12, 15), Some(vec![15]));
        }
        assert!(Arc::ptr_eq(&shared_journal, &restarted.journal));

        // An unreadable entry is reported only if it is still unreadable after the replay.
        let bad = |mod_revision| Entry {
            value: "{".into(),
            ..vm("d", "10.77.0.4", mod_revision)
        };
        for (last_change, expected_bad_entries) in [(put("d", "10.77.0.4", 20), 0), (Change::Put(bad(20)), 1)]
        {
            let mut next = restarted.rebuild_at(NO_CLUSTER, 19, Entries::from_iter([bad(19)]));
            next.apply_changes(20, vec![last_change]);
            restarted.replace(next);
            assert_eq!(restarted.metrics.bad_entries.get(), expected_bad_entries);
        }
    }

    #[test]
    fn the_journal_records_only_in_order_changes() {
        let mut state = state();
        let journal = state.journal();
        // Returns the revisions of the steps between two serials, or `None` if the journal lacks any.
        let steps = |from: u32, to: u32| {
            let steps = lock(&journal).between(from, to);
            steps.map(|steps| steps.iter().map(|step| step.revision).collect::<Vec<_>>())
        };
        let put = |name: &str, address: &str, revision| Change::Put(vm(name, address, revision));

        // The journal starts at the listing's serial, 5, and gets one step per later revision.
        assert_eq!(steps(0, 0), None);
        load_listing(&mut state, 10, vec![vm("a", "10.77.0.1", 5)]);
        assert_eq!(steps(5, 5), Some(vec![]));
        let changes = vec![
            put("b", "10.77.0.2", 11),
            put("c", "10.77.0.3", 12),
            delete_vm("b", 13),
        ];
        state.apply_changes(13, changes);
        assert_eq!(steps(5, 13), Some(vec![11, 12, 13]));
        assert_eq!(steps(11, 13), Some(vec![12, 13]));
        assert_eq!(steps(4, 13), None);

        // A marker for a deletion that this server has seen leaves the journal intact.
        let marker = |value: &'static str, mod_revision| {
            Change::Put(Entry {
                key: record::SERIAL_KEY.into(),
                value: value.into(),
                mod_revision,
            })
        };
        state.apply_changes(14, vec![marker("13", 14)]);
        assert_eq!(steps(5, 13), Some(vec![11, 12, 13]));
        // A marker that raises the serial resets the journal: another server saw a change that this one
        // missed.
        state.apply_changes(16, vec![marker("15", 16)]);
        assert_eq!(steps(13, 15), None);
        assert_eq!(steps(15, 15), Some(vec![]));

        // An out-of-order change gets no new serial until the settle key is written.
        let entry = |key: &'static str, value: &'static str, mod_revision| {
            Change::Put(Entry {
                key: key.into(),
                value: value.into(),
                mod_revision,
            })
        };
        state.apply_changes(20, vec![put("d", "10.77.0.4", 20)]);
        assert!(!state.take_out_of_order_flag());
        let late = r#"{"version":1,"sets":[{"type":1,"ttl_s":1,"data":["01020304"]}]}"#;
        state.apply_changes(
            19,
            vec![entry("/flashdns/v1/zones/h.i./names/late.h.i.", late, 19)],
        );
        assert!(state.take_out_of_order_flag());
        assert_eq!(state.snapshot().serial(), 20);
        assert_eq!(steps(20, 20), None);
        state.apply_changes(21, vec![entry(record::SETTLE_KEY, "", 21)]);
        assert_eq!(state.snapshot().serial(), 21);
        assert_eq!(steps(20, 21), None);
        assert_eq!(steps(21, 21), Some(vec![]));
        assert_eq!(state.metrics.bad_entries.get(), 0);
    }

    #[test]
    fn unreadable_entries_are_skipped() {
        let mut state = state();
        load_listing(&mut state, 10, vec![vm("web", "10.77.0.5", 8)]);
        let Entry { key, .. } = vm("web", "10.77.0.5", 8);
        state.apply_changes(
            11,
            vec![Change::Put(Entry {
                key,
                value: "{".into(),
                mod_revision: 11,
            })],
        );
        assert!(served(&state, "web.p.h.i").is_empty());
        assert_eq!(state.metrics.bad_entries.get(), 1);

        // Each of these keys adds one to the count: a name in another project's zone, the name server as a
        // zone, a zone that is not built in, and an unknown key.
        let empty_entry = |key: &'static str| Entry {
            key: key.into(),
            value: r#"{"version":1,"sets":[]}"#.into(),
            mod_revision: 12,
        };
        for (count, key) in [
            (2, "/flashdns/v1/zones/q.h.i./names/web.p.h.i."),
            (3, "/flashdns/v1/zones/ns.h.i./names/ns.h.i."),
            (4, "/flashdns/v1/zones/example./names/a.example."),
            (5, "/flashdns/v1/else"),
        ] {
            state.apply_changes(12, vec![Change::Put(empty_entry(key))]);
            assert_eq!(state.metrics.bad_entries.get(), count, "{key}");
        }
        // The same value under a valid key is accepted.
        state.apply_changes(
            12,
            vec![Change::Put(empty_entry(
                "/flashdns/v1/zones/p.h.i./names/web.p.h.i.",
            ))],
        );
        assert_eq!(state.metrics.bad_entries.get(), 5);
    }
}
