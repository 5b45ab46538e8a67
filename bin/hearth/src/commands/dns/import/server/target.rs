//! Creates the old server's zones and keys in FlashDNS.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flashdns_client::DnsClient;
use flashdns_client::dnssec::{Denial, DnssecStatus, ImportKeys, ImportedKey};
use flashdns_client::import::ImportZone;
use flashdns_client::keys::CreateKey;
use flashdns_client::zones::{ZoneDetails, ZoneUpdate};
use flashdns_core::serial;
use flashdns_core::tsig::Algorithm;
use hearth_types::Name;
use serde::Serialize;
use serde_json::{Value, json};

use super::source::{SourceContents, SourceZone};
use crate::cli::dns::import::ImportServerArgs;
use crate::commands::dns::import::describe_location;
use crate::commands::dns::key;
use crate::commands::env::Env;
use crate::output::note;

/// How often the client is recreated, because an import can take longer than an access token is valid.
const CLIENT_RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// The DNSKEY data of a key-signing key (KSK) begins with the flags 257 and the protocol 3.
const KSK_FLAGS_AND_PROTOCOL: &str = "257 3 ";
/// The fields of [`ZoneDetails`] that hold options. A primary zone has `primary`. A secondary zone has its
/// primaries and their key in `copy`, and its other options in `secondary`.
const OPTION_SECTIONS: [&str; 3] = ["primary", "secondary", "copy"];

/// The FlashDNS side of an import.
pub(super) struct Target<'a> {
    env: &'a Env,
    args: &'a ImportServerArgs,
    client: DnsClient,
    client_renewed_at: Instant,
    project: Name,
    /// The zones that existed before the import, by name. Of two zones with the same name, this holds the
    /// public one.
    existing_zones: BTreeMap<String, ZoneDetails>,
    /// The TSIG keys that this run has imported, or reported in a dry run. Several zones may share a key.
    imported_key_names: BTreeSet<String>,
}

/// Returns whether `zone` already has every value that `options` sets.
///
/// The two are compared as JSON, because each option has the same field name in both. Options that are not
/// set do not appear in the JSON of `options`.
fn has_options(zone: &ZoneDetails, options: &ZoneUpdate) -> bool {
    let zone = json!(zone);
    let options = json!(options);
    let empty_list = Value::Array(Vec::new());
    for (name, desired) in options.as_object().into_iter().flatten() {
        let actual = OPTION_SECTIONS
            .into_iter()
            .find_map(|section| zone.get(section)?.get(name));
        // The server may omit an option whose value is an empty list.
        if actual.unwrap_or(&empty_list) != desired {
            return false;
        }
    }
    true
}

/// Returns whether a zone has the old server's denial mode and KSKs, which the parent's DS records refer to.
/// Zone-signing keys are not compared, because each server rolls its own.
fn has_same_signing_config(status: &DnssecStatus, keys: &[ImportedKey], denial: &Denial) -> bool {
    let strip_whitespace = |text: &str| String::from_iter(text.split_whitespace());
    let mut old_ksks = keys
        .iter()
        .filter(|key| key.private_key.is_some())
        .filter_map(|key| key.dnskey.as_deref())
        .filter(|dnskey| dnskey.contains(KSK_FLAGS_AND_PROTOCOL));
    // An old key may be the text of a whole key file, so search it for the DNSKEY data of the zone's keys.
    let zone_has_key = |old_key: &str| {
        let old_key = strip_whitespace(old_key);
        status
            .keys
            .iter()
            .any(|key| old_key.contains(&strip_whitespace(&key.dnskey)))
    };
    status.denial.mode == denial.mode && old_ksks.all(zone_has_key)
}

/// A public zone's id is its name, whereas a private zone's is `NAME@PROJECT`.
fn is_public(zone: &ZoneDetails) -> bool {
    zone.id == zone.name
}

impl<'a> Target<'a> {
    pub(super) async fn open(env: &'a Env, args: &'a ImportServerArgs) -> Result<Self> {
        let client = env.context.flashdns().await?;
        let mut zones = client.list_zone_details().await?;
        // If two zones have the same name, requests for that name address the public one. Sort it last, so
        // that the map keeps it.
        zones.sort_by_key(is_public);
        Ok(Self {
            existing_zones: zones.into_iter().map(|zone| (zone.name.clone(), zone)).collect(),
            project: env.project()?,
            client_renewed_at: Instant::now(),
            imported_key_names: BTreeSet::new(),
            env,
            args,
            client,
        })
    }

    /// Imports one zone, and adds messages for the user to `notes`. An existing zone that differs is
    /// overwritten only with `--replace`.
    pub(super) async fn import(
        &mut self,
        name: &str,
        mut zone: SourceZone,
        notes: &mut Vec<String>,
    ) -> Result<Outcome> {
        if self.client_renewed_at.elapsed() > CLIENT_RENEWAL_INTERVAL {
            self.client = self.env.context.flashdns().await?;
            self.client_renewed_at = Instant::now();
        }

        let existing = self.existing_zones.remove(name);
        if let Some(existing) = &existing {
            self.check_replaceable(existing, &zone.contents)?;
            // An existing secondary zone is not created again. Its primaries and key are therefore compared
            // and updated together with its other options.
            if let SourceContents::Secondary(secondary) = &zone.contents {
                zone.options.primaries = secondary.primaries.clone();
                zone.options.key = secondary.key.clone();
            }
            let Some(difference) = self.find_difference(existing, &mut zone).await? else {
                // The zone matches, but the old server's serial may have advanced since the last import.
                self.raise_serial(name, &zone.contents).await?;
                return Ok(Outcome::Unchanged);
            };
            ensure!(
                self.args.replace,
                "the zone exists with other {difference}; --replace overwrites it"
            );
        }

        for key in &zone.tsig_keys {
            self.add_key(key)
                .await
                .with_context(|| format!("cannot import the TSIG key `{}`", key.name))?;
        }
        match &mut zone.contents {
            SourceContents::Primary { records, .. } => self.add_records(name, records, notes).await?,
            SourceContents::Secondary(secondary) => {
                if existing.is_none() && !self.args.dry_run {
                    self.client.create_zone_with(secondary).await?;
                }
            }
        }
        if !self.args.dry_run {
            self.configure(name, &zone)
                .await
                .context("the zone lacks DNSSEC keys or options; complete it with --replace")?;
        }
        Ok(match existing {
            Some(_) => Outcome::Replaced,
            None => Outcome::Created,
        })
    }

    /// Fails if `existing` is a kind of zone that the import must not replace with `contents`.
    fn check_replaceable(&self, existing: &ZoneDetails, contents: &SourceContents) -> Result<()> {
        match contents {
            SourceContents::Secondary(_) => {
                let is_secondary = existing.copy.is_some();
                ensure!(
                    is_secondary,
                    "a primary zone has this name; leave it out with --zones"
                );
            }
            SourceContents::Primary { .. } => {
                let is_primary_in_project =
                    existing.primary.is_some() && existing.project.as_ref() == Some(&self.project);
                ensure!(
                    is_primary_in_project && is_public(existing),
                    "a zone of this name exists and is not a public primary zone of the project `{}`",
                    self.project
                );
            }
        }
        Ok(())
    }

    /// Names the first part that differs between `existing` and `zone`. Returns `None` if they match.
    async fn find_difference(
        &self,
        existing: &ZoneDetails,
        zone: &mut SourceZone,
    ) -> Result<Option<&'static str>> {
        if let SourceContents::Primary { records, signing, .. } = &mut zone.contents {
            // The server compares the records in a dry run of their import.
            records.dry_run = true;
            let report = self.client.import_zone_with(&existing.id, records).await?;
            if report.added + report.changed + report.removed > 0 {
                return Ok(Some("records"));
            }
            if let Some((keys, denial)) = signing {
                if !existing.signed {
                    return Ok(Some("DNSSEC keys"));
                }
                let status = self.client.dnssec_status(&existing.id).await?;
                if !has_same_signing_config(&status, keys, denial) {
                    return Ok(Some("DNSSEC keys"));
                }
            }
        }
        if !has_options(existing, &zone.options) {
            return Ok(Some("options"));
        }
        Ok(None)
    }

    async fn add_key(&mut self, key: &CreateKey) -> Result<()> {
        if self.imported_key_names.contains(&key.name) {
            return Ok(());
        }
        ensure!(
            Algorithm::from_name(&key.algorithm).is_some(),
            "the algorithm `{}` is not supported",
            key.algorithm
        );
        // A secret that is missing or not base64 becomes empty, and so fails the length check.
        let encoded_secret = key.secret.as_deref().unwrap_or_default();
        let secret = STANDARD.decode(encoded_secret).unwrap_or_default();
        ensure!(
            (16..=128).contains(&secret.len()),
            "its secret is not 16 to 128 bytes in base64; replace it with `tsig-keygen`"
        );
        if self.args.dry_run {
            let exists = self.client.get_key(&key.name).await.is_ok();
            note(format!(
                "would {} the TSIG key `{}`",
                if exists { "compare" } else { "import" },
                key.name
            ));
        } else {
            // Creating a key is idempotent if the key and its owner are the same.
            key::create(self.env, &self.client, key).await?;
            note(format!("imported the TSIG key `{}`", key.name));
        }
        self.imported_key_names.insert(key.name.clone());
        Ok(())
    }

    async fn add_records(&self, name: &str, records: &mut ImportZone, notes: &mut Vec<String>) -> Result<()> {
        records.dry_run = self.args.dry_run;
        records.create = true;
        records.project = Some(self.project.clone());
        let report = self.client.import_zone_with(name, records).await?;
        // Only BIND's records come from files whose lines the user can look up.
        let has_line_numbers = self.args.named_conf.is_some();
        for import_note in report.skipped.iter().chain(&report.warnings) {
            notes.push(format!(
                "{}: {}",
                describe_location(import_note, has_line_numbers),
                import_note.reason
            ));
        }
        Ok(())
    }

    /// Applies the zone's DNSSEC keys, serial and options. The options come last, so that secondaries cannot
    /// transfer the zone before it is signed.
    async fn configure(&self, name: &str, zone: &SourceZone) -> Result<()> {
        if let SourceContents::Primary {
            signing: Some((keys, denial)),
            ..
        } = &zone.contents
        {
            let status = self
                .client
                .import_keys(name, &ImportKeys::new(keys.clone()))
                .await?;
            let mut denial = denial.clone();
            // The server has turned the chain on, unless the zone cannot have one or its owner has turned it off.
            denial.chain &= status.denial.chain;
            self.client.set_denial(name, &denial).await?;
        }
        self.raise_serial(name, &zone.contents).await?;
        self.client.update_zone(name, &zone.options).await?;
        Ok(())
    }

    /// Raises the zone's serial above the one that the old server served.
    ///
    /// A server that signs a zone serves a higher serial than the one in the zone's records. Its secondaries
    /// have that higher serial, and transfer from FlashDNS only once FlashDNS's serial exceeds it.
    async fn raise_serial(&self, name: &str, contents: &SourceContents) -> Result<()> {
        let SourceContents::Primary {
            served_serial: Some(served_serial),
            ..
        } = *contents
        else {
            return Ok(());
        };
        if self.args.dry_run {
            return Ok(());
        }
        let current_serial = self.client.get_zone(name).await?.serial;
        if !serial::is_newer(current_serial, served_serial) {
            let mut update = ZoneUpdate::default();
            update.serial = Some(served_serial.wrapping_add(1));
            self.client.update_zone(name, &update).await?;
        }
        Ok(())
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
