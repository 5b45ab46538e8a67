//! The settings in a zone object: its kind, primaries, keys and DNSSEC.

use axum::{body::Body, http::StatusCode};
use flashdns_client::zones::{PromoteZone, ZoneUpdate};
use flashdns_nameserver::model::ZoneOptions;
use hearth_service::error::ApiError;

use super::{
    cryptokeys,
    extract::{Call, PdnsResult, json, unprocessable},
    metadata, names,
    wire::{PowerDnsZoneRequest, ZonePath},
};
use crate::api::app::invalid;

/// The kind of a zone. FlashDNS treats Native and Master alike.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Native,
    Master,
    Secondary { catalog: bool },
}

/// Refuses the settings that FlashDNS does not have; returns the kind.
pub(super) fn check(request: &PowerDnsZoneRequest) -> Result<Option<Kind>, ApiError> {
    if request
        .catalog
        .as_ref()
        .is_some_and(|catalog| !catalog.is_empty())
    {
        return Err(
            invalid("`catalog` is not supported").hint("set `catalog_zone` in `[flashdns.transfers]`")
        );
    }
    if request.nsec3narrow == Some(true) {
        return Err(invalid("`nsec3narrow` is not supported"));
    }
    let parse = |kind: &String| match kind.to_ascii_lowercase().as_str() {
        "native" => Ok(Kind::Native),
        "master" | "primary" => Ok(Kind::Master),
        "slave" | "secondary" => Ok(Kind::Secondary { catalog: false }),
        "consumer" => Ok(Kind::Secondary { catalog: true }),
        _ => Err(invalid(format!(
            "unsupported kind `{kind:.40}`; use Native, Master, Slave or Consumer"
        ))),
    };
    request.kind.as_ref().map(parse).transpose()
}

fn is_set<T: Default + PartialEq>(value: Option<&T>) -> bool {
    value.is_some_and(|value| *value != T::default())
}

/// Refuses what a secondary zone could not store.
pub(super) fn check_secondary(request: &PowerDnsZoneRequest) -> Result<(), ApiError> {
    if is_set(request.account.as_ref()) || is_set(request.master_tsig_key_ids.as_ref()) {
        return Err(invalid(
            "`account` and `master_tsig_key_ids` apply only to primary zones",
        ));
    }
    Ok(())
}

/// The key for a secondary zone's transfers; empty for none.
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
    let kind = check(request)?.map(|kind| if kind == Kind::Master { "Master" } else { "Native" });
    for (key, value) in [
        (metadata::KIND, kind),
        (metadata::ACCOUNT, request.account.as_deref()),
        (metadata::SOA_EDIT_API, request.soa_edit_api.as_deref()),
        (metadata::SOA_EDIT, request.soa_edit.as_deref()),
        (
            metadata::API_RECTIFY,
            request.api_rectify.map(|on| if on { "1" } else { "0" }),
        ),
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
pub(super) async fn update(call: Call, body: Body) -> PdnsResult<StatusCode> {
    let (app, ctx) = (&call.app, &call.ctx);
    let mut target = call.managed_target("dns.zone.update")?;
    let request: PowerDnsZoneRequest = json(body).await?;
    let (id, kind) = (target.details.id.clone(), check(&request)?);
    if target.zone.is_none() && matches!(kind, Some(Kind::Native | Kind::Master)) {
        app.promote_zone(ctx, &id, PromoteZone::default()).await?;
        target = call.target("dns.zone.update")?;
    }
    let Some(zone) = &target.zone else {
        check_secondary(&request)?;
        if request
            .dnssec
            .is_some_and(|dnssec| dnssec != target.details.signed)
        {
            return unprocessable("a secondary zone is signed by its primary");
        }
        let mut update = ZoneUpdate::default();
        update.key = secondary_key(&request)?;
        update.primaries = request.masters;
        app.update_zone(ctx, &id, update).await?;
        return Ok(StatusCode::NO_CONTENT);
    };
    if matches!(kind, Some(Kind::Secondary { .. })) {
        return unprocessable("a primary zone cannot become a secondary zone; delete it and create it again");
    }
    cryptokeys::check(&request, target.details.signed)?;
    // A built-in zone has no options, but tools send the ones that they were shown.
    let has_options = kind == Some(Kind::Master)
        || is_set(request.account.as_ref())
        || is_set(request.master_tsig_key_ids.as_ref());
    if zone.primary().is_some() || has_options {
        app.update_options(ctx, zone, &|options| apply(&request, options))
            .await?;
    }
    cryptokeys::apply(&call, &id, &request).await?;
    Ok(StatusCode::NO_CONTENT)
}
