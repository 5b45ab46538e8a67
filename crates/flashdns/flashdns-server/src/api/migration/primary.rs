//! Migrates a primary zone: its records, DNSSEC keys and options.
//!
//! A zone's *head* is the Chainfire entry with its options, serial and DNSSEC keys. Writing the head commits
//! the records too.

use std::sync::Arc;

use chainfire_client::Retry;
use flashdns_client::{
    migration::{MigrateZone, MigratedPrimary, MigrationOutcome, MigrationReport},
    zones::Visibility,
};
use flashdns_core::{
    DnsName, Rtype,
    dnssec::{Denial, keys},
    serial,
};
use flashdns_nameserver::{
    model::{Names, ZoneOptions},
    store::{
        dnssec::{StoredZone, import::ForeignKey},
        primary::{Head, PrimaryZone},
    },
};
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::{OpContext, ProjectRef, ResourceRef, projects::ResourceKind};

use super::{describe_for_audit, outcome_for_existing};
use crate::api::{
    app::{App, contended, invalid},
    change::{CREATE, ChangePlan, DELETE, Editor},
    dnssec::{SIGN, check_denial, import_error, key_set_error, parse_denial, parse_imported_keys},
    import::ParsedZoneFile,
    ledger::{Amount, Reservation},
    primary::{IMPORT_ATTEMPTS, add_edits, commit_on, primary_error},
    zone_ref::ZoneRef,
    zones::{CREATE_PERMISSION, InitialState, NewPrimary, UPDATE_PERMISSION, apply_update},
};

/// How the old server signs the zone.
struct Signing {
    keys: Vec<ForeignKey>,
    denial: Denial,
    serves_chain: bool,
}

impl Signing {
    /// Returns `None` for an unsigned zone.
    fn parse(zone: &DnsName, contents: &MigratedPrimary, now_s: u64) -> Result<Option<Self>, ApiError> {
        if contents.dnssec_keys.is_empty() && contents.denial.is_none() {
            return Ok(None);
        }
        let denial = contents.denial.as_ref().map_or(Ok(Denial::Nsec), parse_denial)?;
        check_denial(zone, &denial)?;
        Ok(Some(Self {
            keys: parse_imported_keys(zone, &contents.dnssec_keys, now_s)?,
            denial,
            serves_chain: contents.denial.as_ref().is_none_or(|denial| denial.chain),
        }))
    }

    /// Returns whether a zone has the old server's kind of denial and its KSKs, which the parent's DS records
    /// refer to. Zone-signing keys are not compared, because each server rolls its own.
    fn matches(&self, head: &Head) -> bool {
        let Some(key_set) = &head.dnssec else {
            return false;
        };
        let has_key = |key: &ForeignKey| {
            let stored = key_set.dnskey_and_ds(&head.name, keys::tag(&key.dnskey));
            stored.is_ok_and(|(dnskey, _)| dnskey == key.dnskey)
        };
        let is_active_ksk =
            |key: &&ForeignKey| key.pair.is_some() && keys::is_secure_entry_point(&key.dnskey);
        let has_same_denial = key_set
            .denial()
            .is_ok_and(|denial| std::mem::discriminant(&denial) == std::mem::discriminant(&self.denial));
        has_same_denial && self.keys.iter().filter(is_active_ksk).all(has_key)
    }
}

/// A validated zone from the old server.
struct IncomingZone {
    name: DnsName,
    names: Names,
    signing: Option<Signing>,
    /// The serial that secondaries have of contents that FlashDNS does not serve byte for byte.
    served_serial: Option<u32>,
}

impl IncomingZone {
    /// Returns `serial`, or a newer one if the old server's secondaries would not transfer it.
    fn serial_at_least(&self, serial: u32) -> u32 {
        match self.served_serial {
            Some(served) if !serial::is_newer(serial, served) => served.wrapping_add(1),
            _ => serial,
        }
    }
}

fn file_serial(zone: &DnsName, names: &Names) -> Result<u32, ApiError> {
    let soa = names.get(zone).and_then(|apex| apex.set(Rtype::SOA));
    soa.and_then(serial::of_soa)
        .ok_or_else(|| invalid(format!("the file for `{zone}` has no SOA record")))
}

/// Warns of each key whose private part was given, but cannot be used.
fn warn_of_weak_keys(contents: &MigratedPrimary, signing: &Signing, parsed: &mut ParsedZoneFile) {
    for (given, key) in contents.dnssec_keys.iter().zip(&signing.keys) {
        if given.private_key.is_some() && key.pair.is_none() {
            parsed.warn(format!(
                "the ZSK {} is shorter than 2048 bits; it signs nothing, and is published until its signatures have expired",
                keys::tag(&key.dnskey)
            ));
        }
    }
}

/// Adds to `report` how much larger `after` is than `before`.
fn report_growth(report: &mut MigrationReport, before: Option<&PrimaryZone>, after: &PrimaryZone) {
    let growth = |measure: fn(&PrimaryZone) -> usize| {
        let added = measure(after).saturating_sub(before.map_or(0, measure));
        u32::try_from(added).unwrap_or(u32::MAX)
    };
    report.usage.zones = before.is_none().into();
    report.usage.names = growth(PrimaryZone::name_count);
    report.usage.bytes = growth(|zone| zone.head.stored_bytes());
}

impl App {
    pub(super) async fn migrate_primary(
        &self,
        ctx: &OpContext,
        name: DnsName,
        mut contents: MigratedPrimary,
        migration: &MigrateZone,
    ) -> Result<MigrationReport, ApiError> {
        let mut options = ZoneOptions::default();
        apply_update(&migration.options, &mut options)?;
        let project_id = ctx
            .authorizer()
            .project(&contents.project)
            .map(|project| project.id);
        let existing = project_id.and_then(|project| self.find_counterpart(&name, project, &options));
        let action = if existing.is_some() {
            UPDATE_PERMISSION
        } else {
            CREATE_PERMISSION
        };
        describe_for_audit(action, &name, project_id, migration);
        let (project, _) = ctx
            .authorizer()
            .check_project(ctx.actor(), action, &contents.project)?;
        let resource = ResourceRef::Project(project.id);
        if existing.is_some() {
            ctx.check(CREATE, &resource)?;
            ctx.check(DELETE, &resource)?;
        }
        if !contents.dnssec_keys.is_empty() {
            ctx.check(SIGN, &resource)?;
        }

        let signing = Signing::parse(&name, &contents, self.clock.now_s())?;
        let file = std::mem::take(&mut contents.file);
        let includes = std::mem::take(&mut contents.includes);
        let existing_ref = existing.clone().map(ZoneRef::Primary);
        let mut parsed = self
            .read_zone_file(existing_ref.as_ref(), &name, file, includes)
            .await?;
        let file_serial = file_serial(&name, &parsed.names)?;
        match &existing {
            Some(zone) => parsed.keep_nameservers_of(zone),
            None => self.complete_new_apex(&name, &mut parsed)?,
        }
        if let Some(signing) = &signing {
            parsed.drop_dnssec_advice();
            warn_of_weak_keys(&contents, signing, &mut parsed);
        }
        // FlashDNS's signatures differ from the old server's, so a signed zone always needs a newer serial.
        let signed_serial = signing.is_some().then_some(file_serial);
        let incoming = IncomingZone {
            name,
            names: parsed.names,
            signing,
            served_serial: contents.served_serial.or(signed_serial),
        };

        // A dry run has a ledger of its own, so this reserves nothing for real.
        let earlier = migration.earlier_usage.unwrap_or_default();
        let mut earlier_reservation = Reservation::new(&self.ledger);
        let earlier_amount = Amount {
            names: earlier.names.into(),
            bytes: earlier.bytes.into(),
        };
        earlier_reservation.set(project.id, earlier_amount);

        let mut report = match &existing {
            Some(zone) => self.replace_migrated(ctx, zone, incoming, migration).await?,
            None => {
                self.create_migrated(ctx, project, incoming, options, migration)
                    .await?
            }
        };
        report.skipped = parsed.skipped;
        report.warnings = parsed.warnings;
        Ok(report)
    }

    /// Returns the zone of `project` that a new zone with this name and these options would conflict with.
    fn find_counterpart(
        &self,
        name: &DnsName,
        project: ProjectId,
        options: &ZoneOptions,
    ) -> Option<Arc<PrimaryZone>> {
        let is_private = options.visibility == Visibility::Private;
        let primaries = self.primaries.load();
        let mut zones = primaries.named(name);
        zones
            .find(|zone| {
                zone.head.project == project
                    && zone.is_private() == is_private
                    && zone.options().view_name() == options.view_name()
            })
            .cloned()
    }

    /// Adds the old server's keys to `current`, or to an empty key set.
    fn merged_key_set(
        &self,
        zone: &DnsName,
        current: Option<StoredZone>,
        signing: &Signing,
    ) -> Result<StoredZone, ApiError> {
        let now_s = self.clock.now_s();
        let mut key_set = match current {
            Some(key_set) => key_set.validated().map_err(key_set_error)?,
            None => StoredZone::empty(now_s),
        };
        key_set
            .import(zone, &signing.keys, self.sealer()?, now_s)
            .map_err(import_error)?;
        key_set.set_denial(&signing.denial);
        Ok(key_set)
    }

    async fn create_migrated(
        &self,
        ctx: &OpContext,
        project: ProjectRef,
        mut incoming: IncomingZone,
        options: ZoneOptions,
        migration: &MigrateZone,
    ) -> Result<MigrationReport, ApiError> {
        if let Some(earlier) = migration.earlier_usage {
            let zone_count = self.primaries.load().usage(project.id).zones + earlier.zones as usize;
            let limits = self.limits(project.id).await?;
            limits.admit_one(ResourceKind::DnsZones, zone_count)?;
        }
        let new_serial = incoming.serial_at_least(file_serial(&incoming.name, &incoming.names)?);
        // `with_serial` changes only the SOA among the sets at the apex.
        for set in &mut incoming.names.entry(incoming.name.clone()).or_default().sets {
            *set = serial::with_serial(set, new_serial);
        }

        let mut initial = InitialState::default();
        if let Some(signing) = &incoming.signing {
            initial.dnssec = Some(self.merged_key_set(&incoming.name, None, signing)?);
            initial.serves_chain = signing.serves_chain;
        }
        let keys = self.stage_keys(ctx, migration).await?;
        initial.writes = keys.writes;
        let new_zone = NewPrimary {
            name: incoming.name,
            project: Some(project.name),
            options,
            names: incoming.names,
        };
        let created = keys.app.create_or_promote(ctx, new_zone, initial).await?;

        let mut report = MigrationReport::default();
        report.outcome = MigrationOutcome::Created;
        report.created_keys = keys.names;
        if let Some(zone) = created.primary() {
            report_growth(&mut report, None, zone);
        }
        Ok(report)
    }

    /// Compares `zone` with the old server's, and overwrites it if it differs and the request allows that.
    async fn replace_migrated(
        &self,
        ctx: &OpContext,
        zone: &PrimaryZone,
        mut incoming: IncomingZone,
        migration: &MigrateZone,
    ) -> Result<MigrationReport, ApiError> {
        let editor = Editor::new(ctx, "zone migrated");
        let desired = Arc::new(std::mem::take(&mut incoming.names));
        let mut reservation = Reservation::new(&self.ledger);
        let _write_guard = self.zone_locks.lock(&zone.id).await;
        let mut retry = Retry::with_limit(IMPORT_ATTEMPTS);
        loop {
            retry.attempt().await.map_err(|_| contended(&incoming.name))?;
            let zone = self.latest(zone).await?;
            let compare_records = {
                let app = self.clone();
                let editor = editor.clone();
                let zone = zone.clone();
                let desired = desired.clone();
                move || {
                    let plan = ChangePlan::of_replacement(&editor, &zone, &desired);
                    app.check_plan(&editor, &zone, &plan).map(|()| plan)
                }
            };
            let plan = self.run_blocking(compare_records).await??;
            let (outcome, head) = self.replacement_head(&zone.head, &plan, &incoming, migration)?;
            let mut report = MigrationReport::default();
            report.outcome = outcome;
            if outcome == MigrationOutcome::Unchanged && head.serial == zone.head.serial {
                return Ok(report);
            }

            let mut commit = commit_on(&zone.id, zone.revision, head);
            if outcome == MigrationOutcome::Replaced {
                let keys = self.stage_keys(ctx, migration).await?;
                if commit.head.options.is_restricted() {
                    self.require_client_networks().await?;
                }
                self.guard_names(&mut commit).await?;
                keys.app
                    .check_changed_options(ctx, &zone.id, zone.options(), &mut commit.head)?;
                commit.when.extend(keys.writes.when);
                commit.then.extend(keys.writes.then);
                report.created_keys = keys.names;
            }
            if !plan.edits.is_empty() {
                add_edits(&mut commit, &editor, &plan, zone.name_count())?;
                self.admit_commit(&editor, &commit, &plan.edits, &mut reservation)
                    .await?;
            }
            if let Some(revision) = commit.run(&self.store).await.map_err(primary_error)? {
                if !self.store.is_dry_run() {
                    tracing::info!(
                        actor = ctx.actor().name(),
                        request = ctx.request_id(),
                        zone = zone.reference(),
                        revision,
                        "zone migrated"
                    );
                }
                let replaced = self.at_revision(&zone.id, revision).await?;
                report_growth(&mut report, Some(&zone), &replaced);
                return Ok(report);
            }
        }
    }

    /// Returns what the migration does to a zone, and the zone's next head. `plan` has the edits of its
    /// records.
    fn replacement_head(
        &self,
        old: &Head,
        plan: &ChangePlan,
        incoming: &IncomingZone,
        migration: &MigrateZone,
    ) -> Result<(MigrationOutcome, Head), ApiError> {
        let mut head = old.clone();
        apply_update(&migration.options, &mut head.options)?;
        let has_other_signing = incoming
            .signing
            .as_ref()
            .is_some_and(|signing| !signing.matches(old));
        let parts = [
            ("records", !plan.edits.is_empty()),
            ("DNSSEC keys", has_other_signing),
            ("options", head.options != old.options),
            ("TSIG keys", !self.has_keys(&migration.tsig_keys)),
        ];
        let differences = Vec::from_iter(
            parts
                .iter()
                .filter(|(_, differs)| *differs)
                .map(|(part, _)| *part),
        );
        let outcome = outcome_for_existing(&differences, migration)?;

        if outcome == MigrationOutcome::Replaced
            && let Some(signing) = &incoming.signing
        {
            // An owner who has turned the chain off wants to hide the zone's names.
            let may_serve_chain = old.dnssec.is_none() || old.serves_chain();
            head.dnssec = Some(self.merged_key_set(&old.name, old.dnssec.clone(), signing)?);
            head.set_chain(signing.serves_chain && may_serve_chain);
        }

        let changes_served_data =
            !plan.edits.is_empty() || head.dnssec != old.dnssec || head.serves_chain() != old.serves_chain();
        let next_serial = if changes_served_data {
            plan.serial.unwrap_or(old.soa_serial().wrapping_add(1))
        } else {
            old.soa_serial()
        };
        // Even if the zone matches, the old server's serial may have advanced since the last migration.
        let new_serial = incoming.serial_at_least(next_serial);
        if new_serial != old.soa_serial() {
            self.advance_serial(&mut head, Some(new_serial));
        }
        Ok((outcome, head))
    }
}
