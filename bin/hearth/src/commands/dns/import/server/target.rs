//! Creates the old server's zones and keys in FlashDNS.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use flashdns_client::DnsClient;
use flashdns_client::dnssec::ImportKeys;
use flashdns_client::import::ImportZone;
use flashdns_client::keys::CreateKey;
use flashdns_client::zones::{ZoneDetails, ZoneUpdate};
use flashdns_core::{serial, tsig::Algorithm};
use hearth_types::{ErrorKind, Name};
use serde_json::{Value, json};

use super::{Contents, Outcome, Zone};
use crate::cli::ImportServerArgs;
use crate::commands::Env;
use crate::commands::dns::{import::location, key};
use crate::output::note;

/// An import can outlast an access token.
const RENEW_CLIENT: Duration = Duration::from_secs(15);

pub(super) struct Target<'a> {
    env: &'a Env,
    args: &'a ImportServerArgs,
    client: DnsClient,
    renewed: Instant,
    project: Name,
    /// The public zones from before the import.
    existing: BTreeMap<String, ZoneDetails>,
    handled_keys: BTreeSet<String>,
}

/// Whether a zone has the options. An empty list may be left out of its details.
fn has_options(zone: &ZoneDetails, options: &ZoneUpdate) -> bool {
    let (zone, options) = (json!(zone), json!(options));
    options.as_object().into_iter().flatten().all(|(name, wanted)| {
        let found = ["primary", "secondary", "copy"]
            .into_iter()
            .find_map(|part| zone.get(part)?.get(name));
        found.unwrap_or(&Value::Array(Vec::new())) == wanted
    })
}

impl<'a> Target<'a> {
    pub(super) async fn open(env: &'a Env, args: &'a ImportServerArgs) -> Result<Self> {
        let client = env.context.flashdns().await?;
        let mut zones = client.list_zone_details().await?;
        // Of two zones with one name, requests reach the public one.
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
            (self.client, self.renewed) = (self.env.context.flashdns().await?, Instant::now());
        }
        let existing = self.existing.remove(name);
        if let Some(existing) = &existing {
            let Some(what) = self.difference(existing, &mut zone).await? else {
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
            let is_signed = existing.as_ref().is_some_and(|zone| zone.signed);
            self.configure(name, zone, is_signed)
                .await
                .context("the zone lacks DNSSEC keys or options; complete it with --replace")?;
        }
        Ok(existing.map_or(Outcome::Created, |_| Outcome::Replaced))
    }

    async fn difference(&self, existing: &ZoneDetails, zone: &mut Zone) -> Result<Option<&'static str>> {
        match &mut zone.contents {
            Contents::Secondary(new) => {
                ensure!(
                    existing.copy.is_some(),
                    "a primary zone has this name; leave it out with --zones"
                );
                (zone.options.primaries, zone.options.key) = (new.primaries.clone(), new.key.clone());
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
                if signing.is_some() && !existing.signed {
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
        match self.client.get_key(&key.name).await {
            Ok(_) => note(format!(
                "warning: the TSIG key `{}` exists and keeps its secret, which cannot be compared",
                key.name
            )),
            Err(error) if error.kind() != Some(ErrorKind::NotFound) => return Err(error.into()),
            Err(_) if self.args.dry_run => note(format!("would import the TSIG key `{}`", key.name)),
            Err(_) => {
                key::create(self.env, &self.client, key).await?;
                note(format!("imported the TSIG key `{}`", key.name));
            }
        }
        self.handled_keys.insert(key.name.clone());
        Ok(())
    }

    async fn add_records(&self, name: &str, records: &mut ImportZone, notes: &mut Vec<String>) -> Result<()> {
        (records.dry_run, records.create, records.project) =
            (self.args.dry_run, true, Some(self.project.clone()));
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

    /// Signs the zone before secondaries can transfer it.
    async fn configure(&self, name: &str, mut zone: Zone, is_signed: bool) -> Result<()> {
        if let Contents::Primary {
            signing,
            served_serial,
            ..
        } = zone.contents
        {
            // Keys may have been rolled since an earlier import.
            if let Some((keys, denial)) = signing.filter(|_| !is_signed) {
                self.client.import_keys(name, &ImportKeys::new(keys)).await?;
                self.client.set_denial(name, &denial).await?;
            }
            if let Some(served) = served_serial
                && !serial::is_newer(self.client.get_zone(name).await?.serial, served)
            {
                zone.options.serial = Some(served.wrapping_add(1));
            }
        }
        self.client.update_zone(name, &zone.options).await?;
        Ok(())
    }
}
