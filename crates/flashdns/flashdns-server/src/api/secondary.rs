//! Creates, shows, changes and deletes secondary zones. `flashdns_nameserver::transfer::secondary` refreshes them.
//!
//! A zone has two entries in Chainfire. Its *configuration* (`SecondaryZone::definition`) says where the zone
//! is transferred from. Its *outbound options* (`SecondaryZone::onward`) say who may transfer it from here.
//! A member of a catalog zone is configured by the catalog, and has no entries of its own.

use std::{collections::BTreeSet, sync::Arc};

use chainfire_client::{Compare, Op, Txn};
use flashdns_client::{
    types::{NewZone, SecondaryZoneStatus, ZoneKind},
    zones::{SecondaryDetails, ZoneDetails, ZoneUpdate},
};
use flashdns_core::DnsName;
use flashdns_nameserver::{
    model::{Names, ZoneOptions},
    store::secondary::{self, MAX_ZONES, OutboundTransferConfig, SecondaryConfig, SecondaryZone},
    transfer::peer_keys::PeerKeyList,
};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};

use super::{
    app::{App, ExtraWrites, contended, invalid, store_error},
    change::LIST,
    peer_keys,
    zone_ref::{ZoneRef, parse_existing_zone, parse_zone},
    zones::{apply_update, parse_socket_address, to_strings},
};

/// Maximum number of primary servers for one zone.
const MAX_PRIMARIES: usize = 8;
/// A configuration's generation is the revision at which it was stored. This placeholder is used before a
/// configuration is stored, and when two configurations are compared by their settings alone.
const UNSET_GENERATION: i64 = 0;

/// A zone of any kind, opened for reading.
pub(super) enum ReadableZone {
    /// A primary or built-in zone, whose records are stored in this cluster.
    Local(ZoneRef),
    Secondary(Arc<SecondaryZone>),
}

/// Builds the API's view of a zone's settings. In it, `copy` describes the inbound transfer and `secondary`
/// the rest. [`with_status`] adds the serial and the refresh status.
fn describe(zone: &DnsName, config: &SecondaryConfig, options: &ZoneOptions) -> ZoneDetails {
    let unknown_serial = 0;
    let mut details = ZoneDetails::new(zone.to_string(), ZoneKind::Secondary, unknown_serial);
    details.labels = options.labels();
    details.copy = Some(SecondaryZoneStatus {
        primaries: to_strings(&config.primaries),
        key: config.key.as_ref().map(ToString::to_string),
        refreshed_s: None,
        problem: None,
    });
    let secondary_view: &mut SecondaryDetails = details.secondary.get_or_insert_default();
    secondary_view.catalog = config.is_catalog;
    secondary_view.member_of = config.catalog.as_ref().map(ToString::to_string);
    secondary_view.allow_query = to_strings(&options.allow_query);
    secondary_view.allow_transfer = to_strings(&options.allow_transfer);
    secondary_view.transfer_keys = to_strings(&options.transfer_keys);
    secondary_view.notify = to_strings(&options.notify);
    secondary_view.notify_key = options.notify_key.as_ref().map(ToString::to_string);
    secondary_view.transfer_peer_keys = peer_keys::to_strings(options, PeerKeyList::Transfer);
    secondary_view.notify_peer_keys = peer_keys::to_strings(options, PeerKeyList::Notify);
    secondary_view.notify_nameservers = options.notifies_nameservers();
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
fn put_outbound_options(zone: &DnsName, outbound: &OutboundTransferConfig) -> Result<Op, ApiError> {
    let key = secondary::onward_key(zone);
    if *outbound == OutboundTransferConfig::default() {
        return Ok(Op::delete(key));
    }
    Ok(Op::put(
        key,
        serde_json::to_vec(outbound).map_err(|error| ApiError::internal("storing the zone", error))?,
    ))
}

impl App {
    /// Like [`Self::open_zone`], but also opens secondary zones. `open_zone` rejects those with
    /// `FailedPrecondition`, after its permission check has passed.
    pub(super) fn open_readable(
        &self,
        ctx: &OpContext,
        action: &'static str,
        reference: &str,
    ) -> Result<ReadableZone, ApiError> {
        match self.open_zone(ctx, action, reference) {
            Err(error) if error.kind == ErrorKind::FailedPrecondition => {
                let name = parse_existing_zone(reference)?;
                let zone = self.secondaries.load().get(&name).cloned().ok_or(error)?;
                ctx.check(action, &ResourceRef::Root)?;
                Ok(ReadableZone::Secondary(zone))
            }
            // A catalog member can have the same name as a project's zone that no administrator has approved.
            // The member is then the zone that is served, so a listing by plain name shows the member to
            // those who may see it. `NAME@PROJECT` still selects the project's zone.
            Ok(zone) if action == LIST && !reference.contains('@') => {
                let secondary_zone = self.secondaries.load().get(zone.name()).cloned();
                if let Some(secondary_zone) = secondary_zone
                    && ctx.check(action, &ResourceRef::Root).is_ok()
                {
                    return Ok(ReadableZone::Secondary(secondary_zone));
                }
                Ok(ReadableZone::Local(zone))
            }
            result => result.map(ReadableZone::Local),
        }
    }

    /// Opens a zone for reading its records.
    pub(super) fn open_records(&self, ctx: &OpContext, reference: &str) -> Result<ReadableZone, ApiError> {
        match self.open_readable(ctx, LIST, reference)? {
            ReadableZone::Secondary(zone) if zone.records.soa().is_none() => Err(not_transferred(&zone.name)),
            zone => Ok(zone),
        }
    }

    /// Returns the data of all names in a secondary zone, or only of the name `name_filter`.
    pub(super) async fn secondary_names(
        &self,
        zone: Arc<SecondaryZone>,
        name_filter: Option<DnsName>,
    ) -> Result<Names, ApiError> {
        self.run_blocking(move || {
            let tree = zone.records.tree();
            let names = match name_filter {
                Some(name) => vec![name],
                None => tree.names_within(&zone.name),
            };
            names
                .into_iter()
                .map(|name| (name.clone(), tree.sets(&name).into()))
                .collect()
        })
        .await
    }

    /// Applies `update` to a secondary zone's outbound transfer options, and checks that the caller may do
    /// so.
    async fn updated_outbound_options(
        &self,
        ctx: &OpContext,
        old: &OutboundTransferConfig,
        update: &ZoneUpdate,
    ) -> Result<OutboundTransferConfig, ApiError> {
        if update.visibility.is_some()
            || update.approved.is_some()
            || update.serial.is_some()
            || update.producer.is_some()
            || update.member_of.is_some()
            || update.update_keys.is_some()
            || update.update_policy.is_some()
            || update.allow_update.is_some()
            || super::views::is_in_update(update)
        {
            return Err(invalid(
                "`visibility`, `approved`, `serial`, `producer`, `member_of`, views and the options for updates apply only to primary zones",
            ));
        }
        let mut new = old.clone();
        apply_update(update, &mut new.options)?;
        if new != *old {
            ctx.check("dns.zone.update", &ResourceRef::Root)?;
        }
        self.check_options(ctx, &old.options, &new.options, &mut new.key_owners)?;
        if new.options.is_restricted() {
            self.require_client_networks().await?;
        }
        Ok(new)
    }

    /// Returns the error for an operation on the records of `zone` if it is a secondary zone.
    pub(super) fn secondary_zone_error(&self, zone: &DnsName) -> Option<ApiError> {
        let secondaries = self.secondaries.load();
        let primary = secondaries.get(zone)?.definition.primaries.first()?;
        let error = ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("`{zone}` is a secondary zone; its primary is {primary}"),
        );
        Some(error.hint("change the records on the primary; they are transferred automatically"))
    }

    pub(crate) async fn create_secondary(
        &self,
        ctx: &OpContext,
        new: NewZone,
        options: &ZoneUpdate,
    ) -> Result<ZoneDetails, ApiError> {
        self.create_secondary_with(ctx, new, options, ExtraWrites::default())
            .await
    }

    /// Creates a secondary zone in one transaction with `extra`.
    pub(super) async fn create_secondary_with(
        &self,
        ctx: &OpContext,
        new: NewZone,
        options: &ZoneUpdate,
        extra: ExtraWrites,
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;
        // The name of a new zone must meet stricter rules than `parse_secondary_config` applies.
        parse_zone(&new.name)?;
        let (zone, config) = self.parse_secondary_config(&new)?;
        self.check_secondary_name(ctx, &zone)?;
        // A zone that was a catalog member until now keeps its outbound transfer options.
        let member_options = self
            .secondaries
            .load()
            .get(&zone)
            .filter(|zone| zone.definition.catalog.is_some())
            .map(|zone| zone.onward.clone());
        let outbound = self
            .updated_outbound_options(ctx, &member_options.unwrap_or_default(), options)
            .await?;

        let config_key = secondary::key(&zone);
        let value = config
            .value()
            .map_err(|error| ApiError::internal("storing the zone", error))?;
        let has_other_conditions = !extra.when.is_empty();
        let mut writes = extra;
        writes.when.push(Compare::absent(&config_key));
        writes.then.push(Op::put(&config_key, value));
        writes.then.push(put_outbound_options(&zone, &outbound)?);
        let response = self.store.txn(writes.into_txn()).await.map_err(store_error)?;
        if !response.succeeded && has_other_conditions {
            return Err(contended(&zone));
        }
        if !response.succeeded {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` already exists"),
            )
            .hint("change its primaries with `hearth dns zone update`"));
        }
        if !self.store.is_dry_run() {
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone created");
        }
        self.wait_until_zone_served(response.revision).await;
        Ok(describe(&zone, &config, &outbound.options))
    }

    fn check_secondary_name(&self, ctx: &OpContext, zone: &DnsName) -> Result<(), ApiError> {
        if self.zones.is_reserved(zone) {
            return Err(invalid(format!("`{zone}` overlaps a built-in zone"))
                .hint("a secondary zone cannot be the root, or have the name of a built-in zone"));
        }
        if let Some(project_zone) = self.zones.project_zone_of(zone)
            && self.project_at(&project_zone).is_some()
        {
            return Err(invalid(format!(
                "`{zone}` overlaps the project's zone `{project_zone}`"
            )));
        }
        let is_within_builtin_zone = self.zones.zone_of(zone).is_some();
        if is_within_builtin_zone {
            ctx.check(super::placement::APPROVE, &ResourceRef::Root)?;
        }
        if !self.primaries.load().public_versions(zone).is_empty() {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` already exists"),
            ));
        }
        let secondaries = self.secondaries.load();
        if secondaries.count() >= MAX_ZONES && secondaries.get(zone).is_none() {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the limit of {MAX_ZONES} secondary zones is reached"),
            ));
        }
        Ok(())
    }

    fn parse_secondary_config(&self, new: &NewZone) -> Result<(DnsName, SecondaryConfig), ApiError> {
        let zone = parse_existing_zone(&new.name)?;
        let addresses = new.primaries.iter().map(|text| parse_socket_address(text));
        let mut primaries = addresses.collect::<Result<Vec<_>, _>>()?;
        // Drop repeated addresses, but keep the order.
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
        let config = SecondaryConfig {
            generation: UNSET_GENERATION,
            primaries,
            key,
            is_catalog: new.catalog,
            catalog: None,
        };
        Ok((zone, config))
    }

    /// Updates a secondary zone. After a change of the primaries or the key, servers keep serving their copy
    /// until they have transferred the zone again.
    pub(crate) async fn update_secondary(
        &self,
        ctx: &OpContext,
        zone: &DnsName,
        update: ZoneUpdate,
    ) -> Result<ZoneDetails, ApiError> {
        self.update_secondary_with(ctx, zone, update, ExtraWrites::default())
            .await
    }

    /// Updates a secondary zone in one transaction with `extra`.
    pub(super) async fn update_secondary_with(
        &self,
        ctx: &OpContext,
        zone: &DnsName,
        mut update: ZoneUpdate,
        extra: ExtraWrites,
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;

        // Compute the new configuration. Its fields are taken out of `update`, because `apply_update` refuses
        // them.
        let requested_primaries = update.primaries.take();
        let requested_key = update.key.take();
        let config_key = secondary::key(zone);
        let stored = self.store.get(&config_key).await.map_err(store_error)?;
        // A secondary zone without a configuration of its own comes from a catalog.
        let stored = stored.ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("`{zone}` is a member of a catalog zone"),
            )
            .hint("change the catalog zone instead, or create the member as a secondary zone of its own")
        })?;
        let old = SecondaryConfig::parse(&stored.value, UNSET_GENERATION)
            .map_err(|error| ApiError::internal("reading the zone", error))?;
        let primaries =
            requested_primaries.unwrap_or_else(|| old.primaries.iter().map(ToString::to_string).collect());
        let tsig_key = match requested_key {
            // An empty name removes the key.
            Some(name) if name.is_empty() => None,
            Some(name) => Some(name),
            None => old.key.as_ref().map(ToString::to_string),
        };
        let (_, new) = self.parse_secondary_config(&NewZone {
            name: zone.to_string(),
            primaries,
            key: tsig_key,
            catalog: old.is_catalog,
        })?;

        // Compute the new outbound options.
        let outbound_key = secondary::onward_key(zone);
        let stored_options = self.store.get(&outbound_key).await.map_err(store_error)?;
        let old_outbound = match &stored_options {
            Some(kv) => serde_json::from_slice(&kv.value)
                .map_err(|error| ApiError::internal("reading the zone", error))?,
            None => OutboundTransferConfig::default(),
        };
        let outbound = self.updated_outbound_options(ctx, &old_outbound, &update).await?;

        // Write what differs, unless either entry has changed since it was read.
        let mut writes = extra;
        if new != old {
            let value = new
                .value()
                .map_err(|error| ApiError::internal("storing the zone", error))?;
            writes.then.push(Op::put(&config_key, value));
        }
        if outbound != old_outbound {
            writes.then.push(put_outbound_options(zone, &outbound)?);
        }
        if !writes.then.is_empty() {
            let unchanged = [
                Compare::mod_revision(&config_key).equal(stored.mod_revision),
                Compare::mod_revision(&outbound_key).equal(stored_options.map_or(0, |kv| kv.mod_revision)),
            ];
            writes.when.extend(unchanged);
            let response = self.store.txn(writes.into_txn()).await.map_err(store_error)?;
            if !response.succeeded {
                return Err(contended(zone));
            }
            if !self.store.is_dry_run() {
                tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone changed");
            }
            self.wait_until_zone_served(response.revision).await;
        }

        let details = describe(zone, &new, &outbound.options);
        Ok(match self.secondaries.load().get(zone) {
            Some(secondary_zone) => with_status(details, secondary_zone),
            None => details,
        })
    }

    /// Explains why `zone` has no secondary zone configuration that could be deleted.
    fn not_configured_error(&self, zone: &DnsName) -> ApiError {
        if self.zones.zone_of(zone).is_some() {
            return invalid(format!("`{zone}` is not a secondary zone"))
                .hint("built-in zones are defined by projects and by the server's configuration");
        }
        // A secondary zone without a configuration of its own comes from a catalog.
        if self.secondaries.load().get(zone).is_some() {
            let message = format!("`{zone}` is a member of a catalog zone");
            return ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("remove it from the catalog on the primary, or delete the catalog zone");
        }
        ApiError::new(ErrorKind::NotFound, format!("secondary zone `{zone}` not found"))
            .hint("list zones with `hearth dns zones`")
    }

    pub(super) async fn delete_secondary(&self, ctx: &OpContext, zone: &str) -> Result<(), ApiError> {
        ctx.check("dns.record.delete", &ResourceRef::Root)?;
        let zone = parse_existing_zone(zone)?;
        let config_key = secondary::key(&zone);
        let txn = Txn::new()
            .when([Compare::exists(&config_key)])
            .then([Op::delete(&config_key), Op::delete(secondary::onward_key(&zone))]);
        let response = self.store.txn(txn).await.map_err(store_error)?;
        if !response.succeeded {
            return Err(self.not_configured_error(&zone));
        }
        if !self.store.is_dry_run() {
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone deleted");
        }
        self.wait_until_served(response.revision).await;
        Ok(())
    }
}
