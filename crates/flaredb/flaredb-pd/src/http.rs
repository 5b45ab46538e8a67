//! The region endpoints of PD's HTTP API, served on the same ports as gRPC. A caller sees only the regions of
//! the keyspaces that it may access.

use axum::extract::{Path, Query, State};
use axum::http::Extensions;
use axum::routing::get;
use axum::{Json, Router};
use flaredb_core::codec::Codec;
use flaredb_core::map::Entry;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Status;

use crate::http_api::{self, Reply};
use crate::lookup::{self, Lookup};
use crate::pd::PdService;

/// The number of regions that PD returns for a key range when no limit is given.
const DEFAULT_LIMIT: i32 = 16;

/// No keys from which to guess the client's API version, so the port alone determines it.
const NO_VERSION_HINTS: &[&[u8]] = &[];

/// All routes below `/pd/api/v1`.
pub(crate) fn router(service: PdService) -> Router {
    let regions = Router::new()
        .route("/pd/api/v1/regions", get(regions))
        .route("/pd/api/v1/regions/count", get(count))
        .route("/pd/api/v1/regions/key", get(in_range))
        .route("/pd/api/v1/regions/store/{id}", get(on_store))
        .route("/pd/api/v1/region/id/{id}", get(by_id))
        .route("/pd/api/v1/region/key/{key}", get(by_key));
    http_api::router(regions, service)
}

/// Renders a region as JSON. Returns `None` if the region is outside the caller's view.
fn describe(codec: Codec, entry: &Entry) -> Option<Value> {
    let region = &entry.region;
    let (start, end) = codec.boundaries(region)?;
    Some(json!({
        "id": region.id,
        "start_key": hex::encode_upper(start),
        "end_key": hex::encode_upper(end),
        "epoch": { "conf_ver": region.epoch.conf_ver, "version": region.epoch.version },
        "peers": region.replicas.iter().map(|r| json!({ "id": r.store, "store_id": r.store })).collect::<Vec<_>>(),
        "leader": { "id": entry.leader, "store_id": entry.leader },
        "approximate_size": entry.bytes >> 20,
        "approximate_keys": entry.keys,
    }))
}

fn region_list_reply(lookup: &Lookup<'_>, count: usize, entries: &[Entry]) -> Reply {
    let regions: Vec<Value> = entries
        .iter()
        .filter_map(|entry| describe(lookup.codec, entry))
        .collect();
    Ok(Json(json!({ "count": count, "regions": regions })))
}

fn region_reply(lookup: &Lookup<'_>, entry: Option<Entry>) -> Reply {
    let region = entry.and_then(|entry| describe(lookup.codec, &entry));
    Ok(Json(
        region.ok_or_else(|| Status::not_found("there is no such region"))?,
    ))
}

/// Lists the caller's regions. The count is that of the whole cluster, which reveals nothing about any one
/// tenant.
async fn regions(State(service): State<PdService>, caller: Extensions) -> Reply {
    let lookup = service.lookup(&caller, NO_VERSION_HINTS)?;
    let count = service.shared.term()?.cluster().regions.len();
    region_list_reply(&lookup, count, &lookup.all()?)
}

/// Responds with the cluster's number of regions and an empty list.
async fn count(State(service): State<PdService>, caller: Extensions) -> Reply {
    let lookup = service.lookup(&caller, NO_VERSION_HINTS)?;
    let count = service.shared.term()?.cluster().regions.len();
    region_list_reply(&lookup, count, &[])
}

async fn on_store(State(service): State<PdService>, Path(store): Path<u64>, caller: Extensions) -> Reply {
    let lookup = service.lookup(&caller, NO_VERSION_HINTS)?;
    let mut entries = lookup.all()?;
    entries.retain(|entry| entry.region.replica(store).is_some());
    region_list_reply(&lookup, entries.len(), &entries)
}

async fn by_id(State(service): State<PdService>, Path(id): Path<u64>, caller: Extensions) -> Reply {
    let lookup = service.lookup(&caller, NO_VERSION_HINTS)?;
    region_reply(&lookup, lookup.by_id(id)?)
}

/// Decodes a key in a URL. axum's extractors accept only UTF-8, so binary keys are read from the raw URL.
fn unescape(key: &str, format: Option<&str>) -> Result<Vec<u8>, Status> {
    match format {
        Some("hex") => {
            hex::decode(key).map_err(|_| Status::invalid_argument("a key is not valid hexadecimal"))
        }
        Some(_) => Err(Status::invalid_argument("`format` must be `hex`, or left out")),
        None => Ok(percent_encoding::percent_decode_str(&key.replace('+', " ")).collect()),
    }
}

#[derive(Deserialize)]
struct KeyOptions {
    format: Option<String>,
    limit: Option<i32>,
}

async fn by_key(
    State(service): State<PdService>,
    Query(options): Query<KeyOptions>,
    uri: http::Uri,
    caller: Extensions,
) -> Reply {
    let key = uri.path().rsplit('/').next().unwrap_or_default();
    let key = unescape(key, options.format.as_deref())?;
    let lookup = service.lookup(&caller, NO_VERSION_HINTS)?;
    region_reply(&lookup, lookup.region(&key).await?)
}

async fn in_range(
    State(service): State<PdService>,
    Query(options): Query<KeyOptions>,
    uri: http::Uri,
    caller: Extensions,
) -> Reply {
    // A missing parameter is the empty key, which leaves that end of the range open.
    let key_parameter = |name: &str| {
        let prefix = format!("{name}=");
        let mut pairs = uri.query().unwrap_or_default().split('&');
        let value = pairs.find_map(|pair| pair.strip_prefix(prefix.as_str()));
        unescape(value.unwrap_or_default(), options.format.as_deref())
    };
    let start = key_parameter("key")?;
    let end = key_parameter("end_key")?;
    let lookup = service.lookup(&caller, NO_VERSION_HINTS)?;
    let limit = lookup::limit(options.limit.unwrap_or(DEFAULT_LIMIT));
    let entries = lookup.scan(&start, &end, limit).await?;
    region_list_reply(&lookup, entries.len(), &entries)
}
