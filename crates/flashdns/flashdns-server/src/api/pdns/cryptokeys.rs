//! The PowerDNS API for DNSSEC keys. Unlike PowerDNS, FlashDNS activates and retires keys itself. It
//! therefore accepts only requests that generate, import or delete a key.

use axum::{Json, body::Body, http::StatusCode};
use flashdns_client::{
    dnssec::{Algorithm, Denial, DenialMode, DnssecStatus, ImportKeys, ImportedKey},
    types::{KeyPhase, KeyRole, SigningKey},
};
use flashdns_core::{Rtype, dnssec::keys, text};
use hearth_service::error::{ApiError, ErrorKind};
use serde_json::Value;

use super::{
    extract::{PdnsCall, PdnsResult, TargetZone, json, unprocessable},
    wire::{PowerDnsCryptokey, PowerDnsCryptokeyRequest, PowerDnsZoneRequest, ZonePath},
};
use crate::api::{app::invalid, dnssec::NewKeys};

const GET_PERMISSION: &str = "dns.zone.get";
const SIGN_PERMISSION: &str = "dns.zone.sign";

/// DNSKEY flags (RFC 4034, 2.1.1): the zone key bit, plus the secure entry point bit for a KSK.
const ZSK_FLAGS: u16 = 256;
const KSK_FLAGS: u16 = 257;
/// In a DNSKEY, the public key follows the flags, the protocol and the algorithm.
const PUBLIC_KEY_OFFSET: usize = 4;
/// The size of generated RSA keys.
const RSA_BITS: u32 = 2048;

/// Returns the zone's DNSSEC status, or `None` if FlashDNS has no keys for this zone.
async fn dnssec_status(call: &PdnsCall, target: &TargetZone) -> Result<Option<DnssecStatus>, ApiError> {
    if target.is_secondary() {
        return Ok(None);
    }
    match call.app.get_dnssec_status(&call.ctx, &target.details.id).await {
        // The zone is unsigned (`NotFound`), or is a project's built-in zone, which is signed as part of the
        // cluster's domain (`InvalidArgument`).
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::InvalidArgument) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the data of the zone's NSEC3PARAM record, if it has one and the caller may see its DNSSEC
/// settings.
pub(super) async fn nsec3param(call: &PdnsCall, target: &TargetZone) -> Result<Option<String>, ApiError> {
    if !target.details.signed || call.open_zone(GET_PERMISSION, &target.details.id).is_err() {
        return Ok(None);
    }
    let denial = match dnssec_status(call, target).await? {
        Some(status) if status.denial.mode == DenialMode::Nsec3 => status.denial,
        _ => return Ok(None),
    };
    let salt = if denial.salt.is_empty() { "-" } else { &denial.salt };
    // The hash algorithm is 1 (SHA-1), and the flags are 0 (no opt-out).
    Ok(Some(format!("1 0 {} {salt}", denial.iterations)))
}

/// Parses and validates the request's `nsec3param`. Returns `None` if the field is absent or empty.
/// `is_signed` is the zone's state before the request.
pub(super) fn parse_nsec3param(
    request: &PowerDnsZoneRequest,
    is_signed: bool,
) -> Result<Option<Denial>, ApiError> {
    let Some(text) = request.nsec3param.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let will_be_signed = request.dnssec.unwrap_or(is_signed);
    if !will_be_signed {
        return Err(invalid("`nsec3param` needs a signed zone"));
    }
    let format_error = || invalid("write `nsec3param` as `1 0 ITERATIONS SALT`; opt-out is not supported");
    let fields: Vec<&str> = text.split_whitespace().collect();
    let ["1", "0", iterations, salt] = fields[..] else {
        return Err(format_error());
    };
    let mut denial = Denial::new(DenialMode::Nsec3);
    denial.iterations = iterations.parse().map_err(|_| format_error())?;
    // An empty salt is written as `-`.
    denial.salt = salt.trim_start_matches('-').to_ascii_lowercase();
    Ok(Some(denial))
}

/// Signs a zone with NSEC, so that it answers NXDOMAIN as PowerDNS does.
async fn sign(call: &PdnsCall, zone_id: &str, new_keys: NewKeys) -> Result<DnssecStatus, ApiError> {
    let status = call.app.sign_zone_with(&call.ctx, zone_id, new_keys).await?;
    if status.denial.mode == DenialMode::Nsec {
        return Ok(status);
    }
    call.app
        .set_denial(&call.ctx, zone_id, Denial::new(DenialMode::Nsec))
        .await
}

/// Deletes a zone's keys without waiting for the parent zone to remove its DS.
async fn unsign_at_once(call: &PdnsCall, zone_id: &str) -> Result<(), ApiError> {
    let force = true;
    call.app.unsign_zone(&call.ctx, zone_id, force).await
}

/// Applies the `dnssec` and `nsec3param` fields of a zone object.
pub(super) async fn apply(
    call: &PdnsCall,
    zone_id: &str,
    request: &PowerDnsZoneRequest,
) -> Result<(), ApiError> {
    let before = dnssec_status(call, &call.open_zone(GET_PERMISSION, zone_id)?).await?;
    let nsec3 = parse_nsec3param(request, before.is_some())?;

    // Sign or unsign the zone as `dnssec` asks. A zone that ends up unsigned needs nothing more.
    let current = match before {
        Some(_) if request.dnssec == Some(false) => return unsign_at_once(call, zone_id).await,
        Some(status) => status.denial,
        None if request.dnssec == Some(true) => sign(call, zone_id, NewKeys::default()).await?.denial,
        None => return Ok(()),
    };

    // Choose the denial of existence. An empty `nsec3param` switches an NSEC3 zone to NSEC, and an absent one
    // changes nothing.
    let is_nsec3param_empty = request.nsec3param.as_deref() == Some("");
    let mut desired = match nsec3 {
        Some(nsec3) => nsec3,
        None if is_nsec3param_empty && current.mode == DenialMode::Nsec3 => Denial::new(DenialMode::Nsec),
        None => return Ok(()),
    };
    // `chain` selects precomputed NSEC or NSEC3 records. The request cannot set it, so it is kept.
    desired.chain = current.chain;
    if desired != current {
        call.app.set_denial(&call.ctx, zone_id, desired).await?;
    }
    Ok(())
}

/// Returns the name of a DNSKEY's algorithm, and the key's size in bits.
fn algorithm_and_bits(dnskey: &[u8]) -> (&'static str, u16) {
    // An RSA public key consists of the exponent's length (one byte), the exponent, and the modulus
    // (RFC 3110, 2). The key's size is that of the modulus.
    let modulus = dnskey
        .get(PUBLIC_KEY_OFFSET)
        .and_then(|length| dnskey.get(PUBLIC_KEY_OFFSET + 1 + usize::from(*length)..));
    let rsa_bits = modulus
        .and_then(|modulus| u16::try_from(modulus.len() * 8).ok())
        .unwrap_or(0);
    match keys::algorithm(dnskey) {
        5 => ("RSASHA1", rsa_bits),
        7 => ("RSASHA1-NSEC3-SHA1", rsa_bits),
        8 => ("RSASHA256", rsa_bits),
        10 => ("RSASHA512", rsa_bits),
        13 => ("ECDSAP256SHA256", 256),
        14 => ("ECDSAP384SHA384", 384),
        15 => ("ED25519", 256),
        16 => ("ED448", 456),
        _ => ("Unallocated/Reserved", 0),
    }
}

fn to_cryptokeys(status: &DnssecStatus) -> Vec<PowerDnsCryptokey> {
    let is_active_zsk = |key: &SigningKey| key.role == KeyRole::Zsk && key.phase == KeyPhase::Active;

    // Without an active ZSK, the KSK signs everything. PowerDNS calls it a combined signing key.
    let ksk_type = if status.keys.iter().any(is_active_zsk) {
        "ksk"
    } else {
        "csk"
    };
    let to_cryptokey = |key: &SigningKey| {
        let is_ksk = key.role == KeyRole::Ksk;
        let rdata = text::parse_rdata(Rtype::DNSKEY, &key.dnskey).unwrap_or_default();
        let (algorithm, bits) = algorithm_and_bits(&rdata);
        PowerDnsCryptokey {
            object: "Cryptokey",
            id: key.tag,
            keytype: if is_ksk { ksk_type } else { "zsk" },
            flags: if is_ksk { KSK_FLAGS } else { ZSK_FLAGS },
            algorithm,
            bits,
            active: is_ksk || is_active_zsk(key),
            published: true,
            dnskey: key.dnskey.clone(),
            ds: key.ds.iter().cloned().collect(),
        }
    };
    status.keys.iter().map(to_cryptokey).collect()
}

async fn all_keys(call: &PdnsCall, target: &TargetZone) -> Result<Vec<PowerDnsCryptokey>, ApiError> {
    let status = dnssec_status(call, target).await?;
    Ok(status.as_ref().map(to_cryptokeys).unwrap_or_default())
}

/// Removes the key that the request path selects from `keys`, and returns it.
fn take_key(call: &PdnsCall, keys: &mut Vec<PowerDnsCryptokey>) -> Result<PowerDnsCryptokey, ApiError> {
    let id = call.parameter("id");
    let index = keys.iter().position(|key| id.parse() == Ok(key.id));
    let index =
        index.ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("the zone has no key `{id}`")))?;
    Ok(keys.remove(index))
}

/// Parses the request's `algorithm`, a mnemonic or a number. Returns `None` if the field is absent or empty.
fn parse_algorithm(request: &PowerDnsCryptokeyRequest) -> Result<Option<Algorithm>, ApiError> {
    let name = match &request.algorithm {
        None => return Ok(None),
        Some(Value::String(name)) => name.to_ascii_lowercase(),
        Some(other) => other.to_string(),
    };
    let algorithm = match name.as_str() {
        "" => return Ok(None),
        "8" | "rsasha256" => Algorithm::RsaSha256,
        "10" | "rsasha512" => Algorithm::RsaSha512,
        "13" | "ecdsa256" | "ecdsap256sha256" => Algorithm::EcdsaP256Sha256,
        "14" | "ecdsa384" | "ecdsap384sha384" => Algorithm::EcdsaP384Sha384,
        "15" | "ed25519" => Algorithm::Ed25519,
        _ => {
            return Err(
                invalid(format!("cannot generate a key of the algorithm `{name}`"))
                    .hint("use ecdsa256, ecdsa384, ed25519, rsasha256 or rsasha512"),
            );
        }
    };
    let is_rsa = matches!(algorithm, Algorithm::RsaSha256 | Algorithm::RsaSha512);
    // PowerDNS reads a size of 0 as the default.
    if is_rsa && request.bits.is_some_and(|bits| bits != 0 && bits != RSA_BITS) {
        return Err(invalid(format!("generated RSA keys have {RSA_BITS} bits"))
            .hint("import a key of another size with `privatekey`"));
    }
    Ok(Some(algorithm))
}

/// Generates the requested key by signing the zone, or by starting a rollover of a key or of the algorithm.
async fn generate(
    call: &PdnsCall,
    zone_id: &str,
    request: &PowerDnsCryptokeyRequest,
    role: KeyRole,
    existing_keys: &[PowerDnsCryptokey],
) -> Result<DnssecStatus, ApiError> {
    let algorithm = parse_algorithm(request)?;
    let new_keys = NewKeys {
        algorithm: algorithm.unwrap_or_default(),
        is_combined: request.keytype.as_deref() == Some("csk"),
    };
    if existing_keys.is_empty() {
        return sign(call, zone_id, new_keys).await;
    }
    let has_algorithm = |key: &PowerDnsCryptokey| {
        let rdata = text::parse_rdata(Rtype::DNSKEY, &key.dnskey).unwrap_or_default();
        keys::algorithm(&rdata) == new_keys.algorithm.number()
    };
    if algorithm.is_none() || existing_keys.iter().any(has_algorithm) {
        return call.app.roll_key(&call.ctx, zone_id, role).await;
    }
    call.app.roll_algorithm(&call.ctx, zone_id, new_keys).await
}

const MANAGED_KEYS_MESSAGE: &str =
    "FlashDNS activates and retires keys itself; to replace one, create its successor";

/// List DNSSEC keys
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/cryptokeys", operation_id = "powerdns_list_cryptokeys", tag = "powerdns",
    params(ZonePath),
    responses((status = 200, description = "Success", body = Vec<PowerDnsCryptokey>))
)]
pub(super) async fn list(call: PdnsCall) -> PdnsResult<Json<Vec<PowerDnsCryptokey>>> {
    Ok(Json(
        all_keys(&call, &call.zone_to_manage(GET_PERMISSION)?).await?,
    ))
}

/// Import or generate DNSSEC key
///
/// Generating a key signs an unsigned zone: with one key for `csk`, and otherwise with a KSK and a ZSK. In a signed zone it starts
/// a rollover of the key or of the algorithm.
#[utoipa::path(
    post, path = "/api/v1/servers/{server}/zones/{zone}/cryptokeys", operation_id = "powerdns_create_cryptokey", tag = "powerdns",
    params(ZonePath), request_body = PowerDnsCryptokeyRequest,
    responses((status = 201, description = "Created", body = PowerDnsCryptokey))
)]
pub(super) async fn create(call: PdnsCall, body: Body) -> PdnsResult<(StatusCode, Json<PowerDnsCryptokey>)> {
    let app = &call.app;
    let ctx = &call.ctx;
    let target = call.zone_to_manage(SIGN_PERMISSION)?;
    let zone_id = &target.details.id;
    let request = json::<PowerDnsCryptokeyRequest>(body).await?;
    let role = match request.keytype.as_deref() {
        Some("ksk" | "csk") => KeyRole::Ksk,
        Some("zsk") => KeyRole::Zsk,
        _ => return unprocessable("`keytype` must be ksk, zsk or csk"),
    };
    if request.active != Some(true) || request.published == Some(false) {
        return unprocessable("inactive and unpublished keys are not supported; send `\"active\": true`");
    }

    // Import the supplied private key. Without one, generate a key by signing the zone or starting a
    // rollover.
    let existing_keys = all_keys(&call, &target).await?;
    let private_key = request
        .privatekey
        .clone()
        .or_else(|| request.content.clone())
        .filter(|key| !key.is_empty());
    let status = match private_key {
        Some(key) => {
            app.import_keys(ctx, zone_id, ImportKeys::new(vec![ImportedKey::new(key, role)]))
                .await?
        }
        None => generate(&call, zone_id, &request, role, &existing_keys).await?,
    };

    // Signing a zone may create two keys. Respond with the one that has the requested role.
    let is_new = |key: &PowerDnsCryptokey| existing_keys.iter().all(|old| old.id != key.id);
    let has_role = |key: &PowerDnsCryptokey| match role {
        KeyRole::Zsk => key.flags == ZSK_FLAGS,
        KeyRole::Ksk => key.flags == KSK_FLAGS,
    };
    let created = to_cryptokeys(&status)
        .into_iter()
        .find(|key| is_new(key) && has_role(key));
    let exists = || ApiError::new(ErrorKind::AlreadyExists, "the zone already has this key");
    Ok((StatusCode::CREATED, Json(created.ok_or_else(exists)?)))
}

/// Get DNSSEC key
///
/// The private key is not returned.
#[utoipa::path(
    get, path = "/api/v1/servers/{server}/zones/{zone}/cryptokeys/{id}", operation_id = "powerdns_get_cryptokey",
    tag = "powerdns", params(ZonePath, ("id" = u16, Path, description = "The key tag.")),
    responses((status = 200, description = "Success", body = PowerDnsCryptokey))
)]
pub(super) async fn get(call: PdnsCall) -> PdnsResult<Json<PowerDnsCryptokey>> {
    let mut keys = all_keys(&call, &call.zone_to_manage(GET_PERMISSION)?).await?;
    Ok(Json(take_key(&call, &mut keys)?))
}

/// Confirm state of DNSSEC key
///
/// Succeeds if the key is in the given state, which FlashDNS manages.
#[utoipa::path(
    put, path = "/api/v1/servers/{server}/zones/{zone}/cryptokeys/{id}", operation_id = "powerdns_update_cryptokey",
    tag = "powerdns", params(ZonePath, ("id" = u16, Path, description = "The key tag.")),
    request_body = PowerDnsCryptokeyRequest,
    responses((status = 204, description = "The key is in this state"))
)]
pub(super) async fn update(call: PdnsCall, body: Body) -> PdnsResult<StatusCode> {
    let target = call.zone_to_manage(SIGN_PERMISSION)?;
    let mut keys = all_keys(&call, &target).await?;
    let key = take_key(&call, &mut keys)?;
    let request: PowerDnsCryptokeyRequest = json(body).await?;
    if request.active != Some(key.active) || request.published == Some(false) {
        return unprocessable(MANAGED_KEYS_MESSAGE);
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Delete DNSSEC key
///
/// The key is removed at once, and its successor or the KSK takes over. Deleting the last KSK deletes all keys. In an unsigned
/// zone the request has no effect.
#[utoipa::path(
    delete, path = "/api/v1/servers/{server}/zones/{zone}/cryptokeys/{id}", operation_id = "powerdns_delete_cryptokey",
    tag = "powerdns", params(ZonePath, ("id" = u16, Path, description = "The key tag.")),
    responses((status = 204, description = "The key is deleted"))
)]
pub(super) async fn delete(call: PdnsCall) -> PdnsResult<StatusCode> {
    let target = call.zone_to_manage(SIGN_PERMISSION)?;
    let mut keys = all_keys(&call, &target).await?;
    // PowerDNS-Admin disables DNSSEC by deleting each listed key, and stops at a 404. The last KSK has taken
    // the remaining keys with it.
    let is_key_id = call.parameter("id").parse::<u16>().is_ok();
    if keys.is_empty() && is_key_id && !target.details.signed && !target.is_secondary() {
        return Ok(StatusCode::NO_CONTENT);
    }
    let key = take_key(&call, &mut keys)?;
    call.app
        .delete_signing_key(&call.ctx, &target.details.id, key.id)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
