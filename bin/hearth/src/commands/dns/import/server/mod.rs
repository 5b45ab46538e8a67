//! `hearth dns import-server`: imports the zones of a BIND or PowerDNS server one at a time, and reports the
//! result for each.
//!
//! An access rule that FlashDNS cannot express is omitted and reported. It is never replaced by a more
//! permissive rule.

mod bind;
mod bind_access;
mod bind_keys;
mod named_conf;
mod powerdns;
mod source;
mod target;

use anyhow::Result;
use flashdns_core::{DnsName, user_input};
use hearth_types::ErrorKind;
use serde::Serialize;

use self::target::{Outcome, Target};
use crate::cli::dns::import::ImportServerArgs;
use crate::commands::env::Env;
use crate::failure::{fail, invalid_argument, kind};
use crate::output::{Format, Row, note};

#[derive(Serialize)]
struct ZoneReport {
    zone: String,
    // Empty for a zone that was skipped or could not be read.
    kind: &'static str,
    result: Outcome,
    dry_run: bool,
    notes: Vec<String>,
}

impl Row for ZoneReport {
    const HEADER: &'static [&'static str] = &["zone", "kind", "result"];

    fn cells(&self) -> Vec<String> {
        let changes_zone = matches!(self.result, Outcome::Created | Outcome::Replaced);
        let prefix = if self.dry_run && changes_zone {
            "would be "
        } else {
            ""
        };
        let result = format!("{prefix}{:?}", self.result).to_lowercase();
        vec![self.zone.clone(), self.kind.to_owned(), result]
    }
}

enum SourceServer {
    Bind(bind::Bind),
    PowerDns(powerdns::PowerDns),
}

/// Opens the old server, and returns it with the zones to import, in order.
async fn open_source(args: &ImportServerArgs) -> Result<(SourceServer, Vec<DnsName>)> {
    let (source, mut names) = if let Some(url) = &args.powerdns
        && let Some(key_file) = &args.api_key_file
    {
        let server = powerdns::PowerDns::open(url, key_file).await?;
        let names = Vec::from_iter(server.zones.keys().cloned());
        (SourceServer::PowerDns(server), names)
    } else {
        let server = bind::Bind::open(args).map_err(|error| invalid_argument(format!("{error:#}"), ""))?;
        let names = Vec::from_iter(server.zones.keys().cloned());
        (SourceServer::Bind(server), names)
    };
    if let Some(missing) = args.zones.iter().find(|zone| !names.contains(zone)) {
        return Err(fail(
            ErrorKind::NotFound,
            format!("the old server has no zone `{missing}`"),
            "--dry-run without --zones lists its zones",
        ));
    }
    names.retain(|name| args.zones.is_empty() || args.zones.contains(name));
    // Parents come before their children.
    names.sort_by_cached_key(|name| (name.labels().count(), name.to_string()));
    Ok((source, names))
}

/// Returns whether `error` would repeat for every remaining zone, so that the import should stop.
fn affects_all_zones(error: &anyhow::Error) -> bool {
    matches!(
        kind(error),
        Some(ErrorKind::Unavailable | ErrorKind::Unauthenticated)
    )
}

pub(crate) async fn run(env: &Env, args: &ImportServerArgs) -> Result<()> {
    let (source, names) = open_source(args).await?;
    let mut target = Target::open(env, args).await?;
    let mut reports = Vec::new();
    for name in &names {
        // Show a classless reverse zone (RFC 2317) with its slash instead of the escape `\047`.
        let zone = user_input::unescape_classless(&name.to_string());
        let mut notes = Vec::new();
        // The readers return `None` for a zone that they skip.
        let source_zone = match &source {
            SourceServer::Bind(server) => server.read_zone(name, &mut notes),
            SourceServer::PowerDns(server) => server.read_zone(name, &mut notes).await,
        };
        let zone_kind = match &source_zone {
            Ok(Some(source_zone)) => source_zone.contents.kind(),
            Ok(None) | Err(_) => "",
        };
        let imported = match source_zone {
            Ok(Some(source_zone)) => target.import(&name.to_string(), source_zone, &mut notes).await,
            Ok(None) => Ok(Outcome::Skipped),
            Err(error) => Err(error),
        };
        let result = match imported {
            Ok(result) => result,
            Err(error) if affects_all_zones(&error) => {
                env.out.list(&reports)?;
                return Err(error.context(format!("the import stopped at `{zone}`")));
            }
            Err(error) => {
                notes.push(format!("failed: {error:#}"));
                Outcome::Failed
            }
        };
        if env.out.format == Format::Table {
            for text in &notes {
                note(format!("{zone}: {text}"));
            }
        }
        reports.push(ZoneReport {
            zone,
            kind: zone_kind,
            result,
            dry_run: args.dry_run,
            notes,
        });
    }

    env.out.list(&reports)?;
    let failed = reports
        .iter()
        .filter(|report| report.result == Outcome::Failed)
        .count();
    if failed > 0 {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("{failed} of {} zones cannot be imported", reports.len()),
            "correct them and run the command again; imported zones stay as they are",
        ));
    }
    Ok(())
}
