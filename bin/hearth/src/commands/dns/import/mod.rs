//! `hearth dns zone import` and `export`.

mod axfr;
mod files;
mod journal;
mod key_file;
pub(super) mod server;

use anyhow::{Context as _, Result};
use flashdns_client::import::{ImportNote, ImportReport, ImportZone};

use crate::cli::dns::import::{ExportArgs, ImportArgs};
use crate::commands::env::Env;
use crate::output::{Format, escape, note, print};

/// Maximum number of line numbers printed for one note. `--output json` includes more.
const MAX_PRINTED_LINE_NUMBERS: usize = 20;

pub(super) async fn export(env: &Env, args: ExportArgs) -> Result<()> {
    let text = env.context.flashdns().await?.export_zone(&args.zone).await?;
    match args.file {
        Some(path) => {
            std::fs::write(&path, text).with_context(|| format!("cannot write `{}`", path.display()))
        }
        None => print(text.trim_end()),
    }
}

/// What an import does if the zone does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingZone {
    /// Create it in the current project.
    Create,
    Fail,
}

/// Imports a zone from a zone file or by AXFR.
pub(super) async fn import(env: &Env, args: ImportArgs, if_missing: MissingZone) -> Result<()> {
    let mut request = ImportZone::default();
    if let Some(path) = &args.file {
        (request.file, request.includes) = files::read(path, args.include_dir.as_deref())?;
        // A private zone is addressed as `NAME@PROJECT`.
        let zone_name = args.zone.split('@').next().unwrap_or_default();
        let apex = flashdns_core::user_input::parse_zone(zone_name);
        // Warn if BIND's journal beside the file has changes that the file lacks. An invalid zone name is
        // left for the server to report.
        if let Ok(apex) = apex
            && let Err(error) = journal::check(&journal::with_suffix(path, ".jnl"), &apex, &request)
        {
            note(format!("warning: {error:#}"));
        }
    } else if let Some(server) = &args.axfr {
        let key = args.key_file.as_deref().map(key_file::read).transpose()?;
        request.file = axfr::transfer(&args.zone, server, key).await?;
    }

    request.dry_run = args.dry_run;
    request.create = if_missing == MissingZone::Create;
    if request.create {
        request.project = Some(env.project()?);
    }
    let client = env.context.flashdns().await?;
    let report = client.import_zone_with(&args.zone, &request).await?;
    let has_line_numbers = args.axfr.is_none();
    for (label, notes) in [("skipped", &report.skipped), ("warning", &report.warnings)] {
        for import_note in notes {
            note(format!(
                "{label}: {}",
                describe_note(import_note, has_line_numbers)
            ));
        }
    }
    if report.created {
        let verb = if report.dry_run { "would create" } else { "created" };
        note(format!("{verb} the zone `{}`", args.zone));
    }
    print_report(env, &report)
}

fn describe_note(note: &ImportNote, has_line_numbers: bool) -> String {
    let concerns_whole_zone = note.count == 0;
    if concerns_whole_zone {
        return note.reason.clone();
    }
    format!("{}: {}", describe_location(note, has_line_numbers), note.reason)
}

/// Describes which input a note refers to: line numbers for a zone file, or only a record count for a zone
/// transfer, which has no lines that the user could look up.
fn describe_location(note: &ImportNote, has_line_numbers: bool) -> String {
    if !has_line_numbers {
        return format!("{} transferred records", note.count);
    }
    let line_numbers = Vec::from_iter(
        note.lines
            .iter()
            .take(MAX_PRINTED_LINE_NUMBERS)
            .map(usize::to_string),
    );
    let file = note
        .file
        .as_ref()
        .map(|file| format!("`{file}`, "))
        .unwrap_or_default();
    let noun = if note.count == 1 { "line" } else { "lines" };
    match note.count.saturating_sub(line_numbers.len()) {
        0 => format!("{file}{noun} {}", line_numbers.join(", ")),
        more => format!("{file}{noun} {} and {more} more", line_numbers.join(", ")),
    }
}

fn print_report(env: &Env, report: &ImportReport) -> Result<()> {
    if env.out.format == Format::Table && !report.diff.is_empty() {
        print(&Vec::from_iter(report.diff.iter().map(|line| escape(line))).join("\n"))?;
        if report.diff_omitted > 0 {
            print(&format!("and {} more", report.diff_omitted))?;
        }
    }
    let skipped: usize = report.skipped.iter().map(|note| note.count).sum();
    let applied = if report.dry_run { ", none applied" } else { "" };
    let fields = [
        ("added names", report.added.to_string()),
        ("changed names", report.changed.to_string()),
        ("removed names", report.removed.to_string()),
        ("unchanged names", report.unchanged.to_string()),
        ("skipped", skipped.to_string()),
        ("transactions", format!("{}{applied}", report.transactions)),
    ];
    env.out.show(report, &fields)
}
