//! Migrates a secondary zone: its configuration and its options.

use flashdns_client::{
    migration::{MigrateZone, MigrationOutcome, MigrationReport},
    types::NewZone,
    zones::ZoneUpdate,
};
use flashdns_core::DnsName;
use flashdns_nameserver::store::secondary::SecondaryZone;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};

use super::{describe_for_audit, outcome_for_existing};
use crate::api::{
    app::App,
    change::CREATE,
    keys::parse_key_name,
    zones::{apply_update, parse_socket_address},
};

/// Returns whether `zone` is transferred from the primaries of `new`, with its key.
fn has_primaries_of(zone: &SecondaryZone, new: &NewZone) -> Result<bool, ApiError> {
    let mut primaries = Vec::new();
    for text in &new.primaries {
        let address = parse_socket_address(text)?;
        if !primaries.contains(&address) {
            primaries.push(address);
        }
    }
    let key = new.key.as_deref().map(parse_key_name).transpose()?;
    Ok(zone.definition.primaries == primaries && zone.definition.key == key)
}

impl App {
    pub(super) async fn migrate_secondary(
        &self,
        ctx: &OpContext,
        name: &DnsName,
        migration: &MigrateZone,
    ) -> Result<MigrationReport, ApiError> {
        let project = None;
        describe_for_audit(CREATE, name, project, migration);
        ctx.check(CREATE, &ResourceRef::Root)?;
        let mut options = migration.options.clone();
        let new = NewZone {
            name: name.to_string(),
            primaries: options.primaries.take().unwrap_or_default(),
            key: options.key.take().filter(|key| !key.is_empty()),
            catalog: migration.catalog,
        };

        let mut report = MigrationReport::default();
        let existing = self.secondaries.load().get(name).cloned();
        report.outcome = match &existing {
            Some(zone) => self.compare_secondary(zone, &new, &options, migration)?,
            None => MigrationOutcome::Created,
        };
        if report.outcome == MigrationOutcome::Unchanged {
            return Ok(report);
        }

        let keys = self.stage_keys(ctx, migration).await?;
        if existing.is_some() {
            options.primaries = Some(new.primaries);
            // An empty name removes the key.
            options.key = Some(new.key.unwrap_or_default());
            keys.app
                .update_secondary_with(ctx, name, options, keys.writes)
                .await?;
        } else {
            keys.app
                .create_secondary_with(ctx, new, &options, keys.writes)
                .await?;
        }
        report.created_keys = keys.names;
        Ok(report)
    }

    fn compare_secondary(
        &self,
        zone: &SecondaryZone,
        new: &NewZone,
        options: &ZoneUpdate,
        migration: &MigrateZone,
    ) -> Result<MigrationOutcome, ApiError> {
        if zone.definition.is_catalog != new.catalog {
            let message = "the zone exists, and a migration cannot change whether it is a catalog zone";
            return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("delete it first"));
        }
        let mut differences = Vec::new();
        if !has_primaries_of(zone, new)? {
            differences.push("primaries");
        }
        let mut new_options = zone.onward.options.clone();
        apply_update(options, &mut new_options)?;
        if new_options != zone.onward.options {
            differences.push("options");
        }
        if !self.has_keys(&migration.tsig_keys) {
            differences.push("TSIG keys");
        }
        outcome_for_existing(&differences, migration)
    }
}
