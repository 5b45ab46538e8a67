//! Zones of the name server, zone files in and out, and signed zones.

use std::fs;
use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, Result};
use flashdns_client::types::{
    Key, KeyPhase, KeyRole, NewKey, NewZone, SignedZone, SigningKey, Zone, ZoneChange, ZoneImport, ZoneKind,
};
use hearth_types::ErrorKind;

use super::{Env, secret_from_stdin};
use crate::cli::{Dns as Command, DnsKey, DnsZone, RollRole};
use crate::failure::fail;
use crate::output::{Row, note, print};

/// Records of one change that are shown in a table; `--output json` shows all.
const MAX_SHOWN: usize = 4;
/// Longest zone file that is sent; the server takes no longer one.
const MAX_FILE_BYTES: u64 = 16 << 20;

impl Row for Zone {
    const HEADER: &'static [&'static str] = &["name", "kind", "project", "serial", "primaries"];

    fn cells(&self) -> Vec<String> {
        let kind = match self.kind {
            ZoneKind::Domain => "domain",
            ZoneKind::Project => "project",
            ZoneKind::Reverse => "reverse",
            ZoneKind::Secondary => "secondary",
        };
        let kept_at = self.copy.as_ref().map(|copy| {
            let primaries = copy.primaries.join(", ");
            match &copy.problem {
                Some(problem) => format!("{primaries} ({problem})"),
                None => primaries,
            }
        });
        vec![
            self.name.clone(),
            kind.to_owned(),
            self.project.as_ref().map(ToString::to_string).unwrap_or_default(),
            self.serial.to_string(),
            kept_at.unwrap_or_default(),
        ]
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.context.flashdns().await?;
    match command {
        Command::Zones => env.out.list(&client.list_zones().await?.zones),
        Command::Zone(DnsZone::Create {
            name,
            primaries,
            key,
            catalog,
        }) => {
            let zone = NewZone {
                name,
                primaries,
                key,
                catalog,
            };
            let made = client.create_zone(&zone).await?;
            note(format!(
                "created the secondary zone `{}`; `hearth dns zones` shows its transfer status",
                made.name
            ));
            env.out.list(&[made])
        }
        Command::Zone(DnsZone::Delete { name }) => {
            client.delete_zone(&name).await?;
            note(format!("deleted the secondary zone `{name}`"));
            Ok(())
        }
        Command::Export { zone, file } => {
            let text = client.export_zone(&zone).await?;
            match file {
                Some(path) => {
                    fs::write(&path, text).with_context(|| format!("cannot write `{}`", path.display()))
                }
                None => print(text.trim_end()),
            }
        }
        Command::Import { zone, file, dry_run } => {
            let text = read(&file)?;
            show(env, &client.import_zone(&zone, text, dry_run).await?)
        }
        Command::Key(DnsKey::List) => env.out.list(&client.list_keys().await?.keys),
        Command::Key(DnsKey::Create {
            name,
            algorithm,
            secret_stdin,
            transfer,
        }) => {
            let secret = if secret_stdin {
                Some(secret_from_stdin()?)
            } else {
                None
            };
            let key = NewKey {
                name,
                algorithm,
                secret,
                transfer,
            };
            let made = client.create_key(&key).await?;
            let people = [
                ("name", made.name.clone()),
                ("algorithm", made.algorithm.clone()),
                ("secret", made.secret.clone()),
            ];
            env.out.one(&made, &people)
        }
        Command::Key(DnsKey::Delete { name }) => {
            client.delete_key(&name).await?;
            note(format!("deleted the key `{name}`"));
            Ok(())
        }
        Command::History { zone, limit, before } => {
            let history = client.history(&zone, limit, before.as_deref()).await?;
            env.out.list(&history.changes)
        }
        Command::Undo { zone, id } => {
            let undone = client.undo(&zone, &id).await?;
            env.out.one(&undone, &[("change", undone.id.clone())])
        }
        Command::Sign { zone } => {
            let signed = client.sign_zone(&zone).await?;
            note(format!(
                "signed `{zone}`; once its KSK is ready, `hearth dns ds {zone}` prints the DS record for the parent zone"
            ));
            env.out.list(&signed.keys)
        }
        Command::Keys { zone } => env.out.list(&client.signed_zone(&zone).await?.keys),
        Command::Ds { zone, seen, gone } => {
            let signed = if seen.is_some() || gone {
                client.ds_seen(&zone, seen).await?
            } else {
                client.signed_zone(&zone).await?
            };
            show_ds(&signed)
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

/// The DS records as lines of a zone file, or in words why there are none.
fn show_ds(signed: &SignedZone) -> Result<()> {
    if signed.leaving {
        note("DNSSEC is being disabled: the parent zone should have no DS record for this zone");
    } else if signed.ds.is_empty() {
        let ready = signed.keys.iter().filter_map(|key| key.ready_s).min();
        let when = ready.map_or_else(String::new, |ready_s| {
            format!(" before {ready_s} (Unix time: `date -d @{ready_s}`)")
        });
        note(format!(
            "no KSK is ready: the parent zone should have no DS record{when}"
        ));
    } else {
        let waits = signed.keys.iter().find(|key| key.phase == KeyPhase::Ready);
        print(&signed.ds.join("\n"))?;
        if let Some(key) = waits {
            note(format!(
                "once this is the only DS record in the parent zone, run `hearth dns ds {} --seen {}`",
                signed.zone, key.tag
            ));
        }
    }
    Ok(())
}

impl Row for ZoneChange {
    const HEADER: &'static [&'static str] = &["id", "time", "actor", "change", "records"];

    fn cells(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for changed in &self.changed {
            let gone = changed.before.iter().filter(|line| !changed.after.contains(line));
            let come = changed.after.iter().filter(|line| !changed.before.contains(line));
            lines.extend(gone.map(|line| format!("-{} {line}", changed.name)));
            lines.extend(come.map(|line| format!("+{} {line}", changed.name)));
        }
        let more = lines.len().saturating_sub(MAX_SHOWN);
        lines.truncate(MAX_SHOWN);
        if more > 0 {
            lines.push(format!("and {more} more"));
        }
        if !self.can_undo {
            lines.push(format!("{} names (too many to record)", self.names));
        }
        let what = match &self.undoes {
            Some(undone) => format!("{} {undone}", self.what),
            None => self.what.clone(),
        };
        vec![
            self.id.clone(),
            self.when_s.to_string(),
            self.actor.clone(),
            what,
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
            self.since_s.to_string(),
            self.dnskey.clone(),
        ]
    }
}

impl Row for Key {
    const HEADER: &'static [&'static str] = &["name", "algorithm", "owner", "transfer"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.algorithm.clone(),
            self.owner.clone(),
            if self.transfer { "yes" } else { "no" }.to_owned(),
        ]
    }
}

fn read(path: &Path) -> Result<String> {
    let what = || format!("cannot read `{}`", path.display());
    let mut bytes = Vec::new();
    if path == Path::new("-") {
        std::io::stdin()
            .take(MAX_FILE_BYTES + 1)
            .read_to_end(&mut bytes)
            .with_context(what)?;
    } else {
        let file = fs::File::open(path).with_context(what)?;
        file.take(MAX_FILE_BYTES + 1)
            .read_to_end(&mut bytes)
            .with_context(what)?;
    }
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("`{}` is larger than 16 MiB", path.display()),
            "a zone holds at most 10000 names",
        ));
    }
    String::from_utf8(bytes).map_err(|_| {
        fail(
            ErrorKind::InvalidArgument,
            format!("`{}` is not UTF-8", path.display()),
            "escape other bytes as `\\` and three digits",
        )
    })
}

fn show(env: &Env, done: &ZoneImport) -> Result<()> {
    let people = [
        ("added", done.added.to_string()),
        ("changed", done.changed.to_string()),
        ("removed", done.removed.to_string()),
        ("unchanged", done.unchanged.to_string()),
        (
            "skipped",
            format!("{} record sets that the server generates", done.passed_over),
        ),
        (
            "transactions",
            match (done.dry_run, done.transactions) {
                (true, count) => format!("{count}, none applied"),
                (false, count) => count.to_string(),
            },
        ),
    ];
    env.out.one(done, &people)
}
