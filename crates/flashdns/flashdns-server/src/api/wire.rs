//! Bodies and parameters of the REST API that are not in `flashdns-client`.

use flashdns_client::{keys::KeyDetails, records::DEFAULT_TTL_S, types::ZoneChange, zones::ZoneDetails};
use hearth_types::PageToken;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The origin of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Source {
    /// Created through the API, a zone file or a dynamic update.
    Stored,
    /// Published for a running VM.
    Vm,
}

/// A DNS record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(super) struct Record {
    /// Fully qualified name, with the trailing dot.
    pub(super) name: String,
    /// Type: `A`, `TXT`, `TYPE65280`.
    #[serde(rename = "type")]
    pub(super) rtype: String,
    /// Time to live in seconds.
    pub(super) ttl_s: u32,
    /// Data in presentation format (RFC 1035, RFC 3597). Empty while the VM in `vm` has no address.
    pub(super) data: String,
    /// The origin of the record.
    pub(super) source: Source,
    /// The VM whose addresses this name follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) vm: Option<hearth_types::Name>,
    /// The floating IP whose address this name follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) floating_ip: Option<hearth_types::Name>,
}

/// The stored records of one name and type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(super) struct RecordSet {
    /// The records, which share one TTL.
    pub(super) records: Vec<Record>,
}

/// A page of records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(super) struct RecordList {
    /// Records sorted by name. All records of a name are on the same page.
    pub(super) records: Vec<Record>,
    /// The `page_token` of the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) next_page: Option<PageToken>,
}

/// Parameters for creating a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRecord {
    /// Fully qualified name. The trailing dot is optional.
    pub(super) name: String,
    /// Type: `A`, `TXT`, `TYPE65280`.
    #[serde(rename = "type")]
    pub(super) rtype: String,
    /// TTL in seconds. Default: 300.
    #[serde(default = "default_ttl_s")]
    #[schema(maximum = 2147483647)]
    pub(super) ttl_s: u32,
    /// Data in presentation format (RFC 1035, RFC 3597).
    pub(super) data: String,
}

const fn default_ttl_s() -> u32 {
    DEFAULT_TTL_S
}

/// Selects the record to delete.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteQuery {
    /// Data of the record to delete. Default: all records of the name and type.
    pub(super) data: Option<String>,
}

/// How to import a zone file.
#[derive(Clone, Copy, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ImportQuery {
    /// Report what would change without changing anything.
    #[serde(default)]
    pub(super) dry_run: bool,
}

/// A page of a zone's history. Changes are large, so the limit is lower than that of other lists.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct HistoryQuery {
    /// Maximum number of changes to return. Default: 20.
    #[serde(alias = "page_size")]
    #[param(minimum = 1, maximum = 100)]
    pub(super) limit: Option<u32>,
    /// The `next_page_token` of the previous page. It takes precedence over `before`.
    #[serde(alias = "page")]
    #[param(value_type = Option<String>)]
    pub(super) page_token: Option<PageToken>,
    /// Return only changes older than the one with this ID.
    #[param(pattern = "^[0-9a-f]{20}$")]
    pub(super) before: Option<String>,
}

/// How to unsign a zone.
#[derive(Clone, Copy, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct UnsignQuery {
    /// Unsign immediately. While the parent zone still has a DS, validating resolvers cannot resolve the zone.
    #[serde(default)]
    pub(super) force: bool,
}

/// A page of zones.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ZoneList)]
pub(super) struct ZonePage {
    /// The zones that the caller may see, sorted by name.
    pub(super) zones: Vec<ZoneDetails>,
    /// The `page_token` of the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) next_page_token: Option<PageToken>,
}

/// A page of TSIG keys.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = KeyList)]
pub(super) struct KeyPage {
    /// The caller's keys, or all keys if the caller may edit the cluster's own zones.
    pub(super) keys: Vec<KeyDetails>,
    /// The `page_token` of the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) next_page_token: Option<PageToken>,
}

/// A page of a zone's history.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ChangeList)]
pub(super) struct ChangePage {
    /// The changes, newest first.
    pub(super) changes: Vec<ZoneChange>,
    /// The `page_token` of the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub(super) next_page_token: Option<PageToken>,
}

/// Selects records of a list.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct RecordFilter {
    /// Return only the records of this fully qualified name.
    pub(super) name: Option<String>,
    /// Return only records of this type. A page may then be empty although more follow.
    #[serde(rename = "type")]
    #[param(pattern = "^[A-Za-z][A-Za-z0-9-]*$")]
    pub(super) rtype: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "only describes the path")]
pub(super) struct ZonePath {
    /// Name of the zone, `NAME@PROJECT` for a private zone, or `NAME@PROJECT:VIEW`. The trailing dot is optional.
    #[param(min_length = 1, max_length = 1024, example = "default.hearth.internal")]
    zone: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "only describes the path")]
pub(super) struct KeyPath {
    /// Name of the key.
    #[param(min_length = 1, max_length = 1024)]
    name: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "only describes the path")]
pub(super) struct RecordSetPath {
    /// Name of the zone, `NAME@PROJECT` for a private zone, or `NAME@PROJECT:VIEW`. The trailing dot is optional.
    #[param(min_length = 1, max_length = 1024, example = "default.hearth.internal")]
    zone: String,
    /// Fully qualified name of the record.
    #[param(min_length = 1, max_length = 1024)]
    name: String,
    /// Record type, such as `A` or `TYPE65280`.
    #[param(pattern = "^[A-Za-z][A-Za-z0-9]*$")]
    r#type: String,
}
