//! Imports zone files. The records that the server generates for running VMs are not touched.
//!
//! A file can replace the contents of a *built-in* zone, which exists by configuration, or of a *primary*
//! zone, which a project has created. It can also create a primary zone.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    body::Bytes,
    extract::{FromRequest, Request, State},
};
use flashdns_client::import::{ImportNote, ImportReport, ImportZone, MAX_IMPORT_BYTES};
use flashdns_core::{
    DnsName, RrSet, Rtype, text,
    zonefile::{self, Admission, Note, NoteKind, ZoneContents, ZoneFileError},
};
use flashdns_nameserver::{
    model::{Edit, NameData, Names, ZoneOptions},
    store::primary::PrimaryZone,
};
// Under the name `Path`, utoipa would describe its parameters a second time.
use hearth_api::Path as PathParams;
use hearth_api::{Json, Query};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use tokio::sync::SemaphorePermit;

use super::{
    ZONE_FILE,
    app::{App, invalid},
    change::{CREATE, DELETE, Editor, LIST, ReadConsistency, Replaced},
    wire::{ImportQuery, ZonePath},
    zone_ref::{ZoneRef, check_record_type, parse_zone},
    zones::{INITIAL_SERIAL, NewPrimary},
};

/// Maximum size of a request: the files plus headroom for JSON escapes.
pub(super) const MAX_REQUEST_BYTES: usize = MAX_IMPORT_BYTES + MAX_IMPORT_BYTES / 4;
const MAX_DIFF_BYTES: usize = 4 << 20;
const DNSSEC_RECORDS_NOTE: &str =
    "FlashDNS generates DNSSEC records itself; if the parent zone has a DS, import the private keys too";
const SHADOWED_NAMES_NOTE: &str =
    "stored but not served, because a closer zone answers for these names; `hearth dns zone show` names it";
const MANAGED_APEX_NOTE: &str = "the server manages the SOA and NS of a project's built-in zone";

/// The contents of a parsed zone file.
pub(super) struct ParsedZoneFile {
    pub(super) names: Names,
    has_soa: bool,
    /// Number of apex record sets (SOA and NS) that were skipped because the server manages them.
    skipped_apex_sets: usize,
    /// Lines whose records were not imported.
    pub(super) skipped: Vec<ImportNote>,
    pub(super) warnings: Vec<ImportNote>,
}

impl ParsedZoneFile {
    /// Adds a warning that concerns no particular line.
    pub(super) fn warn(&mut self, reason: String) {
        let mut note = ImportNote::default();
        note.reason = reason;
        self.warnings.push(note);
    }

    /// Drops the advice to import the zone's private keys, for a request that brings them.
    pub(super) fn drop_dnssec_advice(&mut self) {
        self.skipped.retain(|note| note.reason != DNSSEC_RECORDS_NOTE);
    }

    fn add_note(&mut self, note: Note) {
        let mut view = ImportNote::default();
        view.reason = note.reason.to_owned();
        view.file = note.file;
        view.lines = note.lines;
        view.count = note.count;
        match note.kind {
            NoteKind::Skipped => self.skipped.push(view),
            NoteKind::Warning => self.warnings.push(view),
        }
    }

    /// Keeps the zone's NS records if the file has none. DNS hosting providers often omit their own from an
    /// export.
    pub(super) fn keep_nameservers_of(&mut self, zone: &PrimaryZone) {
        let apex = &zone.head.name;
        if let Some(servers) = zone.get(apex).set(Rtype::NS) {
            let apex_data = self.names.entry(apex.clone()).or_default();
            if apex_data.set(Rtype::NS).is_none() {
                apex_data.put(servers.clone());
            }
        }
    }
}

/// The zone that the path of an import names.
enum ImportTarget {
    Existing(ZoneRef),
    /// The zone does not exist, but the caller may create zones. `not_found` is the response unless the
    /// request asks to create it.
    Missing {
        not_found: ApiError,
    },
}

fn file_error(error: &ZoneFileError) -> ApiError {
    invalid(error.to_string()).hint("nothing was changed; correct the file and import it again")
}

/// Import zone file
///
/// Replaces the stored records with those in the file. The file is validated first: on an error nothing changes, and the
/// message gives the line and column.
#[utoipa::path(
    put, path = "/v1/zones/{zone}/file", operation_id = "import_zone", tag = "zones",
    params(ZonePath, ImportQuery),
    request_body(content = String, content_type = ZONE_FILE, description = "At most 128 MiB"),
    responses((status = 200, body = ImportReport))
)]
pub(super) async fn import_zone(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    Query(query): Query<ImportQuery>,
    request: Request,
) -> Result<Json<ImportReport>, ApiError> {
    let zone = app.open_for_import(&ctx, &zone)?;
    let bytes = Bytes::from_request(request, &()).await;
    let bytes =
        bytes.map_err(|rejection| invalid(format!("invalid request body: {}", rejection.body_text())))?;
    let _permit = app.acquire_zone_file_permit().await?;
    let mut import = ImportZone::default();
    import.file = app
        .run_blocking(move || zonefile::decode(&bytes))
        .await?
        .map_err(|error| file_error(&error))?;
    import.dry_run = query.dry_run;
    app.import_into(&ctx, &zone, import).await.map(Json)
}

/// Import zone file with includes
///
/// Replaces the stored records with those in the file and in the files that it includes, and can create the zone.
#[utoipa::path(
    post, path = "/v1/zones/{zone}/import", operation_id = "import_zone_files", tag = "zones",
    params(ZonePath), request_body = ImportZone,
    responses((status = 200, body = ImportReport))
)]
pub(super) async fn import_zone_files(
    ctx: OpContext,
    State(app): State<App>,
    PathParams(zone): PathParams<String>,
    request: Request,
) -> Result<Json<ImportReport>, ApiError> {
    // The body can be large, so read it only if the caller may import into the zone or create it.
    let target = app.open_import_target(&ctx, &zone)?;
    let Json(import) = Json::<ImportZone>::from_request(request, &()).await?;
    let _permit = app.acquire_zone_file_permit().await?;
    let report = match target {
        ImportTarget::Existing(zone) => app.import_into(&ctx, &zone, import).await?,
        ImportTarget::Missing { not_found } => {
            if !import.create {
                return Err(not_found.hint("`hearth dns zone import` creates the zone"));
            }
            app.import_new(&ctx, parse_zone(&zone)?, import).await?
        }
    };
    Ok(Json(report))
}

impl App {
    /// Checks that the caller may import into `zone`, or may create the zone if it does not exist.
    fn open_import_target(&self, ctx: &OpContext, zone: &str) -> Result<ImportTarget, ApiError> {
        let error = match self.open_for_import(ctx, zone) {
            Ok(zone) => return Ok(ImportTarget::Existing(zone)),
            Err(error) => error,
        };
        // A reference of the form `NAME@PROJECT` can select only an existing zone.
        let is_creatable = error.kind == ErrorKind::NotFound && !zone.contains('@');
        if !is_creatable {
            return Err(error);
        }
        if !self.may_create_zones(ctx) {
            return Err(
                error.hint("check the zone's name; creating a zone needs the permission `dns.zone.create`")
            );
        }
        Ok(ImportTarget::Missing { not_found: error })
    }

    fn may_create_zones(&self, ctx: &OpContext) -> bool {
        let projects = ctx.authorizer().projects_visible_to(ctx.actor());
        projects.iter().any(|project| {
            ctx.check("dns.zone.create", &self.resource(Some(project.id)))
                .is_ok()
        })
    }

    /// Looks up a zone. An import both adds and removes records, so the caller needs both permissions.
    fn open_for_import(&self, ctx: &OpContext, zone: &str) -> Result<ZoneRef, ApiError> {
        self.open_zone(ctx, CREATE, zone)?;
        self.open_zone(ctx, DELETE, zone)
    }

    /// Acquires a permit that bounds the number of zone files in memory.
    pub(super) async fn acquire_zone_file_permit(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        let permit = self.readers.acquire().await;
        permit.map_err(|error| ApiError::internal("reading the zone file", error))
    }

    /// Parses a zone file. `existing_zone` is the zone to import into, or `None` for a new primary zone.
    pub(super) async fn read_zone_file(
        &self,
        existing_zone: Option<&ZoneRef>,
        apex: &DnsName,
        file: String,
        includes: BTreeMap<String, String>,
    ) -> Result<ParsedZoneFile, ApiError> {
        if file.len() + includes.values().map(String::len).sum::<usize>() > MAX_IMPORT_BYTES {
            return Err(invalid(format!(
                "an import has at most {} MiB",
                MAX_IMPORT_BYTES >> 20
            )));
        }
        let app = self.clone();
        let existing_zone = existing_zone.cloned();
        let apex = apex.clone();
        self.run_blocking(move || app.parse_zone_file(existing_zone, apex, &file, &includes))
            .await?
    }

    /// The blocking part of [`Self::read_zone_file`].
    fn parse_zone_file(
        &self,
        existing_zone: Option<ZoneRef>,
        apex: DnsName,
        file: &str,
        includes: &BTreeMap<String, String>,
    ) -> Result<ParsedZoneFile, ApiError> {
        let mut has_soa = false;
        let mut has_ns = false;
        let is_project_builtin = existing_zone.as_ref().is_some_and(ZoneRef::is_project);
        // Zones below this one that are served here. They shadow the file's records at and below their names.
        let mut child_zones = self.zones_below(&apex, existing_zone.as_ref().and_then(ZoneRef::primary));

        // The parser calls this for each record, to decide whether it is kept, skipped or refused. The
        // parser's result omits skipped records, so the SOA and the apex NS are noted here.
        let mut admit_record = |name: &DnsName, rtype| {
            has_soa |= rtype == Rtype::SOA;
            has_ns |= rtype == Rtype::NS && *name == apex;
            if zonefile::is_generated_by_signer(&apex, name, rtype) {
                return Admission::Skip(DNSSEC_RECORDS_NOTE);
            }
            if is_project_builtin && *name == apex && matches!(rtype, Rtype::SOA | Rtype::NS) {
                return Admission::Skip(MANAGED_APEX_NOTE);
            }
            let allowed = match &existing_zone {
                Some(zone) => self.check_record_allowed(zone, name, rtype),
                None => {
                    let is_primary = true;
                    check_record_type(&apex, is_primary, name, rtype)
                }
            };
            if matches!(rtype, Rtype::NS | Rtype::DS) {
                // The file delegates this child zone. Its records below the delegation are glue, and need no
                // warning.
                child_zones.remove(name);
            }
            let is_shadowed = is_within_any(name, &child_zones);
            match allowed {
                Err(reason) => Admission::Refuse(reason),
                Ok(()) if is_shadowed => Admission::Warn(SHADOWED_NAMES_NOTE),
                Ok(()) => Admission::Keep,
            }
        };
        let contents = ZoneContents::read(file, &apex, includes, &mut admit_record)
            .map_err(|error| file_error(&error))?;

        let mut names: Names = contents
            .names
            .into_iter()
            .map(|(name, sets)| (name, sets.into()))
            .collect();
        if let Some(soa) = contents.soa {
            names.entry(apex.clone()).or_default().put(soa);
        }
        if names.is_empty() && !has_soa {
            return Err(invalid(format!(
                "the file has no SOA record and no other records for `{apex}`"
            )));
        }
        let mut skipped_apex_sets = 0;
        if is_project_builtin && has_soa {
            skipped_apex_sets += 1;
        }
        if is_project_builtin && has_ns {
            skipped_apex_sets += 1;
        }
        let mut parsed = ParsedZoneFile {
            names,
            has_soa,
            skipped_apex_sets,
            skipped: Vec::new(),
            warnings: Vec::new(),
        };
        for note in contents.notes {
            parsed.add_note(note);
        }
        Ok(parsed)
    }

    async fn import_into(
        &self,
        ctx: &OpContext,
        zone: &ZoneRef,
        import: ImportZone,
    ) -> Result<ImportReport, ApiError> {
        let mut parsed = self
            .read_zone_file(Some(zone), zone.name(), import.file, import.includes)
            .await?;
        if !parsed.has_soa {
            self.complete_file_without_soa(zone, &mut parsed.names).await?;
        }
        if let Some(primary) = zone.primary() {
            parsed.keep_nameservers_of(primary);
        }
        let names = std::mem::take(&mut parsed.names);
        let editor = Editor::new(ctx, "zone file imported");
        let replaced = self.replace_zone(&editor, zone, names, import.dry_run).await?;
        // The diff reveals existing records, so it needs the permission to list them.
        let shows_diff = import.dry_run && self.open_zone(ctx, LIST, &zone.id()).is_ok();
        self.run_blocking(move || build_report(parsed, &replaced, import.dry_run, shows_diff))
            .await
    }

    /// Completes a file that has no SOA with the zone's current SOA and NS.
    ///
    /// Such a file may be a hosting provider's export of the whole zone. It may also be a mere fragment,
    /// whose import would delete the rest of the zone. It is therefore refused if it would remove any other
    /// RRset.
    async fn complete_file_without_soa(&self, zone: &ZoneRef, names: &mut Names) -> Result<(), ApiError> {
        let apex = zone.name();
        for (name, data) in self.read_zone(zone, ReadConsistency::Linearizable).await? {
            for set in data.sets {
                let is_in_file = names
                    .get(&name)
                    .is_some_and(|imported| imported.set(set.rtype()).is_some());
                if is_in_file {
                    continue;
                }
                let is_apex_soa_or_ns = name == *apex && matches!(set.rtype(), Rtype::SOA | Rtype::NS);
                if !is_apex_soa_or_ns {
                    let message = format!(
                        "the file for `{apex}` has no SOA record and would delete records, so it may be a fragment"
                    );
                    return Err(invalid(message)
                        .hint("if it is the whole zone, add the SOA from `hearth dns zone export`"));
                }
                // The server generates the SOA and NS of a project's built-in zone.
                if !zone.is_project() {
                    names.entry(name.clone()).or_default().put(set);
                }
            }
        }
        Ok(())
    }

    /// Gives a new zone the default SOA and NS records if its file lacks them.
    pub(super) fn complete_new_apex(
        &self,
        zone: &DnsName,
        parsed: &mut ParsedZoneFile,
    ) -> Result<(), ApiError> {
        // An empty list selects the name servers of the cluster.
        let nameservers = Vec::new();
        for default in self.default_apex(zone, nameservers, INITIAL_SERIAL)? {
            let apex = parsed.names.entry(zone.clone()).or_default();
            if apex.set(default.rtype()).is_some() {
                continue;
            }
            apex.put(default.clone());
            if default.rtype() == Rtype::NS {
                let hosts = default
                    .rdatas()
                    .iter()
                    .map(|rdata| text::format_rdata(Rtype::NS, rdata));
                let hosts = Vec::from_iter(hosts).join(", ");
                parsed.warn(format!(
                    "the zone has no NS records, so it gets the cluster's: {hosts}"
                ));
            }
        }
        Ok(())
    }

    /// Creates a primary zone from a zone file.
    async fn import_new(
        &self,
        ctx: &OpContext,
        name: DnsName,
        import: ImportZone,
    ) -> Result<ImportReport, ApiError> {
        let existing_zone = None;
        let mut parsed = self
            .read_zone_file(existing_zone, &name, import.file, import.includes)
            .await?;
        self.complete_new_apex(&name, &mut parsed)?;
        let names = std::mem::take(&mut parsed.names);
        let mut new_zone = NewPrimary {
            name,
            project: import.project,
            options: ZoneOptions::default(),
            names,
        };

        // A dry run describes each name as an edit, for its checks and its diff. A real import needs no
        // edits.
        let name_count = new_zone.names.len();
        let mut edits = Vec::new();
        if import.dry_run {
            for (name, after) in std::mem::take(&mut new_zone.names) {
                edits.push(Edit {
                    name,
                    before: NameData::default(),
                    after,
                });
            }
            self.check_primary(ctx, &new_zone, &edits)?;
        } else {
            self.create_primary(ctx, new_zone).await?;
        }

        let replaced = Replaced {
            edits,
            unchanged: 0,
            transactions: 1,
        };
        let shows_diff = import.dry_run;
        let mut report = self
            .run_blocking(move || build_report(parsed, &replaced, import.dry_run, shows_diff))
            .await?;
        // Every name of a new zone is added, whether or not it was described as an edit.
        report.added = name_count;
        report.created = true;
        Ok(report)
    }
}

/// Returns whether `name` is at or below one of `zones`.
fn is_within_any(name: &DnsName, zones: &BTreeSet<DnsName>) -> bool {
    if zones.is_empty() {
        return false;
    }
    std::iter::successors(Some(name.clone()), DnsName::parent).any(|ancestor| zones.contains(&ancestor))
}

fn build_report(
    parsed: ParsedZoneFile,
    replaced: &Replaced,
    dry_run: bool,
    shows_diff: bool,
) -> ImportReport {
    let mut report = ImportReport::default();
    let edits = &replaced.edits;
    report.added = edits.iter().filter(|edit| edit.before.is_empty()).count();
    report.removed = edits.iter().filter(|edit| edit.after.is_empty()).count();
    report.changed = edits.len() - report.added - report.removed;
    report.unchanged = replaced.unchanged;
    report.transactions = replaced.transactions;
    report.passed_over = parsed.skipped_apex_sets;
    report.dry_run = dry_run;
    report.skipped = parsed.skipped;
    report.warnings = parsed.warnings;
    if shows_diff {
        add_diff(&mut report, edits);
    }
    report
}

/// Lists the records that only the old data has (`-`), then those that only the new data has (`+`). Lines
/// beyond [`MAX_DIFF_BYTES`] are only counted.
fn add_diff(report: &mut ImportReport, edits: &[Edit]) {
    let mut bytes = 0;
    for edit in edits {
        let removed = records_only_in(&edit.before, &edit.after);
        let added = records_only_in(&edit.after, &edit.before);
        for (sign, records) in [('-', removed), ('+', added)] {
            for (set, rdata) in records {
                if bytes >= MAX_DIFF_BYTES {
                    report.diff_omitted += 1;
                    continue;
                }
                let rtype = text::format_type(set.rtype());
                let data = text::format_rdata(set.rtype(), rdata);
                let line = format!("{sign}{} {} IN {rtype} {data}", edit.name, set.ttl_s());
                bytes += line.len();
                report.diff.push(line);
            }
        }
    }
}

/// Returns the records that `data` has and `other` lacks, each with its set. A different TTL makes every
/// record of a set differ.
fn records_only_in<'a>(data: &'a NameData, other: &NameData) -> Vec<(&'a RrSet, &'a [u8])> {
    let mut records = Vec::new();
    for set in &data.sets {
        let other_rdatas = match other.set(set.rtype()) {
            Some(other_set) if other_set.ttl_s() == set.ttl_s() => other_set.rdatas(),
            _ => &[],
        };
        for rdata in set.rdatas() {
            if !other_rdatas.contains(rdata) {
                records.push((set, &rdata[..]));
            }
        }
    }
    records
}
