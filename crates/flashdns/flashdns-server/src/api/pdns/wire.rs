//! Bodies and parameters of the PowerDNS API. As in PowerDNS, unknown request fields are ignored and null
//! means absent.

use serde::{Deserialize, Deserializer, Serialize, de::Error};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

/// How to change an RRset. The value is case-insensitive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE", try_from = "String")]
#[schema(as = PowerDnsChangeType)]
pub(super) enum ChangeType {
    /// Replace the RRset's records. An empty list deletes them.
    Replace,
    /// Delete the RRset.
    Delete,
}

impl TryFrom<String> for ChangeType {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.to_ascii_uppercase().as_str() {
            "REPLACE" => Ok(Self::Replace),
            "DELETE" => Ok(Self::Delete),
            _ => Err("expected REPLACE or DELETE"),
        }
    }
}

/// Deserializes a number that may also be a string, because template-based clients send `"300"`.
fn deserialize_lenient_u32<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    let text = match Value::deserialize(deserializer)? {
        Value::Null => return Ok(None),
        Value::String(text) => text,
        other => other.to_string(),
    };
    let parsed = text.strip_suffix(".0").unwrap_or(&text).parse();
    parsed
        .map(Some)
        .map_err(|_| D::Error::custom("expected a whole number that is not negative"))
}

/// Changes to the RRsets of a zone.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PowerDnsPatch)]
pub(super) struct Patch {
    /// The changes.
    pub(super) rrsets: Vec<RrSetPatch>,
}

/// A change to one RRset, or an RRset of a new zone.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = PowerDnsRrSetPatch)]
pub(super) struct RrSetPatch {
    /// Fully qualified name, with the trailing dot.
    pub(super) name: String,
    /// Record type.
    #[serde(rename = "type")]
    pub(super) rtype: String,
    /// Required in a PATCH.
    #[schema(nullable = false)]
    pub(super) changetype: Option<ChangeType>,
    /// TTL in seconds. Required with `records`.
    #[serde(default, deserialize_with = "deserialize_lenient_u32")]
    #[schema(format = Int64, maximum = 2147483647)]
    pub(super) ttl: Option<u32>,
    /// The new records. If absent or null the records are unchanged, which is not the same as an empty list.
    pub(super) records: Option<Vec<RecordPatch>>,
    /// The new comments. If absent or null they are unchanged.
    pub(super) comments: Option<Vec<PowerDnsComment>>,
}

impl RrSetPatch {
    /// Appends the records and comments of another entry for the same RRset. The first records set the TTL.
    pub(super) fn append(&mut self, other: &Self) {
        if let Some(records) = &other.records {
            let own_records = self.records.get_or_insert_default();
            if own_records.is_empty() {
                self.ttl = other.ttl;
            }
            own_records.extend_from_slice(records);
        }
        if let Some(comments) = &other.comments {
            self.comments.get_or_insert_default().extend_from_slice(comments);
        }
    }
}

/// A record of an RRset.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PowerDnsRecord)]
pub(super) struct RecordPatch {
    /// Data in presentation format. Names end in a dot, and strings are quoted.
    pub(super) content: String,
    /// Store the record without serving it.
    pub(super) disabled: Option<bool>,
}

/// A comment on an RRset.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub(super) struct PowerDnsComment {
    pub(super) content: String,
    /// The author of the comment.
    pub(super) account: Option<String>,
    /// Unix seconds. Default: now.
    #[serde(default, deserialize_with = "deserialize_lenient_u32")]
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub(super) modified_at: Option<u32>,
}

/// An RRset.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsRrSet {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) rtype: String,
    pub(super) ttl: u32,
    pub(super) comments: Vec<PowerDnsComment>,
    pub(super) records: Vec<RecordPatch>,
}

/// A zone. List responses omit some of the optional fields.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(super) struct PowerDnsZone {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) kind: String,
    pub(super) url: String,
    #[schema(format = Int64)]
    pub(super) serial: u32,
    #[schema(format = Int64)]
    pub(super) edited_serial: u32,
    #[schema(format = Int64)]
    pub(super) notified_serial: u32,
    pub(super) dnssec: bool,
    pub(super) masters: Vec<String>,
    pub(super) account: String,
    pub(super) catalog: String,
    pub(super) last_check: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rrsets: Option<Vec<PowerDnsRrSet>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) soa_edit_api: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) soa_edit: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) api_rectify: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) nsec3param: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) nsec3narrow: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) master_tsig_key_ids: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) slave_tsig_key_ids: Option<Vec<String>>,
}

/// A zone to create, or the settings to change.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct PowerDnsZoneRequest {
    /// Name of a new zone, with the trailing dot.
    pub(super) name: Option<String>,
    /// `Native`, `Master`, `Slave` or `Consumer`. Required for a new zone.
    pub(super) kind: Option<String>,
    /// The NS records of a new zone.
    pub(super) nameservers: Option<Vec<String>>,
    /// The records of a new zone.
    pub(super) rrsets: Option<Vec<RrSetPatch>>,
    /// The records of a new zone, as a zone file.
    pub(super) zone: Option<String>,
    /// The serial of a new zone, if the request has no SOA.
    #[serde(default, deserialize_with = "deserialize_lenient_u32")]
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub(super) serial: Option<u32>,
    /// The primary servers of a secondary zone.
    pub(super) masters: Option<Vec<String>>,
    pub(super) account: Option<String>,
    /// The Producer zone that lists this zone; empty for none.
    pub(super) catalog: Option<String>,
    pub(super) soa_edit_api: Option<String>,
    pub(super) soa_edit: Option<String>,
    pub(super) api_rectify: Option<bool>,
    /// Start or stop signing immediately.
    pub(super) dnssec: Option<bool>,
    /// Data of the NSEC3PARAM record, or empty for NSEC.
    pub(super) nsec3param: Option<String>,
    /// Must not be true.
    pub(super) nsec3narrow: Option<bool>,
    /// Keys that may transfer the zone.
    pub(super) master_tsig_key_ids: Option<Vec<String>>,
    /// The key with which a secondary zone is transferred.
    pub(super) slave_tsig_key_ids: Option<Vec<String>>,
}

/// The server.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsServer {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) id: &'static str,
    pub(super) daemon_type: &'static str,
    /// The PowerDNS version whose API this implements.
    pub(super) version: &'static str,
    pub(super) url: &'static str,
    pub(super) config_url: String,
    pub(super) zones_url: String,
    pub(super) autoprimaries_url: String,
}

/// A server setting or statistic.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsSetting {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) name: &'static str,
    pub(super) value: String,
}

/// The values of one kind of zone metadata.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PowerDnsMetadata {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) kind: String,
    pub(super) metadata: Vec<String>,
}

/// Zone metadata to store.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct PowerDnsMetadataRequest {
    /// Required unless the path has it.
    pub(super) kind: Option<String>,
    pub(super) metadata: Vec<String>,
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

/// A DNSSEC key to generate or import, or the desired state of an existing key.
#[derive(Deserialize, ToSchema)]
pub(super) struct PowerDnsCryptokeyRequest {
    /// `ksk`, `zsk` or `csk`.
    pub(super) keytype: Option<String>,
    pub(super) active: Option<bool>,
    pub(super) published: Option<bool>,
    /// A private key in BIND's format.
    pub(super) privatekey: Option<String>,
    /// The older name of `privatekey`.
    pub(super) content: Option<String>,
    /// A mnemonic or number. Default: that of the zone's keys, or ECDSAP256SHA256.
    pub(super) algorithm: Option<Value>,
    /// The size of a generated RSA key, which must be 2048.
    #[serde(default, deserialize_with = "deserialize_lenient_u32")]
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub(super) bits: Option<u32>,
}

/// A TSIG key.
#[derive(Serialize, ToSchema)]
pub(super) struct PowerDnsTsigKey {
    #[serde(rename = "type")]
    pub(super) object: &'static str,
    pub(super) id: String,
    pub(super) name: String,
    pub(super) algorithm: String,
    /// The secret in base64 when the key is created; empty afterwards.
    pub(super) key: String,
}

/// A TSIG key to create.
#[derive(Deserialize, ToSchema)]
pub(super) struct PowerDnsTsigKeyRequest {
    pub(super) name: String,
    pub(super) algorithm: String,
    /// The secret in base64. Default: a random one.
    pub(super) key: Option<String>,
}

/// A zone, record or comment that matches a search.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub(super) struct PowerDnsSearchResult {
    pub(super) object_type: &'static str,
    pub(super) name: String,
    pub(super) zone_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) zone: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub(super) rtype: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) content: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ttl: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) disabled: Option<bool>,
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
    /// ID or name of the zone. The trailing dot is optional.
    #[param(min_length = 1, max_length = 1024, example = "default.hearth.internal")]
    zone: String,
}
