//! Builds the name tree from stored records and running VMs. The `Catalog` here is the server's set of zones
//! and names. It has nothing to do with the catalog zones of RFC 9432.
//!
//! A name's records have three main sources: stored records, a host (a running VM), and the PTR records
//! generated from host addresses. Each edit recomputes only the name that it touches. In a conflict the
//! running VM wins: its A and AAAA records replace stored ones and hide a stored CNAME, and its PTR replaces
//! a stored PTR. The stored records are served again when the VM is removed.
//!
//! A guest is a tenant's VM as a DNS client. A host in a private network is visible only to the guests of
//! that network. All other clients see the name's remaining records.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use crate::{
    dnssec,
    guest::SHARED_NETWORK,
    journal::JournalStep,
    name::{DnsName, parent},
    node::{self, Node},
    packed::NameRows,
    render::RenderInputs,
    reverse,
    rr::{RrSet, RrSetError, Rtype, address_sets},
    serial,
    tree::Snapshot,
};

/// The settings from which a zone's SOA and NS records are generated.
#[derive(Clone, Debug)]
pub struct ZoneSettings {
    pub apex: DnsName,
    /// Primary server, the SOA's MNAME.
    pub primary: DnsName,
    /// Mailbox of the zone's administrator, the SOA's RNAME.
    pub mailbox: DnsName,
    /// The zone's name servers, at least one.
    pub servers: Vec<DnsName>,
    /// Time to live of SOA and NS, in seconds.
    pub ttl_s: u32,
    /// How long secondaries wait between checks, in seconds.
    pub refresh_s: u32,
    /// How long secondaries wait after a failed check, in seconds.
    pub retry_s: u32,
    /// How long secondaries answer without a successful check, in seconds.
    pub expire_s: u32,
    /// How long resolvers may cache a negative response, in seconds (RFC 2308).
    pub negative_ttl_s: u32,
}

impl ZoneSettings {
    /// Builds the zone's SOA with the given serial. Fails if the TTL is out of range.
    pub fn soa(&self, serial: u32) -> Result<RrSet, RrSetError> {
        let mut soa = [self.primary.wire(), self.mailbox.wire()].concat();
        for field in [
            serial,
            self.refresh_s,
            self.retry_s,
            self.expire_s,
            self.negative_ttl_s,
        ] {
            soa.extend(field.to_be_bytes());
        }
        RrSet::new(Rtype::SOA, self.ttl_s, vec![soa.into()])
    }

    /// Builds the zone's NS set. Fails if the TTL is out of range or there is no name server.
    pub fn ns(&self) -> Result<RrSet, RrSetError> {
        let servers = self.servers.iter().map(|server| server.wire().into());
        RrSet::new(Rtype::NS, self.ttl_s, servers.collect())
    }
}

/// The addresses of a running VM in one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub addresses: Vec<IpAddr>,
    /// TTL of the generated records, in seconds.
    pub ttl_s: u32,
    /// ID of the private network whose guests see the host, or 0 if it is visible to all clients.
    pub network: u16,
}

impl Host {
    /// Returns the host's A and AAAA sets, omitting those that would be empty or invalid.
    #[must_use]
    pub fn records(&self) -> Vec<RrSet> {
        address_sets(&self.addresses, self.ttl_s)
    }
}

/// The targets of generated PTR records: maps network ID and host name to the TTL.
type PtrTargets = BTreeMap<(u16, DnsName), u32>;

/// The sources from which one name's records are computed.
#[derive(Clone, Default)]
struct RecordSources {
    /// The SOA of a zone from [`Catalog::add_zone_records`]. Stored records cannot override it.
    soa: Option<RrSet>,
    /// The other apex records of such a zone (its NS set). Stored records cannot override them either.
    fixed_apex_sets: Vec<RrSet>,
    /// Records from the configuration, such as the SOA and NS of a zone from [`Catalog::add_zone`]. Stored
    /// records override them.
    defaults: Vec<RrSet>,
    /// DNSSEC key records of the zone.
    keys: Vec<RrSet>,
    stored: Vec<RrSet>,
    /// One entry per network that the VM is attached to.
    hosts: Vec<Host>,
    /// The hosts whose address has this name as its reverse name.
    ptr_targets: PtrTargets,
}

/// The mutable state of all zones: the name tree and the sources of each name's records. Clones share the
/// tree until they are edited.
#[derive(Clone, Default)]
pub struct Catalog {
    /// Has an entry only for names that have generated records, or whose served records differ from the
    /// stored ones. For all other names, the tree holds exactly the stored records.
    sources: HashMap<DnsName, RecordSources>,
    tree: Snapshot,
    /// The previously served records of each changed name. `None` while change tracking is off.
    previous_records: Option<BTreeMap<DnsName, Vec<RrSet>>>,
    /// The tree's [`RenderInputs`] from before the tracked changes. `None` if they were not replaced.
    previous_render_inputs: Option<Arc<RenderInputs>>,
}

impl std::fmt::Debug for Catalog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Catalog")
            .field("tree", &self.tree)
            .finish_non_exhaustive()
    }
}

impl Catalog {
    /// Creates an empty catalog, whose snapshots refuse every query.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty catalog for a single zone. It uses little memory until it grows.
    #[must_use]
    pub fn small() -> Self {
        Self {
            sources: HashMap::new(),
            tree: Snapshot::small(),
            previous_records: None,
            previous_render_inputs: None,
        }
    }

    /// Adds a zone with its SOA and NS records as [defaults](Self::set_defaults).
    ///
    /// All zones of a snapshot share one serial. A zone can be ahead of it: if an SOA is stored at the apex,
    /// its serial field is an offset that is added to the shared serial.
    ///
    /// # Errors
    /// Fails if the TTL is out of range or there is no name server.
    pub fn add_zone(&mut self, settings: &ZoneSettings) -> Result<(), RrSetError> {
        // The serial of a response comes from the snapshot.
        let placeholder_serial = 0;
        self.set_defaults(
            &settings.apex,
            vec![settings.soa(placeholder_serial)?, settings.ns()?],
        );
        Ok(())
    }

    /// Sets records that a name has unless records of the same type are stored there. A and AAAA count as one type.
    pub fn set_defaults(&mut self, name: &DnsName, sets: Vec<RrSet>) {
        self.edit(name, |sources| sources.defaults = sets);
    }

    /// Makes `name` visible to the guests of all tenants if `is_common` is true, and otherwise hides it again.
    ///
    /// The tenants' zones are the children of `tenant_parent`. A name within such a child is normally hidden
    /// from the guests of other tenants.
    ///
    /// Visibility is reference-counted, so each call with `false` must match an earlier call with `true`.
    pub fn set_common(&mut self, name: &DnsName, tenant_parent: &DnsName, is_common: bool) {
        // A lookup walks down from the root, so the name's ancestors must be visible too.
        let name_and_ancestors = std::iter::successors(Some(name.wire()), |name| parent(name));
        let below_tenant_parent =
            name_and_ancestors.take_while(|name| name.len() > tenant_parent.wire().len());

        let reference_counts = Arc::make_mut(&mut self.tree.shared_names);
        for ancestor in below_tenant_parent {
            let count = reference_counts.entry(ancestor.into()).or_default();
            if is_common {
                *count += 1;
            } else {
                *count = count.saturating_sub(1);
            }
            if *count == 0 {
                reference_counts.remove(ancestor);
            }
        }
    }

    /// Adds a zone from its SOA set and further apex records. Unlike with [`Self::add_zone`], stored records
    /// cannot override these.
    ///
    /// # Errors
    /// [`RrSetError::Data`] if `soa` is not an SOA set.
    pub fn add_zone_records(
        &mut self,
        apex: &DnsName,
        soa: &RrSet,
        fixed_apex_sets: Vec<RrSet>,
    ) -> Result<(), RrSetError> {
        if soa.rtype() != Rtype::SOA {
            return Err(RrSetError::Data);
        }
        self.edit(apex, |sources| {
            sources.soa = Some(soa.clone());
            sources.fixed_apex_sets = fixed_apex_sets;
        });
        Ok(())
    }

    /// Enables signing of a zone, or disables it with `None`. The key records are published at the apex.
    pub fn set_signing(&mut self, apex: &DnsName, zone: Option<dnssec::Zone>) {
        let records = zone
            .as_ref()
            .map_or_else(Vec::new, |zone| zone.records().to_vec());
        let signing = Arc::make_mut(&mut self.tree.signing);
        match zone {
            Some(zone) => signing.insert(apex.wire().into(), zone),
            None => signing.remove(apex.wire()),
        };
        // Only a tree with a signed zone has a cache of precomputed signatures.
        if signing.is_empty() {
            self.tree.rendered = None;
        } else {
            self.tree.rendered.get_or_insert_default();
        }
        self.edit(apex, |sources| sources.keys = records);
    }

    /// Sets the signing time and the resolved ALIAS addresses, which zone transfers depend on besides the
    /// records.
    pub fn set_inputs(&mut self, inputs: RenderInputs) {
        if self.tree.inputs.as_deref() != Some(&inputs) {
            let old = self.tree.inputs.replace(Arc::new(inputs));
            // After several replacements, the journal needs the value from before the first.
            if self.previous_render_inputs.is_none() {
                self.previous_render_inputs = old;
            }
        }
    }

    /// Replaces the stored records of a name. An empty list removes them.
    pub fn set_records(&mut self, name: &DnsName, sets: Vec<RrSet>) {
        // Normally the tree is the only copy of a name's stored records. But `merge_records` drops a stored
        // SOA, and the records beside a CNAME. Such a name needs an entry in `sources` to keep them.
        let has_soa = sets.iter().any(|set| set.rtype() == Rtype::SOA);
        let has_cname = sets.iter().any(|set| set.rtype() == Rtype::CNAME);
        let has_records_beside_cname = has_cname && sets.len() > 1;
        if has_soa || has_records_beside_cname || self.sources.contains_key(name) {
            self.edit(name, |sources| sources.stored = sets);
        } else {
            self.set_served(name, &sets);
        }
    }

    /// Writes a name's served records to the tree. If changes are tracked, saves the old records on the
    /// name's first change.
    fn set_served(&mut self, name: &DnsName, sets: &[RrSet]) {
        if let Some(previous_records) = &mut self.previous_records
            && !previous_records.contains_key(name)
        {
            previous_records.insert(name.clone(), self.tree.sets(name));
        }
        self.tree.put(name, sets);
    }

    /// Turns change tracking on or off, and discards the changes tracked so far.
    pub fn track_changes(&mut self, enabled: bool) {
        self.previous_records = enabled.then(BTreeMap::new);
        self.previous_render_inputs = None;
    }

    /// Returns the changes since the previous call as a journal entry.
    pub fn take_changes(&mut self, revision: i64) -> JournalStep {
        let mut step = JournalStep {
            revision,
            inputs: self.previous_render_inputs.take(),
            ..JournalStep::default()
        };
        let changed_names = match &mut self.previous_records {
            Some(previous_records) => std::mem::take(previous_records),
            None => BTreeMap::new(),
        };
        for (name, before) in changed_names {
            step.add_diff(&name, &before, &self.served(&name));
        }
        step
    }

    /// Sets or removes the running VM with this name, and the PTR records for its addresses.
    pub fn set_host(&mut self, name: &DnsName, host: Option<Host>) {
        self.set_hosts(name, host.into_iter().collect());
    }

    /// Like [`Self::set_host`], for a VM that is attached to several networks.
    pub fn set_hosts(&mut self, name: &DnsName, hosts: Vec<Host>) {
        let old = self
            .sources
            .get(name)
            .map(|sources| sources.hosts.clone())
            .unwrap_or_default();
        if old == hosts {
            return;
        }

        // Replace the PTR records of the old addresses with those of the new ones.
        for host in &old {
            for address in &host.addresses {
                self.edit_ptr_targets(*address, |ptr_targets| {
                    ptr_targets.remove(&(host.network, name.clone()));
                });
            }
        }
        for host in &hosts {
            for address in &host.addresses {
                self.edit_ptr_targets(*address, |ptr_targets| {
                    ptr_targets.insert((host.network, name.clone()), host.ttl_s);
                });
            }
        }
        self.edit(name, |sources| sources.hosts = hosts);
    }

    fn edit_ptr_targets(&mut self, address: IpAddr, change: impl FnOnce(&mut PtrTargets)) {
        if let Ok(name) = reverse::pointer_name(address) {
            self.edit(&name, |sources| change(&mut sources.ptr_targets));
        }
    }

    /// Applies `change` to a name's sources, then recomputes its records for each affected private network
    /// and for the main tree.
    fn edit(&mut self, name: &DnsName, change: impl FnOnce(&mut RecordSources)) {
        // A name without an entry has only stored records, which are in the tree.
        let mut sources = self.sources.remove(name).unwrap_or_else(|| RecordSources {
            stored: self.served(name),
            ..RecordSources::default()
        });
        let old_networks = sources.private_networks();
        change(&mut sources);

        // A network that the name has left is included, so that its records there are removed.
        let affected_networks = &old_networks | &sources.private_networks();
        for network in affected_networks {
            self.tree
                .put_private(network, name, &sources.private_records(network));
        }

        let served = sources.shared_records();
        self.update_serial_offset(name, &sources);

        let can_be_rebuilt_from_tree = sources.has_only_stored() && served == sources.stored;
        if !can_be_rebuilt_from_tree {
            self.sources.insert(name.clone(), sources);
        }
        self.set_served(name, &served);
    }

    /// If `name` is the apex of a zone from [`Self::add_zone`], records the zone's offset to the shared
    /// serial. The offset is the serial field of the stored SOA.
    fn update_serial_offset(&mut self, name: &DnsName, sources: &RecordSources) {
        let has_default_soa = sources.defaults.iter().any(|set| set.rtype() == Rtype::SOA);
        if !has_default_soa {
            return;
        }
        let offsets = Arc::make_mut(&mut self.tree.serial_offsets);
        match sources.stored.iter().find_map(serial::of_soa) {
            None | Some(0) => offsets.remove(name.wire()),
            Some(offset) => offsets.insert(name.wire().into(), offset),
        };
    }

    /// Returns the records that [`Catalog::set_records`] stored at a name.
    #[must_use]
    pub fn stored(&self, name: &DnsName) -> Vec<RrSet> {
        match self.sources.get(name) {
            Some(sources) => sources.stored.clone(),
            None => self.served(name),
        }
    }

    /// Returns all records stored by [`Catalog::set_records`], unordered, in non-empty batches.
    pub fn all_stored(&self) -> impl Iterator<Item = NameRows> {
        const NAMES_PER_BATCH: usize = 4096;
        // A name with an entry in `sources` may be served differently, so its records come from that entry.
        // For all other names, the rows of the tree are the stored records.
        let with_sources = self
            .sources
            .iter()
            .filter(|(_, sources)| !sources.stored.is_empty())
            .map(|(name, sources)| NameRows::from_iter([(name.clone(), sources.stored.clone())]));

        let mut stored_only = self.tree.nodes().filter(|node| {
            let has_records = node.sets().next().is_some();
            has_records && !self.sources.contains_key(node.name())
        });
        let next_batch = move || {
            let nodes = stored_only.by_ref().take(NAMES_PER_BATCH);
            let rows: Vec<&[u8]> = nodes.map(Node::row).collect();
            if rows.is_empty() {
                return None;
            }
            Some(NameRows::from_bytes(rows.concat()))
        };
        with_sources.chain(std::iter::from_fn(next_batch))
    }

    /// Reserves memory for `bytes` more bytes of [`NameRows`], to avoid repeated reallocation during a bulk
    /// load.
    pub fn reserve(&mut self, bytes: usize) {
        self.tree.reserve(bytes);
    }

    /// Equivalent to calling [`Catalog::set_records`] for each name, but several times faster.
    pub fn store_all(&mut self, names: &NameRows) {
        for row in node::rows(names.bytes()) {
            // Most rows are copied straight into the tree. Deletions, names with an SOA or a CNAME, names
            // with other sources, and change tracking all need `set_records`.
            let is_deletion = row.sets().next().is_none();
            let is_plain = !is_deletion && !row.is_apex() && row.set(Rtype::CNAME).is_none();
            let tracks_changes = self.previous_records.is_some();
            if is_plain && !tracks_changes && !self.sources.contains_key(row.name()) {
                self.tree.put_row(row);
            } else if let Ok(name) = DnsName::from_wire(row.name()) {
                self.set_records(&name, row.to_sets());
            }
        }
    }

    /// Returns the records that would be served at a name if `stored` were its stored records.
    #[must_use]
    pub fn served_with(&self, name: &DnsName, stored: Vec<RrSet>) -> Vec<RrSet> {
        let generated = self
            .sources
            .get(name)
            .map(|sources| sources.generated_records(SHARED_NETWORK, &stored))
            .unwrap_or_default();
        merge_records(generated, &stored)
    }

    /// Returns the records that are served at a name.
    #[must_use]
    pub fn served(&self, name: &DnsName) -> Vec<RrSet> {
        self.tree.sets(name)
    }

    /// Returns the current state with the given serial. This is cheap, because the snapshot shares the tree.
    #[must_use]
    pub fn snapshot(&self, serial: u32) -> Snapshot {
        let mut snapshot = self.tree.clone();
        snapshot.serial = serial;
        snapshot
    }
}

impl RecordSources {
    /// Whether stored records are the name's only source.
    fn has_only_stored(&self) -> bool {
        self.soa.is_none()
            && self.fixed_apex_sets.is_empty()
            && self.defaults.is_empty()
            && self.keys.is_empty()
            && self.hosts.is_empty()
            && self.ptr_targets.is_empty()
    }

    /// Returns the records served outside private networks, by the precedence in the module documentation.
    fn shared_records(&self) -> Vec<RrSet> {
        merge_records(self.generated_records(SHARED_NETWORK, &self.stored), &self.stored)
    }

    /// Returns the records that override [`Self::shared_records`] in a private network. An empty list means
    /// no override.
    fn private_records(&self, network: u16) -> Vec<RrSet> {
        let generated = self.generated_records(network, &self.stored);
        if generated.is_empty() {
            return Vec::new();
        }
        merge_records(generated, &self.stored)
    }

    /// Returns the private networks in which this name has a host or a generated PTR record.
    fn private_networks(&self) -> BTreeSet<u16> {
        let hosts = self.hosts.iter().map(|host| host.network);
        let all = hosts.chain(self.ptr_targets.keys().map(|(network, _)| *network));
        all.filter(|network| *network != SHARED_NETWORK).collect()
    }

    /// Returns the records generated from the zone's settings and from the hosts and PTR targets of
    /// `network`.
    fn generated_records(&self, network: u16, stored: &[RrSet]) -> Vec<RrSet> {
        let zone_sets = self.soa.iter().chain(&self.fixed_apex_sets).chain(&self.keys);
        let mut sets: Vec<RrSet> = zone_sets.cloned().collect();
        for default in &self.defaults {
            let is_overridden = stored
                .iter()
                .any(|set| overrides_default(set.rtype(), default.rtype()));
            if !is_overridden {
                sets.push(default.clone());
            } else if default.rtype() == Rtype::SOA {
                // The stored records that override a default are normally added later, by `merge_records`.
                // That function never adds an SOA, so the overriding SOA is added here.
                let stored_soa = stored.iter().find(|set| set.rtype() == Rtype::SOA);
                sets.extend(stored_soa.cloned());
            }
        }

        let hosts = self.hosts.iter().filter(|host| host.network == network);
        sets.extend(hosts.flat_map(Host::records));

        sets.extend(self.ptr_set(network));
        sets
    }

    /// Returns the PTR set that names all hosts with this address in `network`, if there are any. The set
    /// gets the lowest of their TTLs.
    fn ptr_set(&self, network: u16) -> Option<RrSet> {
        let mut host_names = Vec::new();
        let mut ttls_s = Vec::new();
        for ((host_network, host_name), ttl_s) in &self.ptr_targets {
            if *host_network == network {
                host_names.push(host_name.wire().into());
                ttls_s.push(*ttl_s);
            }
        }
        let lowest_ttl_s = ttls_s.into_iter().min()?;
        RrSet::new(Rtype::PTR, lowest_ttl_s, host_names).ok()
    }
}

/// Whether stored records of type `stored` override a default of type `default`.
#[must_use]
pub fn overrides_default(stored: Rtype, default: Rtype) -> bool {
    let is_address = |rtype: Rtype| matches!(rtype, Rtype::A | Rtype::AAAA);
    if is_address(default) {
        return is_address(stored) || stored == Rtype::CNAME;
    }
    stored == default
}

/// Merges the generated records `sets` with the stored records that do not conflict with them.
#[must_use]
pub fn merge_records(mut sets: Vec<RrSet>, stored: &[RrSet]) -> Vec<RrSet> {
    // A CNAME cannot coexist with other records (RFC 1034, 3.6.2), and the SOA comes only from the zone
    // definition.
    let has_generated = !sets.is_empty();
    for stored_set in stored {
        let rtype = stored_set.rtype();
        let has_type = sets.iter().any(|set| set.rtype() == rtype);
        let is_hidden_cname = has_generated && rtype == Rtype::CNAME;
        if !has_type && rtype != Rtype::SOA && !is_hidden_cname {
            sets.push(stored_set.clone());
        }
    }
    if sets.iter().any(|set| set.rtype() == Rtype::CNAME) {
        // A presigned zone has RRSIG and NSEC records next to a CNAME (RFC 4035, 2.5).
        sets.retain(|set| matches!(set.rtype(), Rtype::CNAME | Rtype::RRSIG | Rtype::NSEC));
    }
    sets
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> DnsName {
        text.parse().unwrap()
    }

    fn host(addresses: &[&str]) -> Option<Host> {
        Some(Host {
            addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
            ttl_s: 30,
            network: SHARED_NETWORK,
        })
    }

    fn types(catalog: &Catalog, text: &str) -> Vec<Rtype> {
        catalog
            .served(&name(text))
            .iter()
            .map(|set| set.rtype())
            .collect()
    }

    #[test]
    fn ptr_records_are_added_and_removed_with_their_host() {
        let mut catalog = Catalog::new();
        catalog.set_host(&name("web.p.d"), host(&["10.0.0.1", "fd00::1"]));
        assert_eq!(types(&catalog, "web.p.d"), [Rtype::A, Rtype::AAAA]);
        assert_eq!(types(&catalog, "1.0.0.10.in-addr.arpa"), [Rtype::PTR]);
        catalog.set_host(&name("web.p.d"), host(&["10.0.0.2"]));
        assert_eq!(types(&catalog, "web.p.d"), [Rtype::A]);
        assert!(types(&catalog, "1.0.0.10.in-addr.arpa").is_empty());
        assert_eq!(types(&catalog, "2.0.0.10.in-addr.arpa"), [Rtype::PTR]);
        catalog.set_host(&name("web.p.d"), None);
        assert_eq!(catalog.snapshot(1).names(), 0);
        assert!(catalog.sources.is_empty());
    }

    #[test]
    fn host_in_two_networks_exposes_only_its_shared_address() {
        const PRIVATE_NETWORK: u16 = 7;
        let web = name("web.p.d");
        let shared_host = host(&["10.0.0.1"]).unwrap();
        let private_host = Host {
            network: PRIVATE_NETWORK,
            ..host(&["10.9.0.5"]).unwrap()
        };
        let mut both = Catalog::new();
        let mut shared_only = Catalog::new();
        both.set_hosts(&web, vec![private_host, shared_host.clone()]);
        shared_only.set_host(&web, Some(shared_host));

        // The private address makes no difference outside its network.
        assert_eq!(
            both.sources[&web].shared_records(),
            shared_only.sources[&web].shared_records()
        );
        assert_eq!(
            both.sources[&web].private_networks(),
            BTreeSet::from([PRIVATE_NETWORK])
        );

        // Removing the VM removes it from both networks.
        both.set_host(&web, None);
        assert!(!both.sources.contains_key(&web));
    }

    #[test]
    fn two_hosts_may_share_an_address() {
        let mut catalog = Catalog::new();
        catalog.set_host(&name("a.d"), host(&["10.0.0.1"]));
        catalog.set_host(&name("b.d"), host(&["10.0.0.1"]));
        let reverse_name = || name("1.0.0.10.in-addr.arpa");
        assert_eq!(catalog.served(&reverse_name())[0].rdatas().len(), 2);
        catalog.set_host(&name("a.d"), None);
        assert_eq!(catalog.served(&reverse_name())[0].rdatas().len(), 1);
    }

    #[test]
    fn a_running_host_wins_over_stored_records() {
        let mut catalog = Catalog::new();
        let alias = RrSet::new(Rtype::CNAME, 60, vec![name("x.d").wire().into()]).unwrap();
        catalog.set_records(&name("web.d"), vec![alias]);
        assert_eq!(types(&catalog, "web.d"), [Rtype::CNAME]);
        catalog.set_host(&name("web.d"), host(&["10.0.0.1"]));
        assert_eq!(types(&catalog, "web.d"), [Rtype::A]);
        catalog.set_host(&name("web.d"), None);
        assert_eq!(types(&catalog, "web.d"), [Rtype::CNAME]);
    }
}
