//! Lists zones, and creates, changes and deletes primary zones.
//!
//! A primary zone's *head* is the entry in Chainfire (the cluster's key-value store) with its owner, options,
//! serial and DNSSEC keys. To *promote* a secondary zone is to replace it with a primary zone that has the
//! same records. *Built-in* zones exist without being created: the cluster's domain, its reverse zones, and
//! one zone per project.

use std::{collections::BTreeSet, sync::Arc};

use chainfire_client::{Compare, Op, Retry, Txn};
use flashdns_client::{
    types::{NewZone, ZoneKind},
    zones::{CreateZone, PrimaryDetails, Visibility, ZoneDetails, ZoneUpdate},
};
use flashdns_core::{DnsName, RrSet, Rtype, ZoneSettings, serial};
use flashdns_nameserver::{
    catalog_zone,
    model::{Edit, NameData, Names, ZoneOptions},
    network::parse_address,
    store::{
        dnssec::StoredZone,
        history,
        primary::{self, Head, PrimaryZone, write::Commit},
        secondary::{self, OutboundTransferConfig},
    },
    transfer::{notify::ZoneId, peer_keys::PeerKeyList},
};
use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::{Denied, OpContext, ProjectRef, ResourceRef};

use super::{
    app::{App, ExtraWrites, contended, invalid, store_error},
    change::{ChangePlan, Editor},
    ledger::Reservation,
    peer_keys,
    placement::APPROVE,
    primary::{NameGuard, add_edits, commit_on, primary_error},
    secondary::{ReadableZone, secondary_details},
    views,
    zone_ref::{ZoneRef, parse_existing_zone, parse_zone},
};

pub(super) const CREATE_PERMISSION: &str = "dns.zone.create";
pub(super) const UPDATE_PERMISSION: &str = "dns.zone.update";
/// The negative TTL in a new zone's SOA, in seconds.
const NEGATIVE_TTL_S: u32 = 300;
pub(super) const INITIAL_SERIAL: u32 = 1;
/// Placeholder for Chainfire's cluster ID in a head that is not committed yet.
const UNKNOWN_CLUSTER: u64 = 0;
/// The revision of a key that does not exist.
const ABSENT_REVISION: i64 = 0;

/// A primary zone to create.
#[derive(Debug)]
pub(crate) struct NewPrimary {
    pub(crate) name: DnsName,
    /// The owning project. With `None`, it is the only project in which the caller may create zones, or
    /// `default` if there are several.
    pub(crate) project: Option<Name>,
    pub(crate) options: ZoneOptions,
    /// The initial records. A default SOA is added if there is none.
    pub(crate) names: Names,
}

/// The state that a promoted zone inherits from the secondary zone that it replaces.
#[derive(Debug)]
pub(super) struct Promotion {
    /// The revision of the secondary zone's configuration.
    pub(super) config_revision: i64,
    /// Who may transfer the zone from this server, and who is notified of changes.
    pub(super) outbound: Arc<OutboundTransferConfig>,
}

/// What the transaction that creates a primary zone does besides storing its records and options.
#[derive(Debug, Default)]
pub(super) struct InitialState {
    pub(super) dnssec: Option<StoredZone>,
    /// Whether a signed zone answers with its precomputed NSEC or NSEC3 chain.
    pub(super) serves_chain: bool,
    pub(super) promotion: Option<Promotion>,
    pub(super) writes: ExtraWrites,
}

/// Applies the fields that are set in `update` to `options`. An empty `notify_key` or `member_of` clears that
/// option.
pub(super) fn apply_update(update: &ZoneUpdate, options: &mut ZoneOptions) -> Result<(), ApiError> {
    if update.primaries.is_some() || update.key.is_some() {
        return Err(invalid("`primaries` and `key` apply only to secondary zones"));
    }
    let parse_key_name = |value: &String| {
        value
            .parse()
            .map_err(|error| invalid(format!("invalid key name `{value}`: {error}")))
    };
    options.set_labels(&labels::patched(&options.labels(), &update.labels)?);
    options.visibility = update.visibility.unwrap_or(options.visibility);
    options.approved = update.approved.unwrap_or(options.approved);
    if let Some(networks) = &update.allow_transfer {
        let parsed = networks
            .iter()
            .map(|value| value.parse().map_err(|error| invalid(format!("{error}"))));
        options.allow_transfer = parsed.collect::<Result<_, _>>()?;
    }
    if let Some(names) = &update.transfer_keys {
        options.transfer_keys = names.iter().map(parse_key_name).collect::<Result<_, _>>()?;
    }
    if let Some(targets) = &update.notify {
        options.notify = targets
            .iter()
            .map(|value| parse_socket_address(value))
            .collect::<Result<_, _>>()?;
    }
    super::update_access::apply(update, options)?;
    peer_keys::apply(update, options)?;
    views::apply(update, options)?;
    if let Some(name) = &update.notify_key {
        options.notify_key = if name.is_empty() {
            None
        } else {
            Some(parse_key_name(name)?)
        };
    }
    if let Some(enabled) = update.notify_nameservers {
        options.set_notify_nameservers(enabled);
    }
    if let Some(scope) = update.producer {
        options.set_producer(scope);
    }
    if let Some(name) = update.member_of.as_deref() {
        if name.is_empty() {
            options.set_member_of(None);
        } else {
            options.set_member_of(Some(&parse_zone(name)?));
        }
    }
    Ok(())
}

pub(super) fn parse_socket_address(address_text: &str) -> Result<std::net::SocketAddr, ApiError> {
    parse_address(address_text).ok_or_else(|| {
        invalid(format!(
            "`{address_text}` is not an address such as 192.0.2.1 or 192.0.2.1:53"
        ))
    })
}

pub(super) fn to_strings<T: ToString>(items: &[T]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

impl App {
    pub(crate) fn details(&self, zone: &ZoneRef) -> ZoneDetails {
        let name = zone.name();
        let snapshot = self.published.load();
        let kind = match zone {
            ZoneRef::Cluster(name) if *name == self.zones.domain => ZoneKind::Domain,
            ZoneRef::Cluster(_) => ZoneKind::Reverse,
            // Primary zones are reported as `Project`, because released clients cannot parse a list with an
            // unknown kind.
            ZoneRef::Project(_) | ZoneRef::Primary(_) => ZoneKind::Project,
        };
        let mut details = ZoneDetails::new(name.to_string(), kind, self.builtin_serial(zone));
        if let Some(primary) = zone.primary() {
            details.primary = Some(self.primary_details(primary));
            details.id = zone.id();
            details.labels = primary.options().labels();
            details.project = Some(primary.head.project_name.clone());
            // A primary zone has its own serial, which replaces that of the built-in zones.
            details.serial = primary.serial();
            details.signed = primary.head.dnssec.is_some();
        } else {
            if zone.is_project() {
                details.project = self.zones.project_of_zone(name);
            }
            details.signed = snapshot.is_signed(name);
        }
        details
    }

    fn primary_details(&self, primary: &PrimaryZone) -> PrimaryDetails {
        let options = primary.options();
        let mut details = PrimaryDetails::default();
        details.visibility = options.visibility;
        details.approved = options.approved;
        details.allow_query = to_strings(&options.allow_query);
        if let Some(view) = &options.view {
            details.view = Some(view.name.to_string());
            details.match_clients = to_strings(&view.match_clients);
            details.view_priority = Some(view.priority);
        }
        (details.update_keys, details.allow_update) =
            super::update_access::allowed_keys_and_networks(options);
        details.update_policy = super::update_access::policy(options).to_vec();
        details.transfer_peer_keys = peer_keys::to_strings(options, PeerKeyList::Transfer);
        details.notify_peer_keys = peer_keys::to_strings(options, PeerKeyList::Notify);
        details.names = primary.name_count();
        details.allow_transfer = to_strings(&options.allow_transfer);
        details.transfer_keys = to_strings(&options.transfer_keys);
        details.notify = to_strings(&options.notify);
        details.notify_key = options.notify_key.as_ref().map(ToString::to_string);
        details.notify_nameservers = options.notifies_nameservers();
        details.producer = options.producer();
        details.member_of = options.member_of().map(|catalog| catalog.to_string());
        details.catalogs = self
            .primaries
            .load()
            .catalogs_of(primary)
            .map(|catalog| catalog.reference())
            .collect();
        details
    }

    /// Returns the zones that the caller may see, sorted by ID.
    pub(crate) fn list_zones(&self, ctx: &OpContext) -> Result<Vec<ZoneDetails>, ApiError> {
        let may_list = |resource: &ResourceRef| match ctx.check("dns.zone.list", resource) {
            Ok(_) => Ok(true),
            Err(Denied::Stale) => Err(ApiError::from(Denied::Stale)),
            Err(Denied::Forbidden { .. } | Denied::Invisible) => Ok(false),
        };
        // The owners whose zones the caller may list.
        let mut owners = std::collections::HashSet::new();
        let mut local_zones: Vec<ZoneRef> = Vec::new();
        let mut secondaries: Vec<ZoneDetails> = Vec::new();

        // The root owns the cluster's domain, its reverse zones and all secondary zones.
        if may_list(&ResourceRef::Root)? {
            let cluster_zones = std::iter::once(&self.zones.domain).chain(&self.zones.reverse);
            local_zones.extend(cluster_zones.cloned().map(ZoneRef::Cluster));
            secondaries.extend(self.secondaries.load().iter().map(|zone| secondary_details(zone)));
            owners.insert(ResourceRef::Root);
        }

        // Each project owns a built-in zone, unless the zone's name would be too long for DNS.
        for project in ctx.authorizer().projects_visible_to(ctx.actor()) {
            if may_list(&ResourceRef::Project(project.id))? {
                if let Ok(name) = self.zones.project_zone(&project.name) {
                    local_zones.push(ZoneRef::Project(name));
                }
                owners.insert(ResourceRef::Project(project.id));
            }
        }

        // Add the primary zones of these owners.
        let primaries = self.primaries.load();
        let visible = primaries
            .iter()
            .filter(|zone| owners.contains(&self.resource(Some(zone.head.project))));
        local_zones.extend(visible.cloned().map(ZoneRef::Primary));

        let local_details = local_zones.iter().map(|zone| self.details(zone));
        let mut listed: Vec<ZoneDetails> = secondaries.into_iter().chain(local_details).collect();
        listed.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(listed)
    }

    fn details_with_warnings(&self, zone: &ZoneRef) -> ZoneDetails {
        let mut details = self.details(zone);
        details.warnings = self.warnings(zone);
        if let Some(zone) = zone.primary() {
            details
                .warnings
                .extend(views::audience_warning(&self.primaries.load(), zone));
        }
        details
    }

    pub(crate) fn get_zone(&self, ctx: &OpContext, reference: &str) -> Result<ZoneDetails, ApiError> {
        match self.open_readable(ctx, "dns.zone.list", reference) {
            Ok(ReadableZone::Local(zone)) => Ok(self.details_with_warnings(&zone)),
            Ok(ReadableZone::Secondary(zone)) => {
                let mut details = secondary_details(&zone);
                details.warnings = self.secondary_warnings(&zone);
                Ok(details)
            }
            Err(error) if error.kind == ErrorKind::PermissionDenied => Err(Denied::Invisible.into()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn create_zone(
        &self,
        ctx: &OpContext,
        request: CreateZone,
    ) -> Result<ZoneDetails, ApiError> {
        let mut update = request.options.unwrap_or_default();
        update.labels.extend(labels::patch_setting(&request.labels));

        // A request that names primary servers creates a secondary zone.
        if let Some(primaries) = request.primaries {
            if request.project.is_some() || !request.nameservers.is_empty() {
                return Err(invalid("`project` and `nameservers` apply only to primary zones"));
            }
            let new_zone = NewZone {
                name: request.name,
                primaries,
                key: request.key,
                catalog: request.catalog,
            };
            return self.create_secondary(ctx, new_zone, &update).await;
        }

        if request.key.is_some() || request.catalog {
            return Err(invalid(
                "`key` and `catalog` apply only to secondary zones, which need `primaries`",
            ));
        }
        let name = parse_zone(&request.name)?;
        let mut options = ZoneOptions::default();
        apply_update(&update, &mut options)?;
        let parse_host = |host_text: &String| {
            flashdns_core::user_input::parse_name(host_text.trim())
                .map_err(|error| invalid(format!("invalid name server `{host_text}`: {error}")))
        };
        let mut servers: Vec<DnsName> = request
            .nameservers
            .iter()
            .map(parse_host)
            .collect::<Result<_, _>>()?;
        if servers.is_empty() && options.producer().is_some() {
            // A catalog zone has a fixed placeholder as its name server.
            servers.push(parse_zone(catalog_zone::NAMESERVER)?);
        }
        let apex = self.default_apex(&name, servers, update.serial.unwrap_or(INITIAL_SERIAL))?;
        let new_zone = NewPrimary {
            names: Names::from([(name.clone(), apex.into())]),
            project: request.project,
            name,
            options,
        };
        Ok(self.details(&self.create_primary(ctx, new_zone).await?))
    }

    /// Returns the SOA and NS sets of a new zone. If `servers` is empty, the cluster's name servers are used.
    pub(super) fn default_apex(
        &self,
        name: &DnsName,
        servers: Vec<DnsName>,
        serial: u32,
    ) -> Result<Vec<RrSet>, ApiError> {
        // The cluster's settings supply everything that is not set here.
        let defaults = self
            .zones
            .settings(name)
            .map_err(|error| ApiError::internal("creating the zone", error))?;
        let servers = if servers.is_empty() {
            defaults.servers.clone()
        } else {
            servers
        };
        let settings = ZoneSettings {
            primary: servers.first().unwrap_or(&defaults.primary).clone(),
            mailbox: name.child("hostmaster").unwrap_or_else(|_| name.clone()),
            negative_ttl_s: NEGATIVE_TTL_S,
            servers,
            ..defaults
        };
        let sets = [settings.soa(serial), settings.ns()]
            .into_iter()
            .collect::<Result<_, _>>();
        sets.map_err(|error| invalid(format!("invalid name servers: {error}")))
    }

    /// Returns the project that will own a new zone, after checking that the caller may create zones in it.
    fn owning_project(&self, ctx: &OpContext, name: Option<Name>) -> Result<ProjectRef, ApiError> {
        let authorizer = ctx.authorizer();
        if let Some(name) = name {
            let (project, _) = authorizer.check_project(ctx.actor(), CREATE_PERMISSION, &name)?;
            return Ok(project);
        }
        let mut allowed = authorizer.projects_visible_to(ctx.actor());
        allowed.retain(|project| {
            ctx.check(CREATE_PERMISSION, &ResourceRef::Project(project.id))
                .is_ok()
        });
        if allowed.is_empty() {
            // If the caller may not create zones at all, report that instead of asking for a project.
            ctx.check(CREATE_PERMISSION, &ResourceRef::Root)?;
        }

        // Choose the only allowed project, or `default` among several.
        let chosen = if allowed.len() == 1 {
            allowed.pop()
        } else {
            allowed
                .into_iter()
                .find(|project| project.name.as_str() == "default")
        };
        chosen.ok_or_else(|| invalid("name the project that will own the zone"))
    }

    /// Checks the owner, name and records of a zone as [`Self::create_primary`] would, for a dry run.
    pub(super) fn check_primary(
        &self,
        ctx: &OpContext,
        new: &NewPrimary,
        edits: &[Edit],
    ) -> Result<(), ApiError> {
        let project = self.owning_project(ctx, new.project.clone())?;
        let mut head = Head::new(
            new.name.clone(),
            (project.id, project.name),
            INITIAL_SERIAL,
            UNKNOWN_CLUSTER,
            self.clock.now_s(),
        );
        head.options = new.options.clone();
        let unassigned_id = "";
        let promotes = false;
        self.check_placement(ctx, unassigned_id, &head, promotes)?;
        edits
            .iter()
            .try_for_each(|edit| super::change::validate_new(&new.name, edit))
    }

    pub(crate) async fn create_primary(&self, ctx: &OpContext, new: NewPrimary) -> Result<ZoneRef, ApiError> {
        self.create_or_promote(ctx, new, InitialState::default()).await
    }

    /// Creates a primary zone. In a promotion, the same transaction deletes the secondary zone, and fails
    /// if that zone's configuration has changed since it was read.
    pub(super) async fn create_or_promote(
        &self,
        ctx: &OpContext,
        new: NewPrimary,
        initial: InitialState,
    ) -> Result<ZoneRef, ApiError> {
        let promotion = initial.promotion;
        let NewPrimary {
            name,
            project,
            options,
            mut names,
        } = new;
        let project = self.owning_project(ctx, project)?;
        if self.zones.project_zone(&project.name).is_err() {
            return Err(invalid("the project's name is too long for DNS"));
        }
        if options.is_restricted() {
            self.require_client_networks().await?;
        }
        let serial = self.ensure_soa(&name, &mut names)?;

        // Build the head. A zone that a cluster administrator creates needs no separate approval.
        let mut head = Head::new(
            name.clone(),
            (project.id, project.name),
            serial,
            UNKNOWN_CLUSTER,
            self.clock.now_s(),
        );
        head.options = options;
        head.options.approved |= ctx.check(APPROVE, &ResourceRef::Root).is_ok();

        // A promoted zone inherits the owners of its TSIG keys. Only the options that differ from the inherited
        // ones are checked.
        let inherited = promotion
            .as_ref()
            .map(|promotion| promotion.outbound.clone())
            .unwrap_or_default();
        head.key_owners.clone_from(&inherited.key_owners);
        self.check_options(ctx, &inherited.options, &head.options, &mut head.key_owners)?;
        head.set_chain(initial.dnssec.is_some() && initial.serves_chain);
        head.dnssec = initial.dnssec;

        let is_catalog = head.options.producer().is_some();
        if is_catalog {
            // A catalog lists the project's zones, so wait until this server has loaded them all.
            self.load_registry().await?;
            self.fill_catalog(&head, &mut names)?;
        }
        let editor = Editor::new(ctx, "zone created");
        let plan = plan_initial_records(&editor, &name, names)?;

        // If another zone is created between the checks and the commit, the commit fails and both run again.
        let mut quota_reservation = Reservation::new(&self.ledger);
        let id = primary::new_id().map_err(primary_error)?;
        let mut retry = Retry::new();
        let revision = loop {
            retry.attempt().await.map_err(|_| contended(&name))?;
            let mut commit = self.begin_creation(ctx, &id, &head, promotion.as_ref()).await?;
            let existing_name_count = 0;
            add_edits(&mut commit, &editor, &plan, existing_name_count)?;
            commit.when.extend_from_slice(&initial.writes.when);
            commit.then.extend_from_slice(&initial.writes.then);
            // The project must still accept new resources.
            commit.when.push(iam_client::projects::is_open(head.project));
            self.admit_commit(&editor, &commit, &plan.edits, &mut quota_reservation)
                .await?;
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                break revision;
            }
            // A condition of the commit failed. A promotion is not retried here, because the cause may be a
            // change of the secondary zone, which only the caller can read again.
            if promotion.is_some() {
                return Err(contended(&name));
            }
        };
        if !self.store.is_dry_run() {
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), zone = %name, id, "primary zone created");
        }
        Ok(ZoneRef::Primary(self.at_revision(&id, revision).await?))
    }

    /// Adds a default SOA to a new zone's `names` if they have none. Returns the SOA's serial.
    fn ensure_soa(&self, zone: &DnsName, names: &mut Names) -> Result<u32, ApiError> {
        let apex = names.entry(zone.clone()).or_default();
        if apex.set(Rtype::SOA).is_none() {
            let defaults = self.default_apex(zone, Vec::new(), INITIAL_SERIAL)?;
            apex.sets
                .extend(defaults.into_iter().filter(|set| set.rtype() == Rtype::SOA));
        }
        let soa_serial = apex.set(Rtype::SOA).and_then(serial::of_soa);
        Ok(soa_serial.unwrap_or(INITIAL_SERIAL))
    }

    /// Checks a new zone against the zones that exist now, and returns a commit that creates it without
    /// records. That commit fails if the set of zones changes before it runs.
    async fn begin_creation(
        &self,
        ctx: &OpContext,
        id: &str,
        head: &Head,
        promotion: Option<&Promotion>,
    ) -> Result<Commit, ApiError> {
        let mut commit = commit_on(id, ABSENT_REVISION, head.clone());
        self.guard_names(&mut commit).await?;
        let promotes = promotion.is_some();
        self.check_placement(ctx, id, head, promotes)?;
        let old_options = None;
        self.check_catalog_options(ctx, old_options, head)?;
        commit.head.cluster = self.primaries.load().cluster;
        self.continue_serial(&mut commit.head).await?;
        if let Some(promotion) = promotion {
            // Delete the secondary zone's configuration and its settings for onward transfers.
            let name = &head.name;
            commit
                .when
                .push(Compare::mod_revision(secondary::key(name)).equal(promotion.config_revision));
            commit
                .then
                .extend([secondary::key(name), secondary::onward_key(name)].map(Op::delete));
        }
        Ok(commit)
    }

    /// Raises the new zone's serial above that of a deleted zone with the same name. Secondaries may still
    /// hold the deleted zone, and transfer only a newer serial.
    async fn continue_serial(&self, head: &mut Head) -> Result<(), ApiError> {
        let stored = self.store.get(head.serial_key()).await.map_err(store_error)?;
        // The key holds the deleted zone's last serial as decimal text.
        let last_serial = stored.and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse::<u32>().ok());
        if let Some(last_serial) = last_serial
            && !serial::is_newer(head.soa_serial(), last_serial)
        {
            head.serial = u64::from(last_serial) + 1;
        }
        Ok(())
    }

    /// Checks that the caller may change the options of the zone `id` from `old` to those in `head`.
    pub(super) fn check_changed_options(
        &self,
        ctx: &OpContext,
        id: &str,
        old: &ZoneOptions,
        head: &mut Head,
    ) -> Result<(), ApiError> {
        views::check_same_view(old, &head.options)?;
        self.check_options(ctx, old, &head.options, &mut head.key_owners)?;
        self.check_catalog_options(ctx, Some(old), head)?;
        let was_private = old.visibility == Visibility::Private;
        let is_private = head.options.visibility == Visibility::Private;
        if was_private != is_private {
            let promotes = false;
            self.check_placement(ctx, id, head, promotes)?;
        }
        Ok(())
    }

    /// Changes the options of a primary zone.
    pub(crate) async fn update_options(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        edit: &(dyn Fn(&mut ZoneOptions) -> Result<(), ApiError> + Sync),
    ) -> Result<ZoneRef, ApiError> {
        ctx.check(UPDATE_PERMISSION, &self.resource(self.owner(zone)))?;
        let primary = zone.primary().ok_or_else(|| {
            invalid(format!("`{}` is a built-in zone and has no options", zone.name()))
                .hint("its transfers are set in `[flashdns.transfers]`")
        })?;
        let change = |head: &mut Head| {
            let old = head.options.clone();
            edit(&mut head.options)?;
            self.check_changed_options(ctx, &primary.id, &old, head)?;
            // Options do not change the zone's records, so its serial stays the same.
            let raises_serial = false;
            Ok(raises_serial)
        };
        let changed = self.change_head(primary, NameGuard::Hold, &change).await?;
        if !self.store.is_dry_run() {
            tracing::info!(
                actor = ctx.actor().name(),
                request = ctx.request_id(),
                zone = zone.id(),
                "zone options changed"
            );
        }
        Ok(ZoneRef::Primary(changed))
    }

    pub(super) async fn update_zone(
        &self,
        ctx: &OpContext,
        reference: &str,
        update: ZoneUpdate,
    ) -> Result<ZoneDetails, ApiError> {
        let mut zone = match self.open_zone(ctx, UPDATE_PERMISSION, reference) {
            Err(error) if is_secondary_zone_error(&error) => {
                let name = parse_existing_zone(reference)?;
                return self.update_secondary(ctx, &name, update).await;
            }
            result => result?,
        };

        // The options and the serial are separate writes. Validate the serial first, so that a bad serial
        // does not leave the request half applied.
        let mut options_update = update.clone();
        let new_serial = options_update.serial.take();
        let current_serial = self.details(&zone).serial;
        if let Some(new_serial) = new_serial
            && new_serial != current_serial
            && !serial::may_follow(new_serial, current_serial)
        {
            return Err(invalid(format!(
                "the serial {new_serial} is not newer than the zone's serial {current_serial}"
            ))
            .hint("a serial can only rise, by less than 2147483648 at a time (RFC 1982)"));
        }

        let changes_options = options_update != ZoneUpdate::default();
        if changes_options {
            if update.allow_query.as_ref().is_some_and(|list| !list.is_empty()) {
                self.require_client_networks().await?;
            }
            zone = self
                .update_options(ctx, &zone, &|options| apply_update(&options_update, options))
                .await?;
        }
        if let Some(new_serial) = new_serial {
            // `with_serial` changes only the SOA among the sets at the apex.
            let set_serial = |names: &mut Names| {
                for set in names.values_mut().flat_map(|data| &mut data.sets) {
                    *set = serial::with_serial(set, new_serial);
                }
                Ok(())
            };
            let apex = BTreeSet::from([zone.name().clone()]);
            self.change_names(&Editor::new(ctx, "serial raised"), &zone, &apex, &set_serial)
                .await?;
        }
        // Open the zone again to get its new state. The change is already committed, so this must not require
        // any permission other than the one that was checked above.
        Ok(self.details_with_warnings(&self.open_zone(ctx, UPDATE_PERMISSION, &zone.id())?))
    }

    /// Deletes a primary zone with its records, keys and history, or a secondary zone.
    pub(crate) async fn delete_zone(&self, ctx: &OpContext, reference: &str) -> Result<(), ApiError> {
        let may_delete_secondaries = || ctx.check("dns.record.delete", &ResourceRef::Root).is_ok();
        match self.open_zone(ctx, "dns.zone.list", reference) {
            Ok(ZoneRef::Primary(zone)) => self.delete_primary_zone(ctx, zone).await,
            Err(error) if error.kind == ErrorKind::InvalidArgument => Err(error),
            // For this caller, `delete_secondary` would turn "not found" into "permission denied".
            Err(error) if error.kind == ErrorKind::NotFound && !may_delete_secondaries() => Err(error),
            // Any other name may be a secondary zone. `delete_secondary` also returns the right error if the
            // zone is built in or missing.
            _ => self.delete_secondary(ctx, reference).await,
        }
    }

    async fn delete_primary_zone(&self, ctx: &OpContext, zone: Arc<PrimaryZone>) -> Result<(), ApiError> {
        ctx.check("dns.zone.delete", &self.resource(Some(zone.head.project)))?;
        let mut retry = Retry::new();
        let revision = loop {
            retry.attempt().await.map_err(|_| contended(&zone.head.name))?;
            let current = self.latest(&zone).await?;
            let response = self
                .store
                .txn(delete_zone_txn(&current))
                .await
                .map_err(store_error)?;
            if response.succeeded {
                break response.revision;
            }
        };
        if !self.store.is_dry_run() {
            tracing::info!(
                actor = ctx.actor().name(),
                request = ctx.request_id(),
                zone = zone.reference(),
                "primary zone deleted"
            );
        }
        self.wait_until_zone_served(revision).await;
        Ok(())
    }

    /// Sends NOTIFY to the zone's secondaries again.
    pub(crate) async fn notify_zone(&self, zone: &ZoneRef) {
        let id = match zone {
            ZoneRef::Primary(primary) => ZoneId::Primary(primary.id.clone()),
            ZoneRef::Cluster(name) => ZoneId::BuiltIn(name.clone()),
            // A project's built-in zone is served as part of the cluster's domain.
            ZoneRef::Project(_) => ZoneId::BuiltIn(self.zones.domain.clone()),
        };
        self.notify_again(id).await;
    }

    pub(crate) async fn notify_again(&self, zone: ZoneId) {
        // Sending fails only when no task receives these requests. That is the case in a restore drill, a
        // trial run on restored data.
        let _ = self.notify_requests.send(zone).await;
    }
}

/// Returns whether [`App::open_zone`] failed because the name is that of a secondary zone.
fn is_secondary_zone_error(error: &ApiError) -> bool {
    error.kind == ErrorKind::FailedPrecondition
}

/// Returns the validated edits that fill the new, empty `zone` with `names`.
fn plan_initial_records(editor: &Editor, zone: &DnsName, names: Names) -> Result<ChangePlan, ApiError> {
    let mut plan = ChangePlan::default();
    for (name, data) in names {
        plan.add(editor, &name, NameData::default(), data);
    }
    plan.edits
        .iter()
        .try_for_each(|edit| super::change::validate_new(zone, edit))?;
    Ok(plan)
}

/// Returns the transaction that deletes `zone`, unless its head has changed. It keeps the last serial for
/// [`App::continue_serial`].
fn delete_zone_txn(zone: &Arc<PrimaryZone>) -> Txn {
    let key = primary::head_key(&zone.id);
    Txn::new()
        .when([Compare::mod_revision(&key).equal(zone.revision)])
        .then([
            Op::delete(&key),
            // A zone's records are stored in batches, called runs.
            Op::delete_prefix(primary::runs_prefix(&zone.id)),
            Op::delete_prefix(history::prefix(&zone.id)),
            Op::put(zone.head.serial_key(), zone.serial().to_string()),
            // This key's revision tells concurrent commits that the set of zones has changed.
            Op::put(primary::REGISTRY_KEY, ""),
        ])
}
