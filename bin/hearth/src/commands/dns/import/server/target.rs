//! Creates the old server's zones and keys in FlashDNS.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use flashdns_client::DnsClient;
use flashdns_client::dnssec::{Denial, DnssecStatus, ImportKeys, ImportedKey};
use flashdns_client::import::ImportZone;
use flashdns_client::keys::CreateKey;
use flashdns_client::zones::{ZoneDetails, ZoneUpdate};
use flashdns_core::{serial, tsig::Algorithm};
use hearth_types::Name;
use serde_json::{Value, json};

use super::{Contents, Outcome, Zone};
use crate::cli::ImportServerArgs;
use crate::commands::Env;
use crate::commands::dns::{import::location, key};
use crate::output::note;

/// How often the client is recreated, because an import can take longer than an access token is valid.
const RENEW_CLIENT: Duration = Duration::from_secs(15);

/// The FlashDNS side of an import.
pub(super) struct Target<'a> {
    env: &'a Env,
    args: &'a ImportServerArgs,
    client: DnsClient,
    renewed: Instant,
    project: Name,
    /// The zones that existed before the import, by name. Of two zones with the same name, this holds the
    /// public one.
    existing: BTreeMap<String, ZoneDetails>,
    handled_keys: BTreeSet<String>,
}

/// Returns whether `zone` already has every value in `options`. The server may omit an empty list from a
/// zone's details.
fn has_options(zone: &ZoneDetails, options: &ZoneUpdate) -> bool {
    let zone = json!(zone);
    let options = json!(options);
    options.as_object().into_iter().flatten().all(|(name, wanted)| {
        let found = ["primary", "secondary", "copy"]
            .into_iter()
            .find_map(|part| zone.get(part)?.get(name));
        found.unwrap_or(&Value::Array(Vec::new())) == wanted
    })
}

/// Returns whether a zone has the old server's denial mode and KSKs, which the parent's DS records refer to.
/// ZSKs are not compared, because each server rolls its own.
fn signs_alike(status: &DnssecStatus, keys: &[ImportedKey], denial: &Denial) -> bool {
    let compact = |text: &str| String::from_iter(text.split_whitespace());
    let signing = keys
        .iter()
        .filter(|key| key.private_key.is_some())
        .filter_map(|key| key.dnskey.as_deref());
    let mut ksks = signing.filter(|text| text.contains("257 3 "));
    status.denial.mode == denial.mode
        && ksks.all(|text| {
            status
                .keys
                .iter()
                .any(|key| compact(text).contains(&compact(&key.dnskey)))
        })
}

impl<'a> Target<'a> {
    pub(super) async fn open(env: &'a Env, args: &'a ImportServerArgs) -> Result<Self> {
        let client = env.context.flashdns().await?;
        let mut zones = client.list_zone_details().await?;
        // If two zones have the same name, requests for that name address the public one. Sort it last, so
        // that the map keeps it.
        zones.sort_by_key(|zone| zone.id == zone.name);
        Ok(Self {
            existing: zones.into_iter().map(|zone| (zone.name.clone(), zone)).collect(),
            project: env.context.project(env.global.project.as_ref())?,
            renewed: Instant::now(),
            handled_keys: BTreeSet::new(),
            env,
            args,
            client,
        })
    }

    pub(super) async fn import(
        &mut self,
        name: &str,
        mut zone: Zone,
        notes: &mut Vec<String>,
    ) -> Result<Outcome> {
        if self.renewed.elapsed() > RENEW_CLIENT {
            self.client = self.env.context.flashdns().await?;
            self.renewed = Instant::now();
        }
        let existing = self.existing.remove(name);
        if let Some(existing) = &existing {
            let Some(what) = self.difference(existing, &mut zone).await? else {
                self.raise_serial(name, &zone.contents).await?;
                return Ok(Outcome::Unchanged);
            };
            ensure!(
                self.args.replace,
                "the zone exists with other {what}; --replace overwrites it"
            );
        }
        for key in &zone.tsig_keys {
            self.add_key(key)
                .await
                .with_context(|| format!("cannot import the TSIG key `{}`", key.name))?;
        }
        match &mut zone.contents {
            Contents::Primary { records, .. } => self.add_records(name, records, notes).await?,
            Contents::Secondary(new) if existing.is_none() && !self.args.dry_run => {
                drop(self.client.create_zone_with(new).await?)
            }
            Contents::Secondary(_) => {}
        }
        if !self.args.dry_run {
            self.configure(name, &zone)
                .await
                .context("the zone lacks DNSSEC keys or options; complete it with --replace")?;
        }
        Ok(existing.map_or(Outcome::Created, |_| Outcome::Replaced))
    }

    /// Returns what differs between `existing` and `zone`, or `None` if they match. Fails if `existing` is a
    /// kind of zone that the import must not replace.
    ///
    /// For a secondary zone, this also copies the primaries and key into `zone.options`, so that they are
    /// compared and later updated.
    async fn difference(&self, existing: &ZoneDetails, zone: &mut Zone) -> Result<Option<&'static str>> {
        match &mut zone.contents {
            Contents::Secondary(new) => {
                ensure!(
                    existing.copy.is_some(),
                    "a primary zone has this name; leave it out with --zones"
                );
                zone.options.primaries = new.primaries.clone();
                zone.options.key = new.key.clone();
            }
            Contents::Primary { records, signing, .. } => {
                let is_ours = existing.primary.is_some() && existing.project.as_ref() == Some(&self.project);
                ensure!(
                    is_ours && existing.id == existing.name,
                    "a zone of this name exists and is not a public primary zone of the project `{}`",
                    self.project
                );
                records.dry_run = true;
                let report = self.client.import_zone_with(&existing.id, records).await?;
                if report.added + report.changed + report.removed > 0 {
                    return Ok(Some("records"));
                }
                if let Some((keys, denial)) = signing
                    && !(existing.signed
                        && signs_alike(&self.client.dnssec_status(&existing.id).await?, keys, denial))
                {
                    return Ok(Some("DNSSEC keys"));
                }
            }
        }
        Ok((!has_options(existing, &zone.options)).then_some("options"))
    }

    async fn add_key(&mut self, key: &CreateKey) -> Result<()> {
        if self.handled_keys.contains(&key.name) {
            return Ok(());
        }
        ensure!(
            Algorithm::named(&key.algorithm).is_some(),
            "the algorithm `{}` is not supported",
            key.algorithm
        );
        let secret = STANDARD
            .decode(key.secret.as_deref().unwrap_or_default())
            .unwrap_or_default();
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
        self.handled_keys.insert(key.name.clone());
        Ok(())
    }

    async fn add_records(&self, name: &str, records: &mut ImportZone, notes: &mut Vec<String>) -> Result<()> {
        records.dry_run = self.args.dry_run;
        records.create = true;
        records.project = Some(self.project.clone());
        let report = self.client.import_zone_with(name, records).await?;
        for each in report.skipped.iter().chain(&report.warnings) {
            notes.push(format!(
                "{}: {}",
                location(each, self.args.named_conf.is_some()),
                each.reason
            ));
        }
        Ok(())
    }

    /// Applies the zone's DNSSEC keys, serial and options. The options come last, so that secondaries cannot
    /// transfer the zone before it is signed.
    async fn configure(&self, name: &str, zone: &Zone) -> Result<()> {
        if let Contents::Primary {
            signing: Some((keys, denial)),
            ..
        } = &zone.contents
        {
            self.client
                .import_keys(name, &ImportKeys::new(keys.clone()))
                .await?;
            self.client.set_denial(name, denial).await?;
        }
        self.raise_serial(name, &zone.contents).await?;
        self.client.update_zone(name, &zone.options).await?;
        Ok(())
    }

    /// Raises the zone's serial above the one that the old server served.
    ///
    /// A server that signs a zone raises the served serial without changing the zone's records, and
    /// secondaries only transfer a zone with a higher serial.
    async fn raise_serial(&self, name: &str, contents: &Contents) -> Result<()> {
        if let Contents::Primary {
            served_serial: Some(served),
            ..
        } = *contents
            && !self.args.dry_run
            && !serial::is_newer(self.client.get_zone(name).await?.serial, served)
        {
            let mut update = ZoneUpdate::default();
            update.serial = Some(served.wrapping_add(1));
            self.client.update_zone(name, &update).await?;
        }
        Ok(())
    }
}
