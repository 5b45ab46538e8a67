//! Wire types and client methods for primary and secondary zones.
//!
//! A guest is a project's VM. The permission `dns.zone.approve` "at the root" is held for the whole cluster,
//! not for one project. A TSIG key that is `listed_only` grants nothing until a zone lists it.

use std::collections::BTreeMap;

use hearth_service::rest::RestError;
use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{
    DnsClient,
    dnssec::ImportedKey,
    types::{SecondaryZoneStatus, ZoneKind},
};

/// Maximum number of entries in `allow_query` and in `match_clients`.
pub const MAX_MATCH_LIST_ENTRIES: usize = 256;
/// Maximum number of views of one zone name.
pub const MAX_VIEWS: usize = 16;
/// Maximum number of entries in each of `allow_transfer`, `transfer_keys` and `notify`.
pub const MAX_LIST_ENTRIES: usize = 64;
/// Maximum number of entries in each of `transfer_peer_keys` and `notify_peer_keys`.
pub const MAX_PEER_KEYS: usize = 256;
/// The `view_priority` of a view that is created without one.
pub const DEFAULT_VIEW_PRIORITY: u32 = 100;

/// Who gets answers from a primary zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Visibility {
    /// Only the guests of the zone's project.
    Private,
    /// Those guests, and every client that queries FlashDNS as an authoritative server.
    #[default]
    Public,
    /// Everyone, including the guests of other projects. Requires `dns.zone.approve` at the root.
    Shared,
}

/// Which zones a catalog zone (RFC 9432) lists. Private zones and other catalogs are never listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CatalogScope {
    /// All primary zones of its project, except those whose `member_of` names another catalog.
    Project,
    /// The zones of its project whose `member_of` names it.
    Assigned,
}

/// A DNS zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Zone)]
#[non_exhaustive]
pub struct ZoneDetails {
    /// Fully qualified name, with the trailing dot.
    pub name: String,
    /// The zone's identifier in request paths: its name, `NAME@PROJECT` for a private zone, or `NAME@PROJECT:VIEW` in a view.
    #[serde(default)]
    pub id: String,
    /// The kind of zone. A project's primary zone has the kind `project` and the field `primary`.
    pub kind: ZoneKind,
    /// The owning project. Absent for zones of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// The serial that this server answers with. 0 for a secondary zone that has not been transferred.
    #[schema(format = Int64)]
    pub serial: u32,
    /// Whether the zone is signed with DNSSEC.
    #[serde(default)]
    pub signed: bool,
    // A secondary zone has two fields: `copy` for the transfers from its primaries, and `secondary` for the
    // transfers and notifications that this server sends.
    /// Configuration and status of a secondary zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<SecondaryZoneStatus>,
    /// Options of a primary zone that a project has created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub primary: Option<PrimaryDetails>,
    /// Further options of a secondary zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub secondary: Option<SecondaryDetails>,
    /// Records and catalog members that are not served, with the reason. Omitted when listing zones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl ZoneDetails {
    /// Creates the details of an unsigned zone without an owner.
    #[must_use]
    pub fn new(name: String, kind: ZoneKind, serial: u32) -> Self {
        Self {
            id: name.clone(),
            name,
            kind,
            project: None,
            serial,
            signed: false,
            copy: None,
            primary: None,
            secondary: None,
            warnings: Vec::new(),
            labels: Labels::default(),
        }
    }
}

/// The options and size of a primary zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PrimaryDetails {
    /// Who gets answers from the zone.
    pub visibility: Visibility,
    /// Whether clients that use FlashDNS as their resolver, other than guests, get answers from a public zone.
    pub approved: bool,
    /// The clients that may query the zone, as an address match list. Default: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_query: Vec<String>,
    /// The view that this version of the zone is in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<String>,
    /// The clients of the view, as an address match list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub match_clients: Vec<String>,
    /// The view's place among the zone's views. The lowest is tried first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(format = Int64)]
    pub view_priority: Option<u32>,
    /// The `listed_only` TSIG keys that may update the zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub update_keys: Vec<String>,
    /// Rules that limit TSIG keys to names and types, in the syntax of BIND's `update-policy`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub update_policy: Vec<String>,
    /// Networks that dynamic updates must come from. Default: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_update: Vec<String>,
    /// Number of names.
    pub names: usize,
    /// Networks that may transfer the zone without a key.
    pub allow_transfer: Vec<String>,
    /// TSIG keys that may transfer the zone.
    pub transfer_keys: Vec<String>,
    /// Secondaries that get a NOTIFY after each change.
    pub notify: Vec<String>,
    /// The TSIG key that signs NOTIFY messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify_key: Option<String>,
    /// TSIG keys that may transfer the zone only from a network, each as `NETWORK=KEY`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfer_peer_keys: Vec<String>,
    /// TSIG keys that sign the NOTIFY messages to a network in place of `notify_key`, each as `NETWORK=KEY`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notify_peer_keys: Vec<String>,
    /// Whether the servers in the zone's NS records get a NOTIFY too.
    #[serde(default)]
    pub notify_nameservers: bool,
    /// For a catalog zone: which zones it lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub producer: Option<CatalogScope>,
    /// The catalog zone that this zone is assigned to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_of: Option<String>,
    /// The project's catalog zones that list this zone. Their transfer and NOTIFY options apply to it as well.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub catalogs: Vec<String>,
}

/// Outbound transfer and NOTIFY options of a secondary zone. A catalog member inherits those of its catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SecondaryDetails {
    /// Whether it is a catalog zone whose members are transferred too.
    pub catalog: bool,
    /// The clients that may query the zone, as an address match list. Default: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_query: Vec<String>,
    /// The catalog zone that lists it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_of: Option<String>,
    /// Networks that may transfer the zone without a key.
    pub allow_transfer: Vec<String>,
    /// TSIG keys that may transfer the zone.
    pub transfer_keys: Vec<String>,
    /// Secondaries that get a NOTIFY after each change.
    pub notify: Vec<String>,
    /// The TSIG key that signs NOTIFY messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify_key: Option<String>,
    /// TSIG keys that may transfer the zone only from a network, each as `NETWORK=KEY`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transfer_peer_keys: Vec<String>,
    /// TSIG keys that sign the NOTIFY messages to a network in place of `notify_key`, each as `NETWORK=KEY`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notify_peer_keys: Vec<String>,
    /// Whether the servers in the zone's NS records get a NOTIFY too.
    pub notify_nameservers: bool,
}

/// Changes to a zone's options. Absent fields stay as they are, and a list replaces the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ZoneUpdate {
    /// Who gets answers from the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub visibility: Option<Visibility>,
    /// Also answer clients that use FlashDNS as their resolver, other than guests. Requires `dns.zone.approve` at the root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approved: Option<bool>,
    /// The clients that may query the zone, such as `!192.0.2.7`, `192.0.2.0/24`, `any` or `none`. The first match decides, and others are refused. An empty list allows any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 256)]
    pub allow_query: Option<Vec<String>>,
    /// Make a new primary zone the version of its name that the clients in `match_clients` get. It cannot be changed later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<String>,
    /// The clients of the view, in the form of `allow_query`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 256)]
    pub match_clients: Option<Vec<String>>,
    /// The view's place among the zone's views: the lowest is tried first, and among equals the oldest. Default: 100.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub view_priority: Option<u32>,
    /// Networks that may transfer the zone without a key, such as `192.0.2.0/24`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 64)]
    pub allow_transfer: Option<Vec<String>>,
    /// Names of TSIG keys that may transfer the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 64)]
    pub transfer_keys: Option<Vec<String>>,
    /// Secondaries that get a NOTIFY after each change, such as `192.0.2.53` or `192.0.2.53:5300`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 64)]
    pub notify: Option<Vec<String>>,
    /// Name of the TSIG key that signs NOTIFY messages. An empty string removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify_key: Option<String>,
    /// TSIG keys that may transfer the zone only from a network, such as `192.0.2.0/24=office`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 256)]
    pub transfer_peer_keys: Option<Vec<String>>,
    /// TSIG keys that sign the NOTIFY messages to a network in place of `notify_key`, such as `192.0.2.1=ns2`. The smallest
    /// network decides. `NETWORK=` sends them unsigned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 256)]
    pub notify_peer_keys: Option<Vec<String>>,
    /// Also send NOTIFY to the servers in the zone's NS records, except the SOA's primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify_nameservers: Option<bool>,
    /// Make a new primary zone a catalog zone, or change which zones a catalog lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub producer: Option<CatalogScope>,
    /// Assign a primary zone to a catalog zone of its project. An empty string removes the assignment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_of: Option<String>,
    /// Names of `listed_only` TSIG keys that may update the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update_keys: Option<Vec<String>>,
    /// Rules such as `grant certbot name _acme-challenge.example.com TXT`, as in BIND's `update-policy`. A key that they name may
    /// change only what the first matching rule grants; a `listed_only` key need not be in `update_keys`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update_policy: Option<Vec<String>>,
    /// Networks that dynamic updates must come from; they need a key as well. An empty list allows any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow_update: Option<Vec<String>>,
    /// Raise the serial to this value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(format = Int64, maximum = 4294967295_u32)]
    pub serial: Option<u32>,
    /// For a secondary zone: its primaries. The zone is transferred again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primaries: Option<Vec<String>>,
    /// For a secondary zone: the TSIG key for transfers. An empty string removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// Parameters for creating a zone: a secondary zone if `primaries` is present, otherwise a primary zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewZone)]
#[non_exhaustive]
pub struct CreateZone {
    /// Name of the zone. The trailing dot is optional.
    pub name: String,
    /// Addresses of 1 to 8 primary servers, such as `192.0.2.1` or `192.0.2.1:5300`. All are checked at each refresh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_items = 1, nullable = false)]
    pub primaries: Option<Vec<String>>,
    /// Name of a TSIG key that the primaries also have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Treat it as a catalog zone (RFC 9432): also transfer its member zones from the same primaries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub catalog: bool,
    /// The project that owns a primary zone. Default: the only one in which the caller may create zones, or else `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// Host names for the NS records of a primary zone. Default: the cluster's name server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    /// Options of the zone. A secondary zone accepts `allow_query` and the transfer and NOTIFY options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub options: Option<ZoneUpdate>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl CreateZone {
    /// Returns the parameters for a public primary zone with the default SOA and NS records.
    #[must_use]
    pub fn primary(name: impl Into<String>, project: impl Into<Option<Name>>) -> Self {
        Self {
            name: name.into(),
            project: project.into(),
            ..Self::default()
        }
    }
}

/// Parameters for turning a secondary zone into a primary zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PromoteZone {
    /// The project that will own the zone. Default: as when creating a zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// The private keys of a signed zone. Keys that the zone does not publish are ignored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub keys: Vec<ImportedKey>,
    /// Serve a signed zone unsigned from now on. Validating resolvers fail while the parent zone has a DS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsigned: bool,
    /// Options of the primary zone. Its visibility defaults to `shared`, which is how secondary zones are served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub options: Option<ZoneUpdate>,
}

#[derive(Serialize, Deserialize)]
struct ZoneDetailsList {
    zones: Vec<ZoneDetails>,
}

pub(crate) fn zone_path(zone: &str) -> String {
    format!("/v1/zones/{}", crate::zone_segment(zone))
}

impl DnsClient {
    /// Lists the zones that the caller may see, with their options.
    pub async fn list_zone_details(&self) -> Result<Vec<ZoneDetails>, RestError> {
        let list: ZoneDetailsList = self.rest.json(self.rest.list_request("/v1/zones")).await?;
        Ok(list.zones)
    }

    /// Returns the details of one zone.
    pub async fn get_zone(&self, zone: &str) -> Result<ZoneDetails, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, &zone_path(zone)))
            .await
    }

    /// Creates a primary or a secondary zone.
    pub async fn create_zone_with(&self, zone: &CreateZone) -> Result<ZoneDetails, RestError> {
        let request = self.rest.request(Method::POST, "/v1/zones");
        self.rest.json(request.json(zone)).await
    }

    /// Changes a zone's options.
    pub async fn update_zone(&self, zone: &str, update: &ZoneUpdate) -> Result<ZoneDetails, RestError> {
        let request = self.rest.request(Method::PATCH, &zone_path(zone));
        self.rest.json(request.json(update)).await
    }

    /// Turns a secondary zone into a primary zone.
    pub async fn promote_zone(&self, zone: &str, promote: &PromoteZone) -> Result<ZoneDetails, RestError> {
        let request = self
            .rest
            .request(Method::POST, &format!("{}/promote", zone_path(zone)));
        self.rest.json(request.json(promote)).await
    }
}
