//! Primary zones in memory, built from Chainfire's entries. No I/O.
//!
//! A zone is stored as a head (its metadata) and the runs that the head lists. A run is an immutable batch of
//! names, which overrides the runs before it. A new run may absorb (merge and replace) the latest runs.
//!
//! Each version of a zone has a journal for incremental transfers (IXFR). A *step* of the journal holds the
//! records that one version changed.

use std::{
    collections::HashSet,
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use flashdns_client::zones::Visibility;
use flashdns_core::{
    Catalog, DnsName, RrSet, Rtype, Snapshot, dnssec,
    journal::Journal,
    limits::MAX_IXFR_RECORDS,
    primary::{Audience, OwnTreeZone},
    serial,
};
use hearth_seal::Sealer;

use super::{Head, PrimaryError, run, run_prefix};
use crate::{
    match_list::allowed_addresses,
    model::{Follow, NameData, ZoneOptions},
    store::{
        dnssec::{Cache, DnssecError},
        entries::Entries,
    },
};

/// Single-part runs up to this size are cached in [`PrimaryZone::small_runs`].
const MAX_SMALL_RUN_BYTES: usize = 16 << 10;

/// A zone's records.
#[derive(Clone, Debug)]
struct Contents {
    /// The editable name tree. It is unrelated to catalog zones.
    catalog: Catalog,
    /// The data that is not served: comments, disabled records, and the VM or floating IP that a name follows.
    extras: imbl::OrdMap<DnsName, Arc<NameData>>,
    /// The names whose A and AAAA records are kept in sync with the addresses of a VM or floating IP.
    followers: imbl::OrdMap<DnsName, Follow>,
    name_count: usize,
}

/// One immutable version of a primary zone. Versions share the memory of unchanged records.
#[derive(Debug)]
pub struct PrimaryZone {
    pub id: String,
    pub head: Head,
    /// The head's revision.
    pub revision: i64,
    /// What queries use: the zone's name tree, and who may see it.
    pub served: Arc<OwnTreeZone>,
    /// Recent changes, for IXFR. Its revisions are the zone's serials.
    pub journal: Journal,
    /// Why the zone cannot be signed although it should be.
    pub(crate) unsignable: Option<DnssecError>,
    /// Cached contents of the small runs, by run ID. The next changes are likely to absorb these runs.
    pub small_runs: Vec<(String, bytes::Bytes)>,
    contents: Contents,
    /// Cache for [`Self::sorted_names`].
    sorted: OnceLock<Vec<Box<str>>>,
}

/// Builds a [`PrimaryZone`] from a head and its runs.
#[derive(Clone, Copy)]
pub(crate) struct ZoneBuilder<'a> {
    pub(crate) entries: &'a Entries,
    /// The cluster's domain, in which each project has a zone for its VMs.
    pub(crate) domain: &'a DnsName,
    /// Decrypts the private DNSSEC keys.
    pub(crate) sealer: Option<&'a Sealer>,
    pub(crate) signatures: &'a Cache,
    /// Whether the head directly follows the previous version. If so, its new runs include all names of the
    /// runs that they absorbed, and only the new runs need to be applied.
    pub(crate) is_in_order: bool,
}

impl Contents {
    fn empty() -> Self {
        Self {
            catalog: Catalog::small(),
            extras: imbl::OrdMap::new(),
            followers: imbl::OrdMap::new(),
            name_count: 0,
        }
    }

    fn soa(&self, apex: &DnsName) -> Option<RrSet> {
        self.get(apex).set(Rtype::SOA).cloned()
    }

    /// Returns a name's records together with its annotations and follow target.
    fn get(&self, name: &DnsName) -> NameData {
        let extras = self.extras.get(name).map(|data| NameData::clone(data));
        NameData {
            sets: self.catalog.stored(name),
            ..extras.unwrap_or_default()
        }
    }

    /// Replaces the data at a name. Returns whether anything changed.
    fn put(&mut self, name: &DnsName, mut data: NameData) -> Result<bool, PrimaryError> {
        let old = self.get(name);
        if old == data {
            return Ok(false);
        }
        if old.is_empty() {
            self.name_count += 1;
        } else if data.is_empty() {
            self.name_count -= 1;
        }
        if let Some(soa) = data.set(Rtype::SOA) {
            self.catalog.add_zone_records(name, soa, Vec::new())?;
        }
        // The record sets go into the name tree. What remains in `data` is never served.
        self.catalog.set_records(name, std::mem::take(&mut data.sets));
        if let Some(follow) = &data.follows {
            self.followers.insert(name.clone(), follow.clone());
        } else if old.follows.is_some() {
            self.followers.remove(name);
        }
        if !data.is_plain() {
            self.extras.insert(name.clone(), Arc::new(data));
        } else if !old.is_plain() {
            self.extras.remove(name);
        }
        Ok(true)
    }

    /// Returns all names, in unspecified order.
    fn all_names(&self, apex: &DnsName) -> Vec<DnsName> {
        // The snapshot's serial does not matter for listing names.
        let mut names = self.catalog.snapshot(0).names_within(apex);
        // The tree lacks the names that have only comments, disabled records or a follow target.
        let unserved = self
            .extras
            .keys()
            .filter(|name| self.catalog.served(name).is_empty());
        names.extend(unserved.cloned());
        names
    }
}

impl ZoneBuilder<'_> {
    /// Builds the zone that `head` describes, reusing the earlier version `old` if there is one.
    pub(crate) fn build(
        self,
        id: &str,
        head: Head,
        revision: i64,
        old: Option<&PrimaryZone>,
    ) -> Result<PrimaryZone, PrimaryError> {
        let mut contents = match old {
            Some(old) => old.contents.clone(),
            None => Contents::empty(),
        };
        let apex = &head.name;

        // Apply the new runs. The changes are tracked only if they can become a step of the old journal.
        let ixfr_base = old.filter(|old| self.can_continue_journal(old, &head));
        contents.catalog.track_changes(ixfr_base.is_some());
        let changed_names = self.apply_runs(id, &head, old, &mut contents)?;
        // The inputs are the signing time and the addresses of ALIAS targets.
        contents.catalog.set_inputs(head.inputs());

        // Extend the old journal, or start a new one.
        let new_soa = contents.soa(apex).ok_or(PrimaryError::NoSoa)?;
        let journal_revision = i64::try_from(head.serial).unwrap_or(i64::MAX);
        let mut journal = Journal::default();
        match ixfr_base {
            Some(old) if changed_names <= MAX_IXFR_RECORDS && old.contents.soa(apex) == Some(new_soa) => {
                journal.clone_from(&old.journal);
                journal.push(contents.catalog.take_changes(journal_revision));
            }
            // Secondaries need a full transfer. Steps do not contain the SOA, so a changed SOA needs one too.
            _ => journal.restart(Some(journal_revision)),
        }
        contents.catalog.track_changes(false);

        // The cloned contents still have the old DNSSEC keys. Load the keys only if those do not fit.
        let has_same_keys = old.is_some_and(|old| {
            old.unsignable.is_none()
                && old.head.dnssec == head.dnssec
                && old.head.serves_chain() == head.serves_chain()
        });
        let unsignable = if has_same_keys {
            None
        } else {
            self.set_keys(&head, &mut contents.catalog).err()
        };

        let view = head.options.view.as_ref();
        let served = OwnTreeZone {
            apex: apex.clone(),
            owner: self.domain.child(head.project_name.as_str())?,
            audience: audience(&head.options),
            view: view.map(|view| allowed_addresses(&view.match_clients)),
            allow_query: head.options.allowed_clients(),
            tree: contents.catalog.snapshot(head.soa_serial()),
        };
        Ok(PrimaryZone {
            id: id.to_owned(),
            small_runs: self.small_runs(id, &head),
            head,
            revision,
            served: Arc::new(served),
            journal,
            unsignable,
            contents,
            sorted: OnceLock::new(),
        })
    }

    /// Returns whether the heads allow the change from `old` to be sent as an IXFR step.
    fn can_continue_journal(self, old: &PrimaryZone, head: &Head) -> bool {
        // If the serial jumped, a secondary may have a serial in the gap from another primary.
        let has_no_serial_gap = matches!(head.serial.checked_sub(old.head.serial), Some(0 | 1));
        // If an earlier release wrote the old version, its signatures and ALIAS addresses cannot be
        // reproduced. That matters only for a zone that is signed or has an ALIAS.
        let was_written_by_earlier_release = !old.head.is_rendered();
        let is_reproducible = !was_written_by_earlier_release || !old.tree().uses_inputs();
        // Steps do not contain DNSSEC keys, so those must be the same.
        self.is_in_order && has_no_serial_gap && is_reproducible && old.head.dnssec == head.dnssec
    }

    /// Installs the zone's DNSSEC keys. If they are unusable, the zone is marked as broken rather than served
    /// unsigned.
    fn set_keys(self, head: &Head, catalog: &mut Catalog) -> Result<(), DnssecError> {
        let apex = &head.name;
        let Some(keys) = &head.dnssec else {
            catalog.set_signing(apex, None);
            return Ok(());
        };
        match keys.signing_config(apex, self.sealer, self.signatures) {
            Ok(zone) => {
                catalog.set_signing(apex, Some(zone.with_chain(head.serves_chain())));
                Ok(())
            }
            Err(error) => {
                catalog.set_signing(apex, Some(dnssec::Zone::broken(apex.clone())));
                Err(error)
            }
        }
    }

    fn small_runs(self, id: &str, head: &Head) -> Vec<(String, bytes::Bytes)> {
        let mut small_runs = Vec::new();
        for run in &head.runs {
            if run.parts != 1 || run.bytes > MAX_SMALL_RUN_BYTES {
                continue;
            }
            let prefix = run_prefix(id, &run.id);
            if let Some(part) = self.entries.with_prefix(prefix.as_bytes()).next() {
                // Copy the value, because a slice would keep its whole block of entries alive.
                small_runs.push((run.id.clone(), bytes::Bytes::copy_from_slice(&part.value)));
            }
        }
        small_runs
    }

    /// Returns the number of leading runs that both versions share. If versions were missed and runs were
    /// replaced meanwhile, returns 0, because all runs must be applied again.
    fn runs_already_applied(self, head: &Head, old: Option<&PrimaryZone>) -> usize {
        let Some(old) = old else { return 0 };
        let old_runs = &old.head.runs;
        let shared = head
            .runs
            .iter()
            .zip(old_runs)
            .take_while(|(new, old)| new == old)
            .count();
        let kept_all_old_runs = shared == old_runs.len();
        if self.is_in_order || kept_all_old_runs {
            shared
        } else {
            0
        }
    }

    /// Applies the runs that `old` does not have. Returns the number of names that changed.
    fn apply_runs(
        self,
        id: &str,
        head: &Head,
        old: Option<&PrimaryZone>,
        contents: &mut Contents,
    ) -> Result<usize, PrimaryError> {
        let applied_runs = self.runs_already_applied(head, old);
        // The first run has no tombstones (rows that delete a name). When all runs are applied from the
        // start, an existing name that no run mentions has therefore been deleted.
        let mut unmentioned: HashSet<DnsName> = HashSet::new();
        if applied_runs == 0 {
            unmentioned.extend(contents.all_names(&head.name));
        }

        let mut changed = 0;
        let mut put = |name: &DnsName, data| {
            if contents.put(name, data)? {
                changed += 1;
            }
            if changed > MAX_IXFR_RECORDS {
                // The change is too large for an IXFR, so stop saving the old records.
                contents.catalog.track_changes(false);
            }
            Ok::<(), PrimaryError>(())
        };
        for run in &head.runs[applied_runs..] {
            let prefix = run_prefix(id, &run.id);
            let mut parts = 0;
            for part in self.entries.with_prefix(prefix.as_bytes()) {
                parts += 1;
                for (name, data) in run::read_part(part.value)? {
                    let (name, data) = run::decode(&head.name, &name, &data)?;
                    unmentioned.remove(&name);
                    put(&name, data)?;
                }
            }
            if parts != run.parts {
                return Err(PrimaryError::Missing);
            }
        }
        // Empty data deletes a name.
        for name in &unmentioned {
            put(name, NameData::default())?;
        }
        Ok(changed)
    }
}

fn audience(options: &ZoneOptions) -> Audience {
    match options.visibility {
        Visibility::Shared => Audience::Everyone,
        Visibility::Public if options.approved => Audience::Recursive,
        Visibility::Public => Audience::Direct,
        _ => Audience::Owner,
    }
}

impl PrimaryZone {
    pub fn options(&self) -> &ZoneOptions {
        &self.head.options
    }

    pub fn serial(&self) -> u32 {
        self.head.soa_serial()
    }

    pub fn is_private(&self) -> bool {
        self.served.audience == Audience::Owner
    }

    /// Whether the zone is in no view, or in one that `client` belongs to.
    pub fn matches_client(&self, client: IpAddr) -> bool {
        self.served
            .view
            .as_ref()
            .is_none_or(|clients| clients.contains(client))
    }

    pub fn tree(&self) -> &Snapshot {
        &self.served.tree
    }

    /// Returns the string that identifies the zone in the API.
    pub fn reference(&self) -> String {
        if let Some(view) = self.options().view_name() {
            format!("{}@{}:{view}", self.head.name, self.head.project_name)
        } else if self.is_private() {
            format!("{}@{}", self.head.name, self.head.project_name)
        } else {
            self.head.name.to_string()
        }
    }

    pub fn name_count(&self) -> usize {
        self.contents.name_count
    }

    /// Returns the data at a name, with the zone's current serial in the SOA.
    pub fn get(&self, name: &DnsName) -> NameData {
        let mut data = self.contents.get(name);
        for set in data.sets.iter_mut().filter(|set| set.rtype() == Rtype::SOA) {
            *set = serial::with_serial(set, self.serial());
        }
        data
    }

    /// Returns all names, in unspecified order.
    pub fn names(&self) -> Vec<DnsName> {
        self.contents.all_names(&self.head.name)
    }

    /// Returns all names, sorted by their presentation format.
    pub fn sorted_names(&self) -> &[Box<str>] {
        self.sorted.get_or_init(|| {
            let mut names: Vec<Box<str>> = self.names().iter().map(|name| name.to_string().into()).collect();
            names.sort_unstable();
            names
        })
    }

    /// Returns the names whose addresses follow a VM or floating IP.
    pub fn followers(&self) -> impl Iterator<Item = (&DnsName, &Follow)> {
        self.contents.followers.iter()
    }
}
