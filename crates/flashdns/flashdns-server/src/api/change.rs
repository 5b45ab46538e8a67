//! Reads and changes the records of any zone. Every API that edits records goes through this module, so they
//! all share the same checks.
//!
//! ```text
//!   read the names ── apply the caller's edit ── diff ── validate, authorize ── one guarded write, with its history entry
//! ```
//! Zones are stored in two ways, and a module of the same name reads and writes each: `builtin` for the zones
//! that exist by configuration, and `primary` for those that projects create.
//!
//! A name can *follow* a VM or floating IP: the server then keeps the name's address records up to date.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use flashdns_core::{DnsName, RrSet, Rtype, serial, text};
use flashdns_nameserver::{
    catalog_zone,
    model::{Edit, NameData, Names},
    store::{history::Author, key_scope::KeyScope, keys::KnownKey, primary::PrimaryZone},
};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use iam_client::OpContext;

use super::{
    app::{App, MAX_SETS_PER_NAME, invalid},
    ledger::Reservation,
    zone_ref::{ZoneRef, check_record_type, check_within_zone},
};

// The IAM permissions for records.
pub(crate) const CREATE: &str = "dns.record.create";
pub(crate) const DELETE: &str = "dns.record.delete";
pub(crate) const LIST: &str = "dns.record.list";

/// Maximum size of the data at one name. When hex-encoded, it must still fit in a request to Chainfire.
const MAX_NAME_BYTES: usize = 240 << 10;

/// Where a zone's records are read from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadConsistency {
    /// This server's state, which may lag slightly but does not need Chainfire.
    Local,
    /// Chainfire. `If-Match` must see a change that another server has just made.
    Linearizable,
}

/// Edits the given names in place. It may be called again if a concurrent change commits first.
pub(crate) type EditFn<'a> = &'a (dyn Fn(&mut Names) -> Result<(), ApiError> + Sync);

/// The author of a change, with their permissions and key scope.
#[derive(Clone, Debug)]
pub(crate) struct Editor {
    /// The caller, or `None` for a change that FlashDNS makes itself.
    ctx: Option<OpContext>,
    /// The zones, names and types that a TSIG key may change. Unrestricted if no key is used.
    scope: Arc<KeyScope>,
    pub(crate) author: Author,
    /// Permissions that are required at each name even if the name does not change.
    pub(crate) required_permissions: BTreeMap<DnsName, BTreeSet<&'static str>>,
    /// Whether the edit sets `NameData::follows` itself. If not, a name stops following its VM when the
    /// name's addresses are edited.
    pub(crate) manages_follows: bool,
    /// Set if the request consists of this change alone, so that its audit record can be committed with the
    /// change.
    pub(crate) audit: Option<hearth_api::audit::AuditedCall>,
}

/// A committed change.
#[derive(Debug)]
pub(crate) struct CommittedChange {
    /// Chainfire's revision.
    pub(crate) revision: i64,
    /// The ID of the change's history entry.
    pub(crate) id: String,
}

/// The result of [`App::replace_zone`].
#[derive(Debug)]
pub(crate) struct Replaced {
    pub(crate) edits: Vec<Edit>,
    /// Number of requested names whose data was already as requested.
    pub(crate) unchanged: usize,
    pub(crate) transactions: usize,
}

/// The edits that a change makes.
#[derive(Debug, Default)]
pub(super) struct ChangePlan {
    pub(super) edits: Vec<Edit>,
    /// The serial that the caller requested, if it is newer than the zone's.
    pub(super) serial: Option<u32>,
}

impl Editor {
    /// Creates an editor for an API caller. `description` describes the change in the history.
    pub(crate) fn new(ctx: &OpContext, description: &'static str) -> Self {
        let mut editor = Self::system(description);
        editor.author.actor = ctx.actor().name().to_owned();
        editor.author.request = ctx.request_id().to_owned();
        editor.ctx = Some(ctx.clone());
        editor
    }

    pub(super) fn system(description: &'static str) -> Self {
        Self {
            ctx: None,
            scope: Arc::default(),
            author: Author {
                actor: "flashdns".to_owned(),
                request: String::new(),
                summary: description,
                undoes: None,
            },
            required_permissions: BTreeMap::new(),
            manages_follows: false,
            audit: None,
        }
    }

    /// Restricts the editor to the scope of a TSIG key.
    pub(crate) fn with_key(mut self, key: &KnownKey) -> Self {
        self.scope = key.scope.clone();
        self
    }

    pub(super) fn is_system(&self) -> bool {
        self.ctx.is_none()
    }

    /// Whether the caller may add records that belong to the cluster.
    pub(super) fn may_edit_cluster(&self) -> bool {
        let is_allowed = |ctx: &OpContext| ctx.check(CREATE, &iam_client::ResourceRef::Root).is_ok();
        // The cluster's records have no owning project.
        let cluster_owner = None;
        self.scope.allows_owner(cluster_owner) && self.ctx.as_ref().is_none_or(is_allowed)
    }
}

impl ChangePlan {
    /// Adds the edit of a name, unless its data is unchanged. An existing SOA cannot be removed, and its
    /// serial can only move forward.
    pub(super) fn add(&mut self, editor: &Editor, name: &DnsName, mut before: NameData, mut after: NameData) {
        if let Some(old) = before.set(Rtype::SOA) {
            let new = after.set(Rtype::SOA).unwrap_or(old);
            let current = serial::of_soa(old).unwrap_or(0);
            let requested = serial::of_soa(new).unwrap_or(0);
            self.serial = serial::may_follow(requested, current).then_some(requested);
            after.put(serial::with_serial(new, self.serial.unwrap_or(current)));
        }
        // A name whose addresses are edited stops following its VM, or the server would overwrite the edit.
        let keeps_follows_implicitly = !editor.manages_follows && before.follows == after.follows;
        if keeps_follows_implicitly && !before.has_addresses_of(&after) {
            after.follows = None;
        }
        before.normalize();
        after.normalize();
        if before != after {
            self.edits.push(Edit {
                name: name.clone(),
                before,
                after,
            });
        }
    }

    /// Adds the edit that an import makes at a name. `desired` is `None` if the import omits the name.
    ///
    /// A zone file cannot express annotations or followed VMs. Unless `desired` has any, the existing ones
    /// are therefore retained: an annotation until its records are removed, and a followed VM until the name
    /// becomes a CNAME.
    pub(super) fn replace(
        &mut self,
        editor: &Editor,
        name: &DnsName,
        before: NameData,
        desired: Option<&NameData>,
    ) {
        let mut after = desired.cloned().unwrap_or_default();
        if after.is_plain() {
            let is_removed = |rtype| before.set(rtype).is_some() && after.set(rtype).is_none();
            let retained = before.annotations.iter().filter(|note| !is_removed(note.rtype));
            after.annotations = retained.cloned().collect();
            after.follows = match after.set(Rtype::CNAME) {
                Some(_) => None,
                None => before.follows.clone(),
            };
        }
        self.add(editor, name, before, after);
    }

    /// Runs an edit on the current data of the names, and returns the differences as a plan.
    pub(super) fn of_edit(editor: &Editor, current: Names, edit: EditFn<'_>) -> Result<Self, ApiError> {
        let mut desired = current.clone();
        edit(&mut desired)?;
        let mut plan = Self::default();
        for (name, before) in current {
            let after = desired.remove(&name).unwrap_or_default();
            plan.add(editor, &name, before, after);
        }
        Ok(plan)
    }

    /// Returns the edits after which `zone` has exactly the `desired` names.
    pub(super) fn of_replacement(editor: &Editor, zone: &PrimaryZone, desired: &Names) -> Self {
        let mut plan = Self::default();
        for (name, data) in desired {
            plan.replace(editor, name, zone.get(name), Some(data));
        }
        for name in zone.names().iter().filter(|name| !desired.contains_key(*name)) {
            plan.replace(editor, name, zone.get(name), None);
        }
        plan
    }

    /// Summarises the plan of a zone replacement. `desired` are the names that the caller requested.
    pub(super) fn into_replaced(self, desired: &Names, transactions: usize) -> Replaced {
        let changed = self.edits.iter().filter(|edit| desired.contains_key(&edit.name));
        Replaced {
            unchanged: desired.len() - changed.count(),
            edits: self.edits,
            transactions,
        }
    }
}

/// Checks the permissions and key scope of one change. It caches granted permissions, because a change may
/// have a million names.
pub(super) struct ChangeAuthorizer<'a> {
    app: &'a App,
    editor: &'a Editor,
    /// The permissions that were already granted, each with the owner for which it was checked.
    allowed: HashSet<(Option<ProjectId>, &'static str)>,
}

fn outside_scope(subject: String) -> ApiError {
    ApiError::new(
        ErrorKind::PermissionDenied,
        format!("the key may not change {subject}"),
    )
    .hint("`hearth dns key list` shows its limits")
}

impl<'a> ChangeAuthorizer<'a> {
    pub(super) fn new(app: &'a App, editor: &'a Editor) -> Self {
        let allowed = HashSet::new();
        Self { app, editor, allowed }
    }

    /// Checks one permission in the project `owner`, or at the root for `None`. FlashDNS's own changes pass.
    fn permit(&mut self, owner: Option<ProjectId>, action: &'static str) -> Result<(), ApiError> {
        if let Some(ctx) = &self.editor.ctx
            && !self.allowed.contains(&(owner, action))
        {
            ctx.check(action, &self.app.resource(owner))?;
            self.allowed.insert((owner, action));
        }
        Ok(())
    }

    /// Checks that a name is within the key's scope. `zone_ids` identify the zones that contain the name; the
    /// scope must allow at least one of them.
    fn check_scope(
        &self,
        zone_ids: &[String],
        name: &DnsName,
        owner: Option<ProjectId>,
    ) -> Result<(), ApiError> {
        let scope = &self.editor.scope;
        if scope.allows_owner(owner)
            && scope.allows_name(name)
            && zone_ids.iter().any(|zone| scope.allows_zone(zone))
        {
            return Ok(());
        }
        Err(outside_scope(format!("`{name}`")))
    }

    /// Checks that the caller has some access to a name. This must happen before the edit runs, because the
    /// edit's errors can reveal the name's data.
    pub(super) fn check_access(
        &mut self,
        zone_ids: &[String],
        name: &DnsName,
        owner: Option<ProjectId>,
    ) -> Result<(), ApiError> {
        self.check_scope(zone_ids, name, owner)?;
        for action in self.editor.required_permissions.get(name).into_iter().flatten() {
            self.permit(owner, action)?;
        }
        // Any one of the three permissions is enough. The error names the first.
        let Err(denied) = self.permit(owner, CREATE) else {
            return Ok(());
        };
        if self.permit(owner, DELETE).is_ok() || self.permit(owner, LIST).is_ok() {
            return Ok(());
        }
        Err(denied)
    }

    /// Checks that an edit is allowed and leaves valid data.
    pub(super) fn check(
        &mut self,
        zone: &ZoneRef,
        zone_ids: &[String],
        edit: &Edit,
        owner: Option<ProjectId>,
    ) -> Result<(), ApiError> {
        let Edit { name, before, after } = edit;
        self.check_scope(zone_ids, name, owner)?;
        if !self.editor.is_system() {
            refuse_generated(zone, name)?;
        }
        for rtype in before.differing_types(after) {
            if !self.editor.scope.allows_type(rtype) {
                return Err(outside_scope(format!("{} records", text::format_type(rtype))));
            }

            // Removing a record needs `DELETE`, and adding one needs `CREATE`.
            let old = before.set(rtype).map_or(&[][..], RrSet::rdatas);
            let new = after.set(rtype).map_or(&[][..], RrSet::rdatas);
            let removes = old.iter().any(|rdata| new.binary_search(rdata).is_err());
            if removes {
                self.permit(owner, DELETE)?;
            }
            // An edit that neither adds nor removes records, such as a new TTL, also needs `CREATE`.
            let adds = new.iter().any(|rdata| old.binary_search(rdata).is_err());
            if adds || !removes {
                self.permit(owner, CREATE)?;
            }
            if !new.is_empty() {
                self.app
                    .check_record_allowed(zone, name, rtype)
                    .map_err(invalid)?;
            }
        }
        let is_primary = zone.primary().is_some();
        validate_name_data(is_primary, name, after)
    }
}

/// Refuses a user's change to a name that the server maintains in a catalog zone. If a member record were
/// removed, secondaries would delete that zone.
fn refuse_generated(zone: &ZoneRef, name: &DnsName) -> Result<(), ApiError> {
    if zone.primary().is_some_and(PrimaryZone::is_catalog) && catalog_zone::is_generated(zone.name(), name) {
        return Err(invalid(format!(
            "`{name}` is generated for the catalog zone `{}`",
            zone.name()
        ))
        .hint("choose a zone's catalog with `hearth dns zone update ZONE --member-of CATALOG`"));
    }
    Ok(())
}

/// Checks a name of a primary zone that is being created.
pub(super) fn validate_new(apex: &DnsName, edit: &Edit) -> Result<(), ApiError> {
    let is_primary = true;
    check_within_zone(apex, &edit.name)?;
    for set in &edit.after.sets {
        check_record_type(apex, is_primary, &edit.name, set.rtype()).map_err(invalid)?;
    }
    validate_name_data(is_primary, &edit.name, &edit.after)
}

/// Checks the data that a name would have after an edit.
fn validate_name_data(is_primary: bool, name: &DnsName, data: &NameData) -> Result<(), ApiError> {
    if data.set(Rtype::CNAME).is_some() && (data.sets.len() > 1 || data.follows.is_some()) {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("a CNAME cannot coexist with other records at `{name}`"),
        )
        .hint("delete the existing records first (RFC 1034, 3.6.2)"));
    }
    // `ChangePlan::add` has sorted the sets by type.
    let repeats_type = data
        .sets
        .windows(2)
        .any(|pair| pair[0].rtype() == pair[1].rtype());
    if repeats_type {
        return Err(invalid(format!("`{name}` has two record sets of one type")));
    }
    if data.sets.len().max(data.annotations.len()) > MAX_SETS_PER_NAME {
        return Err(invalid(format!(
            "`{name}` exceeds the limit of {MAX_SETS_PER_NAME} record types"
        )));
    }
    if data.size() > MAX_NAME_BYTES {
        return Err(invalid(format!(
            "the records of `{name}` exceed the size limit for one name"
        )));
    }
    if data.follows.is_some() && !is_primary {
        return Err(invalid("only names in a primary zone can follow a VM")
            .hint("in this zone, add an ALIAS record that points to the VM's name"));
    }
    Ok(())
}

impl App {
    /// Returns all names of a zone, without the records of running VMs.
    pub(crate) async fn read_zone(&self, zone: &ZoneRef, read: ReadConsistency) -> Result<Names, ApiError> {
        let ZoneRef::Primary(primary) = zone else {
            return self.read_builtin(zone, read).await;
        };
        let primary = match read {
            ReadConsistency::Local => primary.clone(),
            ReadConsistency::Linearizable => self.latest(primary).await?,
        };
        let read_all = move || {
            primary
                .names()
                .into_iter()
                .map(|name| (name.clone(), primary.get(&name)))
                .collect()
        };
        self.run_blocking(read_all).await
    }

    /// Returns the current data of the given names, linearizably. A name without data is returned with empty
    /// data.
    pub(crate) async fn read_names(
        &self,
        zone: &ZoneRef,
        names: &BTreeSet<DnsName>,
    ) -> Result<Names, ApiError> {
        names.iter().try_for_each(|name| self.check_name(zone, name))?;
        let ZoneRef::Primary(primary) = zone else {
            return self.read_builtin_names(zone, names).await;
        };
        let primary = self.latest(primary).await?;
        Ok(names
            .iter()
            .map(|name| (name.clone(), primary.get(name)))
            .collect())
    }

    /// Changes names of a zone atomically, and waits until this server serves the change. Returns `None` if
    /// `edit` changed nothing.
    pub(crate) async fn change_names(
        &self,
        editor: &Editor,
        zone: &ZoneRef,
        names: &BTreeSet<DnsName>,
        edit: EditFn<'_>,
    ) -> Result<Option<CommittedChange>, ApiError> {
        names.iter().try_for_each(|name| self.check_name(zone, name))?;
        let mut reserved = Reservation::new(&self.ledger);
        let committed = match zone {
            ZoneRef::Primary(primary) => {
                self.change_primary(editor, primary, names, edit, &mut reserved)
                    .await?
            }
            ZoneRef::Cluster(_) | ZoneRef::Project(_) => {
                self.change_builtin(editor, zone, names, edit, &mut reserved)
                    .await?
            }
        };
        if let Some(committed) = &committed {
            self.log_and_wait(editor, zone, names.len(), committed.revision)
                .await;
        }
        Ok(committed)
    }

    /// Replaces the zone's contents with exactly these names. For a primary zone this is atomic at any size.
    pub(crate) async fn replace_zone(
        &self,
        editor: &Editor,
        zone: &ZoneRef,
        names: Names,
        dry_run: bool,
    ) -> Result<Replaced, ApiError> {
        names.keys().try_for_each(|name| self.check_name(zone, name))?;
        let mut reserved = Reservation::new(&self.ledger);
        let (replaced, revision) = match zone {
            ZoneRef::Primary(primary) => {
                self.replace_primary(editor, primary, Arc::new(names), dry_run, &mut reserved)
                    .await?
            }
            ZoneRef::Cluster(_) | ZoneRef::Project(_) => {
                self.replace_builtin(editor, zone, &names, dry_run, &mut reserved)
                    .await?
            }
        };
        if let Some(revision) = revision {
            self.log_and_wait(editor, zone, replaced.edits.len(), revision)
                .await;
        }
        Ok(replaced)
    }

    /// Logs a committed change, and waits until this server serves it.
    async fn log_and_wait(&self, editor: &Editor, zone: &ZoneRef, name_count: usize, revision: i64) {
        let Author {
            actor,
            request,
            summary: what,
            ..
        } = &editor.author;
        if !self.store.is_dry_run() {
            tracing::info!(
                actor,
                request,
                zone = zone.id(),
                what,
                names = name_count,
                revision,
                "records changed"
            );
        }
        if let Some(zone) = zone.primary() {
            // The change is committed, so a timeout here is not an error.
            if let Ok(changed) = self.at_revision(&zone.id, revision).await {
                self.wait_until_signed(&changed).await;
            }
        } else {
            self.wait_until_served(revision).await;
        }
    }
}
