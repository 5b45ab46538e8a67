//! Moves a zone in from another name server.
//!
//! Invariant: the zone's records, DNSSEC keys and options, and the TSIG keys that it needs, are written in one
//! transaction. A refusal or a crash therefore leaves no zone, or the old one as it was. In particular, a
//! signed zone is never served unsigned.
//!
//! A dry run executes the same code on a copy of [`App`] that commits nothing (see `dry_run`).

mod primary;
mod secondary;
mod tsig_keys;

use axum::extract::{FromRequest, Request, State};
use flashdns_client::migration::{MigrateZone, MigrationOutcome, MigrationReport};
use flashdns_core::DnsName;
// Under the name `Path`, utoipa would describe its parameters a second time.
use hearth_api::Path as PathParams;
use hearth_api::{Json, dry_run::DryRunState};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef, access};

use super::{
    app::{App, invalid},
    change::CREATE,
    wire::ZonePath,
    zone_ref::parse_zone,
};

/// Migrate zone
///
/// Creates or replaces a primary or secondary zone with its records, DNSSEC keys, options and TSIG keys, in one transaction.
/// On an error nothing changes.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/migrate", operation_id = "migrate_zone", tag = "zones",
    params(ZonePath), request_body = MigrateZone,
    responses((status = 200, body = MigrationReport))
)]
pub(super) async fn migrate_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    request: Request,
) -> Result<Json<MigrationReport>, ApiError> {
    // The body can be large, so read it only if the caller may write some zone.
    check_may_write_zones(&ctx)?;
    let name = parse_zone(&zone)?;
    let Json(migration) = Json::<MigrateZone>::from_request(request, &()).await?;
    let _permit = app.acquire_zone_file_permit().await?;
    validate(&migration)?;

    if migration.dry_run {
        let mut trial = app.for_dry_run().await?;
        // A dry run creates no credential.
        trial.keys_need_credentials_token = false;
        return trial.migrate(&ctx, name, migration).await.map(Json);
    }
    if app.needs_several_transactions(&migration.tsig_keys) {
        // Some keys will be written ahead of the zone, so first make sure that the zone is accepted.
        let trial = app.for_dry_run().await?;
        trial.migrate(&ctx, name.clone(), migration.clone()).await?;
    }
    app.migrate(&ctx, name, migration).await.map(Json)
}

fn check_may_write_zones(ctx: &OpContext) -> Result<(), ApiError> {
    let may_write = |resource: ResourceRef| {
        ["dns.zone.create", CREATE]
            .into_iter()
            .any(|action| ctx.check(action, &resource).is_ok())
    };
    let projects = ctx.authorizer().projects_visible_to(ctx.actor());
    if !projects
        .iter()
        .any(|project| may_write(ResourceRef::Project(project.id)))
    {
        ctx.check(CREATE, &ResourceRef::Root)?;
    }
    Ok(())
}

fn validate(migration: &MigrateZone) -> Result<(), ApiError> {
    if migration.primary.is_some() == migration.options.primaries.is_some() {
        return Err(invalid("give either `primary` or `options.primaries`"));
    }
    if migration.primary.is_some() && migration.catalog {
        return Err(invalid("`catalog` applies only to secondary zones"));
    }
    if migration.options.serial.is_some() {
        return Err(invalid("a migration takes no `options.serial`").hint("use `primary.served_serial`"));
    }
    if migration.earlier_usage.is_some() && !migration.dry_run {
        return Err(invalid("`earlier_usage` applies only to a dry run"));
    }
    Ok(())
}

/// Decides what happens to an existing zone. `differences` names the parts that are not as requested.
fn outcome_for_existing(differences: &[&str], migration: &MigrateZone) -> Result<MigrationOutcome, ApiError> {
    if differences.is_empty() {
        return Ok(MigrationOutcome::Unchanged);
    }
    if !migration.replace {
        let message = format!("the zone exists with other {}", differences.join(", "));
        return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("`--replace` overwrites it"));
    }
    Ok(MigrationOutcome::Replaced)
}

/// Describes a migration for the audit log. The record names the TSIG keys, because they are credentials.
fn describe_for_audit(
    action: &'static str,
    zone: &DnsName,
    project: Option<hearth_types::ProjectId>,
    migration: &MigrateZone,
) {
    let key_names = Vec::from_iter(migration.tsig_keys.iter().map(|key| key.name.as_str()));
    let detail = format!(
        "dry run: {}, TSIG keys: {}",
        migration.dry_run,
        key_names.join(" ")
    );
    let target = format!("zone/{}", zone.to_string().trim_end_matches('.'));
    access::describe(action, target, project, detail);
}

impl App {
    async fn migrate(
        &self,
        ctx: &OpContext,
        name: DnsName,
        mut migration: MigrateZone,
    ) -> Result<MigrationReport, ApiError> {
        // Another server may have just created the zone.
        self.load_registry().await?;
        match migration.primary.take() {
            Some(contents) => self.migrate_primary(ctx, name, contents, &migration).await,
            None => self.migrate_secondary(ctx, &name, &migration).await,
        }
    }
}
