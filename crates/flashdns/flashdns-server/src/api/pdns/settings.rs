//! The settings in a PowerDNS zone object: its kind, primaries, keys and DNSSEC.
//!
//! `master_tsig_key_ids` are the keys with which other servers may transfer the zone from this server.
//! `slave_tsig_key_ids` is the key with which this server fetches a secondary zone.

use axum::{body::Body, http::StatusCode};
use flashdns_client::zones::{CatalogScope, PromoteZone, ZoneUpdate};
use flashdns_nameserver::model::ZoneOptions;
use hearth_service::error::ApiError;

use super::{
    cryptokeys,
    extract::{PdnsCall, PdnsResult, json, unprocessable},
    metadata, names,
    wire::{PowerDnsZoneRequest, ZonePath},
};
use crate::api::app::invalid;

/// The kind of a zone. FlashDNS treats Native and Master alike.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Native,
    Master,
    /// A primary zone that is a catalog (RFC 9432).
    Producer,
    /// PowerDNS calls a secondary zone Consumer if it is a catalog, and Slave otherwise.
    Secondary {
        is_catalog: bool,
    },
}

/// Rejects settings that FlashDNS does not support, and returns the requested kind, if the request has one.
pub(super) fn parse_kind(request: &PowerDnsZoneRequest) -> Result<Option<Kind>, ApiError> {
    if request.nsec3narrow == Some(true) {
        return Err(invalid("`nsec3narrow` is not supported"));
    }
    let parse = |kind: &String| match kind.to_ascii_lowercase().as_str() {
        "native" => Ok(Kind::Native),
        "master" | "primary" => Ok(Kind::Master),
        "slave" | "secondary" => Ok(Kind::Secondary { is_catalog: false }),
        "producer" => Ok(Kind::Producer),
        "consumer" => Ok(Kind::Secondary { is_catalog: true }),
        _ => Err(invalid(format!(
            "unsupported kind `{kind:.40}`; use Native, Master, Slave, Producer or Consumer"
        ))),
    };
    request.kind.as_ref().map(parse).transpose()
}

/// Returns whether a string or list is present and not empty.
fn is_non_empty<T: Default + PartialEq>(value: Option<&T>) -> bool {
    value.is_some_and(|value| *value != T::default())
}

/// Converts the request into the options of a secondary zone.
pub(super) fn secondary_options(request: &PowerDnsZoneRequest) -> Result<ZoneUpdate, ApiError> {
    if is_non_empty(request.account.as_ref())
        || is_non_empty(request.catalog.as_ref())
        || parse_kind(request)? == Some(Kind::Producer)
    {
        return Err(invalid(
            "`account`, `catalog` and the kind Producer apply only to primary zones",
        ));
    }
    let mut update = ZoneUpdate::default();
    update.transfer_keys = request
        .master_tsig_key_ids
        .as_ref()
        .map(|ids| ids.iter().map(|id| names::from_id(id)).collect());
    Ok(update)
}

/// Returns the requested TSIG key for a secondary zone's transfers. An empty name removes the key, and `None`
/// leaves it unchanged.
pub(super) fn secondary_key(request: &PowerDnsZoneRequest) -> Result<Option<String>, ApiError> {
    match request.slave_tsig_key_ids.as_deref() {
        None => Ok(None),
        Some([]) => Ok(Some(String::new())),
        Some([id]) => Ok(Some(names::from_id(id))),
        Some(_) => Err(invalid("`slave_tsig_key_ids` takes one key")),
    }
}

/// Applies the settings of a primary zone.
pub(super) fn apply(request: &PowerDnsZoneRequest, options: &mut ZoneOptions) -> Result<(), ApiError> {
    let kind = parse_kind(request)?;
    let is_producer = options.producer().is_some();
    if is_producer && matches!(kind, Some(Kind::Native | Kind::Master)) {
        return Err(invalid("a Producer zone cannot change its kind"));
    }
    if !is_producer && kind == Some(Kind::Producer) {
        options.set_producer(CatalogScope::Assigned);
    }
    if let Some(catalog) = request.catalog.as_deref() {
        if catalog.is_empty() {
            options.set_member_of(None);
        } else {
            options.set_member_of(Some(&names::parse(catalog)?));
        }
    }

    // These settings are stored as metadata, so that tools read back what they sent. A Producer is stored as
    // Native, because the catalog option above already identifies it.
    let kind_name = kind.map(|kind| if kind == Kind::Master { "Master" } else { "Native" });
    let api_rectify = request.api_rectify.map(|enabled| if enabled { "1" } else { "0" });
    for (key, value) in [
        (metadata::KIND, kind_name),
        (metadata::ACCOUNT, request.account.as_deref()),
        (metadata::SOA_EDIT_API, request.soa_edit_api.as_deref()),
        (metadata::SOA_EDIT, request.soa_edit.as_deref()),
        (metadata::API_RECTIFY, api_rectify),
    ] {
        if let Some(value) = value {
            options.metadata.insert(key.to_owned(), vec![value.to_owned()]);
        }
    }
    if let Some(ids) = &request.master_tsig_key_ids {
        options.transfer_keys = ids
            .iter()
            .map(|id| names::parse(&names::from_id(id)))
            .collect::<Result<_, _>>()?;
    }
    Ok(())
}

/// Change zone settings
///
/// Changing the kind of a secondary zone to `Master` or `Native` promotes it. `rrsets` is ignored.
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}", operation_id = "powerdns_update_zone", tag = "powerdns",
    params(ZonePath), request_body = PowerDnsZoneRequest,
    responses((status = 204, description = "The settings were changed"))
)]
pub(super) async fn update(call: PdnsCall, body: Body) -> PdnsResult<StatusCode> {
    let app = &call.app;
    let ctx = &call.ctx;
    let mut target = call.zone_to_manage("dns.zone.update")?;
    let request: PowerDnsZoneRequest = json(body).await?;
    let id = target.details.id.clone();
    let kind = parse_kind(&request)?;

    // Promote a secondary zone to a primary zone, and open it again as such.
    if target.is_secondary() && matches!(kind, Some(Kind::Native | Kind::Master)) {
        app.promote_zone(ctx, &id, PromoteZone::default()).await?;
        target = call.zone_in_path("dns.zone.update")?;
    }

    let Some(zone) = &target.local else {
        // The zone is a secondary zone, and stays one.
        let changes_signing = request
            .dnssec
            .is_some_and(|dnssec| dnssec != target.details.signed);
        if changes_signing {
            return unprocessable("a secondary zone is signed by its primary");
        }
        let mut update = secondary_options(&request)?;
        update.key = secondary_key(&request)?;
        update.primaries = request.masters;
        app.update_zone(ctx, &id, update).await?;
        return Ok(StatusCode::NO_CONTENT);
    };

    if matches!(kind, Some(Kind::Secondary { .. })) {
        return unprocessable("a primary zone cannot become a secondary zone; delete it and create it again");
    }

    // Reject an invalid `nsec3param` before the options are changed.
    cryptokeys::parse_nsec3param(&request, target.details.signed)?;
    // A built-in zone has no options, so `update_options` refuses it. Tools send back the defaults that they
    // have read, however, so make the call for a built-in zone only if the request has other values.
    let has_non_default_options = matches!(kind, Some(Kind::Master | Kind::Producer))
        || is_non_empty(request.catalog.as_ref())
        || is_non_empty(request.account.as_ref())
        || is_non_empty(request.master_tsig_key_ids.as_ref());
    if !target.is_builtin() || has_non_default_options {
        app.update_options(ctx, zone, &|options| apply(&request, options))
            .await?;
    }
    cryptokeys::apply(&call, &id, &request).await?;
    Ok(StatusCode::NO_CONTENT)
}
