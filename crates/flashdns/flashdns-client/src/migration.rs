//! Moving a zone from another name server, with its records, keys and options.

use std::collections::BTreeMap;

use hearth_service::rest::RestError;
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    DnsClient,
    dnssec::{Denial, ImportedKey},
    import::{IMPORT_TIMEOUT, ImportNote},
    keys::CreateKey,
    zones::{ZoneUpdate, zone_path},
};

/// A zone as another name server has it. It needs either `primary` or `options.primaries`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MigrateZone {
    /// The contents of a primary zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub primary: Option<MigratedPrimary>,
    /// Treat a secondary zone as a catalog zone (RFC 9432).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catalog: bool,
    /// The zone's options, except `serial`. An existing zone keeps those that are absent.
    #[serde(default)]
    pub options: ZoneUpdate,
    /// The TSIG keys that the options name. Each is `listed_only` and has a secret. Those that do not exist are created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tsig_keys: Vec<CreateKey>,
    /// Overwrite a zone that exists and differs, instead of failing.
    #[serde(default)]
    pub replace: bool,
    /// Make all checks, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// For a dry run: what the dry runs of other zones would have added. It counts against the quotas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub earlier_usage: Option<MigrationUsage>,
}

/// The records and DNSSEC keys of a primary zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MigratedPrimary {
    /// The project that owns the zone.
    #[schema(value_type = String)]
    pub project: Name,
    /// The text of the zone file, which must have an SOA record.
    pub file: String,
    /// The text of each included file, keyed by the name used in `$INCLUDE`.
    #[serde(default)]
    pub includes: BTreeMap<String, String>,
    /// The keys of a signed zone. An existing zone also keeps its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub dnssec_keys: Vec<ImportedKey>,
    /// How a signed zone proves that a name does not exist. Default: with its NSEC chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub denial: Option<Denial>,
    /// The serial that the secondaries have, if it is not the file's. The zone gets a newer one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub served_serial: Option<u32>,
}

impl MigratedPrimary {
    /// Describes an unsigned zone.
    #[must_use]
    pub fn new(project: Name, file: String) -> Self {
        Self {
            project,
            file,
            includes: BTreeMap::new(),
            dnssec_keys: Vec::new(),
            denial: None,
            served_serial: None,
        }
    }
}

/// What migrations add to the amounts that quotas and limits count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct MigrationUsage {
    /// Number of primary zones.
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub zones: u32,
    /// Number of names in primary zones.
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub names: u32,
    /// Stored size of their records.
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub bytes: u32,
    /// Number of TSIG keys that the request does not have itself.
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub tsig_keys: u32,
}

/// What a migration does to the zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MigrationOutcome {
    /// The zone did not exist.
    #[default]
    Created,
    /// The zone existed and differed.
    Replaced,
    /// The zone already had these records, keys and options. Only its serial may have been raised.
    Unchanged,
}

/// The result of a migration, or of its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ZoneMigration)]
#[non_exhaustive]
pub struct MigrationReport {
    /// What happened to the zone.
    pub outcome: MigrationOutcome,
    /// Names of the TSIG keys that were created.
    pub created_keys: Vec<String>,
    /// Lines whose records were not imported.
    pub skipped: Vec<ImportNote>,
    /// What was imported, but perhaps not as its author expects.
    pub warnings: Vec<ImportNote>,
    /// What the zone has added, without its TSIG keys.
    pub usage: MigrationUsage,
}

impl DnsClient {
    /// Creates or replaces a zone with its records, keys and options, in one transaction.
    pub async fn migrate_zone(
        &self,
        zone: &str,
        migration: &MigrateZone,
    ) -> Result<MigrationReport, RestError> {
        let path = format!("{}/migrate", zone_path(zone));
        let request = self.rest.request(Method::POST, &path).timeout(IMPORT_TIMEOUT);
        self.rest.json(request.json(migration)).await
    }
}
