//! HTTP handlers for keys. A value's ETag is its SHA-256, so a conditional request (RFC 9110, section 13)
//! maps to a compare-and-swap.
//!
//! A database is opened as a [`Raw`] client. Despite its name, that client reaches both the raw and the
//! transactional keys, as selected by the request's `mode`.

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts, State};
use axum::http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flaredb_client::{Kv, Mode, Pair, Raw, prefix_end};
use hearth_api::{Json, Path, Query};
use hearth_service::error::{ApiError, ErrorKind};
use http_body_util::BodyExt;
use iam_client::OpContext;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use utoipa::ToSchema;

use crate::app::App;

pub(crate) const MAX_VALUE_BYTES: usize = 1 << 20;
const MAX_PAGE_KEYS: usize = 1000;
/// A page that includes values ends once they reach this total size.
const MAX_PAGE_VALUE_BYTES: usize = 4 << 20;
const READ_PERMISSION: &str = "db.key.read";
const WRITE_PERMISSION: &str = "db.key.write";

const BINARY: &str = "application/octet-stream";

fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, format!("invalid request: {reason}"))
}

/// A value: arbitrary bytes, at most 1 MiB.
#[derive(ToSchema)]
#[schema(as = StoredValue, value_type = String, format = Binary)]
#[expect(dead_code, reason = "only describes the body")]
struct BinaryValue(Vec<u8>);

/// A page of keys.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = KeyList)]
pub(crate) struct KeyPage {
    /// The keys, in byte order.
    keys: Vec<String>,
    /// Their values in Base64, if requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    values: Option<Vec<String>>,
    /// Whether more keys follow.
    more: bool,
    /// The `page_token` of the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_page_token: Option<String>,
}

#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
#[expect(dead_code, reason = "only describes the path")]
struct KeyPath {
    /// Name of the database.
    name: String,
    /// The key, percent-encoded: a slash is `%2F`.
    #[param(min_length = 1)]
    key: String,
}

/// Declaring `If-Match` leaves it to the handler, which evaluates it by compare-and-swap.
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "only describes the headers")]
struct Preconditions {
    /// Write only if the current value has this `ETag`, or with `*` if the key exists. The check is atomic with the write.
    #[param(rename = "If-Match", nullable = false)]
    if_match: Option<String>,
    /// With `*`, write only if the key does not exist. The check is atomic with the write.
    #[param(rename = "If-None-Match", nullable = false)]
    if_none_match: Option<String>,
}

#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "only describes the header")]
struct Revalidation {
    /// Respond with 304 and no body if the value has this `ETag`.
    #[param(rename = "If-None-Match", nullable = false)]
    if_none_match: Option<String>,
}

/// Which keys: those of TiKV's raw clients, or those of its transactional clients. The two sets are separate.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum KeyMode {
    #[default]
    Raw,
    Txn,
}

impl KeyMode {
    fn client(self, raw: &Raw) -> Kv {
        let mode = match self {
            KeyMode::Raw => Mode::Raw,
            KeyMode::Txn => Mode::Txn,
        };
        raw.kv(mode)
    }
}

/// How keys are written in the request and the response: as UTF-8 text or in hexadecimal.
#[derive(Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Encoding {
    #[default]
    Text,
    Hex,
}

impl Encoding {
    fn decode(self, key: &str) -> Result<Vec<u8>, ApiError> {
        match self {
            Encoding::Text => Ok(key.into()),
            Encoding::Hex => {
                hex::decode(key).map_err(|_| invalid(format!("`{key}` is not valid hexadecimal")))
            }
        }
    }

    fn encode(self, key: &[u8]) -> Result<String, ApiError> {
        match self {
            Encoding::Hex => Ok(hex::encode(key)),
            Encoding::Text => String::from_utf8(key.into()).map_err(|_| {
                ApiError::new(ErrorKind::InvalidArgument, "a key is not valid UTF-8")
                    .hint("repeat the request with `encoding=hex`")
            }),
        }
    }
}

/// Keys are binary and longer than a `PageToken` can be, so this list has its own token: the last key in hexadecimal.
#[derive(Default, Deserialize, utoipa::IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Listing {
    /// Return only keys with this prefix.
    prefix: String,
    /// Return only keys after this one.
    after: Option<String>,
    /// The `next_page_token` of the previous page. It takes precedence over `after`.
    #[serde(alias = "page")]
    page_token: Option<String>,
    /// Maximum number of keys to return. Default: 1000.
    #[serde(alias = "page_size")]
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// Also return the values. A page then ends after 4 MiB.
    values: bool,
    #[param(inline)]
    mode: KeyMode,
    #[param(inline)]
    encoding: Encoding,
}

#[derive(Default, Deserialize, utoipa::IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Options {
    /// Time to live of the written value, in seconds; only for raw keys. Default (0): no expiry.
    #[param(format = Int64, maximum = 4294967295_u32)]
    ttl_s: u32,
    #[param(inline)]
    mode: KeyMode,
    #[param(inline)]
    encoding: Encoding,
}

/// The key that a request addresses, with the options from its query string.
pub(crate) struct KeyTarget {
    database: String,
    key: Vec<u8>,
    mode: KeyMode,
    ttl_s: u64,
}

impl FromRequestParts<App> for KeyTarget {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<KeyTarget, ApiError> {
        let Path((database, key)) = Path::<(String, String)>::from_request_parts(parts, app).await?;
        let Query(options) = Query::<Options>::from_request_parts(parts, app).await?;
        Ok(KeyTarget {
            database,
            key: options.encoding.decode(&key)?,
            mode: options.mode,
            ttl_s: options.ttl_s.into(),
        })
    }
}

type EtagHeader = [(HeaderName, String); 1];

fn compute_etag(value: &[u8]) -> String {
    format!("\"{}\"", hex::encode(Sha256::digest(value)))
}

fn is_conditional(headers: &HeaderMap) -> bool {
    headers.contains_key(IF_MATCH) || headers.contains_key(IF_NONE_MATCH)
}

/// Whether any entity tag in `header` matches `current`. `If-None-Match` uses weak comparison, so it ignores
/// the `W/` prefix.
fn etag_matches(headers: &HeaderMap, header: HeaderName, current: &str) -> bool {
    let ignores_weak_prefix = header == IF_NONE_MATCH;
    for list in headers.get_all(header) {
        for entry in list.as_bytes().split(|byte| *byte == b',') {
            let entry = entry.trim_ascii();
            let tag = match entry.strip_prefix(b"W/") {
                Some(tag) if ignores_weak_prefix => tag,
                _ => entry,
            };
            if entry == b"*" || tag == current.as_bytes() {
                return true;
            }
        }
    }
    false
}

/// Whether the request's preconditions hold for the current value (RFC 9110, sections 13.1.1 and 13.1.2).
fn conditions_hold(headers: &HeaderMap, current: Option<&[u8]>) -> bool {
    let Some(current) = current else {
        // A missing key matches no entity tag, not even `*`.
        return !headers.contains_key(IF_MATCH);
    };
    let etag = compute_etag(current);
    let header_matches = |header| etag_matches(headers, header, &etag);
    let if_match_holds = !headers.contains_key(IF_MATCH) || header_matches(IF_MATCH);
    if_match_holds && !header_matches(IF_NONE_MATCH)
}

/// Returns the permissions that a write needs. A conditional write reveals something about the current value,
/// so it also needs the read permission.
fn write_permissions(headers: &HeaderMap) -> &'static [&'static str] {
    if is_conditional(headers) {
        &[READ_PERMISSION, WRITE_PERMISSION]
    } else {
        &[WRITE_PERMISSION]
    }
}

async fn read_value(body: Body) -> Result<Vec<u8>, ApiError> {
    let collected = body.collect().await.map_err(invalid)?;
    Ok(collected.to_bytes().into())
}

/// Sets a key, or deletes it if `value` is `None`. A conditional write uses compare-and-swap, so it fails if
/// the value changes after the preconditions were checked.
async fn write(
    raw: &Raw,
    target: &KeyTarget,
    headers: &HeaderMap,
    value: Option<&[u8]>,
) -> Result<(), ApiError> {
    let KeyTarget { key, ttl_s, .. } = target;
    let client = target.mode.client(raw);
    if !is_conditional(headers) {
        return Ok(client.set(key, value, *ttl_s).await?);
    }
    let current = client.get(key).await?;
    let current = current.as_deref();
    if conditions_hold(headers, current) {
        let is_written = client.compare_and_set(key, current, value, *ttl_s).await?;
        if is_written {
            return Ok(());
        }
    }
    Err(ApiError::new(
        ErrorKind::FailedPrecondition,
        "the key does not match the precondition; nothing was changed",
    )
    .hint("read the key again to get its current ETag"))
}

/// List keys
///
/// Each page of transactional keys is read at one timestamp. Requires `db.key.read`.
#[utoipa::path(get, path = "/v1/databases/{name}/keys", tag = "keys",
    params(("name" = String, Path, description = "Name of the database."), Listing),
    responses((status = 200, body = KeyPage)))]
pub(crate) async fn list_keys(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    Query(listing): Query<Listing>,
) -> Result<Json<KeyPage>, ApiError> {
    let database = app.catalog.open(&ctx, &[READ_PERMISSION], &name).await?;
    // Only raw keys can be listed without reading their values.
    let needs_value_scan = listing.values || listing.mode == KeyMode::Txn;
    if needs_value_scan {
        let page = tokio::time::timeout_at(ctx.deadline().into(), listing.scan(&database.raw))
            .await
            .map_err(|_| {
                flaredb_client::Error::Unavailable("the keys could not be read in time".to_owned())
            })??;
        return Ok(Json(page));
    }

    let start = listing.start()?;
    let limit = listing.limit()?;
    // The range needs no end, because `Listing::page` drops the keys beyond the prefix.
    let unbounded_end = b"";
    let keys = database.raw.keys(&start, unbounded_end, limit + 1).await?;
    listing.page(keys, limit).map(Json)
}

impl Listing {
    fn limit(&self) -> Result<usize, ApiError> {
        match self.limit.unwrap_or(MAX_PAGE_KEYS) {
            limit @ 1..=MAX_PAGE_KEYS => Ok(limit),
            limit => Err(invalid(format!(
                "the limit {limit} is not between 1 and {MAX_PAGE_KEYS}"
            ))),
        }
    }

    /// The first key that the page may contain.
    fn start(&self) -> Result<Vec<u8>, ApiError> {
        let after = match (&self.page_token, &self.after) {
            (Some(token), _) => Some(hex::decode(token).map_err(|_| invalid(hearth_types::PageTokenError))?),
            (None, Some(after)) => Some(self.encoding.decode(after)?),
            (None, None) => None,
        };
        let first_after = match after {
            // Appending a zero byte gives the smallest key after `after`.
            Some(after) => [after, vec![0]].concat(),
            None => Vec::new(),
        };
        let first_with_prefix = self.encoding.decode(&self.prefix)?;
        Ok(first_with_prefix.max(first_after))
    }

    /// Builds the page from a scan of keys and values.
    async fn scan(&self, raw: &Raw) -> Result<KeyPage, ApiError> {
        let mut limit = self.limit()?;
        let end = prefix_end(&self.encoding.decode(&self.prefix)?);
        let mut cursor = self.mode.client(raw).scan(&self.start()?, &end).await?;

        // Read one pair more than the page holds, which shows whether more follow.
        let mut pairs = Vec::new();
        let mut value_bytes = 0;
        while pairs.len() <= limit
            && let Some(item) = cursor.next().await?
        {
            if value_bytes >= MAX_PAGE_VALUE_BYTES {
                // The values have filled the page. Lowering the limit makes this item the extra pair.
                limit = pairs.len();
            }
            let value = if self.values { item.value } else { Bytes::new() };
            value_bytes += value.len();
            pairs.push(Pair { key: item.key, value });
        }

        let keys = pairs.iter().map(|pair| pair.key.clone()).collect();
        let mut page = self.page(keys, limit)?;
        if self.values {
            let page_pairs = pairs.iter().take(limit);
            page.values = Some(
                page_pairs
                    .map(|pair| BASE64_STANDARD.encode(&pair.value))
                    .collect(),
            );
        }
        Ok(page)
    }

    /// Builds the page from the keys at or after [`Self::start`]. The caller passes up to `limit + 1` keys;
    /// the extra one shows that more follow.
    fn page(&self, mut candidates: Vec<Bytes>, limit: usize) -> Result<KeyPage, ApiError> {
        let prefix = self.encoding.decode(&self.prefix)?;
        candidates.retain(|key| key.starts_with(&prefix));
        let more = candidates.len() > limit;
        candidates.truncate(limit);
        Ok(KeyPage {
            keys: candidates
                .iter()
                .map(|key| self.encoding.encode(key))
                .collect::<Result<_, _>>()?,
            values: None,
            more,
            next_page_token: if more {
                candidates.last().map(hex::encode)
            } else {
                None
            },
        })
    }
}

/// Get value
///
/// Requires `db.key.read`.
#[utoipa::path(get, path = "/v1/databases/{name}/keys/{key}", operation_id = "get_key", tag = "keys",
    params(KeyPath, Options, Revalidation),
    responses((status = 200, body = inline(BinaryValue), content_type = BINARY,
            headers(("ETag" = String, description = "The SHA-256 of the value."))),
        (status = 304, description = "The value has the `ETag` of `If-None-Match`"),
        (status = 404, description = "The key or the database does not exist")))]
pub(crate) async fn get_key(
    ctx: OpContext,
    State(app): State<App>,
    target: KeyTarget,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let database = app
        .catalog
        .open(&ctx, &[READ_PERMISSION], &target.database)
        .await?;
    let value = target.mode.client(&database.raw).get(&target.key).await?;
    let value = value.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "there is no such key"))?;
    let tag = compute_etag(&value);
    if etag_matches(&headers, IF_NONE_MATCH, &tag) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, tag)]).into_response());
    }
    // The value is a tenant's data. A browser must not render it as a page from the cluster's origin.
    let content_headers = [(CONTENT_TYPE, BINARY), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    Ok((content_headers, [(ETAG, tag)], value).into_response())
}

/// Set value
///
/// Stores the body, of at most 1 MiB. Requires `db.key.write`, and with a precondition also `db.key.read`.
#[utoipa::path(put, path = "/v1/databases/{name}/keys/{key}", tag = "keys",
    params(KeyPath, Options, Preconditions),
    request_body(content = inline(BinaryValue), content_type = BINARY),
    responses((status = 204, headers(("ETag" = String, description = "The SHA-256 of the value."))),
        (status = 412, description = "The precondition failed"),
        (status = 429, description = "The database is full, or has too many requests in progress"),
        (status = 504, description = "The outcome is unknown: the value may have been set")))]
pub(crate) async fn put_key(
    ctx: OpContext,
    State(app): State<App>,
    target: KeyTarget,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, EtagHeader), ApiError> {
    let database = app
        .catalog
        .open(&ctx, write_permissions(&headers), &target.database)
        .await?;
    let value = tokio::time::timeout_at(ctx.deadline().into(), read_value(body)).await;
    let value = value.map_err(invalid)??;
    write(&database.raw, &target, &headers, Some(&value)).await?;
    Ok((StatusCode::NO_CONTENT, [(ETAG, compute_etag(&value))]))
}

/// Delete key
///
/// Succeeds also if the key does not exist. Requires `db.key.write`, and with a precondition also `db.key.read`.
#[utoipa::path(delete, path = "/v1/databases/{name}/keys/{key}", tag = "keys",
    params(KeyPath, Options, Preconditions),
    responses((status = 204), (status = 412, description = "The precondition failed"),
        (status = 504, description = "The outcome is unknown: the key may have been deleted")))]
pub(crate) async fn delete_key(
    ctx: OpContext,
    State(app): State<App>,
    target: KeyTarget,
    headers: HeaderMap,
) -> Result<StatusCode, ApiError> {
    let database = app
        .catalog
        .open(&ctx, write_permissions(&headers), &target.database)
        .await?;
    write(&database.raw, &target, &headers, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_tokens_walk_binary_keys_within_the_prefix() {
        let stored: [&[u8]; 6] = [b"", b"a", b"a\0", b"a\xff", b"a\xff\0", b"b"];
        let mut listing = Listing {
            // The prefix is `a` in hexadecimal.
            prefix: "61".to_owned(),
            limit: Some(2),
            encoding: Encoding::Hex,
            ..Listing::default()
        };
        let mut pages = Vec::new();
        loop {
            let start = listing.start().unwrap();
            // As in `list_keys`, pass one key more than the limit.
            let candidates = stored.into_iter().filter(|key| **key >= *start).take(3);
            let page = listing
                .page(candidates.map(Bytes::from_static).collect(), 2)
                .unwrap();
            assert_eq!(page.more, page.next_page_token.is_some());
            pages.push(page.keys);
            listing.page_token = page.next_page_token;
            if !page.more {
                break;
            }
        }
        assert_eq!(pages, [["61", "6100"], ["61ff", "61ff00"]]);
        listing.page_token = Some("not a token".to_owned());
        assert_eq!(listing.start().unwrap_err().kind, ErrorKind::InvalidArgument);
    }
}
