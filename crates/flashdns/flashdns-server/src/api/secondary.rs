//! Zones that are kept elsewhere: made and deleted here, looked after by `flashdns_nameserver::transfer::secondary`.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use flashdns_client::{
    types::{NewZone, ZoneCopy, ZoneKind},
    zones::{ZoneDetails, ZoneUpdate},
};
use flashdns_core::DnsName;
use flashdns_nameserver::store::secondary::{self, MAX_ZONES, SecondaryConfig, SecondaryZone};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};

use super::{
    app::{App, contended, invalid, store_error},
    zones::address,
};

/// Servers to ask for one zone.
const MAX_PRIMARIES: usize = 8;

impl App {
    pub(super) fn shown_copy(
        &self,
        zone: &DnsName,
        definition: &SecondaryConfig,
        copied: Option<&SecondaryZone>,
    ) -> ZoneDetails {
        let status = copied.map(SecondaryZone::status).unwrap_or_default();
        let snapshot = self.published.load();
        let mut details = ZoneDetails::new(
            zone.to_string(),
            ZoneKind::Secondary,
            snapshot.copy_serial(zone).unwrap_or(0),
        );
        details.signed = snapshot.is_signed(zone);
        details.copy = Some(ZoneCopy {
            primaries: definition.primaries.iter().map(ToString::to_string).collect(),
            key: definition.key.as_ref().map(ToString::to_string),
            refreshed_s: status.refreshed_s,
            problem: status.problem,
        });
        details
    }

    /// The zones that are copied, for those who may see the cluster's own.
    pub(super) fn secondary_zones(&self) -> Vec<ZoneDetails> {
        let copies = self.copies.load();
        let zones = copies.iter();
        zones
            .map(|(zone, copied)| self.shown_copy(zone, &copied.definition, Some(copied)))
            .collect()
    }

    /// Why the records of a zone cannot be dealt with: it is kept elsewhere.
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
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;
        let (zone, definition) = self.read_secondary(&new)?;
        let key = secondary::key(&zone);
        let value = definition
            .value()
            .map_err(|error| ApiError::internal("storing the zone", error))?;
        let txn = Txn::new()
            .when([Compare::absent(&key)])
            .then([Op::put(&key, value)]);
        let done = self.store.txn(txn).await.map_err(store_error)?;
        if !done.succeeded {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` already exists"),
            )
            .hint("change its primaries with `hearth dns zone update`"));
        }
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone created");
        self.served(done.revision).await;
        Ok(self.shown_copy(&zone, &definition, None))
    }

    /// Checks what is asked for.
    fn read_secondary(&self, new: &NewZone) -> Result<(DnsName, SecondaryConfig), ApiError> {
        let zone: DnsName = new
            .name
            .parse()
            .map_err(|error| invalid(format!("invalid zone name `{}`: {error}", new.name)))?;
        if let Some(ours) = self.zones.overlap(&zone) {
            return Err(invalid(format!("`{zone}` overlaps the primary zone `{ours}`"))
                .hint("a secondary zone must not contain, or be inside, another zone"));
        }
        if self
            .primaries
            .load()
            .named(&zone)
            .any(|primary| !primary.is_private())
        {
            return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("the zone `{zone}` already exists"),
            ));
        }
        let copies = self.copies.load();
        let is_around =
            |other: &&DnsName| **other != zone && (other.is_within(&zone) || zone.is_within(other));
        if let Some(other) = copies.keys().find(is_around) {
            return Err(invalid(format!("`{zone}` overlaps the secondary zone `{other}`")));
        }
        if copies.len() >= MAX_ZONES && !copies.contains_key(&zone) {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the limit of {MAX_ZONES} secondary zones is reached"),
            ));
        }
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

    /// Changes the primaries or the key. Servers keep serving their copy until they have transferred the zone again.
    pub(crate) async fn update_secondary(
        &self,
        ctx: &OpContext,
        zone: &DnsName,
        mut update: ZoneUpdate,
    ) -> Result<ZoneDetails, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;
        let (primaries, key_name) = (update.primaries.take(), update.key.take());
        if update != ZoneUpdate::default() {
            return Err(invalid(format!(
                "`{zone}` is a secondary zone; only its primaries and its key can be changed"
            )));
        }
        let key = secondary::key(zone);
        let stored = self.store.get(&key).await.map_err(store_error)?.ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("`{zone}` is a member of a catalog zone"),
            )
            .hint("change the catalog zone instead")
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
        if new != old {
            let value = new
                .value()
                .map_err(|error| ApiError::internal("storing the zone", error))?;
            let unchanged = Compare::mod_revision(&key).equal(stored.mod_revision);
            let done = self
                .store
                .txn(Txn::new().when([unchanged]).then([Op::put(&key, value)]))
                .await
                .map_err(store_error)?;
            if !done.succeeded {
                return Err(contended(zone));
            }
            tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone changed");
            self.served(done.revision).await;
        }
        Ok(self.shown_copy(zone, &new, None))
    }

    pub(super) async fn delete_secondary(&self, ctx: &OpContext, zone: &str) -> Result<(), ApiError> {
        ctx.check("dns.record.delete", &ResourceRef::Root)?;
        let zone: DnsName = zone
            .parse()
            .map_err(|error| invalid(format!("invalid zone name `{zone}`: {error}")))?;
        if self.zones.zone_of(&zone).is_some() {
            return Err(invalid(format!("`{zone}` is not a secondary zone"))
                .hint("built-in zones are defined by projects and by the server's configuration"));
        }
        let done = self
            .store
            .delete(secondary::key(&zone))
            .await
            .map_err(store_error)?;
        if done.deleted == 0 && self.copies.load().contains_key(&zone) {
            let refused = format!("`{zone}` is a member of a catalog zone");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, refused)
                .hint("remove it from the catalog on the primary, or delete the catalog zone"));
        }
        if done.deleted == 0 {
            return Err(
                ApiError::new(ErrorKind::NotFound, format!("secondary zone `{zone}` not found"))
                    .hint("list zones with `hearth dns zones`"),
            );
        }
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone deleted");
        self.served(done.revision).await;
        Ok(())
    }
}
