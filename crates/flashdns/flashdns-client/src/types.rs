//! Request and response types of the REST API.
//!
//! Three field names are fixed by the wire format and need a translation: `copy` describes a secondary zone,
//! `passed_over` means skipped, and `leaving` means that a zone is being unsigned.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::{MadeKey, NewRoll, Undone, ZoneCopy};

/// The kind of a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ZoneKind {
    /// The cluster's internal zone.
    Domain,
    /// A project's names below `PROJECT.DOMAIN`, or a primary zone that a project owns.
    Project,
    /// The reverse zone of a network.
    Reverse,
    /// A secondary zone, transferred from other servers.
    Secondary,
}

/// A DNS zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Zone {
    /// Fully qualified name, with the trailing dot.
    pub name: String,
    /// The kind of zone.
    pub kind: ZoneKind,
    /// The owning project. Absent for zones of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// The serial that this server answers with. 0 for a secondary zone that has not been transferred.
    #[schema(format = Int64)]
    pub serial: u32,
    /// Configuration and status of a secondary zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<SecondaryZoneStatus>,
}

/// The configuration of a secondary zone, and its status on this server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ZoneCopy)]
pub struct SecondaryZoneStatus {
    /// Addresses and ports of the primary servers.
    pub primaries: Vec<String>,
    /// Name of the TSIG key used for transfers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Time of the last successful refresh, in Unix seconds. Absent if there has been none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refreshed_s: Option<u64>,
    /// Why the last refresh failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Parameters for creating a secondary zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewZone {
    /// Name of the zone. The trailing dot is optional.
    pub name: String,
    /// Addresses of 1 to 8 primary servers, such as `192.0.2.1` or `192.0.2.1:5300`. All are checked at each refresh.
    #[schema(min_items = 1)]
    pub primaries: Vec<String>,
    /// Name of a TSIG key that the primaries also have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Treat it as a catalog zone (RFC 9432): also transfer its member zones from the same primaries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catalog: bool,
}

/// A list of zones, sorted by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneList {
    /// The zones that the caller may see.
    pub zones: Vec<Zone>,
}

/// The result of a zone file import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneImport {
    /// Number of names added.
    pub added: usize,
    /// Number of names whose records changed.
    pub changed: usize,
    /// Number of names deleted because they are not in the file.
    pub removed: usize,
    /// Number of names that already matched the file.
    pub unchanged: usize,
    /// Number of record sets skipped because the server manages them: the SOA, the zone's NS, and the name server's addresses.
    pub passed_over: usize,
    /// Number of transactions used. With one, the import is atomic. With more, each name is updated atomically, and importing the
    /// file again completes an interrupted import.
    pub transactions: usize,
    /// True if nothing was changed because this was a dry run.
    pub dry_run: bool,
}

/// A TSIG key, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Key {
    /// Name of the key, with the trailing dot.
    pub name: String,
    /// `hmac-sha256`, `hmac-sha384` or `hmac-sha512`.
    pub algorithm: String,
    /// The principal that created the key and whose permissions it has.
    pub owner: String,
    /// Whether the key may transfer zones.
    pub transfer: bool,
}

/// A list of TSIG keys, sorted by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeyList {
    /// The caller's keys, or all keys if the caller may edit the cluster's own zones.
    pub keys: Vec<Key>,
}

/// Parameters for creating a TSIG key. The key has the permissions of its creator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewKey {
    /// Name of the key: a domain name such as `office.example`.
    pub name: String,
    /// `hmac-sha256` (default), `hmac-sha384` or `hmac-sha512`.
    #[serde(default = "default_algorithm")]
    pub algorithm: String,
    /// A secret of 16 to 128 bytes, in base64. Default: a random one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// Allow zone transfers. Requires permission to list the records of the cluster's own zones.
    #[serde(default)]
    pub transfer: bool,
}

pub(crate) fn default_algorithm() -> String {
    "hmac-sha256".to_owned()
}

/// A new TSIG key with its secret, which cannot be retrieved later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MadeKey)]
pub struct CreatedTsigKey {
    /// Name of the key, with the trailing dot.
    pub name: String,
    /// The HMAC algorithm.
    pub algorithm: String,
    /// The secret in base64.
    pub secret: String,
    /// Whether the key may transfer zones.
    pub transfer: bool,
}

/// The role of a DNSSEC key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeyRole {
    /// Key-signing key. The DS in the parent zone refers to it.
    Ksk,
    /// Zone-signing key.
    Zsk,
}

/// The rollover phase of a DNSSEC key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum KeyPhase {
    /// Published in the zone, but not yet known to every resolver.
    Published,
    /// Its DS can be added to the parent zone.
    Ready,
    /// In use.
    Active,
    /// Replaced by a newer key, and removed automatically.
    Retired,
}

/// A DNSSEC key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SigningKey {
    /// The key tag.
    pub tag: u16,
    /// KSK or ZSK.
    pub role: KeyRole,
    /// The rollover phase.
    pub phase: KeyPhase,
    /// When the key entered this phase, in Unix seconds.
    pub since_s: u64,
    /// Earliest time at which its DS can be added to the parent zone, in Unix seconds. Only for a published KSK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_s: Option<u64>,
    /// Data of the DNSKEY record.
    pub dnskey: String,
    /// Data of the DS record. Only for a KSK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ds: Option<String>,
}

/// The DNSSEC state of a signed zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SignedZone {
    /// Name of the zone, with the trailing dot.
    pub zone: String,
    /// The zone's keys, oldest first.
    pub keys: Vec<SigningKey>,
    /// The DS records that the parent zone should have now, in zone file format. Empty if no change is needed there.
    pub ds: Vec<String>,
    /// True while the zone is being unsigned: its DS must be removed from the parent zone.
    pub leaving: bool,
}

/// Parameters for starting a key rollover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = NewRoll)]
#[serde(deny_unknown_fields)]
pub struct KeyRolloverRequest {
    /// The key to roll.
    pub role: KeyRole,
}

/// The DS record that the parent zone has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DsSeen {
    /// Key tag of the parent zone's only DS record, or null if it has been removed.
    #[schema(maximum = 65535)]
    pub tag: Option<u16>,
}

/// The records of a name before and after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangedName {
    /// Fully qualified name, with the trailing dot.
    pub name: String,
    /// TTL, type and data of each record before the change.
    pub before: Vec<String>,
    /// TTL, type and data of each record after the change.
    pub after: Vec<String>,
}

/// An entry of a zone's change history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ZoneChange {
    /// ID of the change.
    pub id: String,
    /// Time of the change, in Unix seconds.
    pub when_s: u64,
    /// The principal that made the change.
    pub actor: String,
    /// The request ID, or the TSIG key that signed the update.
    pub request: String,
    /// A short description of the operation.
    pub what: String,
    /// ID of the change that this one undid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<String>,
    /// Number of names changed.
    pub names: usize,
    /// The records before and after. Empty if the change was too large to record.
    pub changed: Vec<ChangedName>,
    /// Whether the change was recorded in full, so that it can be undone.
    pub can_undo: bool,
}

/// A list of changes, newest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeList {
    /// The changes.
    pub changes: Vec<ZoneChange>,
}

/// The result of undoing a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Undone)]
pub struct UndoResult {
    /// ID of the new change.
    pub id: String,
}
