//! Raw keys as resources of HTTP. A value's entity tag is its SHA-256, so that a conditional request (RFC 9110, section 13) is a
//! compare-and-swap.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{FromRequestParts, Path, Query, State};
use axum::http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, StatusCode};
use flaredb_client::Raw;
use flaredb_client::gateway::KeyList;
use hearth_service::error::{ApiError, ErrorKind};
use http_body_util::BodyExt;
use iam_client::OpContext;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use utoipa::ToSchema;

use crate::http::{App, unreadable};

const MAX_VALUE_BYTES: usize = 1 << 20;
const MAX_LISTED: usize = 1000;
const READ: &str = "db.key.read";
const WRITE: &str = "db.key.write";

/// How keys are written, in the request and in the answer.
#[derive(Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Encoding {
    #[default]
    Text,
    Hex,
}

impl Encoding {
    fn read(self, key: &str) -> Result<Vec<u8>, ApiError> {
        match self {
            Encoding::Text => Ok(key.into()),
            Encoding::Hex => hex::decode(key)
                .map_err(|_| unreadable(format!("`{key}` is not valid hexadecimal"))),
        }
    }

    fn write(self, key: &[u8]) -> Result<String, ApiError> {
        match self {
            Encoding::Hex => Ok(hex::encode(key)),
            Encoding::Text => String::from_utf8(key.into()).map_err(|_| {
                ApiError::new(ErrorKind::InvalidArgument, "a key is not valid UTF-8")
                    .hint("repeat the request with `encoding=hex`")
            }),
        }
    }
}

#[derive(Default, Deserialize, utoipa::IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Listing {
    /// Only keys that begin with this.
    prefix: String,
    /// Only keys behind this one.
    after: Option<String>,
    /// At most so many: 1 to 1000, which is the default.
    limit: Option<usize>,
    #[param(inline)]
    encoding: Encoding,
}

#[derive(Default, Deserialize, utoipa::IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Options {
    /// Seconds for which a value that is put lives; 0: for ever.
    ttl_s: u32,
    #[param(inline)]
    encoding: Encoding,
}

/// The key that a request is about.
pub(crate) struct Target {
    database: String,
    key: Vec<u8>,
    ttl_s: u64,
}

impl FromRequestParts<App> for Target {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Target, ApiError> {
        let path = Path::<(String, String)>::from_request_parts(parts, app).await;
        let Path((database, key)) = path.map_err(unreadable)?;
        let options = Query::<Options>::try_from_uri(&parts.uri).map_err(unreadable)?;
        Ok(Target {
            database,
            key: options.encoding.read(&key)?,
            ttl_s: options.ttl_s.into(),
        })
    }
}

type Tagged = [(HeaderName, String); 1];

fn tag(value: &[u8]) -> String {
    format!("\"{}\"", hex::encode(Sha256::digest(value)))
}

fn is_conditional(headers: &HeaderMap) -> bool {
    headers.contains_key(IF_MATCH) || headers.contains_key(IF_NONE_MATCH)
}

/// Whether the conditions hold for the value that is there (RFC 9110, sections 13.1.1 and 13.1.2).
fn conditions_hold(headers: &HeaderMap, current: Option<&[u8]>) -> bool {
    let current = current.map(tag);
    let names_it = |header| {
        let lists = headers.get_all(header).into_iter();
        let mut named = lists
            .flat_map(|list| list.as_bytes().split(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii);
        current
            .as_ref()
            .is_some_and(|tag| named.any(|named| named == b"*" || named == tag.as_bytes()))
    };
    (!headers.contains_key(IF_MATCH) || names_it(IF_MATCH)) && !names_it(IF_NONE_MATCH)
}

/// A condition tells something about the value that is there.
fn needs(headers: &HeaderMap) -> &'static [&'static str] {
    if is_conditional(headers) {
        &[READ, WRITE]
    } else {
        &[WRITE]
    }
}

/// One that is too long is read to its end all the same: clients that are cut off while they send lose the answer.
async fn read_value(mut body: Body) -> Result<Vec<u8>, ApiError> {
    let mut value = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(unreadable)?.into_data().unwrap_or_default();
        if value.len() <= MAX_VALUE_BYTES {
            value.extend_from_slice(&data);
        }
    }
    if value.len() > MAX_VALUE_BYTES {
        return Err(unreadable(format!("a value must not exceed {MAX_VALUE_BYTES} bytes")));
    }
    Ok(value)
}

/// Sets a key, or (`None`) removes it.
async fn write(
    raw: &Raw,
    target: &Target,
    headers: &HeaderMap,
    value: Option<&[u8]>,
) -> Result<(), ApiError> {
    let Target { key, ttl_s, .. } = target;
    if !is_conditional(headers) {
        return match value {
            Some(value) => Ok(raw.put(key, value, *ttl_s).await?),
            None => Ok(raw.delete(key).await?),
        };
    }
    let current = raw.get(key).await?;
    let current = current.as_deref();
    if conditions_hold(headers, current) && raw.compare_and_swap(key, current, value, *ttl_s).await?.swapped {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorKind::FailedPrecondition,
        "the key does not match the precondition; nothing was changed",
    )
    .hint("read the key again to get its current ETag"))
}

/// Lists keys (`db.key.read`).
#[utoipa::path(get, path = "/v1/databases/{name}/keys", tag = "keys", params(("name" = String, Path), Listing),
    responses((status = 200, body = KeyList)))]
pub(crate) async fn list_keys(
    ctx: OpContext,
    State(app): State<App>,
    name: Result<Path<String>, PathRejection>,
    listing: Result<Query<Listing>, QueryRejection>,
) -> Result<Json<KeyList>, ApiError> {
    let opened = app
        .catalog
        .open(&ctx, &[READ], &name.map_err(unreadable)?)
        .await?;
    listing.map_err(unreadable)?.read(&opened.raw).await.map(Json)
}

impl Listing {
    async fn read(&self, raw: &Raw) -> Result<KeyList, ApiError> {
        let limit = self.limit.unwrap_or(MAX_LISTED);
        if !(1..=MAX_LISTED).contains(&limit) {
            return Err(unreadable(format!(
                "the limit {limit} is not between 1 and {MAX_LISTED}"
            )));
        }
        let prefix = self.encoding.read(&self.prefix)?;
        let behind = match &self.after {
            Some(after) => [self.encoding.read(after)?, vec![0]].concat(),
            None => Vec::new(),
        };
        let mut found = raw.keys((&prefix).max(&behind), b"", limit + 1).await?;
        found.retain(|key| key.starts_with(&prefix));
        let keys = found.iter().take(limit).map(|key| self.encoding.write(key));
        Ok(KeyList {
            keys: keys.collect::<Result<_, _>>()?,
            more: found.len() > limit,
        })
    }
}

/// Reads a value (`db.key.read`).
#[utoipa::path(get, path = "/v1/databases/{name}/keys/{key}", tag = "keys",
    params(("name" = String, Path), ("key" = String, Path), Options),
    responses((status = 200, content_type = "application/octet-stream", headers(("ETag" = String))),
        (status = 404, description = "There is no such key")))]
pub(crate) async fn get_key(
    ctx: OpContext,
    State(app): State<App>,
    target: Target,
) -> Result<(Tagged, Bytes), ApiError> {
    let opened = app.catalog.open(&ctx, &[READ], &target.database).await?;
    let value = opened.raw.get(&target.key).await?;
    let value = value.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "there is no such key"))?;
    Ok(([(ETAG, tag(&value))], value))
}

/// Sets a key to the body, of at most 1 MiB (`db.key.write`; with `If-Match` or `If-None-Match` also `db.key.read`).
#[utoipa::path(put, path = "/v1/databases/{name}/keys/{key}", tag = "keys",
    params(("name" = String, Path), ("key" = String, Path), Options),
    request_body(content(("application/octet-stream"))),
    responses((status = 204, headers(("ETag" = String))), (status = 412, description = "A condition does not hold"),
        (status = 504, description = "It may or may not be set")))]
pub(crate) async fn put_key(
    ctx: OpContext,
    State(app): State<App>,
    target: Target,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Tagged), ApiError> {
    let opened = app.catalog.open(&ctx, needs(&headers), &target.database).await?;
    let value = tokio::time::timeout_at(ctx.deadline().into(), read_value(body)).await;
    let value = value.map_err(unreadable)??;
    write(&opened.raw, &target, &headers, Some(&value)).await?;
    Ok((StatusCode::NO_CONTENT, [(ETAG, tag(&value))]))
}

/// Removes a key, if it is there (`db.key.write`; with `If-Match` also `db.key.read`).
#[utoipa::path(delete, path = "/v1/databases/{name}/keys/{key}", tag = "keys",
    params(("name" = String, Path), ("key" = String, Path), Options),
    responses((status = 204), (status = 412, description = "A condition does not hold"),
        (status = 504, description = "It may or may not be removed")))]
pub(crate) async fn delete_key(
    ctx: OpContext,
    State(app): State<App>,
    target: Target,
    headers: HeaderMap,
) -> Result<StatusCode, ApiError> {
    let opened = app.catalog.open(&ctx, needs(&headers), &target.database).await?;
    write(&opened.raw, &target, &headers, None).await?;
    Ok(StatusCode::NO_CONTENT)
}
