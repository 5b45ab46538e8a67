//! `hearth dns`: dispatches the FlashDNS commands, and implements those for zone history and DNSSEC.

mod import;
mod key;
mod key_files;
mod record;
mod signing;
mod zone;

use anyhow::Result;
use flashdns_client::dnssec::{Denial, DenialMode, ImportKeys};
use flashdns_client::types::{KeyPhase, KeyRole, SignedZone, SigningKey, ZoneChange};

use super::Env;
use crate::cli::{DenialChoice, Dns as Command, DnsZone, RollRole};
use crate::output::{Row, note, print};

/// Maximum number of records that a table lists for one change. `--output json` includes all of them.
const MAX_RECORDS_PER_ROW: usize = 4;

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.context.flashdns().await?;
    match command {
        Command::Zones => zone::run(env, &client, DnsZone::List).await,
        Command::Zone(command) => zone::run(env, &client, command).await,
        Command::Record(command) => record::run(env, &client, command).await,
        Command::Key(command) => key::run(env, &client, command).await,
        Command::Export(args) => import::export(env, args).await,
        Command::Import(args) => import::import(env, args, import::MissingZone::Fail).await,
        Command::ImportServer(args) => import::server::run(env, &args).await,
        Command::History { zone, limit, before } => {
            let history = client.history(&zone, limit, before.as_deref()).await?;
            env.out.list(&history.changes)
        }
        Command::Undo { zone, id } => {
            let undo_result = client.undo(&zone, &id).await?;
            env.out.show(&undo_result, &[("change", undo_result.id.clone())])
        }
        Command::Denial {
            zone,
            mode,
            iterations,
            salt,
            chain,
        } => {
            let status = match mode {
                None => client.dnssec_status(&zone).await?,
                Some(mode) => {
                    let mut denial = Denial::new(match mode {
                        DenialChoice::Compact => DenialMode::Compact,
                        DenialChoice::Nsec => DenialMode::Nsec,
                        DenialChoice::Nsec3 => DenialMode::Nsec3,
                    });
                    denial.iterations = iterations.unwrap_or(0);
                    denial.salt = salt.unwrap_or_default();
                    denial.chain = chain;
                    client.set_denial(&zone, &denial).await?
                }
            };
            show_denial(env, &status.denial)
        }
        Command::Sign {
            zone,
            key_file,
            ksk,
            zsk,
        } => {
            let mut keys = key_files::read(&key_file, None)?;
            keys.extend(key_files::read(&ksk, Some(KeyRole::Ksk))?);
            keys.extend(key_files::read(&zsk, Some(KeyRole::Zsk))?);
            if !keys.is_empty() {
                let status = client.import_keys(&zone, &ImportKeys::new(keys)).await?;
                note(format!(
                    "`{zone}` is signed with the imported keys; compare `hearth dns ds {zone}` with the parent zone"
                ));
                return env.out.list(&status.keys);
            }
            let signed_zone = client.sign_zone(&zone).await?;
            note(format!(
                "signed `{zone}`; once its KSK is ready, `hearth dns ds {zone}` prints the DS record for the parent zone"
            ));
            env.out.list(&signed_zone.keys)
        }
        Command::Algorithm { zone, algorithm } => signing::algorithm(env, &client, &zone, algorithm).await,
        Command::ExportKeys { zone, directory } => {
            signing::export_keys(env, &client, &zone, &directory).await
        }
        Command::Keys { zone } => env.out.list(&client.signed_zone(&zone).await?.keys),
        Command::Ds { zone, seen, gone } => {
            let signed_zone = if seen.is_some() || gone {
                client.ds_seen(&zone, seen).await?
            } else {
                client.signed_zone(&zone).await?
            };
            show_ds(&signed_zone)
        }
        Command::Roll { zone, key } => {
            let role = match key {
                RollRole::Ksk => KeyRole::Ksk,
                RollRole::Zsk => KeyRole::Zsk,
            };
            env.out.list(&client.roll_key(&zone, role).await?.keys)
        }
        Command::Unsign { zone, force } => {
            client.unsign_zone(&zone, force).await?;
            note(if force {
                format!("disabled DNSSEC for `{zone}`")
            } else {
                format!(
                    "remove the DS record of `{zone}` from the parent zone, then run `hearth dns ds {zone} --gone`"
                )
            });
            Ok(())
        }
    }
}

fn show_denial(env: &Env, denial: &Denial) -> Result<()> {
    let mut fields = vec![("mode", format!("{:?}", denial.mode).to_ascii_lowercase())];
    if denial.mode == DenialMode::Nsec3 {
        fields.extend([
            ("iterations", denial.iterations.to_string()),
            ("salt", denial.salt.clone()),
        ]);
    }
    if denial.chain {
        fields.push(("chain", "yes".to_owned()));
    }
    env.out.show(denial, &fields)
}

/// Prints the zone's DS records in zone file format, or a note that explains why there are none.
fn show_ds(signed_zone: &SignedZone) -> Result<()> {
    if signed_zone.leaving {
        note("DNSSEC is being disabled: the parent zone should have no DS record for this zone");
    } else if signed_zone.ds.is_empty() {
        let earliest_ready_s = signed_zone.keys.iter().filter_map(|key| key.ready_s).min();
        let when =
            earliest_ready_s.map_or_else(String::new, |ready_s| format!(" before {}", timestamp(ready_s)));
        note(format!(
            "no KSK is ready: the parent zone should have no DS record{when}"
        ));
    } else {
        let ready_key = signed_zone.keys.iter().find(|key| key.phase == KeyPhase::Ready);
        print(&signed_zone.ds.join("\n"))?;
        if let Some(key) = ready_key {
            note(format!(
                "once this is the only DS record in the parent zone, run `hearth dns ds {} --seen {}`",
                signed_zone.zone, key.tag
            ));
        }
    }
    Ok(())
}

fn timestamp(unix_s: u64) -> String {
    let time = i64::try_from(unix_s)
        .ok()
        .and_then(|seconds| time::OffsetDateTime::from_unix_timestamp(seconds).ok());
    time.and_then(|time| time.format(&time::format_description::well_known::Rfc3339).ok())
        .unwrap_or_default()
}

impl Row for ZoneChange {
    const HEADER: &'static [&'static str] = &["id", "time", "actor", "change", "records"];

    fn cells(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for changed in &self.changed {
            let removed = changed.before.iter().filter(|line| !changed.after.contains(line));
            let added = changed.after.iter().filter(|line| !changed.before.contains(line));
            lines.extend(removed.map(|line| format!("-{} {line}", changed.name)));
            lines.extend(added.map(|line| format!("+{} {line}", changed.name)));
        }
        let omitted = lines.len().saturating_sub(MAX_RECORDS_PER_ROW);
        lines.truncate(MAX_RECORDS_PER_ROW);
        if omitted > 0 {
            lines.push(format!("and {omitted} more"));
        }
        if !self.can_undo {
            lines.push(format!("{} names (too many to record)", self.names));
        }
        let description = match &self.undoes {
            Some(undone_id) => format!("{} {undone_id}", self.what),
            None => self.what.clone(),
        };
        vec![
            self.id.clone(),
            timestamp(self.when_s),
            self.actor.clone(),
            description,
            lines.join("; "),
        ]
    }
}

impl Row for SigningKey {
    const HEADER: &'static [&'static str] = &["tag", "role", "phase", "since", "dnskey"];

    fn cells(&self) -> Vec<String> {
        let role = match self.role {
            KeyRole::Ksk => "ksk",
            KeyRole::Zsk => "zsk",
        };
        let phase = match self.phase {
            KeyPhase::Published => "published",
            KeyPhase::Ready => "ready",
            KeyPhase::Active => "active",
            KeyPhase::Retired => "retired",
        };
        vec![
            self.tag.to_string(),
            role.to_owned(),
            phase.to_owned(),
            timestamp(self.since_s),
            self.dnskey.clone(),
        ]
    }
}
