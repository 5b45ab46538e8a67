//! Creates, shows, changes and deletes secondary zones. `flashdns_nameserver::transfer::secondary` refreshes them.

use std::{collections::BTreeSet, sync::Arc};

use chainfire_client::{Compare, Op, Txn};
use flashdns_client::{
    types::{NewZone, ZoneCopy, ZoneKind},
    zones::{SecondaryDetails, ZoneDetails, ZoneUpdate},
};
use flashdns_core::DnsName;
use flashdns_nameserver::{
    model::{Names, ZoneOptions},
    store::secondary::{self, MAX_ZONES, Onward, SecondaryConfig, SecondaryZone},
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};

use super::{
    app::{App, contended, invalid, store_error},
    change::LIST,
    zone_ref::{ZoneRef, parse_existing, parse_zone},
    zones::{address, apply_update, texts},
};

/// Maximum number of primary servers for one zone.
const MAX_PRIMARIES: usize = 8;

/// A zone of any kind, opened for reading.
pub(super) enum Readable {
    /// A primary or built-in zone, whose records are stored in this cluster.
    Own(ZoneRef),
    Secondary(Arc<SecondaryZone>),
}

fn describe(zone: &DnsName, definition: &SecondaryConfig, options: &ZoneOptions) -> ZoneDetails {
    let mut details = ZoneDetails::new(zone.to_string(), ZoneKind::Secondary, 0);
    details.copy = Some(ZoneCopy {
        primaries: texts(&definition.primaries),
        key: definition.key.as_ref().map(ToString::to_string),
        refreshed_s: None,
        problem: None,
    });
    let shown: &mut SecondaryDetails = details.secondary.get_or_insert_default();
    shown.catalog = definition.is_catalog;
    shown.member_of = definition.catalog.as_ref().map(ToString::to_string);
    shown.allow_transfer = texts(&options.allow_transfer);
    shown.transfer_keys = texts(&options.transfer_keys);
    shown.notify = texts(&options.notify);
    shown.notify_key = options.notify_key.as_ref().map(ToString::to_string);
    shown.notify_nameservers = options.notifies_nameservers();
    details
}

fn with_status(mut details: ZoneDetails, zone: &SecondaryZone) -> ZoneDetails {
    details.serial = zone.records.serial().unwrap_or(0);
    details.signed = zone.records.tree().is_signed(&zone.name);
    if let Some(copy) = &mut details.copy {
        let status = zone.refresh.status();
        copy.refreshed_s = status.refreshed_s;
        copy.problem = status.problem.or(status.catalog_problem);
    }
    details
}

pub(super) fn secondary_details(zone: &SecondaryZone) -> ZoneDetails {
    with_status(describe(&zone.name, &zone.definition, &zone.onward.options), zone)
}

pub(super) fn not_transferred(name: &DnsName) -> ApiError {
    ApiError::new(
        ErrorKind::FailedPrecondition,
        format!("`{name}` has not been transferred yet, or has expired"),
    )
    .hint("`hearth dns zone show` says why")
}

/// Returns the operation that stores a zone's outbound transfer options. Default options are not stored, so
/// that older releases do not see an unknown key.
fn put_onward(zone: &DnsName, onward: &Onward) -> Result<Op, ApiError> {
    let key = secondary::onward_key(zone);
    if *onward == Onward::default() {
        return Ok(Op::delete(key));
    }
    Ok(Op::put(
        key,
        serde_json::to_vec(onward).map_err(|error| ApiError::internal("storing the zone", error))?,
    ))
}

impl App {
    /// Like [`Self::open_zone`], but also opens secondary zones. `open_zone` rejects those with
    /// `FailedPrecondition`, after its permission check has passed.
    pub(super) fn open_readable(
        &self,
        ctx: &OpContext,
        action: &'static str,
        text: &str,
    ) -> Result<Readable, ApiError> {
        match self.open_zone(ctx, action, text) {
            Err(error) if error.kind == ErrorKind::FailedPrecondition => {
                let zone = self
                    .copies
                    .load()
                    .get(&parse_existing(text)?)
                    .cloned()
                    .ok_or(error)?;
                ctx.check(action, &ResourceRef::Root)?;
                Ok(Readable::Secondary(zone))
            }
            // If a catalog member has the same name as an unapproved zone, the member is the one that is
            // served. `NAME@PROJECT` still selects the unapproved zone.
            Ok(zone) if action == LIST && !text.contains('@') => {
                let served = self
                    .copies
                    .load()
                    .get(zone.name())
                    .cloned()
                    .filter(|_| ctx.check(action, &ResourceRef::Root).is_ok());
                Ok(served.map_or(Readable::Own(zone), Readable::Secondary))
            }
            opened => opened.map(Readable::Own),
        }
    }

    /// Opens a zone for reading its records.
    pub(super) fn open_records(&self, ctx: &OpContext, text: &str) -> Result<Readable, ApiError> {
        match self.open_readable(ctx, LIST, text)? {
            Readable::Secondary(zone) if zone.records.soa().is_none() => Err(not_transferred(&zone.name)),
            zone => Ok(zone),
        }
    }

    /// Returns the data of all names in a secondary zone, or only of the name `only`.
    pub(super) async fn secondary_names(
        &self,
        zone: Arc<SecondaryZone>,
        only: Option<DnsName>,
    ) -> Result<Names, ApiError> {
        self.off_thread(move || {
            let tree = zone.records.tree();
            let names = only.map_or_else(|| tree.names_within(&zone.name), |name| vec![name]);
            names
                .into_iter()
                .map(|name| (name.clone(), tree.sets(&name).into()))
                .collect()
        })
        .await
    }

    /// Applies `update` to a secondary zone's outbound transfer options, and checks that the caller may do
    /// so.
    fn updated_onward(&self, ctx: &OpContext, old: &Onward, update: &ZoneUpdate) -> Result<Onward, ApiError> {
        if update.visibility.is_some()
            || update.approved.is_some()
            || update.serial.is_some()
            || update.producer.is_some()
            || update.member_of.is_some()
            || update.update_keys.is_some()
            || update.allow_update.is_some()
        {
            return Err(invalid(
                "`visibility`, `approved`, `serial`, `producer`, `member_of` and the options for updates apply only to primary zones",
            ));
        }
        let mut new = old.clone();
        apply_update(update, &mut new.options)?;
        if new != *old {
            ctx.check("dns.zone.update", &ResourceRef::Root)?;
        }
        self.check_options(ctx, &old.options, &new.options, &mut new.key_owners)?;
        Ok(new)
    }

    /// Returns the error for an operation on the records of `zone` if it is a secondary zone.
    pub(super) fn refuse_copy(&self, zone: &DnsName) -> Option<ApiError> {
        let copies = self.copies.load();
        let primary = copies.get(zone)?.definition.primaries.first()?;
        let refused = ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("`{zone}` is a secondary zone; its primary is {primary}"),
        );
        Some(refused.hint("change the records on the primary; they are transferred automatically"))
    }

    pub(crate) async fn create_secondary(
        &self,
        ctx: &OpContext,
        new: NewZone,
        options: &ZoneUpdate,
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;
        parse_zone(&new.name)?;
        let (zone, definition) = self.read_secondary(&new)?;
        self.check_secondary_name(ctx, &zone)?;
        // A zone that was a catalog member until now keeps its outbound transfer options.
        let member = self
            .copies
            .load()
            .get(&zone)
            .filter(|zone| zone.definition.catalog.is_some())
            .map(|zone| zone.onward.clone());
        let onward = self.updated_onward(ctx, &member.unwrap_or_default(), options)?;
        let key = secondary::key(&zone);
        let value = definition
            .value()
            .map_err(|error| ApiError::internal("storing the zone", error))?;
        let txn = Txn::new()
            .when([Compare::absent(&key)])
            .then([Op::put(&key, value), put_onward(&zone, &onward)?]);
        let done = self.store.txn(txn).await.map_err(store_error)?;
        if !done.succeeded {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` already exists"),
            )
            .hint("change its primaries with `hearth dns zone update`"));
        }
        if !self.store.is_dry_run() {
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone created");
        }
        self.served_zone(done.revision).await;
        Ok(describe(&zone, &definition, &onward.options))
    }

    fn check_secondary_name(&self, ctx: &OpContext, zone: &DnsName) -> Result<(), ApiError> {
        if self.zones.is_reserved(zone) {
            return Err(invalid(format!("`{zone}` overlaps a built-in zone"))
                .hint("a secondary zone cannot be the root, or have the name of a built-in zone"));
        }
        if let Some(project) = self
            .zones
            .project_zone_of(zone)
            .filter(|project| self.project_at(project).is_some())
        {
            return Err(invalid(format!(
                "`{zone}` overlaps the project's zone `{project}`"
            )));
        }
        if self.zones.zone_of(zone).is_some() {
            ctx.check(super::placement::APPROVE, &ResourceRef::Root)?;
        }
        if self.primaries.load().public(zone).is_some() {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` already exists"),
            ));
        }
        let copies = self.copies.load();
        if copies.count() >= MAX_ZONES && copies.get(zone).is_none() {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the limit of {MAX_ZONES} secondary zones is reached"),
            ));
        }
        Ok(())
    }

    fn read_secondary(&self, new: &NewZone) -> Result<(DnsName, SecondaryConfig), ApiError> {
        let zone = parse_existing(&new.name)?;
        let addresses = new.primaries.iter().map(|text| address(text));
        let mut primaries = addresses.collect::<Result<Vec<_>, _>>()?;
        let mut seen = BTreeSet::new();
        primaries.retain(|primary| seen.insert(*primary));
        if !(1..=MAX_PRIMARIES).contains(&primaries.len()) {
            return Err(invalid(format!(
                "a secondary zone needs 1 to {MAX_PRIMARIES} primaries"
            )));
        }
        let key = new.key.as_deref().map(str::parse::<DnsName>).transpose();
        let key = key.map_err(|error| invalid(format!("invalid key name: {error}")))?;
        if let Some(name) = &key
            && !self.keys.load().contains_key(name)
        {
            return Err(invalid(format!("there is no key `{name}`"))
                .hint("import the primary's secret with `hearth dns key create NAME --secret-stdin`"));
        }
        let definition = SecondaryConfig {
            since: 0,
            primaries,
            key,
            is_catalog: new.catalog,
            catalog: None,
        };
        Ok((zone, definition))
    }

    /// Updates a secondary zone. After a change of the primaries or the key, servers keep serving their copy
    /// until they have transferred the zone again.
    pub(crate) async fn update_secondary(
        &self,
        ctx: &OpContext,
        zone: &DnsName,
        mut update: ZoneUpdate,
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;
        let primaries = update.primaries.take();
        let key_name = update.key.take();
        let key = secondary::key(zone);
        let stored = self.store.get(&key).await.map_err(store_error)?.ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("`{zone}` is a member of a catalog zone"),
            )
            .hint("change the catalog zone instead, or create the member as a secondary zone of its own")
        })?;
        let old = SecondaryConfig::parse(&stored.value, 0)
            .map_err(|error| ApiError::internal("reading the zone", error))?;
        let (_, new) = self.read_secondary(&NewZone {
            name: zone.to_string(),
            primaries: primaries.unwrap_or_else(|| old.primaries.iter().map(ToString::to_string).collect()),
            key: key_name
                .or_else(|| old.key.as_ref().map(ToString::to_string))
                .filter(|name| !name.is_empty()),
            catalog: old.is_catalog,
        })?;
        let onward_key = secondary::onward_key(zone);
        let found = self.store.get(&onward_key).await.map_err(store_error)?;
        let old_onward = found
            .as_ref()
            .map(|kv| serde_json::from_slice::<Onward>(&kv.value))
            .transpose();
        let old_onward = old_onward
            .map_err(|error| ApiError::internal("reading the zone", error))?
            .unwrap_or_default();
        let onward = self.updated_onward(ctx, &old_onward, &update)?;
        let mut writes = Vec::new();
        if new != old {
            writes.push(Op::put(
                &key,
                new.value()
                    .map_err(|error| ApiError::internal("storing the zone", error))?,
            ));
        }
        if onward != old_onward {
            writes.push(put_onward(zone, &onward)?);
        }
        if !writes.is_empty() {
            let unchanged = [
                Compare::mod_revision(&key).equal(stored.mod_revision),
                Compare::mod_revision(&onward_key).equal(found.map_or(0, |kv| kv.mod_revision)),
            ];
            let done = self
                .store
                .txn(Txn::new().when(unchanged).then(writes))
                .await
                .map_err(store_error)?;
            if !done.succeeded {
                return Err(contended(zone));
            }
            if !self.store.is_dry_run() {
                tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone changed");
            }
            self.served_zone(done.revision).await;
        }
        let details = describe(zone, &new, &onward.options);
        Ok(match self.copies.load().get(zone) {
            Some(served) => with_status(details, served),
            None => details,
        })
    }

    pub(super) async fn delete_secondary(&self, ctx: &OpContext, zone: &str) -> Result<(), ApiError> {
        ctx.check("dns.record.delete", &ResourceRef::Root)?;
        let zone = parse_existing(zone)?;
        let keys = [secondary::key(&zone), secondary::onward_key(&zone)];
        let txn = Txn::new()
            .when([Compare::exists(&keys[0])])
            .then(keys.iter().map(Op::delete));
        let done = self.store.txn(txn).await.map_err(store_error)?;
        if !done.succeeded && self.zones.zone_of(&zone).is_some() {
            return Err(invalid(format!("`{zone}` is not a secondary zone"))
                .hint("built-in zones are defined by projects and by the server's configuration"));
        }
        if !done.succeeded && self.copies.load().get(&zone).is_some() {
            let refused = format!("`{zone}` is a member of a catalog zone");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, refused)
                .hint("remove it from the catalog on the primary, or delete the catalog zone"));
        }
        if !done.succeeded {
            return Err(
                ApiError::new(ErrorKind::NotFound, format!("secondary zone `{zone}` not found"))
                    .hint("list zones with `hearth dns zones`"),
            );
        }
        if !self.store.is_dry_run() {
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone deleted");
        }
        self.served(done.revision).await;
        Ok(())
    }
}
