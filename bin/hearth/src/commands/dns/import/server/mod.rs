//! `hearth dns import-server`: imports the zones of a BIND or PowerDNS server one at a time, and reports the
//! result for each. A zone is imported whole or not at all.
//!
//! An access rule that FlashDNS cannot express is omitted and reported. It is never replaced by a more
//! permissive rule.

mod bind;
mod powerdns;
mod source;
mod target;

use anyhow::Result;
use flashdns_core::{DnsName, user_input};
use hearth_types::ErrorKind;
use serde::Serialize;

use self::source::SourceVersion;
use self::target::{Outcome, Target};
use crate::cli::dns::import::ImportServerArgs;
use crate::commands::env::Env;
use crate::failure::{fail, hint_and_request_id, invalid_argument, kind};
use crate::output::{Format, Row, note};

#[derive(Serialize)]
struct ZoneReport {
    zone: String,
    // Set for a version of a zone that only the clients of a view get.
    #[serde(skip_serializing_if = "Option::is_none")]
    view: Option<String>,
    // Empty for a zone that was skipped or could not be read.
    kind: &'static str,
    result: Outcome,
    dry_run: bool,
    notes: Vec<String>,
}

impl ZoneReport {
    fn label(&self) -> String {
        match &self.view {
            Some(view) => format!("{} (view {view})", self.zone),
            None => self.zone.clone(),
        }
    }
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
        vec![self.label(), self.kind.to_owned(), result]
    }
}

enum SourceServer {
    Bind(bind::Bind),
    PowerDns(powerdns::PowerDns),
}

impl SourceServer {
    async fn read_versions(&self, name: &DnsName) -> Vec<SourceVersion> {
        match self {
            Self::Bind(server) => server.read_versions(name),
            Self::PowerDns(server) => {
                let mut notes = Vec::new();
                let zone = server.read_zone(name, &mut notes).await;
                vec![SourceVersion {
                    view: None,
                    zone,
                    notes,
                }]
            }
        }
    }

    /// Lists the server's settings that have had no effect on the zones that were read.
    fn unused_settings(&self) -> Vec<String> {
        match self {
            Self::Bind(server) => server.unused_settings(),
            Self::PowerDns(server) => server.unused_settings(),
        }
    }
}

/// Opens the old server, and returns it with the zones to import, in order.
async fn open_source(args: &ImportServerArgs) -> Result<(SourceServer, Vec<DnsName>)> {
    let (source, mut names) = if let Some(url) = &args.powerdns
        && let Some(key_file) = &args.api_key_file
    {
        let server = powerdns::PowerDns::open(url, key_file, args.axfr.clone()).await?;
        let names = Vec::from_iter(server.zones.keys().cloned());
        (SourceServer::PowerDns(server), names)
    } else {
        let server = bind::Bind::open(args).map_err(|error| invalid_argument(format!("{error:#}"), ""))?;
        let names = server.zone_names();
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

/// Imports one version of a zone. Fails only if the whole import should stop.
async fn import_version(
    target: &mut Target<'_>,
    name: &DnsName,
    version: SourceVersion,
    dry_run: bool,
) -> Result<ZoneReport> {
    let mut report = ZoneReport {
        // Show a classless reverse zone (RFC 2317) with its slash instead of the escape `\047`.
        zone: user_input::unescape_classless(&name.to_string()),
        view: version.view,
        kind: "",
        result: Outcome::Failed,
        dry_run,
        notes: version.notes,
    };
    let imported = match version.zone {
        Ok(Some(zone)) => {
            report.kind = zone.contents.kind();
            target.import(&name.to_string(), zone, &mut report.notes).await
        }
        Ok(None) => Ok(Outcome::Skipped),
        Err(error) => Err(error),
    };
    match imported {
        Ok(result) => report.result = result,
        Err(error) if affects_all_zones(&error) => {
            return Err(error.context(format!("the import stopped at `{}`", report.zone)));
        }
        Err(error) => {
            let (hint, _request_id) = hint_and_request_id(&error);
            let advice = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
            report.notes.push(format!("failed: {error:#}{advice}"));
        }
    }
    Ok(report)
}

/// An import deletes no zone, so an earlier copy stays public after the old server has moved the zone into views.
async fn warn_of_public_copy(target: &Target<'_>, name: &DnsName, versions: &mut [SourceVersion]) {
    let is_only_in_views = versions.iter().all(|version| version.view.is_some());
    if is_only_in_views
        && let Some(first) = versions.first_mut()
        && target.has_zone_without_view(&name.to_string()).await
    {
        first.notes.push(format!(
            "warning: a copy without a view still answers all other clients; delete it with `hearth dns zone delete {name}`"
        ));
    }
}

pub(crate) async fn run(env: &Env, args: &ImportServerArgs) -> Result<()> {
    let (source, names) = open_source(args).await?;
    let mut target = Target::open(env, args).await?;
    let mut reports = Vec::new();
    for name in &names {
        let mut versions = source.read_versions(name).await;
        warn_of_public_copy(&target, name, &mut versions).await;
        for version in versions {
            let report = match import_version(&mut target, name, version, args.dry_run).await {
                Ok(report) => report,
                Err(error) => {
                    env.out.list(&reports)?;
                    return Err(error);
                }
            };
            if env.out.format == Format::Table {
                for text in &report.notes {
                    note(format!("{}: {text}", report.label()));
                }
            }
            reports.push(report);
        }
    }
    let unused = source.unused_settings();
    if !unused.is_empty() {
        note(format!("server settings not imported: {}", unused.join(", ")));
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
