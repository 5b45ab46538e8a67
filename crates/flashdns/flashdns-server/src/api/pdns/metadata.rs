//! The PowerDNS API for zone metadata. Some kinds map to a zone's options; the others are stored as they are.

use std::net::SocketAddr;

use axum::{Json, body::Body, http::StatusCode};
use flashdns_client::zones::ZoneUpdate;
use flashdns_nameserver::update_sources::{self, UPDATE_SOURCES};
use flashdns_nameserver::{model::ZoneOptions, store::key_scope::UPDATE_KEYS};
use hearth_service::error::ApiError;

use super::{
    cryptokeys,
    extract::{Call, PdnsResult, Target, json},
    wire::{PowerDnsMetadata, PowerDnsMetadataRequest, ZonePath},
};
use crate::api::{app::invalid, zones::apply_update};

/// Metadata keys that store fields of the zone object. `kind` and `account` are not valid metadata kinds, so
/// they are never listed.
pub(super) const KIND: &str = "kind";
pub(super) const ACCOUNT: &str = "account";
pub(super) const SOA_EDIT_API: &str = "SOA-EDIT-API";
pub(super) const SOA_EDIT: &str = "SOA-EDIT";
pub(super) const API_RECTIFY: &str = "API-RECTIFY";
const ALLOW_AXFR_FROM: &str = "ALLOW-AXFR-FROM";
const ALSO_NOTIFY: &str = "ALSO-NOTIFY";
const TSIG_ALLOW_AXFR: &str = "TSIG-ALLOW-AXFR";
const AXFR_MASTER_TSIG: &str = "AXFR-MASTER-TSIG";
const NSEC3PARAM: &str = "NSEC3PARAM";

const WRITABLE: &[&str] = &[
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
const READ_ONLY: &[&str] = &[
    API_RECTIFY,
    AXFR_MASTER_TSIG,
    NSEC3PARAM,
    SOA_EDIT_API,
    TSIG_ALLOW_AXFR,
    "LUA-AXFR-SCRIPT",
    "NSEC3NARROW",
    "PRESIGNED",
];

fn options(target: &Target) -> Option<&ZoneOptions> {
    Some(target.zone.as_ref()?.primary()?.options())
}

/// Returns the first metadata value stored under `key`.
pub(super) fn stored(target: &Target, key: &str) -> Option<String> {
    options(target)?.metadata.get(key)?.first().cloned()
}

pub(super) fn without_default_port(address: &str) -> String {
    let default = address
        .parse()
        .ok()
        .filter(|address: &SocketAddr| address.port() == 53);
    default.map_or_else(|| address.to_owned(), |address| address.ip().to_string())
}

fn values_in(options: &ZoneOptions, kind: &str) -> Vec<String> {
    // A single address is shown without its prefix length.
    let network = |text: String| {
        text.trim_end_matches(if text.contains(':') { "/128" } else { "/32" })
            .to_owned()
    };
    match kind {
        ALLOW_AXFR_FROM => options
            .allow_transfer
            .iter()
            .map(ToString::to_string)
            .map(network)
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

fn secondary_values(call: &Call, target: &Target, kind: &str) -> Result<Vec<String>, ApiError> {
    let name = super::names::parse(&target.details.name)?;
    Ok(call
        .app
        .copies
        .load()
        .get(&name)
        .map(|zone| values_in(&zone.onward.options, kind))
        .unwrap_or_default())
}

fn merged(present: Vec<String>, values: &[String], keep: bool) -> Vec<String> {
    let mut all = if keep { present } else { Vec::new() };
    for value in values {
        if !all.contains(value) {
            all.push(value.clone());
        }
    }
    all
}

fn entry(kind: &str, metadata: Vec<String>) -> PowerDnsMetadata {
    PowerDnsMetadata {
        object: "Metadata",
        kind: kind.to_owned(),
        metadata,
    }
}

async fn read(call: &Call, target: &Target, kind: &str) -> Result<PowerDnsMetadata, ApiError> {
    let values = match kind {
        NSEC3PARAM => Vec::from_iter(cryptokeys::nsec3param(call, target).await?),
        AXFR_MASTER_TSIG => target
            .details
            .copy
            .iter()
            .filter_map(|copy| copy.key.clone())
            .collect(),
        _ if target.zone.is_none() => secondary_values(call, target, kind)?,
        _ => options(target)
            .map(|options| values_in(options, kind))
            .unwrap_or_default(),
    };
    Ok(entry(kind, values))
}

fn is_writable(kind: &str) -> bool {
    kind.starts_with("X-") || WRITABLE.contains(&kind)
}

fn unsupported(kind: &str) -> ApiError {
    invalid(format!("Unsupported metadata kind '{kind:.80}'")).hint("your own kinds start with `X-`")
}

/// Replaces the values of `kind`, or with `keep`, adds to the existing ones.
async fn write(
    call: &Call,
    target: &Target,
    kind: &str,
    values: &[String],
    keep: bool,
) -> Result<PowerDnsMetadata, ApiError> {
    if !is_writable(kind) {
        return Err(unsupported(kind));
    }
    if kind == UPDATE_SOURCES
        && let Some(error) = values.iter().find_map(|value| update_sources::parse(value).err())
    {
        return Err(invalid(error.to_string()));
    }
    let Some(zone) = &target.zone else {
        let all = merged(secondary_values(call, target, kind)?, values, keep);
        let mut update = ZoneUpdate::default();
        match kind {
            ALLOW_AXFR_FROM => update.allow_transfer = Some(all),
            ALSO_NOTIFY => update.notify = Some(all),
            _ => {
                return Err(invalid(
                    "a secondary zone takes only ALLOW-AXFR-FROM and ALSO-NOTIFY",
                ));
            }
        }
        call.app
            .update_zone(&call.ctx, &target.details.id, update)
            .await?;
        return read(call, target, kind).await;
    };
    let edit = |options: &mut ZoneOptions| {
        let all = merged(values_in(options, kind), values, keep);
        let mut update = ZoneUpdate::default();
        match kind {
            ALLOW_AXFR_FROM => update.allow_transfer = Some(all),
            ALSO_NOTIFY => update.notify = Some(all),
            _ if all.is_empty() => drop(options.metadata.remove(kind)),
            _ => drop(options.metadata.insert(kind.to_owned(), all)),
        }
        apply_update(&update, options)
    };
    let changed = call.app.update_options(&call.ctx, zone, &edit).await?;
    let values = changed.primary().map(|zone| values_in(zone.options(), kind));
    Ok(entry(kind, values.unwrap_or_default()))
}

/// List zone metadata
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/metadata", operation_id = "powerdns_list_metadata", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsMetadata>))
)]
pub(super) async fn list(call: Call) -> PdnsResult<Json<Vec<PowerDnsMetadata>>> {
    let target = call.managed_target("dns.zone.get")?;
    let own = options(&target)
        .into_iter()
        .flat_map(|options| options.metadata.keys());
    let mut kinds = [WRITABLE, READ_ONLY].concat();
    kinds.extend(own.map(String::as_str).filter(|kind| kind.starts_with("X-")));
    kinds.sort_unstable();
    let mut entries = Vec::new();
    for kind in kinds {
        entries.push(read(&call, &target, kind).await?);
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
pub(super) async fn add(call: Call, body: Body) -> PdnsResult<(StatusCode, Json<PowerDnsMetadata>)> {
    let target = call.managed_target("dns.zone.update")?;
    let PowerDnsMetadataRequest { kind, metadata } = json(body).await?;
    let kind = kind.ok_or_else(|| invalid("metadata needs a `kind`"))?;
    Ok((
        StatusCode::CREATED,
        Json(write(&call, &target, &kind, &metadata, true).await?),
    ))
}

/// Get zone metadata
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}", operation_id = "powerdns_get_metadata",
    tag = "powerdns", params(ZonePath, ("kind" = String, Path, description = "The kind of metadata.", min_length = 1)),
    responses((status = 200, description = "Success", body = PowerDnsMetadata))
)]
pub(super) async fn get(call: Call) -> PdnsResult<Json<PowerDnsMetadata>> {
    let target = call.managed_target("dns.zone.get")?;
    let kind = call.parameter("kind");
    if !is_writable(kind) && !READ_ONLY.contains(&kind) {
        return Err(unsupported(kind).into());
    }
    Ok(Json(read(&call, &target, kind).await?))
}

/// Replace zone metadata
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}", operation_id = "powerdns_replace_metadata",
    tag = "powerdns", params(ZonePath, ("kind" = String, Path, description = "The kind of metadata.", min_length = 1)),
    request_body = PowerDnsMetadataRequest,
    responses((status = 200, description = "Success", body = PowerDnsMetadata))
)]
pub(super) async fn replace(call: Call, body: Body) -> PdnsResult<Json<PowerDnsMetadata>> {
    let target = call.managed_target("dns.zone.update")?;
    let request: PowerDnsMetadataRequest = json(body).await?;
    Ok(Json(
        write(&call, &target, call.parameter("kind"), &request.metadata, false).await?,
    ))
}

/// Delete zone metadata
#[utoipa::path(
    delete, path = "/api/v1/servers/{server}/zones/{zone}/metadata/{kind}", operation_id = "powerdns_delete_metadata",
    tag = "powerdns", params(ZonePath, ("kind" = String, Path, description = "The kind of metadata.", min_length = 1)),
    responses((status = 200, description = "Deleted"))
)]
pub(super) async fn delete(call: Call) -> PdnsResult<StatusCode> {
    let target = call.managed_target("dns.zone.update")?;
    write(&call, &target, call.parameter("kind"), &[], false).await?;
    Ok(StatusCode::OK)
}
