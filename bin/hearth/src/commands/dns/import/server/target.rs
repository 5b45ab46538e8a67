//! Sends the old server's zones to FlashDNS, which takes each in one transaction.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use flashdns_client::DnsClient;
use flashdns_client::keys::CreateKey;
use flashdns_client::migration::{
    MigrateZone, MigratedPrimary, MigrationOutcome, MigrationReport, MigrationUsage,
};
use hearth_types::{ErrorKind, Name};
use serde::Serialize;

use super::source::{SourceContents, SourceZone};
use crate::cli::dns::import::ImportServerArgs;
use crate::commands::dns::import::describe_note;
use crate::commands::env::Env;
use crate::commands::session::credentials_token;
use crate::output::note;

/// How often the client is recreated, because an import can take longer than an access token is valid.
const CLIENT_RENEWAL_INTERVAL: Duration = Duration::from_secs(15);

/// The FlashDNS side of an import.
pub(super) struct Target<'a> {
    env: &'a Env,
    args: &'a ImportServerArgs,
    client: DnsClient,
    client_renewed_at: Instant,
    project: Name,
    /// The TSIG keys that this run has created, or would have, by name. Several zones may share a key.
    created_keys: BTreeMap<String, CreateKey>,
    /// What the zones so far have added, or would have.
    usage: MigrationUsage,
}

impl<'a> Target<'a> {
    pub(super) async fn open(env: &'a Env, args: &'a ImportServerArgs) -> Result<Self> {
        Ok(Self {
            client: env.context.flashdns().await?,
            client_renewed_at: Instant::now(),
            project: env.project()?,
            created_keys: BTreeMap::new(),
            usage: MigrationUsage::default(),
            env,
            args,
        })
    }

    /// Imports one zone, and adds messages for the user to `notes`. An existing zone that differs is
    /// overwritten only with `--replace`.
    pub(super) async fn import(
        &mut self,
        name: &str,
        zone: SourceZone,
        notes: &mut Vec<String>,
    ) -> Result<Outcome> {
        // A dry run stores no key, so the server cannot notice this conflict.
        for key in &zone.tsig_keys {
            ensure!(
                self.created_keys
                    .get(&key.name)
                    .is_none_or(|earlier| earlier == key),
                "two views have different TSIG keys named `{}`; rename one",
                key.name
            );
        }
        let migration = self.build_request(zone);
        let report = self.send(name, &migration).await?;
        self.record_additions(&migration, &report);

        let outcome = match report.outcome {
            MigrationOutcome::Created => Outcome::Created,
            MigrationOutcome::Replaced => Outcome::Replaced,
            MigrationOutcome::Unchanged => return Ok(Outcome::Unchanged),
            other => bail!("FlashDNS reports the unknown outcome {other:?}; upgrade `hearth`"),
        };
        // Only BIND's records come from files whose lines the user can look up.
        let has_line_numbers = self.args.named_conf.is_some();
        let import_notes = report.skipped.iter().chain(&report.warnings);
        notes.extend(import_notes.map(|import_note| describe_note(import_note, has_line_numbers)));
        Ok(outcome)
    }

    /// Returns whether the project has the zone in a version without a view.
    pub(super) async fn has_zone_without_view(&self, name: &str) -> bool {
        // Any other failure is reported by the import that follows.
        let zone = self.client.get_zone(name).await;
        zone.is_ok_and(|zone| zone.id == zone.name && zone.project.as_ref() == Some(&self.project))
    }

    fn build_request(&self, zone: SourceZone) -> MigrateZone {
        let mut migration = MigrateZone::default();
        match zone.contents {
            SourceContents::Primary {
                records,
                signing,
                served_serial,
            } => {
                let mut primary = MigratedPrimary::new(self.project.clone(), records.file);
                primary.includes = records.includes;
                primary.served_serial = served_serial;
                if let Some((keys, denial)) = signing {
                    primary.dnssec_keys = keys;
                    primary.denial = Some(denial);
                }
                migration.primary = Some(primary);
            }
            SourceContents::Secondary { is_catalog } => migration.catalog = is_catalog,
        }
        if self.args.dry_run {
            let is_in_request = |name: &String| zone.tsig_keys.iter().any(|key| key.name == *name);
            let other_key_count = self
                .created_keys
                .keys()
                .filter(|name| !is_in_request(name))
                .count();
            let mut usage = self.usage;
            usage.tsig_keys = u32::try_from(other_key_count).unwrap_or(u32::MAX);
            migration.earlier_usage = Some(usage);
        }
        migration.options = zone.options;
        migration.tsig_keys = zone.tsig_keys;
        migration.replace = self.args.replace;
        migration.dry_run = self.args.dry_run;
        migration
    }

    /// A server may refuse the ordinary access token for a zone with new TSIG keys, because they outlive the
    /// token. The request is then repeated with a token for creating DNS keys, which needs a recent sign-in.
    async fn send(&mut self, name: &str, migration: &MigrateZone) -> Result<MigrationReport> {
        if self.client_renewed_at.elapsed() > CLIENT_RENEWAL_INTERVAL {
            self.client = self.env.context.flashdns().await?;
            self.client_renewed_at = Instant::now();
        }
        match self.client.migrate_zone(name, migration).await {
            Err(error)
                if error.kind() == Some(ErrorKind::Unauthenticated) && !migration.tsig_keys.is_empty() =>
            {
                let token = credentials_token(self.env, iam_client::DNS_KEYS_AUDIENCE).await?;
                let client = self.env.context.flashdns_with_token(&token).await?;
                Ok(client.migrate_zone(name, migration).await?)
            }
            result => Ok(result?),
        }
    }

    fn record_additions(&mut self, migration: &MigrateZone, report: &MigrationReport) {
        self.usage.zones = self.usage.zones.saturating_add(report.usage.zones);
        self.usage.names = self.usage.names.saturating_add(report.usage.names);
        self.usage.bytes = self.usage.bytes.saturating_add(report.usage.bytes);
        let created = migration
            .tsig_keys
            .iter()
            .filter(|key| report.created_keys.contains(&key.name));
        for key in created {
            if self.created_keys.insert(key.name.clone(), key.clone()).is_none() {
                let verb = if self.args.dry_run {
                    "would import"
                } else {
                    "imported"
                };
                note(format!("{verb} the TSIG key `{}`", key.name));
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Created,
    Replaced,
    Unchanged,
    Skipped,
    Failed,
}
