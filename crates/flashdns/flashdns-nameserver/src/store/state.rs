//! The DNS entries in Chainfire and the catalog built from them. No I/O: the feed pushes entries in, and
//! snapshots come out.
//!
//! # Serials
//!
//! The SOA serial is a Chainfire revision, and all servers must compute the same one. At startup a server
//! replays the last hour of Chainfire's history: it builds a new state with `State::anew`, applies the
//! changes, and [swaps it in](State::replace). It then has the same serials and journal as a server that
//! never stopped.
//!
//! For anything older, the serial is the maximum of the entries' revisions and the serial marker at
//! `record::SERIAL_KEY`. A deletion leaves no entry, so a server that observes one writes the deletion's
//! revision into the marker (`State::mark_due`).
//!
//! # Out-of-order changes
//!
//! If one source is silent for a long time, one of its changes may arrive after a newer change of the other
//! source. The records are then correct, but the current serial has already been published without that
//! change. The server becomes *unsettled* (`State::take_unsettled`) and writes `record::SETTLE_KEY`, whose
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
        parse_cache::{self, Parsed},
        persist::Saved,
        primary::{self, PrimaryZones},
        record::{self, RecordError},
        secondary::{self, Refreshed, SecondaryError, SecondaryZones},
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
    table: ZoneTable,
    /// Names stored in the domain's zone that are at or below a label which could be a project's zone.
    common: BTreeSet<DnsName>,
    entries: Entries,
    /// Chainfire's cluster ID; 0 until it is known.
    cluster: u64,
    /// The serial as a revision. It never decreases while the cluster ID stays the same.
    serial_revision: i64,
    /// The serial that another server would compute from a listing taken now. After a deletion it is below
    /// `serial_revision` until the serial marker is written.
    shown: i64,
    /// The revision up to which all changes are applied; 0 until Chainfire has been listed.
    revision: i64,
    /// Whether the state was restored from disk.
    restored: bool,
    metrics: Metrics,
    sealer: Option<Arc<Sealer>>,
    keys: Keyring,
    keys_changed: bool,
    secrets: Option<Secrets>,
    secondaries: secondary::Settings,
    journal: Arc<Mutex<Journal>>,
    /// Set when the serial moved in a way that a journal step cannot describe, so the journal must be reset.
    jumped: bool,
    /// Set when a change arrived out of order; see the module documentation.
    unsettled: bool,
    signatures: dnssec::Cache,
    /// Zones that should be signed but whose key set is unusable.
    unsignable: BTreeSet<DnsName>,
    /// While history is being replayed, the unreadable entries and their errors. They are reported only
    /// afterwards, because a later change may fix them.
    unread: Option<BTreeMap<Bytes, String>>,
}

/// A name with its records.
#[derive(Debug)]
pub struct Listed {
    pub name: DnsName,
    pub data: NameData,
    /// Whether the records belong to a running VM rather than being stored in the zone.
    pub is_vm: bool,
}

/// One page of a zone's names.
#[derive(Debug)]
pub struct NamePage {
    pub names: Vec<Listed>,
    /// Whether more names follow this page.
    pub more: bool,
    /// Number of names stored in the whole zone.
    pub stored: usize,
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
    Long(#[from] flashdns_core::name::NameError),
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
    Mark,
    #[error("unknown key prefix")]
    Prefix,
}

impl State {
    pub fn new(zones: Arc<Zones>, metrics: Metrics, sealer: Option<Arc<Sealer>>) -> Result<Self, ZoneError> {
        let mut catalog = Catalog::new();
        zones.add_to(&mut catalog)?;
        let signatures = dnssec::Cache::new(metrics.clone());
        Ok(Self::around(catalog, zones, metrics, sealer, signatures))
    }

    fn around(
        catalog: Catalog,
        zones: Arc<Zones>,
        metrics: Metrics,
        sealer: Option<Arc<Sealer>>,
        signatures: dnssec::Cache,
    ) -> Self {
        Self {
            signatures,
            unsignable: BTreeSet::new(),
            unread: None,
            domain_prefix: record::zone_prefix(&zones.domain),
            table: ZoneTable::new(zones.clone()),
            zones,
            catalog,
            primaries: PrimaryZones::default(),
            primaries_changed: true,
            common: BTreeSet::new(),
            entries: Entries::default(),
            cluster: 0,
            serial_revision: 0,
            shown: 0,
            revision: 0,
            restored: false,
            metrics,
            sealer,
            keys: Keyring::new(),
            keys_changed: false,
            secrets: None,
            secondaries: secondary::Settings::default(),
            journal: Arc::default(),
            jumped: false,
            unsettled: false,
        }
    }

    /// Returns the journal of recent changes, which is shared with the code that serves transfers.
    pub fn journal(&self) -> Arc<Mutex<Journal>> {
        self.journal.clone()
    }

    /// Returns the TSIG keys if they have changed since the last call.
    pub(crate) fn take_keys(&mut self) -> Option<Keyring> {
        let stored = |key: &str| self.entries.get(key.as_bytes()).map(|entry| entry.value);
        std::mem::take(&mut self.keys_changed).then(|| key_source::attach(&self.keys, stored))
    }

    /// Returns the DNS cookie secrets if they have changed since the last call.
    pub(crate) fn take_secrets(&mut self) -> Option<Secrets> {
        self.secrets.take()
    }

    /// Makes the next snapshot serve the current primary and secondary zones. Returns the latter.
    pub(crate) fn resolve_zones(&mut self) -> &SecondaryZones {
        self.table.update(&self.primaries, &self.secondaries);
        &self.table.secondaries
    }

    pub(crate) fn install(&mut self, refreshed: Refreshed) {
        self.table.install(refreshed);
    }

    /// Returns and clears the flag that a serial was published without a change that belongs to it.
    pub(crate) fn take_unsettled(&mut self) -> bool {
        std::mem::take(&mut self.unsettled)
    }

    /// Restores the state that was saved before a restart. `parsed` is the catalog from the parse cache,
    /// which already has the entries' stored records.
    pub fn restore(&mut self, saved: Saved, parsed: Option<Catalog>) {
        self.cluster = saved.cluster;
        if let Some(parsed) = parsed {
            self.catalog = parsed;
            self.reach(saved.serial_revision);
            saved
                .entries
                .outside(record::ZONES.as_bytes())
                .for_each(|entry| self.put(&entry));
            for entry in saved.entries.within(self.domain_prefix.clone().as_bytes()) {
                self.note_common(&entry.key, true);
            }
        } else {
            saved.entries.iter().for_each(|entry| self.put(&entry));
        }
        self.entries = saved.entries;
        self.load_primaries();
        self.serial_revision = self.serial_revision.max(saved.serial_revision);
        self.restored = true;
    }

    /// Returns the part of the state that is saved to disk.
    pub(crate) fn saved(&self) -> Saved {
        Saved {
            cluster: self.cluster,
            serial_revision: self.serial_revision,
            entries: self.entries.clone(),
        }
    }

    /// Returns the contents for the parse cache, or `None` if the state is too small to need one.
    pub(crate) fn parsed(&self) -> Option<Parsed> {
        parse_cache::is_worthwhile(&self.entries).then(|| Parsed {
            zones: self.zones.clone(),
            catalog: self.catalog.clone(),
        })
    }

    /// Returns whether the state has been loaded, either from disk or from Chainfire.
    pub(crate) fn is_filled(&self) -> bool {
        self.restored || self.revision > 0
    }

    /// Returns the revision up to which all changes are applied.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let revision = u64::try_from(self.serial_revision).unwrap_or(0);
        let snapshot = self.catalog.snapshot(serial::from_revision(revision));
        snapshot.with_primaries(Arc::new(self.table.served.clone()))
    }

    /// Returns the revision to write into the serial marker, if a server that lists now would compute a lower
    /// serial than this one.
    pub(crate) fn mark_due(&self) -> Option<i64> {
        (self.serial_revision > self.shown).then_some(self.serial_revision)
    }

    /// Returns the record sets that each name would serve if the given sets were stored at it.
    pub(crate) fn answers(&self, stored: Vec<(DnsName, Vec<RrSet>)>) -> BTreeMap<DnsName, Vec<RrSet>> {
        let answer =
            |(name, stored): (DnsName, Vec<RrSet>)| (name.clone(), self.catalog.served_with(&name, stored));
        stored.into_iter().map(answer).collect()
    }

    /// Lists a zone's names after `after`, sorted by their presentation format. A project's zone also
    /// includes the names of its running VMs.
    pub fn list(&self, zone: &DnsName, after: Option<&str>, limit: usize) -> NamePage {
        let prefix = record::zone_prefix(zone);
        let is_behind = |name: &DnsName| after.is_none_or(|after| *name.to_string() > *after);
        let mut names: Vec<Listed> = self
            .entries
            .within(prefix.as_bytes())
            .filter_map(|entry| Some((self.record_name(&entry.key).ok().filter(is_behind)?, entry.value)))
            .take(limit.saturating_add(1))
            .map(|(name, value)| Listed {
                data: record::parse_value(&value).unwrap_or_default(),
                name,
                is_vm: false,
            })
            .collect();
        if let Some(project) = self.zones.project_of_zone(zone) {
            let prefix = format!("{}{project}/", names::PREFIX);
            let running = self.entries.within(prefix.as_bytes());
            let running = running.filter_map(|entry| self.read(&entry.key, &entry.value).ok());
            names.extend(running.filter_map(|content| match content {
                Content::Host(name, hosts) => Some(Listed {
                    data: hosts.first().map(Host::records).unwrap_or_default().into(),
                    name,
                    is_vm: true,
                }),
                Content::Records(..) => None,
            }));
            names.retain(|listed| is_behind(&listed.name));
            names.sort_by_cached_key(|listed| (listed.name.to_string(), listed.is_vm));
        }
        // A name that has both stored records and a running VM is listed twice. Do not split the pair across
        // pages.
        let mut end = limit.min(names.len());
        while end > 0
            && names
                .get(end)
                .is_some_and(|next| names.get(end - 1).is_some_and(|at| at.name == next.name))
        {
            end += 1;
        }
        let more = names.len() > end;
        names.truncate(end);
        let entries = self.entries.within(prefix.as_bytes());
        let (stored, stored_bytes) = entries.fold((0, 0), |(count, bytes), entry| {
            (count + 1, bytes + entry.key.len() + entry.value.len())
        });
        NamePage {
            names,
            more,
            stored,
            stored_bytes,
        }
    }

    /// Builds a separate state from Chainfire's contents at `revision`. The caller applies the later changes
    /// to it and then passes it to [`Self::replace`]. Both states share the memory of unchanged names.
    pub(crate) fn anew(&self, cluster: u64, revision: i64, entries: Entries) -> Self {
        let is_same_cluster = self.cluster == cluster;
        if self.cluster != 0 && !is_same_cluster {
            tracing::warn!("Chainfire's cluster ID changed; serials restart from its revisions");
        }
        let mut next = Self {
            cluster,
            revision,
            keys_changed: true,
            unread: Some(BTreeMap::new()),
            primaries: self.primaries.clone(),
            common: self.common.clone(),
            ..Self::around(
                self.catalog.clone(),
                self.zones.clone(),
                self.metrics.clone(),
                self.sealer.clone(),
                self.signatures.clone(),
            )
        };
        next.catalog.note_changes(false);
        let is_same = next.turn(&self.entries, &entries);
        next.entries = entries;
        next.primaries.hosts_revision = revision;
        next.load_primaries();
        // The new state must not fall below a serial that this server published up to `revision`, even if the
        // listing no longer accounts for that serial.
        let told = self.serial_revision;
        if is_same_cluster && told <= revision && next.serial_revision <= told {
            // If the entries differ, something may have been deleted while no server was watching. Neither an
            // entry nor the marker records when, so use the revision of the listing.
            next.serial_revision = if is_same { told } else { revision };
        } else if !is_same_cluster && self.cluster != 0 && told < revision {
            // The entries of a restored backup have old revisions, but secondaries only follow a serial that rises.
            next.serial_revision = revision;
        }
        next.catalog.note_changes(true);
        next.jumped = false;
        lock(&next.journal).restart(Some(next.serial_revision));
        next
    }

    /// Loads the `new` entries into a state whose catalog still reflects the `old` entries. Returns whether
    /// both sets of entries are equal, ignoring the serial marker.
    fn turn(&mut self, old: &Entries, new: &Entries) -> bool {
        let is_mark = |entry: &Entry| *entry.key == *record::SERIAL_KEY.as_bytes();
        let mut old = old.iter().peekable();
        let mut is_same = true;
        // Merge the two sorted sequences. The final `None` removes the old entries that remain after the last
        // new one.
        for entry in new.iter().map(Some).chain([None]) {
            while let Some(gone) = old.next_if(|old| entry.as_ref().is_none_or(|new| old.key < new.key)) {
                is_same &= is_mark(&gone);
                self.withdraw(&gone.key);
            }
            let Some(entry) = entry else { break };
            let is_known = old
                .next_if(|old| old.key == entry.key)
                .is_some_and(|old| old == entry);
            is_same &= is_known || is_mark(&entry);
            if is_known && is_of_name(&entry.key) {
                self.reach(entry.mod_revision);
            } else {
                self.put(&entry);
            }
        }
        is_same
    }

    /// Replaces this state with one that has caught up, and reports that state's deferred errors. The zone
    /// table is retained, because transferred records are not in Chainfire.
    pub fn replace(&mut self, mut next: Self) {
        for (key, why) in next.unread.take().unwrap_or_default() {
            if next.entries.get(&key) != self.entries.get(&key) {
                next.report(&key, &why);
            }
        }
        next.count_unsignable();
        std::mem::swap(&mut next.table, &mut self.table);
        // Other tasks hold clones of the journal's `Arc`, so replace only its contents.
        let journal = std::mem::take(&mut *lock(&next.journal));
        *lock(&self.journal) = journal;
        next.journal = self.journal.clone();
        *self = next;
    }

    /// Records the changes of one revision in the journal, for incremental transfers. `before` is the serial
    /// revision before those changes.
    fn close_step(&mut self, before: i64) {
        let step = self.catalog.take_changes(self.serial_revision);
        let jumped = std::mem::take(&mut self.jumped);
        let mut journal = lock(&self.journal);
        if self.serial_revision <= before {
            if !step.is_empty() {
                // The records changed but the serial did not, so the change arrived out of order.
                journal.restart(None);
                self.unsettled = true;
            }
        } else if jumped || !journal.is_running() {
            journal.restart(self.is_filled().then_some(self.serial_revision));
        } else {
            journal.push(step);
        }
    }

    /// Applies changes in order, and marks the state as current up to `revision`.
    pub fn changed(&mut self, revision: i64, changes: Vec<Change>) {
        let mut before = self.serial_revision;
        let mut step = None;
        for change in changes {
            let at = change.revision();
            if step.is_some_and(|step| step != at) {
                self.close_step(before);
                before = self.serial_revision;
            }
            step = Some(at);
            let (Change::Put(Entry { key, .. }) | Change::Delete { key, .. }) = &change;
            if Source::of(key) == Some(Source::Names) {
                self.primaries.hosts_revision = at;
                self.primaries_changed = true;
            }
            match change {
                Change::Put(entry) => {
                    self.put(&entry);
                    self.entries.insert(entry.clone());
                    self.load_primary(&entry, true);
                }
                Change::Delete { key, mod_revision } => {
                    self.entries.replace(&key, None);
                    if let Some(unread) = &mut self.unread {
                        unread.remove(&key);
                    }
                    self.withdraw(&key);
                    if *key != *record::SERIAL_KEY.as_bytes() {
                        self.serial_revision = self.serial_revision.max(mod_revision);
                    }
                }
            }
        }
        if step.is_some() {
            self.close_step(before);
        }
        self.revision = self.revision.max(revision);
    }

    /// Applies an entry according to its key, and raises the serial.
    fn put(&mut self, entry: &Entry) {
        let key = &entry.key;
        let value = &entry.value;
        let mod_revision = entry.mod_revision;
        let (outcome, reached) = if *key == *record::SERIAL_KEY.as_bytes() {
            match mark(value) {
                Ok(mark) => {
                    self.jumped |= mark > self.serial_revision;
                    (Ok(()), mark)
                }
                Err(error) => (Err(error), 0),
            }
        } else if *key == *record::SETTLE_KEY.as_bytes() || *key == *record::SERVED_KEY.as_bytes() {
            self.jumped = true;
            (Ok(()), mod_revision)
        } else if *key == *inputs::KEY.as_bytes() {
            // Until this key first appears, secondaries may have received their signatures from an earlier
            // release.
            self.jumped |= self.entries.get(key).is_none();
            self.catalog.set_inputs(inputs::parse(value));
            (Ok(()), mod_revision)
        } else if *key == *cookies::KEY.as_bytes() {
            let read = Secrets::parse(self.sealer.as_deref(), value);
            let read = read.map(|secrets| self.secrets = Some(secrets));
            (read.map_err(EntryError::from), mod_revision)
        } else if key.starts_with(keys::PREFIX.as_bytes()) {
            (self.take_key(key, value), mod_revision)
        } else if key.starts_with(key_source::PREFIX.as_bytes()) {
            self.keys_changed = true;
            (Ok(()), mod_revision)
        } else if key.starts_with(dnssec::PREFIX.as_bytes()) {
            (self.take_signing(key, value), mod_revision)
        } else if secondary::is_key(key) {
            let taken = self.secondaries.set(key, Some((value, mod_revision)));
            (taken.map_err(EntryError::from), mod_revision)
        } else if primary::is_key(key) {
            // A head is loaded once its runs are among the entries.
            (Ok(()), mod_revision)
        } else {
            (self.take(key, value), mod_revision)
        };
        self.note_outcome(key, outcome);
        self.reach(reached);
    }

    fn note_outcome(&mut self, key: &Bytes, outcome: Result<(), EntryError>) {
        match (outcome, &mut self.unread) {
            (Ok(()), None) => {}
            (Ok(()), Some(unread)) => drop(unread.remove(key)),
            (Err(error), Some(unread)) => drop(unread.insert(key.clone(), chain(&error).to_string())),
            (Err(error), None) => self.report(key, &chain(&error).to_string()),
        }
    }

    /// Replaces the stored records of a name.
    fn set_records(&mut self, key: &[u8], name: &DnsName, sets: Vec<RrSet>) {
        if self.zones.has_apex(name) {
            // Journal steps do not contain the SOA, and a new SOA may change the serial.
            let soa = |sets: &[RrSet]| sets.iter().find(|set| set.rtype() == Rtype::SOA).cloned();
            self.jumped |= soa(&self.catalog.stored(name)) != soa(&sets);
        }
        self.note_common(key, !sets.is_empty());
        self.catalog.set_records(name, sets);
    }

    /// Tracks names of the domain's zone that look as if they belonged to a project. All guests can resolve
    /// these, whatever their project.
    fn note_common(&mut self, key: &[u8], exists: bool) {
        let domain = &self.zones.domain;
        if !key.starts_with(self.domain_prefix.as_bytes()) {
            return;
        }
        let name = record::parse_key(key).ok().map(|(_, name)| name);
        let Some(name) = name.filter(|name| self.zones.zone_of(name).is_some_and(|zone| zone != *domain))
        else {
            return;
        };
        let is_news = if exists {
            self.common.insert(name.clone())
        } else {
            self.common.remove(&name)
        };
        if is_news {
            self.catalog.set_common(&name, domain, exists);
        }
    }

    /// Returns the current value of each key.
    pub fn values(&self, keys: &[String]) -> Vec<Option<Bytes>> {
        let value = |key: &String| self.entries.get(key.as_bytes()).map(|entry| entry.value);
        keys.iter().map(value).collect()
    }

    /// Raises the serial to at least a revision that any server would also derive from a listing.
    fn reach(&mut self, reached: i64) {
        self.shown = self.shown.max(reached);
        self.serial_revision = self.serial_revision.max(reached);
    }

    fn report(&self, key: &[u8], why: &str) {
        self.metrics.bad_entries.inc();
        let key = String::from_utf8_lossy(key);
        tracing::error!(%key, error = why, "skipping an unreadable entry in Chainfire");
    }

    fn take_key(&mut self, key: &[u8], value: &[u8]) -> Result<(), EntryError> {
        let name = keys::parse_key(key)?;
        self.keys_changed = true;
        match keys::parse(self.sealer.as_deref(), &name, value) {
            Ok(known) => {
                self.keys.insert(name, known);
                Ok(())
            }
            Err(error) => {
                self.keys.remove(&name);
                Err(error.into())
            }
        }
    }

    fn take_signing(&mut self, key: &[u8], value: &[u8]) -> Result<(), EntryError> {
        let zone = dnssec::parse_key(key).filter(|zone| self.zones.has_apex(zone));
        let zone = zone.ok_or(DnssecError::Zone)?;
        let signing = StoredZone::parse(value)
            .and_then(|stored| stored.zone(&zone, self.sealer.as_deref(), &self.signatures));
        let broken = || flashdns_core::dnssec::Zone::broken(zone.clone());
        let (signing, error) = match signing {
            Ok(signing) => (signing, None),
            Err(error) => (broken(), Some(error)),
        };
        self.catalog.set_signing(&zone, Some(signing));
        // Journal steps do not contain signatures, so secondaries need a full transfer after the keys change.
        self.jumped = true;
        match error {
            None => self.unsignable.remove(&zone),
            Some(_) => self.unsignable.insert(zone),
        };
        self.count_unsignable();
        error.map_or(Ok(()), |error| Err(error.into()))
    }

    fn count_unsignable(&self) {
        let count = self.primaries.total.unsignable;
        let count = i64::try_from(count + self.unsignable.len()).unwrap_or(i64::MAX);
        self.metrics.unsignable.set(count);
    }

    /// Loads an entry's records into the catalog. An unreadable entry is treated as absent, so that all
    /// servers agree.
    fn take(&mut self, key: &Bytes, value: &Bytes) -> Result<(), EntryError> {
        let read = self.read(key, value);
        match read {
            Ok(Content::Records(name, sets)) => self.set_records(key, &name, sets),
            Ok(Content::Host(name, hosts)) => self.catalog.set_hosts(&name, hosts),
            Err(error) => {
                self.withdraw(key);
                return Err(error);
            }
        }
        Ok(())
    }

    fn read(&self, key: &[u8], value: &[u8]) -> Result<Content, EntryError> {
        match Source::of(key).ok_or(EntryError::Prefix)? {
            Source::Zones => {
                let name = self.record_name(key)?;
                Ok(Content::Records(name, record::parse_value(value)?.sets))
            }
            Source::Names => {
                if let Some(name) = AddressName::from_key(key) {
                    let host = Host {
                        addresses: vec![published_address(value).map_err(EntryError::Address)?],
                        ttl_s: names::DEFAULT_TTL_S,
                        network: 0,
                    };
                    return Ok(Content::Host(self.address_name(&name)?, vec![host]));
                }
                let published = names::parse(key, value)?;
                let name = self.host_name(&published.project, &published.name)?;
                let host = Host {
                    addresses: published.addresses,
                    ttl_s: published.ttl_s,
                    network: published.network,
                };
                let secondary = names::secondary_nics(value).into_iter().map(|nic| Host {
                    addresses: nic.addresses,
                    ttl_s: published.ttl_s,
                    network: nic.network,
                });
                Ok(Content::Host(
                    name,
                    std::iter::once(host).chain(secondary).collect(),
                ))
            }
        }
    }

    /// Removes the effect of the entry with this key.
    fn withdraw(&mut self, key: &[u8]) {
        if key == inputs::KEY.as_bytes() {
            return self.catalog.set_inputs(Default::default());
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
                self.jumped = true;
                self.unsignable.remove(&zone);
                self.count_unsignable();
            }
            return;
        }
        match Source::of(key) {
            Some(Source::Zones) => {
                if let Ok(name) = self.record_name(key) {
                    self.set_records(key, &name, Vec::new());
                }
            }
            Some(Source::Names) => {
                if let Some(Ok(name)) = AddressName::from_key(key).map(|name| self.address_name(&name)) {
                    self.catalog.set_host(&name, None);
                }
                let parsed = names::parse_key(key).ok();
                if let Some(Ok(name)) = parsed.map(|(project, name)| self.host_name(&project, &name)) {
                    self.catalog.set_host(&name, None);
                }
            }
            None => {}
        }
    }

    fn record_name(&self, key: &[u8]) -> Result<DnsName, EntryError> {
        let (zone, name) = record::parse_key(key)?;
        if self.zones.zone_of(&name).as_ref() != Some(&zone) && !self.zones.holders(&name).contains(&zone) {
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

/// Returns whether the key holds a name's records or addresses. Such an entry affects only the catalog.
fn is_of_name(key: &[u8]) -> bool {
    key.starts_with(record::ZONES.as_bytes()) || Source::of(key) == Some(Source::Names)
}

fn lock(journal: &Mutex<Journal>) -> MutexGuard<'_, Journal> {
    journal.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The parsed value of a name's entry.
enum Content {
    Records(DnsName, Vec<RrSet>),
    Host(DnsName, Vec<Host>),
}

fn mark(value: &[u8]) -> Result<i64, EntryError> {
    std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or(EntryError::Mark)
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn list(state: &mut State, revision: i64, entries: Vec<Entry>) {
        let next = state.anew(state.cluster, revision, Entries::from_iter(entries));
        state.replace(next);
    }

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

    fn gone(name: &str, mod_revision: i64) -> Change {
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
        assert!(!state.is_filled());
        list(&mut state, 10, vec![vm("web", "10.77.0.5", 8)]);
        assert!(state.is_filled());
        assert_eq!(served(&state, "web.p.h.i"), [Rtype::A]);
        assert_eq!(served(&state, "5.0.77.10.in-addr.arpa"), [Rtype::PTR]);
        assert_eq!(state.snapshot().serial(), 8);
        state.changed(12, vec![gone("web", 12)]);
        assert!(served(&state, "web.p.h.i").is_empty());
        assert!(served(&state, "5.0.77.10.in-addr.arpa").is_empty());
        assert_eq!(state.snapshot().serial(), 12);
    }

    #[test]
    fn a_new_list_keeps_the_copies_that_are_still_wanted_as_they_are_last() {
        let zone: DnsName = "office.example".parse().unwrap();
        let asked = |mod_revision| Entry {
            key: secondary::key(&zone).into(),
            value: r#"{"version":1,"primaries":[],"key":null}"#.into(),
            mod_revision,
        };
        let send = |state: &mut State, serial| {
            let copy = flashdns_core::incoming::ZoneCopy {
                soa: state.zones.settings(&zone).unwrap().soa(serial).unwrap(),
                names: flashdns_core::NameRows::default(),
                is_whole: true,
            };
            let known = state.resolve_zones().get(&zone).unwrap().clone();
            state.install(Refreshed {
                refresh: known.refresh.clone(),
                records: Arc::new(known.records.apply(&copy)),
                members: None,
            });
        };
        // Each case has the revision of the zone's configuration in the new listing, the serial that is
        // transferred while the new state catches up, and the expected serial.
        for (made, meanwhile, served) in [
            (Some(5), None, Some(1)),
            (Some(5), Some(2), Some(2)),
            (Some(15), None, Some(1)),
            (Some(15), Some(2), Some(2)),
            (None, None, None),
        ] {
            let mut state = state();
            list(&mut state, 10, vec![asked(5)]);
            send(&mut state, 1);
            let next = state.anew(0, 20, made.map(asked).into_iter().collect());
            meanwhile.into_iter().for_each(|serial| send(&mut state, serial));
            state.replace(next);
            assert_eq!(
                state
                    .resolve_zones()
                    .get(&zone)
                    .and_then(|zone| zone.records.serial()),
                served,
                "{made:?} {meanwhile:?}"
            );
        }
    }

    #[test]
    fn a_fresh_server_comes_to_the_same_serial() {
        let mut old = state();
        list(
            &mut old,
            10,
            vec![vm("a", "10.77.0.1", 5), vm("b", "10.77.0.2", 9)],
        );
        assert_eq!(old.mark_due(), None);
        old.changed(11, vec![gone("b", 11)]);
        assert_eq!(old.mark_due(), Some(11));
        let mark = |mod_revision| Entry {
            key: record::SERIAL_KEY.into(),
            value: "11".into(),
            mod_revision,
        };
        old.changed(12, vec![Change::Put(mark(12))]);
        assert_eq!(old.mark_due(), None);
        let mut fresh = state();
        list(&mut fresh, 15, vec![vm("a", "10.77.0.1", 5), mark(12)]);
        assert_eq!((old.snapshot().serial(), fresh.snapshot().serial()), (11, 11));
        assert_eq!(fresh.mark_due(), None);
    }

    #[test]
    fn what_went_while_nobody_looked_still_raises_the_serial() {
        let mut state = state();
        list(
            &mut state,
            10,
            vec![vm("a", "10.77.0.1", 5), vm("b", "10.77.0.2", 9)],
        );
        list(&mut state, 20, vec![vm("a", "10.77.0.1", 5)]);
        assert_eq!(state.snapshot().serial(), 20);
        assert_eq!(state.mark_due(), Some(20));
    }

    #[test]
    fn parsed_records_stand_for_the_entries_that_they_were_made_from_and_no_others() {
        let stored = |zone: &str, name: String| Entry {
            key: record::key(&zone.parse().unwrap(), &name.parse().unwrap()).into(),
            value: r#"{"version":1,"sets":[{"type":16,"ttl_s":9,"data":["0178"]}]}"#.into(),
            mod_revision: 6,
        };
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
        let folder = tempfile::tempdir().unwrap();
        list(&mut before, 10, entries);
        parse_cache::store(folder.path(), &before.entries, before.parsed()).unwrap();
        let load = |zones: &Zones, state: &State| parse_cache::load(folder.path(), zones, &state.entries);
        after.restore(before.saved(), Some(load(&before.zones, &before).unwrap()));
        let other_zones = Zones {
            reverse: Vec::new(),
            ..Zones::clone(&before.zones)
        };
        assert!(load(&other_zones, &before).is_none());
        let file = std::fs::File::options()
            .write(true)
            .open(folder.path().join("parsed"))
            .unwrap();
        // Truncate the file, then extend it again so that it ends in zeros.
        let whole = file.metadata().unwrap().len();
        for length in [whole - 8, whole] {
            file.set_len(length).unwrap();
            assert!(load(&before.zones, &before).is_none());
        }
        parse_cache::store(folder.path(), &before.entries, before.parsed()).unwrap();
        let all = |state: &State| -> BTreeMap<_, _> {
            let names = state.snapshot().names_within(&DnsName::root()).into_iter();
            names
                .map(|name| (name.clone(), state.catalog.served(&name)))
                .collect()
        };
        assert!(all(&after) == all(&before));
        // The cache must not turn VM records into stored records.
        for state in [&mut before, &mut after] {
            state.changed(11, vec![gone("n1", 11), gone("b", 11)]);
        }
        assert!(all(&after) == all(&before));
        assert!(load(&before.zones, &before).is_none());
    }

    #[test]
    fn a_restart_without_the_store_answers_the_same() {
        let mut before = state();
        let entries = vec![vm("a", "10.77.0.1", 5), vm("b", "10.77.0.2", 9)];
        before.replace(before.anew(7, 10, Entries::from_iter(entries)));
        before.changed(11, vec![gone("b", 11)]);
        let mut after = state();
        after.restore(before.saved(), None);
        assert!(after.is_filled());
        assert_eq!(served(&after, "a.p.h.i"), [Rtype::A]);
        assert!(served(&after, "b.p.h.i").is_empty());
        assert_eq!(after.snapshot().serial(), 11);
        assert_eq!(after.saved(), before.saved());
        after.replace(after.anew(8, 3, Entries::from_iter([vm("c", "10.77.0.3", 2)])));
        assert_eq!(after.snapshot().serial(), 2);
        assert!(served(&after, "a.p.h.i").is_empty());
    }

    #[test]
    fn the_serial_rises_when_the_store_is_restored_from_a_backup() {
        let mut state = state();
        let backup = || Entries::from_iter([vm("a", "10.77.0.1", 5)]);
        state.replace(state.anew(7, 10, backup()));
        state.changed(11, vec![Change::Put(vm("b", "10.77.0.2", 11))]);
        state.replace(state.anew(8, 1_000_010, backup()));
        assert_eq!(state.snapshot().serial(), 1_000_010);
        assert!(served(&state, "b.p.h.i").is_empty());
    }

    #[test]
    fn a_restarted_server_knows_the_steps_of_the_store_and_not_its_own() {
        let put = |name: &str, address: &str, revision| Change::Put(vm(name, address, revision));
        let steps = |state: &State, from: u32, to: u32| {
            let steps = lock(&state.journal).between(from, to);
            steps.map(|steps| steps.iter().map(|step| step.revision).collect::<Vec<_>>())
        };
        let changes = || {
            vec![
                put("b", "10.77.0.2", 12),
                gone("a", 15),
                put("c", "10.77.0.3", 17),
            ]
        };
        let mut old = state();
        list(&mut old, 10, vec![vm("a", "10.77.0.1", 5)]);
        old.changed(18, changes());
        let mut restarted = state();
        restarted.restore(old.saved(), None);
        let held = restarted.journal();
        assert_eq!(steps(&restarted, 17, 17), None);
        let mut next = restarted.anew(0, 10, Entries::from_iter([vm("a", "10.77.0.1", 5)]));
        next.changed(18, changes());
        // The restored state is served while the new one catches up.
        assert_eq!(served(&restarted, "c.p.h.i"), [Rtype::A]);
        restarted.replace(next);
        for state in [&old, &restarted] {
            assert_eq!(state.snapshot().serial(), 17);
            assert_eq!(steps(state, 5, 17), Some(vec![12, 15, 17]));
            assert_eq!(steps(state, 12, 15), Some(vec![15]));
        }
        assert!(Arc::ptr_eq(&held, &restarted.journal));
        // An unreadable entry is reported only if it is still unreadable after the replay.
        let bad = |mod_revision| Entry {
            value: "{".into(),
            ..vm("d", "10.77.0.4", mod_revision)
        };
        for (last, count) in [(put("d", "10.77.0.4", 20), 0), (Change::Put(bad(20)), 1)] {
            let mut next = restarted.anew(0, 19, Entries::from_iter([bad(19)]));
            next.changed(20, vec![last]);
            restarted.replace(next);
            assert_eq!(restarted.metrics.bad_entries.get(), count);
        }
    }

    #[test]
    fn the_journal_follows_changes_in_their_order_only() {
        let mut state = state();
        let journal = state.journal();
        let steps = |from: u32, to: u32| {
            let steps = lock(&journal).between(from, to);
            steps.map(|steps| steps.iter().map(|step| step.revision).collect::<Vec<_>>())
        };
        let put = |name: &str, address: &str, revision| Change::Put(vm(name, address, revision));
        assert_eq!(steps(0, 0), None);
        list(&mut state, 10, vec![vm("a", "10.77.0.1", 5)]);
        assert_eq!(steps(5, 5), Some(vec![]));
        let changes = vec![
            put("b", "10.77.0.2", 11),
            put("c", "10.77.0.3", 12),
            gone("b", 13),
        ];
        state.changed(13, changes);
        assert_eq!(steps(5, 13), Some(vec![11, 12, 13]));
        assert_eq!(steps(11, 13), Some(vec![12, 13]));
        assert_eq!(steps(4, 13), None);
        // A marker for a deletion that this server has seen leaves the journal intact.
        let mark = |value: &'static str, mod_revision| {
            Change::Put(Entry {
                key: record::SERIAL_KEY.into(),
                value: value.into(),
                mod_revision,
            })
        };
        state.changed(14, vec![mark("13", 14)]);
        assert_eq!(steps(5, 13), Some(vec![11, 12, 13]));
        // A marker that raises the serial resets the journal: another server saw a change that this one
        // missed.
        state.changed(16, vec![mark("15", 16)]);
        assert_eq!((steps(13, 15), steps(15, 15)), (None, Some(vec![])));
        // An out-of-order change gets no new serial until the settle key is written.
        let entry = |key: &'static str, value: &'static str, mod_revision| {
            Change::Put(Entry {
                key: key.into(),
                value: value.into(),
                mod_revision,
            })
        };
        state.changed(20, vec![put("d", "10.77.0.4", 20)]);
        assert!(!state.take_unsettled());
        let late = r#"{"version":1,"sets":[{"type":1,"ttl_s":1,"data":["01020304"]}]}"#;
        state.changed(
            19,
            vec![entry("/flashdns/v1/zones/h.i./names/late.h.i.", late, 19)],
        );
        assert!(state.take_unsettled());
        assert_eq!((state.snapshot().serial(), steps(20, 20)), (20, None));
        state.changed(21, vec![entry(record::SETTLE_KEY, "", 21)]);
        assert_eq!(state.snapshot().serial(), 21);
        assert_eq!((steps(20, 21), steps(21, 21)), (None, Some(vec![])));
        assert_eq!(state.metrics.bad_entries.get(), 0);
    }

    #[test]
    fn entries_that_cannot_be_read_are_passed_over() {
        let mut state = state();
        list(&mut state, 10, vec![vm("web", "10.77.0.5", 8)]);
        let Entry { key, .. } = vm("web", "10.77.0.5", 8);
        state.changed(
            11,
            vec![Change::Put(Entry {
                key,
                value: "{".into(),
                mod_revision: 11,
            })],
        );
        assert!(served(&state, "web.p.h.i").is_empty());
        assert_eq!(state.metrics.bad_entries.get(), 1);
        let stray = |key: &'static str| Entry {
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
            state.changed(12, vec![Change::Put(stray(key))]);
            assert_eq!(state.metrics.bad_entries.get(), count, "{key}");
        }
        state.changed(
            12,
            vec![Change::Put(stray("/flashdns/v1/zones/p.h.i./names/web.p.h.i."))],
        );
        assert_eq!(state.metrics.bad_entries.get(), 5);
    }
}
