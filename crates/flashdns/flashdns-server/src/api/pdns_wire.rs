//! Bodies of the PowerDNS API. Unknown request fields are ignored, because tools send many that do not apply here.

use serde::{Deserialize, Serialize, de::IgnoredAny};
use utoipa::{IntoParams, ToSchema};

/// How to change an RRset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
#[schema(as = PowerDnsChangeType)]
pub(super) enum ChangeType {
    /// Replace its records. An empty list deletes it.
    Replace,
    /// Delete it.
    Delete,
}

/// Changes to the RRsets of a zone.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PowerDnsPatch)]
pub(super) struct Patch {
    /// The changes, for up to 120 names.
    pub(super) rrsets: Vec<RrSetPatch>,
}

/// A change to one RRset.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PowerDnsRrSetPatch)]
pub(super) struct RrSetPatch {
    /// Fully qualified name.
    pub(super) name: String,
    /// Record type.
    #[serde(rename = "type")]
    pub(super) rtype: String,
    pub(super) changetype: ChangeType,
    /// TTL in seconds. Required with `records`.
    #[serde(default)]
    #[schema(format = Int64, maximum = 2147483647)]
    pub(super) ttl: Option<u32>,
    /// The new records. If absent or null the records are unchanged, which is not the same as an empty list.
    #[serde(default)]
    pub(super) records: Option<Vec<RecordPatch>>,
    /// Comments are not stored, but a REPLACE with only comments is valid.
    #[serde(default)]
    #[schema(value_type = Option<Vec<Object>>)]
    pub(super) comments: Option<Vec<IgnoredAny>>,
}

/// A record of an RRset.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PowerDnsRecord)]
pub(super) struct RecordPatch {
    /// Data in presentation format.
    pub(super) content: String,
    /// Must not be true: disabled records are not supported.
    #[serde(default)]
    pub(super) disabled: Option<bool>,
}

/// An RRset.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsRrSet {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) rtype: String,
    pub(super) ttl: u32,
    /// Always empty.
    pub(super) comments: Vec<String>,
    pub(super) records: Vec<RecordPatch>,
}

/// A zone.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsZone {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) kind: &'static str,
    pub(super) url: String,
    pub(super) serial: u32,
    pub(super) edited_serial: u32,
    pub(super) notified_serial: u32,
    pub(super) dnssec: bool,
    pub(super) masters: Vec<String>,
    pub(super) account: &'static str,
    pub(super) last_check: u32,
    /// Absent in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rrsets: Option<Vec<PowerDnsRrSet>>,
    /// Absent in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) soa_edit_api: Option<&'static str>,
}

/// The server.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsServer {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) id: &'static str,
    pub(super) daemon_type: &'static str,
    /// The PowerDNS version whose API this implements in part.
    pub(super) version: &'static str,
    pub(super) url: &'static str,
    pub(super) config_url: String,
    pub(super) zones_url: String,
}

/// A server setting.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsSetting {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) name: &'static str,
    pub(super) value: &'static str,
}

/// A DNSSEC key, without its private part.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsCryptokey {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    /// The key tag.
    pub(super) id: u16,
    pub(super) keytype: &'static str,
    pub(super) flags: u16,
    pub(super) algorithm: &'static str,
    pub(super) bits: u16,
    pub(super) active: bool,
    pub(super) published: bool,
    pub(super) dnskey: String,
    pub(super) ds: Vec<String>,
}

/// The result of an action.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsResult {
    pub(super) result: &'static str,
}

/// An error in the format of PowerDNS.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsError {
    /// What went wrong.
    pub(super) error: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "only describes the path")]
pub(super) struct ServerPath {
    /// Always `localhost`.
    #[param(pattern = "^localhost$")]
    server: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "only describes the path")]
pub(super) struct ZonePath {
    /// Always `localhost`.
    #[param(pattern = "^localhost$")]
    server: String,
    /// Name of the zone. The trailing dot is optional.
    #[param(min_length = 1, max_length = 1024, example = "default.hearth.internal")]
    zone: String,
}
