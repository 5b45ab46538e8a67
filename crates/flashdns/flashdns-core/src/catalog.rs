//! From records and running VMs to a tree of names.
//!
//! Three things can stand at a name: stored records, a host (a running VM) and the addresses that point
//! back at hosts. Each edit recomputes the one name it touches. Where they disagree the running VM wins:
//! its A and AAAA replace stored ones and silence a stored CNAME, its PTR replaces a stored PTR; the stored
//! records come back when it goes.
//!
//! A host in a network of its own is seen by the guests of that network only; all others see what stands there beside it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use crate::{
    copy::NameRows,
    dnssec,
    journal::Step,
    name::{DnsName, parent},
    node::{self, Node},
    render::Inputs,
    reverse,
    rr::{RrSet, RrSetError, Rtype},
    serial,
    tree::Snapshot,
};

/// A zone whose SOA and NS records are made here.
#[derive(Clone, Debug)]
pub struct ZoneSettings {
    /// Name of the zone.
    pub apex: DnsName,
    /// Primary server, the SOA's MNAME.
    pub primary: DnsName,
    /// Mailbox of who keeps the zone, the SOA's RNAME.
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
    /// How long "does not exist" may be remembered, in seconds (RFC 2308).
    pub negative_ttl_s: u32,
}

impl ZoneSettings {
    /// The zone's SOA with a serial.
    ///
    /// # Errors
    /// [`RrSetError`] when the time to live is out of range.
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

    /// The zone's NS.
    ///
    /// # Errors
    /// [`RrSetError`] when the time to live is out of range or there is no server.
    pub fn ns(&self) -> Result<RrSet, RrSetError> {
        let servers = self.servers.iter().map(|server| server.wire().into());
        RrSet::new(Rtype::NS, self.ttl_s, servers.collect())
    }
}

/// A named machine that runs now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Time to live of its records, in seconds.
    pub ttl_s: u32,
    /// Number of the network whose guests see it; 0: everybody does.
    pub network: u16,
}

impl Host {
    /// Its A and AAAA records. None where there is no address, too many, or the TTL is out of range.
    #[must_use]
    pub fn records(&self) -> Vec<RrSet> {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for address in &self.addresses {
            match address {
                IpAddr::V4(address) => v4.push(Box::from(address.octets())),
                IpAddr::V6(address) => v6.push(Box::from(address.octets())),
            }
        }
        let sets = [
            RrSet::new(Rtype::A, self.ttl_s, v4),
            RrSet::new(Rtype::AAAA, self.ttl_s, v6),
        ];
        sets.into_iter().flatten().collect()
    }
}

type Pointers = BTreeMap<(u16, DnsName), u32>;

/// What a name's records were made from.
#[derive(Clone, Default)]
struct Owner {
    soa: Option<RrSet>,
    /// Records that come with the zone (its NS).
    fixed: Vec<RrSet>,
    /// Records from the configuration, which stored ones replace.
    defaults: Vec<RrSet>,
    /// Records of the keys that sign the zone.
    keys: Vec<RrSet>,
    stored: Vec<RrSet>,
    /// One for each network that the machine is in.
    hosts: Vec<Host>,
    /// Hosts whose address this name is the reverse name of, by network, with their TTL.
    pointers: Pointers,
}

/// All zones, with what each name's records were made from. Clones share the tree until they are edited.
#[derive(Clone, Default)]
pub struct Catalog {
    /// Only names at which something else stands than what was stored; for all others the tree says both.
    owners: HashMap<DnsName, Owner>,
    tree: Snapshot,
    /// What names that changed answered with before; `None`: that is not noted.
    before: Option<BTreeMap<DnsName, Vec<RrSet>>>,
    /// The inputs before the noted changes, if those replaced them.
    inputs_before: Option<Arc<Inputs>>,
}

impl std::fmt::Debug for Catalog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Catalog")
            .field("tree", &self.tree)
            .finish_non_exhaustive()
    }
}

impl Catalog {
    /// An empty catalog: it refuses every question.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty catalog for a single zone: it takes little memory until it grows.
    #[must_use]
    pub fn small() -> Self {
        Self {
            owners: HashMap::new(),
            tree: Snapshot::small(),
            before: None,
            inputs_before: None,
        }
    }

    /// Adds a zone with its SOA and NS records as [defaults](Self::set_defaults). The serial field of an SOA that is stored
    /// at its apex is added to the snapshot's serial.
    ///
    /// # Errors
    /// [`RrSetError`] when a time to live is out of range or there is no server.
    pub fn add_zone(&mut self, settings: &ZoneSettings) -> Result<(), RrSetError> {
        self.set_defaults(&settings.apex, vec![settings.soa(0)?, settings.ns()?]);
        Ok(())
    }

    /// Sets records that a name has unless records of the same type are stored there. A and AAAA count as one type.
    pub fn set_defaults(&mut self, name: &DnsName, sets: Vec<RrSet>) {
        self.edit(name, |owner| owner.defaults = sets);
    }

    /// Shows a name to all guests although it lies below a label that could be a tenant's, or hides it again. `top` is the
    /// zone that tenants have in common. Each call with `false` must follow one with `true`.
    pub fn set_common(&mut self, name: &DnsName, top: &DnsName, is_common: bool) {
        let common = Arc::make_mut(&mut self.tree.common);
        let ancestors = std::iter::successors(Some(name.wire()), |name| parent(name));
        for ancestor in ancestors.take_while(|ancestor| ancestor.len() > top.wire().len()) {
            let count = common.entry(ancestor.into()).or_default();
            *count = if is_common {
                *count + 1
            } else {
                count.saturating_sub(1)
            };
            if *count == 0 {
                common.remove(ancestor);
            }
        }
    }

    /// Adds a zone whose SOA is given as a record set, with other records at its apex.
    ///
    /// # Errors
    /// [`RrSetError::Data`] when `soa` is not an SOA.
    pub fn add_zone_records(
        &mut self,
        apex: &DnsName,
        soa: &RrSet,
        fixed: Vec<RrSet>,
    ) -> Result<(), RrSetError> {
        if soa.rtype() != Rtype::SOA {
            return Err(RrSetError::Data);
        }
        self.edit(apex, |owner| {
            owner.soa = Some(soa.clone());
            owner.fixed = fixed;
        });
        Ok(())
    }

    /// Signs a zone, or no longer. Its keys' records stand at its top.
    pub fn set_signing(&mut self, apex: &DnsName, zone: Option<dnssec::Zone>) {
        let records = zone
            .as_ref()
            .map_or_else(Vec::new, |zone| zone.records().to_vec());
        let signing = Arc::make_mut(&mut self.tree.signing);
        match zone {
            Some(zone) => signing.insert(apex.wire().into(), zone),
            None => signing.remove(apex.wire()),
        };
        let slot = self.tree.rendered.take().unwrap_or_default();
        self.tree.rendered = (!signing.is_empty()).then_some(slot);
        self.edit(apex, |owner| owner.keys = records);
    }

    /// Sets what transfers depend on besides the records.
    pub fn set_inputs(&mut self, inputs: Inputs) {
        if self.tree.inputs.as_deref() != Some(&inputs) {
            let old = self.tree.inputs.replace(Arc::new(inputs));
            self.inputs_before = self.inputs_before.take().or(old);
        }
    }

    /// Replaces the stored records of a name; none removes them.
    pub fn set_records(&mut self, name: &DnsName, sets: Vec<RrSet>) {
        let served_otherwise = sets.iter().any(|set| match set.rtype() {
            Rtype::SOA => true,
            Rtype::CNAME => sets.len() > 1,
            _ => false,
        });
        if served_otherwise || self.owners.contains_key(name) {
            self.edit(name, |owner| owner.stored = sets);
        } else {
            self.put(name, &sets);
        }
    }

    fn put(&mut self, name: &DnsName, sets: &[RrSet]) {
        let is_first = |before: &BTreeMap<DnsName, _>| !before.contains_key(name);
        if self.before.as_ref().is_some_and(is_first) {
            let served = self.served(name);
            if let Some(before) = &mut self.before {
                before.insert(name.clone(), served);
            }
        }
        self.tree.put(name, sets);
    }

    /// Notes from now on what names answered with before they changed, or no longer.
    pub fn note_changes(&mut self, on: bool) {
        self.before = on.then(BTreeMap::new);
        self.inputs_before = None;
    }

    /// The changes noted since the last look, as a step of a journal.
    pub fn take_changes(&mut self, revision: i64) -> Step {
        let mut step = Step {
            revision,
            inputs: self.inputs_before.take(),
            ..Step::default()
        };
        let noted = self.before.as_mut().map(std::mem::take).unwrap_or_default();
        for (name, before) in noted {
            step.change(&name, &before, &self.served(&name));
        }
        step
    }

    /// Sets or removes the running machine that has a name, and the reverse names of its addresses.
    pub fn set_host(&mut self, name: &DnsName, host: Option<Host>) {
        self.set_hosts(name, host.into_iter().collect());
    }

    /// [`Self::set_host`] for a machine that is in several networks.
    pub fn set_hosts(&mut self, name: &DnsName, hosts: Vec<Host>) {
        let old = self
            .owners
            .get(name)
            .map(|owner| owner.hosts.clone())
            .unwrap_or_default();
        if old == hosts {
            return;
        }
        for host in &old {
            for address in &host.addresses {
                self.edit_pointer(*address, |pointers| {
                    pointers.remove(&(host.network, name.clone()));
                });
            }
        }
        for host in &hosts {
            for address in &host.addresses {
                self.edit_pointer(*address, |pointers| {
                    pointers.insert((host.network, name.clone()), host.ttl_s);
                });
            }
        }
        self.edit(name, |owner| owner.hosts = hosts);
    }

    fn edit_pointer(&mut self, address: IpAddr, change: impl FnOnce(&mut Pointers)) {
        if let Ok(name) = reverse::pointer_name(address) {
            self.edit(&name, |owner| change(&mut owner.pointers));
        }
    }

    fn edit(&mut self, name: &DnsName, change: impl FnOnce(&mut Owner)) {
        let mut owner = self.owners.remove(name).unwrap_or_else(|| Owner {
            stored: self.served(name),
            ..Owner::default()
        });
        let before = owner.networks();
        change(&mut owner);
        for network in &before | &owner.networks() {
            let made = owner.made(network, &owner.stored);
            let sets = if made.is_empty() {
                made
            } else {
                combined(made, &owner.stored)
            };
            self.tree.put_inside(network, name, &sets);
        }
        let sets = owner.records();
        if owner.defaults.iter().any(|set| set.rtype() == Rtype::SOA) {
            let offsets = Arc::make_mut(&mut self.tree.offsets);
            match owner.stored.iter().find_map(serial::of_soa) {
                None | Some(0) => offsets.remove(name.wire()),
                Some(offset) => offsets.insert(name.wire().into(), offset),
            };
        }
        if !owner.is_plain() || sets != owner.stored {
            self.owners.insert(name.clone(), owner);
        }
        self.put(name, &sets);
    }

    /// The records stored at a name by [`Catalog::set_records`].
    #[must_use]
    pub fn stored(&self, name: &DnsName) -> Vec<RrSet> {
        match self.owners.get(name) {
            Some(owner) => owner.stored.clone(),
            None => self.served(name),
        }
    }

    /// All that [`Catalog::set_records`] has stored, in no order, in pieces of which none is empty.
    pub fn all_stored(&self) -> impl Iterator<Item = NameRows> {
        const PIECE_NAMES: usize = 4096;
        let shared = self.owners.iter().filter(|(_, owner)| !owner.stored.is_empty());
        let shared = shared.map(|(name, owner)| NameRows::from_iter([(name.clone(), owner.stored.clone())]));
        let mut plain = self
            .tree
            .nodes()
            .filter(|node| node.sets().next().is_some() && !self.owners.contains_key(node.name()));
        shared.chain(std::iter::from_fn(move || {
            let rows: Vec<&[u8]> = plain.by_ref().take(PIECE_NAMES).map(Node::row).collect();
            (!rows.is_empty()).then(|| NameRows::read(rows.concat()))
        }))
    }

    /// Makes room for so many more bytes of [`NameRows`], which saves moving the first ones again and again.
    pub fn reserve(&mut self, bytes: usize) {
        self.tree.reserve(bytes);
    }

    /// [`Catalog::set_records`] for each of these names, several times as fast.
    pub fn store_all(&mut self, names: &NameRows) {
        for row in node::rows(names.bytes()) {
            let is_plain = row.sets().next().is_some() && !row.is_apex() && row.set(Rtype::CNAME).is_none();
            if is_plain && self.before.is_none() && !self.owners.contains_key(row.name()) {
                self.tree.put_row(row);
            } else if let Ok(name) = DnsName::from_wire(row.name()) {
                self.set_records(&name, row.to_sets());
            }
        }
    }

    /// What a name would answer with if these records were stored at it.
    #[must_use]
    pub fn served_with(&self, name: &DnsName, stored: Vec<RrSet>) -> Vec<RrSet> {
        let made = self
            .owners
            .get(name)
            .map(|owner| owner.made(0, &stored))
            .unwrap_or_default();
        combined(made, &stored)
    }

    /// What a name answers with.
    #[must_use]
    pub fn served(&self, name: &DnsName) -> Vec<RrSet> {
        self.tree.sets(name)
    }

    /// The state now, under a serial number. Cheap: it shares the tree.
    #[must_use]
    pub fn snapshot(&self, serial: u32) -> Snapshot {
        let mut snapshot = self.tree.clone();
        snapshot.serial = serial;
        snapshot
    }
}

impl Owner {
    /// Whether nothing but stored records is known of the name.
    fn is_plain(&self) -> bool {
        self.soa.is_none()
            && self.fixed.is_empty()
            && self.defaults.is_empty()
            && self.keys.is_empty()
            && self.hosts.is_empty()
            && self.pointers.is_empty()
    }

    /// What the name answers with, by the precedence in the module's header.
    fn records(&self) -> Vec<RrSet> {
        combined(self.made(0, &self.stored), &self.stored)
    }

    /// Networks of their own in which a host has the name, or its address.
    fn networks(&self) -> BTreeSet<u16> {
        let hosts = self.hosts.iter().map(|host| host.network);
        let all = hosts.chain(self.pointers.keys().map(|(network, _)| *network));
        all.filter(|network| *network > 0).collect()
    }

    /// Records made from the zone's settings, and from host and pointers of a network.
    fn made(&self, network: u16, stored: &[RrSet]) -> Vec<RrSet> {
        let zone = self.soa.iter().chain(&self.fixed).chain(&self.keys);
        let mut sets: Vec<RrSet> = zone.cloned().collect();
        for default in &self.defaults {
            if !stored.iter().any(|set| replaces(set.rtype(), default.rtype())) {
                sets.push(default.clone());
            } else if default.rtype() == Rtype::SOA {
                sets.extend(stored.iter().find(|set| set.rtype() == Rtype::SOA).cloned());
            }
        }
        let host = self.hosts.iter().filter(|host| host.network == network);
        sets.extend(host.flat_map(Host::records));
        let pointers = self.pointers.iter().filter(|((of, _), _)| *of == network);
        if let Some(ttl_s) = pointers.clone().map(|(_, ttl_s)| *ttl_s).min() {
            let targets = pointers.map(|((_, name), _)| name.wire().into()).collect();
            sets.extend(RrSet::new(Rtype::PTR, ttl_s, targets));
        }
        sets
    }
}

/// Whether stored records of a type take the place of a default of another.
#[must_use]
pub fn replaces(stored: Rtype, default: Rtype) -> bool {
    stored == default
        || (matches!(default, Rtype::A | Rtype::AAAA)
            && matches!(stored, Rtype::A | Rtype::AAAA | Rtype::CNAME))
}

/// What stands at a name: what is made, and of what is stored that which may stand beside it.
#[must_use]
pub fn combined(mut sets: Vec<RrSet>, stored: &[RrSet]) -> Vec<RrSet> {
    // Nothing stands beside a CNAME (RFC 1034, 3.6.2), and the SOA belongs to the zone.
    let crowded = !sets.is_empty();
    for stored in stored {
        let rtype = stored.rtype();
        let taken = sets.iter().any(|set| set.rtype() == rtype);
        if !taken && rtype != Rtype::SOA && !(crowded && rtype == Rtype::CNAME) {
            sets.push(stored.clone());
        }
    }
    if sets.iter().any(|set| set.rtype() == Rtype::CNAME) {
        // A signed copy has these beside it (RFC 4035, 2.5).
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
            network: 0,
        })
    }

    fn types(catalog: &Catalog, text: &str) -> Vec<u16> {
        catalog
            .served(&name(text))
            .iter()
            .map(|set| set.rtype().0)
            .collect()
    }

    #[test]
    fn hosts_bring_and_take_their_reverse_names() {
        let mut catalog = Catalog::new();
        catalog.set_host(&name("web.p.d"), host(&["10.0.0.1", "fd00::1"]));
        assert_eq!(types(&catalog, "web.p.d"), [1, 28]);
        assert_eq!(types(&catalog, "1.0.0.10.in-addr.arpa"), [12]);
        catalog.set_host(&name("web.p.d"), host(&["10.0.0.2"]));
        assert_eq!(types(&catalog, "web.p.d"), [1]);
        assert!(types(&catalog, "1.0.0.10.in-addr.arpa").is_empty());
        assert_eq!(types(&catalog, "2.0.0.10.in-addr.arpa"), [12]);
        catalog.set_host(&name("web.p.d"), None);
        assert_eq!(catalog.snapshot(1).names(), 0);
        assert!(catalog.owners.is_empty());
    }

    #[test]
    fn a_host_in_two_networks_shows_everybody_only_its_shared_address() {
        let mut both = Catalog::new();
        let mut shared = Catalog::new();
        let private = host(&["10.9.0.5"]).map(|host| Host { network: 7, ..host });
        let web = name("web.p.d");
        both.set_hosts(&web, private.into_iter().chain(host(&["10.0.0.1"])).collect());
        shared.set_host(&web, host(&["10.0.0.1"]));
        assert_eq!(both.owners[&web].records(), shared.owners[&web].records());
        assert_eq!(both.owners[&web].networks(), BTreeSet::from([7]));
        both.set_host(&web, None);
        assert!(!both.owners.contains_key(&web));
    }

    #[test]
    fn two_hosts_may_share_an_address() {
        let mut catalog = Catalog::new();
        catalog.set_host(&name("a.d"), host(&["10.0.0.1"]));
        catalog.set_host(&name("b.d"), host(&["10.0.0.1"]));
        let pointers = || name("1.0.0.10.in-addr.arpa");
        assert_eq!(catalog.served(&pointers())[0].rdatas().len(), 2);
        catalog.set_host(&name("a.d"), None);
        assert_eq!(catalog.served(&pointers())[0].rdatas().len(), 1);
    }

    #[test]
    fn a_running_host_wins_over_stored_records() {
        let mut catalog = Catalog::new();
        let alias = RrSet::new(Rtype::CNAME, 60, vec![name("x.d").wire().into()]).unwrap();
        catalog.set_records(&name("web.d"), vec![alias]);
        assert_eq!(types(&catalog, "web.d"), [5]);
        catalog.set_host(&name("web.d"), host(&["10.0.0.1"]));
        assert_eq!(types(&catalog, "web.d"), [1]);
        catalog.set_host(&name("web.d"), None);
        assert_eq!(types(&catalog, "web.d"), [5]);
    }
}
