//! The PowerDNS API for zone metadata: lists of strings, each under a name that PowerDNS calls its *kind*.
//!
//! Some kinds, such as `ALSO-NOTIFY`, map to fields of a zone's options. The others are stored as they are,
//! in `ZoneOptions::metadata`.

use std::net::SocketAddr;

use axum::{Json, body::Body, http::StatusCode};
use flashdns_client::zones::ZoneUpdate;
use flashdns_nameserver::update_sources::{self, UPDATE_SOURCES};
use flashdns_nameserver::{model::ZoneOptions, store::key_scope::UPDATE_KEYS};
use hearth_service::error::ApiError;

use super::{
    cryptokeys,
    extract::{PdnsCall, PdnsResult, TargetZone, json},
    wire::{PowerDnsMetadata, PowerDnsMetadataRequest, ZonePath},
};
use crate::api::{app::invalid, zones::apply_update};

// These two entries store the zone object's fields of the same name. They are not metadata kinds in PowerDNS,
// so this API never lists them.
pub(super) const KIND: &str = "kind";
pub(super) const ACCOUNT: &str = "account";

// Metadata kinds of PowerDNS.
pub(super) const SOA_EDIT_API: &str = "SOA-EDIT-API";
pub(super) const SOA_EDIT: &str = "SOA-EDIT";
pub(super) const API_RECTIFY: &str = "API-RECTIFY";
const ALLOW_AXFR_FROM: &str = "ALLOW-AXFR-FROM";
const ALSO_NOTIFY: &str = "ALSO-NOTIFY";
const TSIG_ALLOW_AXFR: &str = "TSIG-ALLOW-AXFR";
const AXFR_MASTER_TSIG: &str = "AXFR-MASTER-TSIG";
const NSEC3PARAM: &str = "NSEC3PARAM";

const WRITABLE_KINDS: &[&str] = &[
    ALLOW_AXFR_FROM,
    ALSO_NOTIFY,
    SOA_EDIT,
    UPDATE_SOURCES,
    "AXFR-SOURCE",
    "FORWARD-DNSUPDATE",
    "GSS-ACCEPTOR-PRINCIPAL",
    "GSS-ALLOW-AXFR-PRINCIPAL",
    "IXFR",
    "NOTIFY-DNSUPDATE",
    "PUBLISH-CDNSKEY",
    "PUBLISH-CDS",
    "SLAVE-RENOTIFY",
    "SOA-EDIT-DNSUPDATE",
    UPDATE_KEYS,
];
/// Kinds that can be changed only through the zone object, or not at all.
const READ_ONLY_KINDS: &[&str] = &[
    API_RECTIFY,
    AXFR_MASTER_TSIG,
    NSEC3PARAM,
    SOA_EDIT_API,
    TSIG_ALLOW_AXFR,
    "LUA-AXFR-SCRIPT",
    "NSEC3NARROW",
    "PRESIGNED",
];

/// Returns the options of a project's primary zone, or `None` for a built-in or secondary zone.
fn primary_options(target: &TargetZone) -> Option<&ZoneOptions> {
    Some(target.local.as_ref()?.primary()?.options())
}

/// Returns the first metadata value stored under `key`.
pub(super) fn first_value(target: &TargetZone, key: &str) -> Option<String> {
    primary_options(target)?.metadata.get(key)?.first().cloned()
}

pub(super) fn without_default_port(address: &str) -> String {
    const DNS_PORT: u16 = 53;
    match address.parse::<SocketAddr>() {
        Ok(parsed) if parsed.port() == DNS_PORT => parsed.ip().to_string(),
        _ => address.to_owned(),
    }
}

/// Removes the prefix length from a network that is a single address.
fn without_host_prefix(network: &str) -> String {
    let is_ipv6 = network.contains(':');
    let host_prefix = if is_ipv6 { "/128" } else { "/32" };
    network.trim_end_matches(host_prefix).to_owned()
}

fn values_of_kind(options: &ZoneOptions, kind: &str) -> Vec<String> {
    match kind {
        ALLOW_AXFR_FROM => options
            .allow_transfer
            .iter()
            .map(|network| without_host_prefix(&network.to_string()))
            .collect(),
        ALSO_NOTIFY => options
            .notify
            .iter()
            .map(|address| without_default_port(&address.to_string()))
            .collect(),
        TSIG_ALLOW_AXFR => options.transfer_keys.iter().map(ToString::to_string).collect(),
        _ => options.metadata.get(kind).cloned().unwrap_or_default(),
    }
}

/// Reads a kind from a secondary zone's `onward` options, which govern the transfers that this server sends.
fn secondary_values(call: &PdnsCall, target: &TargetZone, kind: &str) -> Result<Vec<String>, ApiError> {
    let name = super::names::parse(&target.details.name)?;
    Ok(call
        .app
        .secondaries
        .load()
        .get(&name)
        .map(|zone| values_of_kind(&zone.onward.options, kind))
        .unwrap_or_default())
}

#[derive(Clone, Copy)]
enum WriteMode {
    Append,
    Replace,
}

fn merge_values(existing: Vec<String>, values: &[String], mode: WriteMode) -> Vec<String> {
    let mut new_values = match mode {
        WriteMode::Append => existing,
        WriteMode::Replace => Vec::new(),
    };
    for value in values {
        if !new_values.contains(value) {
            new_values.push(value.clone());
        }
    }
    new_values
}

fn entry(kind: &str, metadata: Vec<String>) -> PowerDnsMetadata {
    PowerDnsMetadata {
        object: "Metadata",
        kind: kind.to_owned(),
        metadata,
    }
}

async fn read_kind(call: &PdnsCall, target: &TargetZone, kind: &str) -> Result<PowerDnsMetadata, ApiError> {
    let values = match kind {
        NSEC3PARAM => Vec::from_iter(cryptokeys::nsec3param(call, target).await?),
        // The key with which a secondary zone is fetched. Only a secondary zone has `details.copy`.
        AXFR_MASTER_TSIG => {
            let inbound_transfer = target.details.copy.as_ref();
            Vec::from_iter(inbound_transfer.and_then(|transfer| transfer.key.clone()))
        }
        _ if target.is_secondary() => secondary_values(call, target, kind)?,
        _ => primary_options(target)
            .map(|options| values_of_kind(options, kind))
            .unwrap_or_default(),
    };
    Ok(entry(kind, values))
}

fn is_writable(kind: &str) -> bool {
    kind.starts_with("X-") || WRITABLE_KINDS.contains(&kind)
}

fn unsupported(kind: &str) -> ApiError {
    invalid(format!("Unsupported metadata kind '{kind:.80}'")).hint("your own kinds start with `X-`")
}

/// Writes metadata of a secondary zone, which stores only its transfer options.
async fn write_secondary(
    call: &PdnsCall,
    target: &TargetZone,
    kind: &str,
    values: &[String],
    mode: WriteMode,
) -> Result<(), ApiError> {
    let new_values = merge_values(secondary_values(call, target, kind)?, values, mode);
    let mut update = ZoneUpdate::default();
    match kind {
        ALLOW_AXFR_FROM => update.allow_transfer = Some(new_values),
        ALSO_NOTIFY => update.notify = Some(new_values),
        _ => {
            return Err(invalid(
                "a secondary zone takes only ALLOW-AXFR-FROM and ALSO-NOTIFY",
            ));
        }
    }
    call.app
        .update_zone(&call.ctx, &target.details.id, update)
        .await?;
    Ok(())
}

/// Replaces the values of `kind`, or adds to the existing ones.
async fn write_kind(
    call: &PdnsCall,
    target: &TargetZone,
    kind: &str,
    values: &[String],
    mode: WriteMode,
) -> Result<PowerDnsMetadata, ApiError> {
    if !is_writable(kind) {
        return Err(unsupported(kind));
    }
    if kind == UPDATE_SOURCES
        && let Some(error) = values.iter().find_map(|value| update_sources::parse(value).err())
    {
        return Err(invalid(error.to_string()));
    }
    let Some(zone) = &target.local else {
        write_secondary(call, target, kind, values, mode).await?;
        return read_kind(call, target, kind).await;
    };

    let edit = |options: &mut ZoneOptions| {
        let new_values = merge_values(values_of_kind(options, kind), values, mode);
        // Two kinds are fields of the options, which `apply_update` parses. The others are stored as text.
        let mut update = ZoneUpdate::default();
        match kind {
            ALLOW_AXFR_FROM => update.allow_transfer = Some(new_values),
            ALSO_NOTIFY => update.notify = Some(new_values),
            _ if new_values.is_empty() => {
                options.metadata.remove(kind);
            }
            _ => {
                options.metadata.insert(kind.to_owned(), new_values);
            }
        }
        apply_update(&update, options)
    };
    let changed = call.app.update_options(&call.ctx, zone, &edit).await?;
    let values = changed.primary().map(|zone| values_of_kind(zone.options(), kind));
    Ok(entry(kind, values.unwrap_or_default()))
}

/// List zone metadata
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/metadata", operation_id = "powerdns_list_metadata", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsMetadata>))
)]
pub(super) async fn list(call: PdnsCall) -> PdnsResult<Json<Vec<PowerDnsMetadata>>> {
    let target = call.zone_to_manage("dns.zone.get")?;
    // The candidates are all standard kinds, and the custom (`X-`) kinds that the zone has.
    let mut kinds = [WRITABLE_KINDS, READ_ONLY_KINDS].concat();
    if let Some(options) = primary_options(&target) {
        let stored_kinds = options.metadata.keys().map(String::as_str);
        kinds.extend(stored_kinds.filter(|kind| kind.starts_with("X-")));
    }
    kinds.sort_unstable();
    let mut entries = Vec::new();
    for kind in kinds {
        entries.push(read_kind(&call, &target, kind).await?);
    }
    entries.retain(|entry| !entry.metadata.is_empty());
    Ok(Json(entries))
}

/// Add zone metadata
#[utoipa::path(
    post, path = "/api/v1/servers/{server}/zones/{zone}/metadata", operation_id = "powerdns_add_metadata", tag = "powerdns",
    params(ZonePath), request_body = PowerDnsMetadataRequest,
    responses((status = 201, description = "All values of the kind", body = PowerDnsMetadata))
)]
pub(super) async fn add(call: PdnsCall, body: Body) -> PdnsResult<(StatusCode, Json<PowerDnsMetadata>)> {
    let target = call.zone_to_manage("dns.zone.update")?;
    let PowerDnsMetadataRequest { kind, metadata } = json(body).await?;
    let kind = kind.ok_or_else(|| invalid("metadata needs a `kind`"))?;
    let written = write_kind(&call, &target, &kind, &metadata, WriteMode::Append).await?;
    Ok((StatusCode::CREATED, Json(written)))
}

/// Get zone metadata
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}", operation_id = "powerdns_get_metadata",
    tag = "powerdns", params(ZonePath, ("kind" = String, Path, description = "The kind of metadata.", min_length = 1)),
    responses((status = 200, description = "Success", body = PowerDnsMetadata))
)]
pub(super) async fn get(call: PdnsCall) -> PdnsResult<Json<PowerDnsMetadata>> {
    let target = call.zone_to_manage("dns.zone.get")?;
    let kind = call.parameter("kind");
    if !is_writable(kind) && !READ_ONLY_KINDS.contains(&kind) {
        return Err(unsupported(kind).into());
    }
    Ok(Json(read_kind(&call, &target, kind).await?))
}

/// Replace zone metadata
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}", operation_id = "powerdns_replace_metadata",
    tag = "powerdns", params(ZonePath, ("kind" = String, Path, description = "The kind of metadata.", min_length = 1)),
    request_body = PowerDnsMetadataRequest,
    responses((status = 200, description = "Success", body = PowerDnsMetadata))
)]
pub(super) async fn replace(call: PdnsCall, body: Body) -> PdnsResult<Json<PowerDnsMetadata>> {
    let target = call.zone_to_manage("dns.zone.update")?;
    let request: PowerDnsMetadataRequest = json(body).await?;
    let kind = call.parameter("kind");
    let written = write_kind(&call, &target, kind, &request.metadata, WriteMode::Replace).await?;
    Ok(Json(written))
}

/// Delete zone metadata
#[utoipa::path(
    delete, path = "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}", operation_id = "powerdns_delete_metadata",
    tag = "powerdns", params(ZonePath, ("kind" = String, Path, description = "The kind of metadata.", min_length = 1)),
    responses((status = 200, description = "Deleted"))
)]
pub(super) async fn delete(call: PdnsCall) -> PdnsResult<StatusCode> {
    let target = call.zone_to_manage("dns.zone.update")?;
    write_kind(&call, &target, call.parameter("kind"), &[], WriteMode::Replace).await?;
    Ok(StatusCode::OK)
}
