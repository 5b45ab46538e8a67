//! The PowerDNS API for listing, reading, creating and deleting zones, and for actions such as NOTIFY.
//!
//! The API hides most differences between three kinds of zone. *Built-in* zones exist by configuration,
//! projects create *primary* zones, and *secondary* zones are transferred from other servers. In a zone's
//! `details`, `copy` describes how this server fetches a secondary zone, whereas `primary` and `secondary`
//! have the other options of a zone of that kind.

use std::collections::BTreeMap;

use axum::{
    Json,
    body::Body,
    http::{HeaderMap, StatusCode, header::ACCEPT},
    response::{IntoResponse, Response},
};
use flashdns_client::types::NewZone;
use flashdns_core::{DnsName, RrSet, Rtype, text};
use flashdns_nameserver::{
    model::{Names, ZoneOptions},
    transfer::notify::ZoneId,
};
use hearth_service::error::{ApiError, ErrorKind};
use serde::Deserialize;
use serde_json::json;

use super::{
    SERVER, cryptokeys,
    extract::{PdnsCall, PdnsResult, TargetZone, json, unprocessable},
    metadata, names,
    patch::check_conflicts,
    rrsets::{self, RrSetParser},
    settings::{self, Kind},
    wire::{ChangeType, PowerDnsResult, PowerDnsZone, PowerDnsZoneRequest, RrSetPatch, ServerPath, ZonePath},
};
use crate::api::{
    app::invalid,
    change::{CREATE as CREATE_RECORDS_PERMISSION, LIST as LIST_RECORDS_PERMISSION, ReadConsistency},
    dname,
    zone_ref::ZoneRef,
    zones::NewPrimary,
};

/// The TTL of the NS records created from `nameservers`, as in PowerDNS.
const DEFAULT_TTL_S: u32 = 3600;

/// Returns the name that PowerDNS uses for the zone's kind.
fn kind_name(target: &TargetZone) -> String {
    let details = &target.details;
    if let Some(primary) = &details.primary
        && primary.producer.is_some()
    {
        return "Producer".to_owned();
    }
    if let Some(secondary) = &details.secondary {
        let kind = if secondary.catalog { "Consumer" } else { "Slave" };
        return kind.to_owned();
    }
    // Native and Master behave alike, so report the kind that a client has stored.
    metadata::first_value(target, metadata::KIND).unwrap_or_else(|| "Native".to_owned())
}

/// Returns a zone with only the fields that appear in list responses.
fn summary(target: &TargetZone) -> PowerDnsZone {
    let details = &target.details;
    let id = names::to_id(&details.id);
    let inbound_transfer = details.copy.as_ref();
    let primaries = inbound_transfer.iter().flat_map(|transfer| &transfer.primaries);
    PowerDnsZone {
        url: format!("{SERVER}/zones/{id}"),
        id,
        name: names::unescape_slashes(&details.name),
        object: "Zone",
        kind: kind_name(target),
        catalog: details
            .primary
            .as_ref()
            .and_then(|primary| primary.member_of.clone())
            .unwrap_or_default(),
        serial: details.serial,
        edited_serial: details.serial,
        notified_serial: details.serial,
        dnssec: details.signed,
        masters: primaries
            .map(|address| metadata::without_default_port(address))
            .collect(),
        account: metadata::first_value(target, metadata::ACCOUNT).unwrap_or_default(),
        last_check: inbound_transfer
            .and_then(|transfer| transfer.refreshed_s)
            .unwrap_or(0),
        ..PowerDnsZone::default()
    }
}

/// Returns the data of all names in a zone, or only of the name `name_filter`.
pub(super) async fn read_zone_data(
    call: &PdnsCall,
    target: &TargetZone,
    name_filter: Option<DnsName>,
) -> Result<Names, ApiError> {
    let app = &call.app;
    let apex = names::parse(&target.details.name)?;
    if name_filter.as_ref().is_some_and(|name| !name.is_within(&apex)) {
        return Ok(Names::new());
    }
    let Some(zone) = &target.local else {
        let secondary = app.secondaries.load().get(&apex).cloned();
        let secondary = secondary.ok_or(iam_client::Denied::Invisible)?;
        return app.secondary_names(secondary, name_filter).await;
    };
    // A primary zone can look up a single name, without reading the others.
    if let Some(primary) = zone.primary()
        && let Some(name) = &name_filter
    {
        return Ok(Names::from([(name.clone(), primary.get(name))]));
    }

    let mut zone_data = app.read_zone(zone, ReadConsistency::Local).await?;
    if let Some(wanted) = &name_filter {
        zone_data.retain(|name, _| name == wanted);
    }
    // Hide the name server's default addresses. They cannot be deleted, so a tool that saw them would try to
    // delete them in every run.
    if matches!(zone, ZoneRef::Cluster(_))
        && let Ok(server) = app.zones.nameserver()
        && let Ok(defaults) = app.zones.server_addresses()
        && let Some(data) = zone_data.get_mut(&server)
        && defaults.iter().all(|set| data.sets.contains(set))
    {
        data.sets.retain(|set| !defaults.contains(set));
    }
    Ok(zone_data)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ZoneQuery {
    /// Whether to include the RRsets. Default: true.
    rrsets: Option<bool>,
    /// Include only the RRsets with this name.
    rrset_name: Option<String>,
    /// With `rrset_name`, include only the RRset of this type.
    rrset_type: Option<String>,
}

/// Returns a zone with all its settings, and with the RRsets that the query and the key's limits select.
async fn describe(call: &PdnsCall, target: &TargetZone, query: ZoneQuery) -> Result<PowerDnsZone, ApiError> {
    let details = &target.details;
    let stored = |key| metadata::first_value(target, key);

    // The keys with which other servers may transfer the zone from this server.
    let mut outbound_key_ids = Vec::new();
    if let Some(primary) = &details.primary {
        outbound_key_ids.extend(primary.transfer_keys.iter().map(|key| names::to_id(key)));
    }
    if let Some(secondary) = &details.secondary {
        outbound_key_ids.extend(secondary.transfer_keys.iter().map(|key| names::to_id(key)));
    }
    // The key with which this server fetches a secondary zone.
    let inbound_key = details.copy.as_ref().and_then(|copy| copy.key.as_deref());

    let mut zone = PowerDnsZone {
        soa_edit_api: stored(metadata::SOA_EDIT_API).or_else(|| Some("DEFAULT".to_owned())),
        soa_edit: Some(stored(metadata::SOA_EDIT).unwrap_or_default()),
        api_rectify: Some(stored(metadata::API_RECTIFY).is_some_and(|value| value == "1")),
        nsec3param: Some(cryptokeys::nsec3param(call, target).await?.unwrap_or_default()),
        nsec3narrow: Some(false),
        master_tsig_key_ids: Some(outbound_key_ids),
        slave_tsig_key_ids: Some(Vec::from_iter(inbound_key.map(names::to_id))),
        ..summary(target)
    };

    if query.rrsets != Some(false) {
        let name_filter = query.rrset_name.as_deref().map(names::parse).transpose()?;
        let type_filter = match &query.rrset_type {
            Some(rtype) if name_filter.is_some() => {
                text::parse_type(rtype).map_err(|error| invalid(error.to_string()))?
            }
            _ => Rtype::ANY,
        };
        let zone_data = read_zone_data(call, target, name_filter).await?;
        let scope = call.key.scope.clone();
        let collect_rrsets = move || {
            let include_type =
                |rtype| scope.allows_type(rtype) && (type_filter == Rtype::ANY || type_filter == rtype);
            let visible = zone_data.iter().filter(|(name, _)| scope.allows_name(name));
            visible
                .flat_map(|(name, data)| rrsets::to_rrsets(name, data, &include_type))
                .collect()
        };
        zone.rrsets = Some(call.app.run_blocking(collect_rrsets).await?);
    }
    Ok(zone)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ListQuery {
    /// Return only the zone with this name, which ends in a dot.
    zone: Option<String>,
}

/// List zones
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones", operation_id = "powerdns_list_zones", tag = "powerdns",
    params(ServerPath, ListQuery),
    responses((status = 200, description = "Success", body = Vec<PowerDnsZone>))
)]
pub(super) async fn list(call: PdnsCall) -> PdnsResult<Json<Vec<PowerDnsZone>>> {
    let query: ListQuery = call.query()?;
    let name_filter = match &query.zone {
        Some(name) => Some(names::parse_canonical(name)?.to_string()),
        None => None,
    };
    let mut targets = call.permitted_zones("dns.zone.list")?;
    targets.retain(|target| {
        name_filter
            .as_ref()
            .is_none_or(|name| *name == target.details.name)
    });
    Ok(Json(targets.iter().map(summary).collect()))
}

/// Get zone with RRsets
///
/// Records of running VMs, and records outside the key's limits, are not included.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}", operation_id = "powerdns_get_zone", tag = "powerdns",
    params(ZonePath, ZoneQuery),
    responses((status = 200, description = "Success", body = PowerDnsZone))
)]
pub(super) async fn get(call: PdnsCall) -> PdnsResult<Json<PowerDnsZone>> {
    Ok(Json(
        describe(&call, &call.zone_in_path(LIST_RECORDS_PERMISSION)?, call.query()?).await?,
    ))
}

/// Create zone
///
/// A primary zone belongs to the key's project; without one, to its owner's only project or to `default`.
#[utoipa::path(
    post, path = "/api/v1/servers/{server}/zones", operation_id = "powerdns_create_zone", tag = "powerdns",
    params(ServerPath, ZoneQuery), request_body = PowerDnsZoneRequest,
    responses((status = 201, description = "Created", body = PowerDnsZone))
)]
pub(super) async fn create(call: PdnsCall, body: Body) -> PdnsResult<(StatusCode, Json<PowerDnsZone>)> {
    // The zone's project is the one that the key is limited to. For a key without a project, it is the only
    // project in which the key's owner may create zones or, if there are several, the project `default`.
    call.require_zone_management()?;
    let query = call.query()?;
    let request: PowerDnsZoneRequest = json(body).await?;
    let name = request
        .name
        .as_deref()
        .ok_or_else(|| invalid("a zone needs a `name`"))?;
    let name = names::parse_canonical(name)?;
    // The name must not select any zone yet, not even a private one. A plain name selects a private zone only
    // while no public zone has that name, so the new zone would take over the requests that use the name.
    if call.open_zone("dns.zone.get", &name.to_string()).is_ok() {
        return Err(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("the zone `{name}` already exists"),
        )
        .into());
    }
    let kind =
        settings::parse_kind(&request)?.ok_or_else(|| invalid("a zone needs a `kind`, such as `Native`"))?;
    let target = match kind {
        Kind::Secondary { is_catalog } => create_secondary(&call, name, request, is_catalog).await?,
        _ => create_primary(&call, name, request).await?,
    };
    Ok((StatusCode::CREATED, Json(describe(&call, &target, query).await?)))
}

async fn create_secondary(
    call: &PdnsCall,
    name: DnsName,
    request: PowerDnsZoneRequest,
    is_catalog: bool,
) -> PdnsResult<TargetZone> {
    call.require_unlimited_key()?;
    let options = settings::secondary_options(&request)?;
    // An empty key name means that the zone is fetched without a key.
    let key = settings::secondary_key(&request)?.filter(|key| !key.is_empty());
    let has_rrsets = request.rrsets.is_some_and(|rrsets| !rrsets.is_empty());
    let has_zone_file = request.zone.is_some_and(|text| !text.is_empty());
    if has_rrsets || has_zone_file || request.dnssec == Some(true) {
        return unprocessable("a secondary zone gets its records and signatures from its primary");
    }
    let new_zone = NewZone {
        name: name.to_string(),
        key,
        primaries: request.masters.unwrap_or_default(),
        catalog: is_catalog,
    };
    let details = call.app.create_secondary(&call.ctx, new_zone, &options).await?;
    Ok(TargetZone { details, local: None })
}

/// Creates a primary zone and applies its DNSSEC settings. If those fail, the zone is deleted again.
async fn create_primary(
    call: &PdnsCall,
    name: DnsName,
    mut request: PowerDnsZoneRequest,
) -> PdnsResult<TargetZone> {
    let app = &call.app;
    let mut options = ZoneOptions::default();
    request.soa_edit_api.get_or_insert_with(|| "DEFAULT".to_owned());
    settings::apply(&request, &mut options)?;
    // Refuse an invalid `nsec3param` before the zone exists. `cryptokeys::apply` applies it below.
    let was_signed_before = false;
    cryptokeys::parse_nsec3param(&request, was_signed_before)?;

    let records = initial_records(call, &name, &mut request).await?;
    let project = call.key.scope.project.map(|id| {
        // Only the name is needed, because `App::create_primary` looks the project up again.
        let (name, _txn_conditions) = iam_client::projects::service::current_name(&app.authorizer, id);
        name
    });
    let new_zone = NewPrimary {
        names: records,
        project,
        name,
        options,
    };
    let id = app.create_primary(&call.ctx, new_zone).await?.id();
    if let Err(error) = cryptokeys::apply(call, &id, &request).await {
        app.delete_zone(&call.ctx, &id).await?;
        return Err(error.into());
    }
    Ok(call.open_zone(LIST_RECORDS_PERMISSION, &id)?)
}

/// Builds a new zone's records from the request's zone file or RRsets and its `nameservers`, and adds a
/// default SOA if there is none.
async fn initial_records(
    call: &PdnsCall,
    apex: &DnsName,
    request: &mut PowerDnsZoneRequest,
) -> Result<Names, ApiError> {
    let zone_file = request.zone.take().filter(|text| !text.is_empty());
    let mut zone_data = Names::new();
    if let Some(text) = zone_file {
        if request.rrsets.is_some() {
            return Err(invalid("give either `rrsets` or `zone`, not both"));
        }
        let _permit = call.app.acquire_zone_file_permit().await?;
        let existing_zone = None;
        let includes = BTreeMap::new();
        let parsed = call
            .app
            .read_zone_file(existing_zone, apex, text, includes)
            .await?;
        zone_data = parsed.names;
    }

    add_rrsets(call, request, &mut zone_data)?;
    complete_apex(call, apex, request, &mut zone_data)?;
    for (name, data) in &zone_data {
        check_conflicts(name, data)?;
    }
    dname::check_new_zone(apex, &zone_data)?;
    Ok(zone_data)
}

/// Adds the request's RRsets to a new zone. Entries with the same name and type are merged, because clients
/// that convert a zone file send one entry per record.
fn add_rrsets(call: &PdnsCall, request: &PowerDnsZoneRequest, zone_data: &mut Names) -> Result<(), ApiError> {
    let mut parser = RrSetParser {
        is_strict: true,
        now_s: call.app.clock.now_s(),
    };
    let mut merged: BTreeMap<(DnsName, Rtype), RrSetPatch> = BTreeMap::new();
    for rrset in request.rrsets.iter().flatten() {
        let change = parser.parse(rrset, ChangeType::Replace)?;
        merged
            .entry((change.name, change.rtype))
            .and_modify(|earlier| earlier.append(rrset))
            .or_insert_with(|| rrset.clone());
    }

    // Each entry has been checked, and two entries may have the same record.
    parser.is_strict = false;
    for rrset in merged.values() {
        let change = parser.parse(rrset, ChangeType::Replace)?;
        change.apply(zone_data.entry(change.name.clone()).or_default());
    }
    Ok(())
}

/// Adds the NS records from the request's `nameservers`, and a default SOA if there is none.
fn complete_apex(
    call: &PdnsCall,
    apex: &DnsName,
    request: &PowerDnsZoneRequest,
    zone_data: &mut Names,
) -> Result<(), ApiError> {
    let mut ns_rdatas: Vec<Box<[u8]>> = Vec::new();
    for server in request.nameservers.iter().flatten() {
        ns_rdatas.push(names::parse_canonical(server)?.wire().into());
    }
    let data = zone_data.entry(apex.clone()).or_default();
    if !ns_rdatas.is_empty() {
        if data.set(Rtype::NS).is_some() {
            return Err(invalid(
                "give either `nameservers` or NS records at the apex, not both",
            ));
        }
        let ns =
            RrSet::new(Rtype::NS, DEFAULT_TTL_S, ns_rdatas).map_err(|error| invalid(error.to_string()))?;
        data.put(ns);
    }

    // The default SOA names the first name server as the zone's primary.
    if data.set(Rtype::SOA).is_none() {
        let servers = data
            .set(Rtype::NS)
            .map_or(&[][..], RrSet::rdatas)
            .iter()
            .filter_map(|wire| DnsName::from_wire(wire).ok());
        let serial = match request.serial {
            None | Some(0) => 1,
            Some(serial) => serial,
        };
        let defaults = call.app.default_apex(apex, servers.collect(), serial)?;
        data.sets
            .extend(defaults.into_iter().filter(|set| set.rtype() == Rtype::SOA));
    }
    Ok(())
}

/// Delete zone
#[utoipa::path(
    delete, path = "/api/v1/servers/{server}/zones/{zone}", operation_id = "powerdns_delete_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(call: PdnsCall) -> PdnsResult<StatusCode> {
    // `delete_zone` checks the permission to delete.
    let target = call.zone_to_manage("dns.zone.get")?;
    if target.is_builtin() {
        return unprocessable(
            "built-in zones cannot be deleted; they are defined by projects and by the server's configuration",
        );
    }
    call.app.delete_zone(&call.ctx, &target.details.id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Export zone as text
///
/// With `Accept: application/json`, the text is the field `zone` of an object.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/export", operation_id = "powerdns_export_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = String))
)]
pub(super) async fn export(call: PdnsCall, headers: HeaderMap) -> PdnsResult<Response> {
    let target = call.zone_to_manage(LIST_RECORDS_PERMISSION)?;
    let (text, _etag) = call
        .app
        .export_zone(&call.ctx, &target.details.id, ReadConsistency::Local)
        .await?;
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    if accept.is_some_and(|accept| accept.contains("application/json")) {
        return Ok(Json(json!({"zone": text})).into_response());
    }
    Ok(text.into_response())
}

/// Send NOTIFY to secondaries
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/notify", operation_id = "powerdns_notify_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = PowerDnsResult))
)]
pub(super) async fn notify(call: PdnsCall) -> PdnsResult<Json<PowerDnsResult>> {
    let target = call.zone_in_path(CREATE_RECORDS_PERMISSION)?;
    if let Some(zone) = &target.local {
        call.app.notify_zone(zone).await;
    } else {
        let secondary = ZoneId::Secondary(names::parse(&target.details.name)?);
        call.app.notify_again(secondary).await;
    }
    Ok(Json(PowerDnsResult {
        result: "Notification queued",
    }))
}

/// Rectify zone
///
/// FlashDNS derives its DNSSEC data with every change, so a zone is always rectified.
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/rectify", operation_id = "powerdns_rectify_zone", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = PowerDnsResult))
)]
pub(super) async fn rectify(call: PdnsCall) -> PdnsResult<Json<PowerDnsResult>> {
    // There is nothing to do but to check that the zone exists and that the caller may change it.
    call.zone_in_path(CREATE_RECORDS_PERMISSION)?;
    Ok(Json(PowerDnsResult { result: "Rectified" }))
}

/// Refresh secondary zone
///
/// This server checks the zone's primaries now.
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/axfr-retrieve", operation_id = "powerdns_retrieve_zone",
    tag = "powerdns", params(ZonePath),
    responses((status = 200, description = "Success", body = PowerDnsResult))
)]
pub(super) async fn retrieve(call: PdnsCall) -> PdnsResult<Json<PowerDnsResult>> {
    let target = call.zone_to_manage(CREATE_RECORDS_PERMISSION)?;
    if !target.is_secondary() {
        return unprocessable(format!("`{}` is not a secondary zone", target.details.name));
    }
    let name = names::parse(&target.details.name)?;
    if let Some(secondary) = call.app.secondaries.load().get(&name) {
        secondary.refresh.wake.notify_one();
    }
    Ok(Json(PowerDnsResult {
        result: "Added retrieval request",
    }))
}
