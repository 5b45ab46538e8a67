//! Records of the built-in zones: the cluster's domain, its reverse zones, and the projects' parts of the
//! domain. Each name is stored under its own key.
//!
//! A name at or below `PROJECT.DOMAIN` is stored under either the project's zone or the domain. That zone is
//! the name's *holder*, and determines its owner. The zone that stores a name first keeps it, so creating a
//! project never takes over a name of the domain.
//!
//! The SOA, the apex NS and the name server's addresses have defaults. Users see them like any other record,
//! but they are stored only when they differ from the defaults.
//!
//! All built-in zones share one serial. The serial field of a stored SOA therefore holds an *offset*, and the
//! zone is served with the shared serial plus that offset.
//!
//! A project is *closed* while it is being deleted, and then accepts no writes.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, Op, Retry, Txn};
use flashdns_core::{DnsName, RrSet, Rtype, catalog::overrides_default, serial};
use flashdns_nameserver::{
    model::{Edit, NameData, Names},
    store::{history, record},
};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use iam_client::projects::CLOSED_PROJECTS;

use super::{
    app::{App, MAX_NAMES_PER_ZONE, contended, invalid, store_error},
    change::{ChangeAuthorizer, ChangePlan, CommittedChange, EditFn, Editor, ReadConsistency, Replaced},
    dname::{self, ZoneState},
    ledger::{Growth, Reservation},
    project_zones::claim_zone_op,
    zone_ref::ZoneRef,
};

/// Maximum number of operations or comparisons that Chainfire accepts in one transaction.
const MAX_OPS: usize = 128;
/// Maximum number of operations on each level of nested transactions. Chainfire adds up the levels and
/// applies [`MAX_OPS`] to the sum, so three levels fit. They hold 40 × 40 × 40 = 64 000 operations.
const MAX_OPS_PER_LEVEL: usize = 40;
/// Maximum number of names that fit in a flat transaction. Each name needs up to three operations.
const MAX_FLAT_NAMES: usize = 40;
/// Maximum number of names whose keys one transaction compares. Each name has up to two keys.
const MAX_COMPARED_NAMES: usize = 60;
/// The apex and the name server can exist with only default records, and then are not stored.
const MAX_UNSTORED_NAMES: usize = 2;
/// Maximum size of the keys and values in one transaction. Chainfire accepts requests of 1.5 MiB, which must
/// also fit the history entry.
const MAX_TXN_BYTES: usize = 1 << 20;
/// Maximum number of attempts of an import. Each attempt reads the whole zone.
const IMPORT_ATTEMPTS: u32 = 8;
/// Estimated size of an operation without its key and value.
const OP_OVERHEAD_BYTES: usize = 16;

/// How to treat a stored value that cannot be parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnUnreadable {
    Fail,
    /// Lets an import overwrite the value.
    TreatAsEmpty,
}

/// How a transaction holds its operations. Nesting allows more than [`MAX_OPS`].
#[derive(Clone, Copy)]
enum TxnLayout {
    Flat,
    Nested,
}

/// The result of a conditional write.
enum WriteOutcome<T> {
    Committed(T),
    /// A concurrent change invalidated what was read. Nothing was written, so the caller can retry.
    Conflict,
}

/// A key under which a name may be stored.
struct CandidateKey<'a> {
    name: &'a DnsName,
    holder: DnsName,
    key: String,
}

/// A key that a change has read.
struct ReadKey {
    holder: DnsName,
    key: String,
    /// The key's modification revision, or 0 if the key does not exist.
    revision: i64,
}

/// A name's data and ownership, as read from Chainfire.
struct NameState {
    stored: NameData,
    /// The zone under which the name is stored, or would be stored if it is new.
    holder: DnsName,
    /// The project that owns the name; `None` if the cluster does.
    owner: Option<ProjectId>,
    /// Set if the request addresses a project's zone but the domain holds the name.
    is_outside_project: bool,
}

/// The names that a change has read, with the revisions that guard its write.
struct ReadSet {
    names: BTreeMap<DnsName, NameState>,
    keys: Vec<ReadKey>,
    /// Chainfire's revision at the first read.
    revision: i64,
}

/// The write of one name.
struct NameWrite {
    holder: DnsName,
    owner: Option<ProjectId>,
    edit: Edit,
    op: Op,
    bytes: usize,
    /// 1 if the write creates the name, -1 if it deletes the name, and otherwise 0.
    name_count_delta: isize,
}

impl NameWrite {
    fn is_deletion(&self) -> bool {
        self.name_count_delta < 0
    }
}

impl ReadSet {
    /// Returns comparisons that fail if any key that was read has changed, or if a project was closed.
    fn keys_unchanged(&self) -> Vec<Compare> {
        self.keys
            .iter()
            .map(|read| Compare::mod_revision(&read.key).equal(read.revision))
            .chain([no_project_closed_since(self.revision)])
            .collect()
    }

    /// Returns `zone` and the zones that were read. Returns `None` if two comparisons for each would not fit on
    /// one level of a transaction; all zones are then compared at once.
    fn compared_zones<'a>(&'a self, zone: &'a DnsName) -> Option<BTreeSet<&'a DnsName>> {
        let zones: BTreeSet<&DnsName> = self.keys.iter().map(|read| &read.holder).chain([zone]).collect();
        (zones.len() * 2 < MAX_OPS_PER_LEVEL).then_some(zones)
    }

    /// Returns comparisons that fail if the zones that were read have changed after `revision`.
    ///
    /// A deleted key leaves no revision to compare. Every change also appends to its zone's history, so the
    /// keys of the history are compared too.
    fn zones_unchanged_since(&self, zone: &DnsName, revision: i64) -> Vec<Compare> {
        let prefixes = if let Some(zones) = self.compared_zones(zone) {
            let zone_prefixes =
                |zone: &DnsName| [record::zone_prefix(zone), history::prefix(&zone.to_string())];
            zones.into_iter().flat_map(zone_prefixes).collect()
        } else {
            vec![record::ZONES_PREFIX.to_owned(), history::PREFIX.to_owned()]
        };
        let unchanged = |prefix| Compare::mod_revision(prefix).with_prefix().less(revision + 1);
        prefixes
            .into_iter()
            .map(unchanged)
            .chain([no_project_closed_since(revision)])
            .collect()
    }
}

/// Returns a comparison that fails if any project was closed after `revision`. One comparison covers any
/// number of projects.
fn no_project_closed_since(revision: i64) -> Compare {
    Compare::mod_revision(CLOSED_PROJECTS)
        .with_prefix()
        .less(revision + 1)
}

/// Packs operations into nested transactions until at most [`MAX_OPS_PER_LEVEL`] remain at the top level.
fn nest_ops(mut ops: Vec<Op>) -> Vec<Op> {
    while ops.len() > MAX_OPS_PER_LEVEL {
        let group = |ops: &[Op]| Op::txn(Txn::new().then(ops.iter().cloned()));
        ops = ops.chunks(MAX_OPS_PER_LEVEL).map(group).collect();
    }
    ops
}

fn parse_stored_name(value: &[u8]) -> Result<NameData, ApiError> {
    record::parse_value(value).map_err(|error| ApiError::internal("reading the stored name", error))
}

impl App {
    /// Returns the default records of a name, which apply unless other records are stored.
    fn default_sets(&self, zone: &ZoneRef, name: &DnsName) -> Result<Vec<RrSet>, ApiError> {
        let sets = if name == zone.name() {
            self.zones.apex_records(name)
        } else if self.zones.is_nameserver(name) {
            self.zones.server_addresses().map_err(Into::into)
        } else {
            return Ok(Vec::new());
        };
        sets.map_err(|error| ApiError::internal("reading the zone", error))
    }

    /// Returns the serial that a built-in zone is served with.
    pub(super) fn builtin_serial(&self, zone: &ZoneRef) -> u32 {
        let apex = if zone.is_project() {
            &self.zones.domain
        } else {
            zone.name()
        };
        self.published.load().zone_serial(apex)
    }

    /// Converts stored data to what users see, by adding the defaults and the effective serial.
    fn with_defaults(&self, zone: &ZoneRef, name: &DnsName, stored: &NameData) -> Result<NameData, ApiError> {
        let mut data = stored.clone();
        for default in self.default_sets(zone, name)? {
            let is_overridden = stored
                .sets
                .iter()
                .any(|set| overrides_default(set.rtype(), default.rtype()));
            if !is_overridden {
                data.sets.push(default);
            }
        }
        if let Some(soa) = data.set(Rtype::SOA) {
            let stored_offset = stored.set(Rtype::SOA).and_then(serial::of_soa);
            let serial = match stored_offset {
                Some(offset) => self.published.load().serial().wrapping_add(offset),
                // A project's zone shows the domain's serial, including the domain's offset.
                None if zone.is_project() => self.builtin_serial(zone),
                None => self.published.load().serial(),
            };
            data.put(serial::with_serial(soa, serial));
        }
        data.normalize();
        Ok(data)
    }

    /// The inverse of [`Self::with_defaults`]: returns the data to store so that users see the result of an
    /// edit.
    fn without_defaults(
        &self,
        zone: &ZoneRef,
        edit: &Edit,
        state: &NameState,
        plan: &ChangePlan,
    ) -> Result<NameData, ApiError> {
        let mut stored = edit.after.clone();
        let defaults = self.default_sets(zone, &edit.name)?;
        if zone.is_project() && edit.name == *zone.name() {
            // The server manages these records of a project's zone; see `refuse_project_soa_and_ns`.
            stored.remove(Rtype::SOA);
            stored.remove(Rtype::NS);
            return Ok(stored);
        }
        if let Some(soa) = stored.set(Rtype::SOA) {
            let offset = match plan.serial {
                Some(requested_serial) => {
                    let shared_serial = self.published.load().serial();
                    requested_serial.wrapping_sub(shared_serial)
                }
                // No serial was requested, so keep the old offset.
                None => state.stored.set(Rtype::SOA).and_then(serial::of_soa).unwrap_or(0),
            };
            stored.put(serial::with_serial(soa, offset));
        }

        // A set that equals its default need not be stored, unless a custom set would override that default.
        // For example, a custom A overrides the default AAAA too, so the AAAA must be stored to be kept.
        let custom_types: Vec<Rtype> = stored
            .sets
            .iter()
            .filter(|set| !defaults.contains(set))
            .map(RrSet::rtype)
            .collect();
        stored.sets.retain(|set| {
            let is_custom = !defaults.contains(set);
            is_custom
                || custom_types
                    .iter()
                    .any(|rtype| overrides_default(*rtype, set.rtype()))
        });
        stored.normalize();
        Ok(stored)
    }

    async fn stored_names(&self, zone: &DnsName, read: ReadConsistency) -> Result<Names, ApiError> {
        Ok(match read {
            ReadConsistency::Local => {
                let after = None;
                let page = self.list_local_names(zone, after, usize::MAX).await?;
                let stored = page.names.into_iter().filter(|listed| !listed.is_vm);
                stored.map(|listed| (listed.name, listed.data)).collect()
            }
            ReadConsistency::Linearizable => {
                let listing = self
                    .store
                    .list(record::zone_prefix(zone))
                    .await
                    .map_err(store_error)?;
                // Like the local state, this skips unreadable entries.
                let parsed = listing.kvs.iter().filter_map(|kv| {
                    let (_zone, name) = record::parse_key(&kv.key).ok()?;
                    Some((name, record::parse_value(&kv.value).ok()?))
                });
                parsed.collect()
            }
        })
    }

    /// Returns all names of a built-in zone as users see them.
    pub(super) async fn read_builtin(
        &self,
        zone: &ZoneRef,
        read: ReadConsistency,
    ) -> Result<Names, ApiError> {
        let mut names = self.stored_names(zone.name(), read).await?;
        // The apex and the name server have default records even if nothing is stored for them.
        names.entry(zone.name().clone()).or_default();
        if *zone.name() == self.zones.domain
            && let Ok(server) = self.zones.nameserver()
        {
            names.entry(server).or_default();
        }
        for (name, data) in &mut names {
            *data = self.with_defaults(zone, name, data)?;
        }
        names.retain(|_, data| !data.is_empty());
        Ok(names)
    }

    /// Returns the given names of a built-in zone as users see them.
    pub(super) async fn read_builtin_names(
        &self,
        zone: &ZoneRef,
        names: &BTreeSet<DnsName>,
    ) -> Result<Names, ApiError> {
        // This flag only decides where a new name would be written, so either value gives the same data.
        let may_edit_cluster = true;
        let read_set = self
            .read_name_states(zone, names, may_edit_cluster, OnUnreadable::Fail)
            .await?;
        self.visible_names(zone, &read_set)
    }

    /// Returns the data of the names as users see it.
    fn visible_names(&self, zone: &ZoneRef, read_set: &ReadSet) -> Result<Names, ApiError> {
        let to_visible = |(name, state): (&DnsName, &NameState)| {
            Ok((name.clone(), self.with_defaults(zone, name, &state.stored)?))
        };
        read_set.names.iter().map(to_visible).collect()
    }

    /// Reads names from Chainfire, under every key that they may be stored at. `may_edit_cluster` states that
    /// the caller may change the cluster's own records; [`Self::holder_for_new_name`] needs that.
    async fn read_name_states(
        &self,
        zone: &ZoneRef,
        names: &BTreeSet<DnsName>,
        may_edit_cluster: bool,
        on_unreadable: OnUnreadable,
    ) -> Result<ReadSet, ApiError> {
        let mut candidates = Vec::new();
        for name in names {
            for holder in self.zones.candidate_zones(name) {
                let key = record::key(&holder, name);
                candidates.push(CandidateKey { name, holder, key });
            }
        }

        // Read the keys, and note the holder and data of each name that exists.
        let mut read_set = ReadSet {
            names: BTreeMap::new(),
            keys: Vec::with_capacity(candidates.len()),
            // Becomes the lowest revision among the replies.
            revision: i64::MAX,
        };
        let mut existing: BTreeMap<&DnsName, (&DnsName, NameData)> = BTreeMap::new();
        for batch in candidates.chunks(MAX_OPS) {
            let gets = Txn::new().then(batch.iter().map(|candidate| Op::get(&candidate.key)));
            let reply = self.store.txn(gets).await.map_err(store_error)?;
            read_set.revision = read_set.revision.min(reply.revision);
            for (index, CandidateKey { name, holder, key }) in batch.iter().enumerate() {
                let kv = reply.get(index);
                read_set.keys.push(ReadKey {
                    holder: holder.clone(),
                    key: key.clone(),
                    revision: kv.map_or(0, |kv| kv.mod_revision),
                });
                let Some(kv) = kv else { continue };
                let stored = match parse_stored_name(&kv.value) {
                    Ok(stored) => stored,
                    Err(_) if on_unreadable == OnUnreadable::TreatAsEmpty => NameData::default(),
                    Err(error) => return Err(error),
                };
                existing.insert(name, (holder, stored));
            }
        }

        // Determine each name's owner. A project does not see the data of a name that the domain holds.
        for name in names {
            let (holder, stored) = match existing.remove(name) {
                Some((holder, stored)) => (holder.clone(), stored),
                None => (
                    self.holder_for_new_name(zone, name, may_edit_cluster),
                    NameData::default(),
                ),
            };
            let is_outside_project = zone.is_project() && holder != *zone.name();
            // Even if the domain holds the name, the request is authorized against the project it addresses.
            let owning_zone = if is_outside_project { zone.name() } else { &holder };
            let owner = self.project_at(owning_zone);
            let state = NameState {
                stored: if is_outside_project {
                    NameData::default()
                } else {
                    stored
                },
                owner,
                holder,
                is_outside_project,
            };
            read_set.names.insert(name.clone(), state);
        }
        Ok(read_set)
    }

    /// Returns the zone under which a new name is stored.
    fn holder_for_new_name(&self, zone: &ZoneRef, name: &DnsName, may_edit_cluster: bool) -> DnsName {
        // A name at or below the zone of an existing project goes to that project.
        if let Some(project_zone) = self.zones.project_zone_of(name)
            && self.project_at(&project_zone).is_some()
        {
            // `PROJECT.DOMAIN` itself stays with the domain if a cluster administrator writes it there.
            let stays_with_domain = !zone.is_project() && project_zone == *name && may_edit_cluster;
            if !stays_with_domain {
                return project_zone;
            }
        }
        // No project gets the name. If the request addresses a project's zone, the domain holds the name.
        if zone.is_project() {
            self.zones.domain.clone()
        } else {
            zone.name().clone()
        }
    }

    /// Authorizes and validates a plan, and turns it into writes. Edits that leave the stored data unchanged
    /// are dropped.
    fn plan_writes(
        &self,
        editor: &Editor,
        zone: &ZoneRef,
        read_set: &ReadSet,
        plan: &ChangePlan,
    ) -> Result<Vec<NameWrite>, ApiError> {
        let mut authorizer = ChangeAuthorizer::new(self, editor);
        let mut writes = Vec::new();
        for edit in &plan.edits {
            let Some(state) = read_set.names.get(&edit.name) else {
                continue;
            };
            let zone_ids = [zone.id(), state.holder.to_string()];
            authorizer.check(zone, &zone_ids, edit, state.owner)?;
            let stored = self.without_defaults(zone, edit, state, plan)?;
            let mut old = state.stored.clone();
            old.normalize();
            if stored == old {
                continue;
            }
            self.check_project_boundary(&edit.name, state, &stored)?;
            let key = record::key(&state.holder, &edit.name);
            let value =
                record::value(&stored).map_err(|error| ApiError::internal("storing the name", error))?;
            let name_count_delta = match (old.is_empty(), stored.is_empty()) {
                // The name is created.
                (true, false) => 1,
                // The name is deleted.
                (false, true) => -1,
                _ => 0,
            };
            writes.push(NameWrite {
                holder: state.holder.clone(),
                owner: state.owner,
                edit: Edit {
                    after: self.with_defaults(zone, &edit.name, &stored)?,
                    ..edit.clone()
                },
                bytes: key.len() + value.len() + OP_OVERHEAD_BYTES,
                name_count_delta,
                op: if stored.is_empty() {
                    Op::delete(&key)
                } else {
                    Op::put(&key, value)
                },
            });
        }
        Ok(writes)
    }

    /// Refuses two kinds of write: one through a project's zone to a name that the domain holds, and one that
    /// would delegate or alias a project's whole zone.
    fn check_project_boundary(
        &self,
        name: &DnsName,
        state: &NameState,
        stored: &NameData,
    ) -> Result<(), ApiError> {
        let domain = &self.zones.domain;
        if state.is_outside_project {
            return Err(invalid(format!("`{name}` belongs to the zone `{domain}`"))
                .hint("changing it needs a role at the root"));
        }
        let is_apex_of_holder = state.holder == *name;
        let is_cluster_apex = self.zones.has_apex(name);
        let is_project_apex = is_apex_of_holder && !is_cluster_apex;
        let redirects =
            |set: &RrSet| matches!(set.rtype(), Rtype::NS | Rtype::DS | Rtype::CNAME | Rtype::DNAME);
        if is_project_apex && stored.sets.iter().any(redirects) {
            return Err(invalid(format!(
                "cannot add NS, CNAME, DNAME or DS at the apex of the zone `{name}`"
            )));
        }
        Ok(())
    }

    /// Checks a plan against the rules for DNAME records, and returns the layout whose comparisons keep that
    /// check valid until the commit.
    ///
    /// New names depend only on their ancestors, which are read and added to `read_set`. A new DNAME depends on
    /// every name below it, so it is checked against this server's tree, and its commit compares whole zones.
    async fn check_dnames(
        &self,
        zone: &ZoneRef,
        plan: &ChangePlan,
        read_set: &mut ReadSet,
    ) -> Result<TxnLayout, ApiError> {
        // The domain may hold a DNAME above the names of a project.
        let served_zone = if zone.is_project() {
            ZoneRef::Cluster(self.zones.domain.clone())
        } else {
            zone.clone()
        };
        let apex = served_zone.name();
        let mut has_new_dname = false;
        let mut ancestors = BTreeSet::new();
        for edit in &plan.edits {
            if dname::adds_dname(edit) {
                has_new_dname = true;
                // A project's VMs get their names without any check.
                if self.project_at(&edit.name).is_some() {
                    return Err(dname::names_below_error(&edit.name));
                }
            }
            if dname::adds_name(edit) && ancestors.len() <= MAX_COMPARED_NAMES {
                // The apex of a built-in zone cannot have a DNAME.
                ancestors.extend(dname::ancestors(&edit.name, apex).filter(|ancestor| ancestor != apex));
            }
        }

        // A small change compares the individual keys, so that changes of other names can proceed
        // concurrently. A larger change has too many keys for that, and compares whole zones.
        let name_count = read_set.names.len();
        let is_small = name_count <= MAX_FLAT_NAMES && name_count + ancestors.len() <= MAX_COMPARED_NAMES;
        let mut newer = Names::new();
        let layout = if is_small && !has_new_dname {
            let may_edit_cluster = true;
            let read = self
                .read_name_states(
                    &served_zone,
                    &ancestors,
                    may_edit_cluster,
                    OnUnreadable::TreatAsEmpty,
                )
                .await?;
            read_set.keys.extend(read.keys);
            newer.extend(read.names.into_iter().map(|(name, state)| (name, state.stored)));
            TxnLayout::Flat
        } else {
            if has_new_dname || !ancestors.is_empty() {
                self.wait_until_zones_served(zone, read_set).await?;
            }
            TxnLayout::Nested
        };
        ZoneState::new(apex, &self.published.load(), &newer).check(&plan.edits)?;
        Ok(layout)
    }

    /// Waits until this server's tree has every committed change of the zones that `read_set` was read from.
    async fn wait_until_zones_served(&self, zone: &ZoneRef, read_set: &ReadSet) -> Result<(), ApiError> {
        let prefixes = match read_set.compared_zones(zone.name()) {
            Some(zones) => zones
                .iter()
                .map(|zone| history::prefix(&zone.to_string()))
                .collect(),
            None => vec![history::PREFIX.to_owned()],
        };
        let mut revision = 0;
        for prefix in prefixes {
            let last = history::last_revision(&self.store, prefix).await;
            revision = revision.max(last.map_err(store_error)?);
        }
        if self.wait_until_zone_served(revision).await {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorKind::Unavailable,
            "this server has not loaded the zone's latest change",
        )
        .hint("try again"))
    }

    /// Checks that the writes leave each zone within [`MAX_NAMES_PER_ZONE`].
    async fn check_name_limit(&self, writes: &[NameWrite]) -> Result<(), ApiError> {
        let mut added_by_zone: BTreeMap<&DnsName, isize> = BTreeMap::new();
        for write in writes {
            *added_by_zone.entry(&write.holder).or_default() += write.name_count_delta;
        }
        for (zone, added) in added_by_zone {
            if added <= 0 {
                continue;
            }
            // Even an empty page reports the zone's total.
            let page_size = 0;
            let stored_names = self.list_local_names(zone, None, page_size).await?.stored_names;
            if stored_names + added.unsigned_abs() > MAX_NAMES_PER_ZONE {
                return Err(too_many_names(zone));
            }
        }
        Ok(())
    }

    /// Checks that the projects that own the names are open and have the quota.
    async fn admit_writes(&self, writes: &[NameWrite], reserved: &mut Reservation) -> Result<(), ApiError> {
        let owners: BTreeSet<ProjectId> = writes.iter().filter_map(|write| write.owner).collect();
        for project in owners {
            let limits = self.limits(project).await?;
            limits.check_open()?;
            let project_writes: Vec<&NameWrite> = writes
                .iter()
                .filter(|write| write.owner == Some(project))
                .collect();
            let growth = Growth::from_edits(
                project_writes.iter().map(|write| &write.edit),
                project_writes.iter().map(|write| write.bytes).sum(),
            );
            self.admit(project, &limits, growth, reserved).await?;
        }
        Ok(())
    }

    /// Commits writes and their history entries in one transaction, if the comparisons in `when` hold.
    async fn commit_writes(
        &self,
        editor: &Editor,
        when: Vec<Compare>,
        writes: &[NameWrite],
        layout: TxnLayout,
    ) -> Result<WriteOutcome<CommittedChange>, ApiError> {
        let mut edits_by_zone: BTreeMap<String, Vec<Edit>> = BTreeMap::new();
        for write in writes {
            edits_by_zone
                .entry(write.holder.to_string())
                .or_default()
                .push(write.edit.clone());
        }
        let zone_edits = edits_by_zone
            .iter()
            .map(|(zone, edits)| (zone.as_str(), edits.as_slice()));
        let history_entries = history::entry_ops(zone_edits, &editor.author);
        let (mut ops, id) =
            history_entries.map_err(|error| ApiError::internal("recording the change", error))?;

        ops.extend(writes.iter().map(|write| write.op.clone()));
        // Record the owner of each project's zone, in case this is the zone's first write.
        let mut owners = BTreeMap::new();
        for write in writes {
            if let Some(project) = write.owner {
                owners.insert(&write.holder, project);
            }
        }
        for (zone, project) in owners {
            ops.push(claim_zone_op(zone, project));
        }

        let ops = match layout {
            TxnLayout::Flat => ops,
            TxnLayout::Nested => nest_ops(ops),
        };
        let txn = Txn::new().when(when).then(ops);
        let response = self.store.txn(txn).await.map_err(store_error)?;
        if !response.succeeded {
            return Ok(WriteOutcome::Conflict);
        }
        let revision = response.revision;
        Ok(WriteOutcome::Committed(CommittedChange { revision, id }))
    }

    /// Applies an edit to names of a built-in zone, and retries if a concurrent change invalidates what was
    /// read. Returns `None` if the edit changes nothing.
    pub(super) async fn change_builtin(
        &self,
        editor: &Editor,
        zone: &ZoneRef,
        names: &BTreeSet<DnsName>,
        edit: EditFn<'_>,
        reserved: &mut Reservation,
    ) -> Result<Option<CommittedChange>, ApiError> {
        if names.len() > MAX_NAMES_PER_ZONE {
            return Err(too_many_names(zone.name()));
        }
        let mut retry = Retry::new();
        loop {
            retry.attempt().await.map_err(|_| contended(zone.name()))?;
            let mut read_set = self
                .read_name_states(zone, names, editor.may_edit_cluster(), OnUnreadable::Fail)
                .await?;
            let mut authorizer = ChangeAuthorizer::new(self, editor);
            for (name, state) in &read_set.names {
                authorizer.check_access(&[zone.id(), state.holder.to_string()], name, state.owner)?;
            }

            let plan = ChangePlan::of_edit(editor, self.visible_names(zone, &read_set)?, edit)?;
            self.refuse_project_soa_and_ns(zone, &plan)?;
            let writes = self.plan_writes(editor, zone, &read_set, &plan)?;
            if writes.is_empty() {
                return Ok(None);
            }
            if writes.iter().map(|write| write.bytes).sum::<usize>() > MAX_TXN_BYTES {
                return Err(invalid("the records of one change must not exceed 1 MiB")
                    .hint("split the change, or use a primary zone (`hearth dns zone create`), which has no such limit"));
            }
            let layout = self.check_dnames(zone, &plan, &mut read_set).await?;
            self.check_name_limit(&writes).await?;
            self.admit_writes(&writes, reserved).await?;

            let when = match layout {
                TxnLayout::Flat => read_set.keys_unchanged(),
                TxnLayout::Nested => read_set.zones_unchanged_since(zone.name(), read_set.revision),
            };
            if let WriteOutcome::Committed(done) = self.commit_writes(editor, when, &writes, layout).await? {
                return Ok(Some(done));
            }
        }
    }

    /// Refuses changes to the SOA and NS of a project's zone. In DNS that zone is just a part of the domain,
    /// and has neither record. The API shows them only because tools expect them.
    fn refuse_project_soa_and_ns(&self, zone: &ZoneRef, plan: &ChangePlan) -> Result<(), ApiError> {
        if !zone.is_project() {
            return Ok(());
        }
        let apex = plan.edits.iter().find(|edit| edit.name == *zone.name());
        let differs = |edit: &Edit, rtype| {
            edit.before.set(rtype).map(RrSet::rdatas) != edit.after.set(rtype).map(RrSet::rdatas)
        };
        if apex.is_some_and(|edit| differs(edit, Rtype::SOA) || differs(edit, Rtype::NS)) {
            return Err(invalid(format!(
                "the SOA and NS records of `{}` are managed by the server: it is part of the zone `{}`",
                zone.name(),
                self.zones.domain
            ))
            .hint("for your own SOA and NS, create a zone with `hearth dns zone create`"));
        }
        Ok(())
    }

    /// Replaces all records of a built-in zone, as an import does. Also returns the revision of the last
    /// write, or `None` if nothing was written.
    ///
    /// Beyond [`MAX_TXN_BYTES`] this takes several transactions, with the deletions last. If it stops midway,
    /// each name has either its old or its new records.
    pub(super) async fn replace_builtin(
        &self,
        editor: &Editor,
        zone: &ZoneRef,
        desired: &Names,
        dry_run: bool,
        reserved: &mut Reservation,
    ) -> Result<(Replaced, Option<i64>), ApiError> {
        if desired.len() > MAX_NAMES_PER_ZONE + MAX_UNSTORED_NAMES {
            return Err(too_many_names(zone.name()));
        }
        let mut retry = Retry::with_limit(IMPORT_ATTEMPTS);
        loop {
            retry.attempt().await.map_err(|_| contended(zone.name()))?;

            // Read every name that the zone has now or is to have.
            let listing = self
                .store
                .list(record::zone_prefix(zone.name()))
                .await
                .map_err(store_error)?;
            let stored = listing
                .kvs
                .iter()
                .filter_map(|kv| record::parse_key(&kv.key).ok())
                .map(|(_zone, name)| name);
            let names = stored
                .filter(|name| name.is_within(zone.name()))
                .chain(desired.keys().cloned())
                .collect();
            let mut read_set = self
                .read_name_states(
                    zone,
                    &names,
                    editor.may_edit_cluster(),
                    OnUnreadable::TreatAsEmpty,
                )
                .await?;

            // Plan and check the writes.
            let mut plan = ChangePlan::default();
            for (name, before) in self.visible_names(zone, &read_set)? {
                plan.replace(editor, &name, before, desired.get(&name));
            }
            let mut writes = self.plan_writes(editor, zone, &read_set, &plan)?;
            // An import always compares whole zones, whatever layout would do.
            self.check_dnames(zone, &plan, &mut read_set).await?;
            self.check_name_limit(&writes).await?;
            self.admit_writes(&writes, reserved).await?;

            // Put the deletions last: `false` sorts before `true`.
            writes.sort_by_key(NameWrite::is_deletion);
            let batches = split_into_batches(&writes);
            let mut last_revision = None;
            if !dry_run && !writes.is_empty() {
                match self
                    .commit_import(editor, zone, &read_set, listing.revision, &batches)
                    .await?
                {
                    WriteOutcome::Committed(revision) => last_revision = Some(revision),
                    WriteOutcome::Conflict => continue,
                }
            }
            let transactions = batches.len();
            plan.edits = writes.into_iter().map(|write| write.edit).collect();
            return Ok((plan.into_replaced(desired, transactions), last_revision));
        }
    }

    /// Commits an import's batches in order, and returns the revision of the last one. Once a batch has been
    /// committed, a conflict is an error, because the import is then partly applied.
    async fn commit_import(
        &self,
        editor: &Editor,
        zone: &ZoneRef,
        read_set: &ReadSet,
        read_revision: i64,
        batches: &[&[NameWrite]],
    ) -> Result<WriteOutcome<i64>, ApiError> {
        let mut revision = read_revision;
        for (committed_batches, batch) in batches.iter().enumerate() {
            let is_first_batch = committed_batches == 0;
            let partial_import =
                |kind| partial_import_error(zone.name(), committed_batches, batches.len(), kind);
            // Each batch requires that nothing has changed since the previous batch, or since the read.
            let when = read_set.zones_unchanged_since(zone.name(), revision);
            match self.commit_writes(editor, when, batch, TxnLayout::Nested).await {
                Ok(WriteOutcome::Committed(done)) => revision = done.revision,
                Ok(WriteOutcome::Conflict) if is_first_batch => return Ok(WriteOutcome::Conflict),
                Ok(WriteOutcome::Conflict) => return Err(partial_import(ErrorKind::Conflict)),
                Err(error) if is_first_batch => return Err(error),
                Err(error) => return Err(partial_import(error.kind)),
            }
        }
        Ok(WriteOutcome::Committed(revision))
    }
}

/// Splits writes into batches that each fit in one transaction.
fn split_into_batches(writes: &[NameWrite]) -> Vec<&[NameWrite]> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (index, write) in writes.iter().enumerate() {
        if index > start && bytes + write.bytes > MAX_TXN_BYTES {
            batches.push(&writes[start..index]);
            start = index;
            bytes = 0;
        }
        bytes += write.bytes;
    }
    if start < writes.len() {
        batches.push(&writes[start..]);
    }
    batches
}

fn too_many_names(zone: &DnsName) -> ApiError {
    ApiError::new(
        ErrorKind::ResourceExhausted,
        format!("the zone `{zone}` has reached the limit of {MAX_NAMES_PER_ZONE} names"),
    )
    .hint("delete unused records, or use a primary zone (`hearth dns zone create`)")
}

fn partial_import_error(zone: &DnsName, committed: usize, total: usize, kind: ErrorKind) -> ApiError {
    ApiError::new(
        kind,
        format!(
            "the import into `{zone}` stopped after {committed} of {total} transactions; each name has either its old \
             records or those in the file"
        ),
    )
    .hint("import the same file again to complete it")
}
