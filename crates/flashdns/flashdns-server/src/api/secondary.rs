//! Zones that are kept elsewhere: made and deleted here, looked after by `crate::transfer::secondary`.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use flashdns_client::types::{NewZone, Zone, ZoneCopy, ZoneKind};
use flashdns_core::DnsName;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};

use super::app::{App, invalid, store_error};
use crate::network::parse_address;
use crate::store::secondary::{self, MAX_ZONES, SecondaryConfig, SecondaryZone};

/// Servers to ask for one zone.
const MAX_PRIMARIES: usize = 8;

impl App {
    fn shown_copy(
        &self,
        zone: &DnsName,
        definition: &SecondaryConfig,
        copied: Option<&SecondaryZone>,
    ) -> Zone {
        let status = copied.map(SecondaryZone::status).unwrap_or_default();
        Zone {
            name: zone.to_string(),
            kind: ZoneKind::Secondary,
            project: None,
            serial: self.published.load().copy_serial(zone).unwrap_or(0),
            copy: Some(ZoneCopy {
                primaries: definition.primaries.iter().map(ToString::to_string).collect(),
                key: definition.key.as_ref().map(ToString::to_string),
                refreshed_s: status.refreshed_s,
                problem: status.problem,
            }),
        }
    }

    /// The zones that are copied, for those who may see the cluster's own.
    pub(super) fn secondary_zones(&self) -> Vec<Zone> {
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
            format!("`{zone}` is a copy: its records are kept at {primary}"),
        );
        Some(refused.hint("change them there; they come here by themselves"))
    }

    pub(super) async fn create_zone(&self, ctx: &OpContext, new: NewZone) -> Result<Zone, ApiError> {
        ctx.check("dns.record.create", &ResourceRef::Root)?;
        let (zone, definition) = self.read_zone(&new)?;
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
                format!("there is a zone `{zone}` already"),
            )
            .hint("to copy it from elsewhere, delete it first"));
        }
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone created");
        self.served(done.revision).await;
        Ok(self.shown_copy(&zone, &definition, None))
    }

    /// Checks what is asked for.
    fn read_zone(&self, new: &NewZone) -> Result<(DnsName, SecondaryConfig), ApiError> {
        let zone: DnsName = new
            .name
            .parse()
            .map_err(|error| invalid(format!("`{}` is not a zone's name: {error}", new.name)))?;
        if let Some(ours) = self.zones.overlap(&zone) {
            return Err(invalid(format!(
                "`{zone}` and `{ours}`, which is kept here, lie within one another"
            ))
            .hint("only zones apart from those kept here can be copied"));
        }
        let copies = self.copies.load();
        let is_around =
            |other: &&DnsName| **other != zone && (other.is_within(&zone) || zone.is_within(other));
        if let Some(other) = copies.keys().find(is_around) {
            return Err(invalid(format!(
                "`{zone}` and `{other}`, which is copied already, lie within one another"
            )));
        }
        if copies.len() >= MAX_ZONES {
            return Err(ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("{MAX_ZONES} zones are copied, more are not"),
            ));
        }
        let addresses = new.primaries.iter().map(|text| {
            parse_address(text).ok_or_else(|| {
                invalid(format!(
                    "`{text}` is not an address such as 192.0.2.1 or 192.0.2.1:53"
                ))
            })
        });
        let mut primaries = addresses.collect::<Result<Vec<_>, _>>()?;
        let mut seen = BTreeSet::new();
        primaries.retain(|primary| seen.insert(*primary));
        if !(1..=MAX_PRIMARIES).contains(&primaries.len()) {
            return Err(invalid(format!("a zone has 1 to {MAX_PRIMARIES} primaries")));
        }
        let key = new.key.as_deref().map(str::parse::<DnsName>).transpose();
        let key = key.map_err(|error| invalid(format!("the key's name is none: {error}")))?;
        if let Some(name) = &key
            && !self.keys.load().contains_key(name)
        {
            return Err(invalid(format!("there is no key `{name}`"))
                .hint("`hearth dns key create NAME --secret-stdin` takes the secret that the primary has"));
        }
        let definition = SecondaryConfig {
            since: 0,
            primaries,
            key,
            is_catalog: new.catalog,
        };
        Ok((zone, definition))
    }

    pub(super) async fn delete_zone(&self, ctx: &OpContext, zone: &str) -> Result<(), ApiError> {
        ctx.check("dns.record.delete", &ResourceRef::Root)?;
        let zone: DnsName = zone
            .parse()
            .map_err(|error| invalid(format!("`{zone}` is not a zone's name: {error}")))?;
        if self.zones.zone_of(&zone).is_some() {
            return Err(invalid(format!("`{zone}` is kept here"))
                .hint("such zones come and go with projects and with the server's configuration"));
        }
        let done = self
            .store
            .delete(secondary::key(&zone))
            .await
            .map_err(store_error)?;
        if done.deleted == 0 && self.copies.load().contains_key(&zone) {
            let refused = format!("`{zone}` is listed by a catalog zone that is copied here");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, refused)
                .hint("it goes when the catalog no longer lists it, or with the catalog"));
        }
        if done.deleted == 0 {
            return Err(
                ApiError::new(ErrorKind::NotFound, format!("no zone `{zone}` is copied here"))
                    .hint("`hearth dns zones` lists them"),
            );
        }
        tracing::info!(actor = ctx.actor().name(), request = ctx.request_id(), %zone, "secondary zone deleted");
        self.served(done.revision).await;
        Ok(())
    }
}
