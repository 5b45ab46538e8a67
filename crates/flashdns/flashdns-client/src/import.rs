//! Importing a zone file together with the files that it includes.

use std::{collections::BTreeMap, time::Duration};

use hearth_service::rest::RestError;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::DnsClient;

/// Maximum total size of a zone file and the files that it includes.
pub const MAX_IMPORT_BYTES: usize = 128 << 20;
/// Longer than the default timeout, because importing a million records takes minutes on a busy cluster.
pub(crate) const IMPORT_TIMEOUT: Duration = Duration::from_secs(900);

/// Parameters for importing a zone file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ImportZone {
    /// The text of the zone file.
    pub file: String,
    /// The text of each included file, keyed by the name used in `$INCLUDE`.
    #[serde(default)]
    pub includes: BTreeMap<String, String>,
    /// Only report what would change.
    #[serde(default)]
    pub dry_run: bool,
    /// Create the zone, as a public primary zone, if it does not exist.
    #[serde(default)]
    pub create: bool,
    /// The project that owns a created zone. Default: the caller's only project, or `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
}

/// A group of lines in one file that were skipped or reinterpreted for the same reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ImportNote {
    /// Why the lines were skipped or reinterpreted.
    pub reason: String,
    /// The included file. Absent for the main file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The line numbers, starting at 1. At most the first 1000 are listed.
    pub lines: Vec<usize>,
    /// The total number of affected lines. 0 for a note about the whole zone.
    pub count: usize,
}

/// The result of a zone file import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
#[schema(as = ZoneImport)]
pub struct ImportReport {
    /// Number of names added.
    pub added: usize,
    /// Number of names whose records changed.
    pub changed: usize,
    /// Number of names deleted because they are not in the file.
    pub removed: usize,
    /// Number of names that already matched the file.
    pub unchanged: usize,
    /// Number of RRsets skipped because the server manages them: the SOA and NS of a project's built-in zone.
    pub passed_over: usize,
    /// Number of transactions used. An import into a primary zone is atomic at any size. In a built-in zone
    /// only each transaction is atomic, and importing the file again completes an interrupted import.
    pub transactions: usize,
    /// True if nothing was changed because this was a dry run.
    pub dry_run: bool,
    /// True if the zone was created, or would be.
    pub created: bool,
    /// Lines whose records were not imported.
    pub skipped: Vec<ImportNote>,
    /// Lines that were imported, but perhaps not as their author expects.
    pub warnings: Vec<ImportNote>,
    /// For a dry run, the records that would be removed (`-`) and added (`+`), in zone file format.
    pub diff: Vec<String>,
    /// Number of further lines that did not fit into `diff`.
    pub diff_omitted: usize,
}

impl DnsClient {
    /// Replaces a zone's records with those of a zone file, and reports skipped lines.
    ///
    /// # Errors
    /// An error in a file includes the file's name, line and column.
    pub async fn import_zone_with(&self, zone: &str, import: &ImportZone) -> Result<ImportReport, RestError> {
        let path = format!("/v1/zones/{}/import", crate::zone_segment(zone));
        let request = self.rest.request(Method::POST, &path).timeout(IMPORT_TIMEOUT);
        self.rest.json(request.json(import)).await
    }
}
