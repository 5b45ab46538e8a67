//! Wire types and client methods for DNS records.

use hearth_service::rest::{RestError, segment};
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{DnsClient, zones::zone_path};

/// TTL of a new record set when the request gives none, in seconds.
pub const DEFAULT_TTL_S: u32 = 300;
/// Number of names per page that [`DnsClient::list_records`] requests.
const PAGE_SIZE: u32 = 500;

/// The origin of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Source {
    /// Created through the API, a zone file or a dynamic update.
    #[default]
    Stored,
    /// Published for a running VM.
    Vm,
}

/// A DNS record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Record {
    /// Fully qualified name, with the trailing dot.
    pub name: String,
    /// Type: `A`, `TXT`, `TYPE65280`.
    #[serde(rename = "type")]
    pub rtype: String,
    /// Time to live in seconds.
    pub ttl_s: u32,
    /// Data in presentation format (RFC 1035, RFC 3597). Empty while the VM in `vm` has no address.
    pub data: String,
    pub source: Source,
    /// The VM whose addresses this record tracks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<Name>,
    /// The floating IP whose address this record tracks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ip: Option<Name>,
}

/// What to do with a record set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RecordAction {
    /// Add the records in `data`; those that exist are kept.
    Add,
    /// Replace the set with the records in `data`, or make it follow `vm` or `floating_ip`.
    Set,
    /// Delete the records in `data`, or the whole set if `data` is absent. They must exist.
    Delete,
}

/// A change to one record set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RecordChange {
    /// The action to apply to the record set.
    pub action: RecordAction,
    /// Fully qualified name. The trailing dot is optional.
    pub name: String,
    /// Type: `A`, `TXT`, `TYPE65280`.
    #[serde(rename = "type")]
    pub rtype: String,
    /// TTL of the whole set, in seconds. Default: its current TTL, or 300 for a new set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 2147483647)]
    pub ttl_s: Option<u32>,
    /// Data of each record, in presentation format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_items = 1)]
    pub data: Option<Vec<String>>,
    /// With `set` and type A or AAAA in a primary zone: keep both types equal to the addresses of this VM of the zone's
    /// project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub vm: Option<Name>,
    /// Like `vm`, for a floating IP of the zone's project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub floating_ip: Option<Name>,
    /// The data that the set must have now, in any order; empty if it must not exist. Otherwise the request fails with 412.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<Vec<String>>,
    /// The TTL that the set must have now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_ttl_s: Option<u32>,
}

impl RecordChange {
    /// Creates a change with no data, TTL or preconditions.
    #[must_use]
    pub fn new(action: RecordAction, name: impl Into<String>, rtype: impl Into<String>) -> Self {
        Self {
            action,
            name: name.into(),
            rtype: rtype.into(),
            ttl_s: None,
            data: None,
            vm: None,
            floating_ip: None,
            expected: None,
            expected_ttl_s: None,
        }
    }
}

/// A batch of changes, applied atomically and in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RecordChanges {
    /// The changes.
    #[schema(min_items = 1, max_items = 100000)]
    pub changes: Vec<RecordChange>,
}

/// The result of [`RecordChanges`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ChangeResult {
    /// ID of the change in the zone's history. Absent if the records were already as requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct RecordPage {
    records: Vec<Record>,
    #[serde(default)]
    next_page: Option<String>,
}

impl DnsClient {
    /// Lists a zone's records, optionally filtered by name and type. Fetches all pages.
    pub async fn list_records(
        &self,
        zone: &str,
        name: Option<&str>,
        rtype: Option<&str>,
    ) -> Result<Vec<Record>, RestError> {
        let path = format!("/v1/zones/{}/records", segment(zone));
        let mut records = Vec::new();
        let mut token = None;
        loop {
            let filters = [("name", name), ("type", rtype), ("page_token", token.as_deref())];
            let filters: Vec<_> = filters.into_iter().filter(|(_, value)| value.is_some()).collect();
            let request = self.rest.list_request(&path).query(&[("limit", PAGE_SIZE)]);
            let page: RecordPage = self.rest.json(request.query(&filters)).await?;
            records.extend(page.records);
            token = page.next_page;
            if token.is_none() {
                return Ok(records);
            }
        }
    }

    /// Applies changes to a zone's records atomically.
    pub async fn change_records(
        &self,
        zone: &str,
        changes: Vec<RecordChange>,
    ) -> Result<ChangeResult, RestError> {
        let request = self
            .rest
            .request(Method::POST, &format!("{}/changes", zone_path(zone)));
        self.rest.json(request.json(&RecordChanges { changes })).await
    }
}
