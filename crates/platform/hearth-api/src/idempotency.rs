//! Idempotency keys: a mutation runs at most once, and a retry gets the first response.
//!
//! ```text
//! (none) ──claim──> Running ──2xx, 3xx──> Done      a retry gets the stored response
//!    ^                 │ └────5xx───────> Unknown   a retry gets 409: the change may have been made
//!    └──────4xx────────┘                            nothing was changed, so a retry runs again
//! ```
//!
//! If a server crashes during a request, its record stays `Running`. A retry waits for it, and then treats it
//! as `Unknown`.
//!
//! Records are stored in Chainfire. A stored response is *sealed* (encrypted), because it may hold secrets.

use std::time::Duration;

use aws_lc_rs::hmac::{self, HMAC_SHA256};
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use chainfire_client::{Lease, Table, TableError, Txn};
use futures::StreamExt;
use hearth_seal::Sealer;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::format::Format;
use hearth_service::rest::IDEMPOTENCY_KEY;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::extract::invalid_input;
use crate::record_budget::{RETENTION_S, RecordBudget};
use crate::references::original_uri;
use crate::request_store::RequestStore;
use crate::response_body::buffer_response;

pub(crate) const MAX_KEY_LENGTH: usize = 128;
pub(crate) const KEY_PATTERN: &str = "^[A-Za-z0-9_-]+$";
const VERSION: u32 = 1;
const FORMAT: Format = Format::new("the idempotency record", VERSION);
/// Maximum size of a response body that is stored for replay.
const MAX_STORED_BYTES: usize = 512 << 10;
/// Maximum number of request bytes that are buffered before the handler has checked the caller's permissions.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// How long a retry waits for the first request to finish.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The validated `Idempotency-Key` header, for handlers that store the response in their own transaction.
#[derive(Clone, Debug, Default)]
pub struct IdempotencyKey(pub Option<String>);

impl IdempotencyKey {
    fn parse(headers: &HeaderMap) -> Result<Self, ApiError> {
        let mut values = headers.get_all(IDEMPOTENCY_KEY).iter();
        let Some(value) = values.next() else {
            return Ok(Self(None));
        };
        let is_repeated = values.next().is_some();
        match value.to_str() {
            Ok(key) if !is_repeated && is_valid_key(key) => Ok(Self(Some(key.to_owned()))),
            _ => Err(
                ApiError::new(ErrorKind::InvalidArgument, "invalid Idempotency-Key header")
                    .hint("send it once, with 1 to 128 of a-z, A-Z, 0-9, - and _"),
            ),
        }
    }
}

fn is_valid_key(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=MAX_KEY_LENGTH).contains(&key.len()) && key.bytes().all(is_allowed)
}

impl<S: Send + Sync> FromRequestParts<S> for IdempotencyKey {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::parse(&parts.headers)
    }
}

/// The record that is stored in Chainfire for each idempotency key.
#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    /// A keyed digest of the request's method, path, query and body, which detects reuse of the key for
    /// another request.
    #[serde(rename = "request")]
    request_digest: String,
    state: State,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    /// The nonce and the encrypted [`StoredResponse`], in base64.
    Done(String, String),
    Unknown,
}

#[derive(Serialize, Deserialize)]
struct StoredResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: String,
}

/// A secret that is derived from the service's seal key, the caller and the idempotency key. The record's
/// name, the request digest and the response's encryption key are in turn derived from this secret. The
/// idempotency key itself is never stored.
struct RecordSecret(hmac::Key);

impl RecordSecret {
    fn new(seal_key: &[u8], caller: &str, key: &str) -> Self {
        let service_secret = Self(hmac::Key::new(HMAC_SHA256, seal_key));
        let secret = service_secret.derive(&[b"idempotency", caller.as_bytes(), key.as_bytes()]);
        Self(hmac::Key::new(HMAC_SHA256, secret.as_ref()))
    }

    /// Computes an HMAC of `fields`. Each field is prefixed with its length, so that different lists cannot
    /// collide.
    fn derive(&self, fields: &[&[u8]]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.0);
        for field in fields {
            context.update(&(field.len() as u64).to_be_bytes());
            context.update(field);
        }
        context.sign()
    }

    fn sealer(&self) -> Option<Sealer> {
        let encryption_key = self.derive(&[b"response"]);
        Some(Sealer::new(encryption_key.as_ref().try_into().ok()?))
    }

    /// Encrypts a response into a [`State::Done`]. Headers whose values are not text are left out.
    fn seal(&self, head: &axum::http::response::Parts, body: &[u8]) -> Option<State> {
        let mut headers = Vec::new();
        for (name, value) in &head.headers {
            if let Ok(text) = value.to_str() {
                headers.push((name.to_string(), text.to_owned()));
            }
        }
        let response = StoredResponse {
            status: head.status.as_u16(),
            headers,
            body: BASE64.encode(body),
        };
        let plaintext = serde_json::to_vec(&response).ok()?;
        let (nonce, sealed) = self.sealer()?.seal_detached(&[], plaintext)?;
        Some(State::Done(BASE64.encode(nonce), BASE64.encode(sealed)))
    }

    /// Decrypts a stored response and marks it as replayed. Returns `None` if the response is damaged or was
    /// sealed with another secret.
    fn open(&self, nonce: &str, sealed: &str) -> Option<Response> {
        let nonce = BASE64.decode(nonce).ok()?;
        let sealed = BASE64.decode(sealed).ok()?;
        let plaintext = self.sealer()?.open_detached(&[], &nonce, sealed)?;
        let stored: StoredResponse = serde_json::from_slice(&plaintext).ok()?;

        let mut response = Response::new(Body::from(BASE64.decode(stored.body).ok()?));
        *response.status_mut() = StatusCode::from_u16(stored.status).ok()?;
        for (name, value) in stored.headers {
            response
                .headers_mut()
                .append(HeaderName::try_from(name).ok()?, value.try_into().ok()?);
        }
        response
            .headers_mut()
            .insert("idempotent-replayed", HeaderValue::from_static("true"));
        Some(response)
    }
}

/// The result of looking up a request's idempotency key.
pub(crate) enum ClaimOutcome {
    /// The key is new. The caller must run the request and pass its response to [`Claim::finish`].
    First(Box<Claim>, Box<Request>),
    /// The key was used before, and this is the stored response.
    Replay(Response),
}

/// A request's claim on its idempotency record.
pub(crate) struct Claim {
    table: Table<Record>,
    name: String,
    request_digest: String,
    secret: RecordSecret,
    /// The lease with which the record expires. It is set once this request has created the record.
    lease: Option<Lease>,
    /// The tenant whose share of `budget` the stored response counts against. A tenant is one caller, or all
    /// service accounts of a project together.
    tenant: String,
    budget: RecordBudget,
}

/// Authenticates the caller, and either claims the request's idempotency key or returns the stored response.
///
/// `body_limit` bounds how much of the body is read to identify the request. If `tenant` is `None`, the
/// caller counts as its own tenant.
pub(crate) async fn begin(
    store: &RequestStore,
    is_upload: bool,
    body_limit: u64,
    tenant: Option<String>,
    request: Request,
) -> Result<ClaimOutcome, ApiError> {
    let (parts, body) = request.into_parts();
    let caller = (store.authenticate)(&parts)?;
    let key = IdempotencyKey::parse(&parts.headers)?.0.unwrap_or_default();

    let size = body.size_hint().exact();
    // A large upload is identified by its length alone, so that it is never held in memory.
    let is_large_upload = is_upload && size.is_none_or(|size| size > body_limit);
    let (body_fingerprint, body) = if is_large_upload {
        (format!("{size:?}").into(), body)
    } else {
        let limit = usize::try_from(body_limit).unwrap_or(usize::MAX);
        fingerprint(body, limit.min(MAX_BUFFERED_BYTES)).await?
    };

    let secret = RecordSecret::new(&store.seal_key, &caller, &key);
    let target = original_uri(&parts).path_and_query();
    let target = target.map_or("", |target| target.as_str());
    let request_digest = secret.derive(&[
        parts.method.as_str().as_bytes(),
        target.as_bytes(),
        &body_fingerprint,
    ]);
    let mut claim = Box::new(Claim {
        table: Table::new(&store.client, &format!("{}keys/", store.prefix)).versioned(FORMAT, "version"),
        name: hex::encode(secret.derive(&[b"name"])),
        request_digest: hex::encode(request_digest),
        secret,
        lease: None,
        tenant: tenant.unwrap_or(caller),
        budget: store.budget.clone(),
    });
    let earlier_response = claim.acquire().await?;
    Ok(match earlier_response {
        Some(response) => ClaimOutcome::Replay(response),
        None => ClaimOutcome::First(claim, Box::new(Request::from_parts(parts, body))),
    })
}

/// Returns the bytes that identify a body, and an equivalent body for the handler. A body of up to `limit`
/// bytes is identified by its whole content, and a larger one by its first `limit` bytes and its length.
async fn fingerprint(body: Body, limit: usize) -> Result<(Bytes, Body), ApiError> {
    let size = body.size_hint().exact();
    let mut rest = body.into_data_stream();
    let mut head = Vec::new();
    while head.len() <= limit {
        let Some(chunk) = rest.next().await else {
            let whole = Bytes::from(head);
            return Ok((whole.clone(), Body::from(whole)));
        };
        let chunk = chunk.map_err(|error| invalid_input("request body", &error.to_string()))?;
        head.extend_from_slice(&chunk);
    }

    // The body exceeds the limit. The handler gets the part that has been read, followed by the rest.
    let body_fingerprint = [&head[..limit], format!("{size:?}").as_bytes()].concat();
    let already_read = futures::stream::iter([Ok(Bytes::from(head))]);
    Ok((
        body_fingerprint.into(),
        Body::from_stream(already_read.chain(rest)),
    ))
}

impl Claim {
    /// Creates the record and returns `None`. If an earlier request has created it, waits for that request
    /// and returns its response.
    async fn acquire(&mut self) -> Result<Option<Response>, ApiError> {
        let conflict = |message: &str, hint: &str| ApiError::new(ErrorKind::Conflict, message).hint(hint);
        let outcome_unknown = || {
            conflict(
                "the first request with this idempotency key is still running or has left no response",
                "check whether the change was made; if not, retry with a new key",
            )
        };
        let deadline = Instant::now() + FIRST_REQUEST_TIMEOUT;
        while Instant::now() < deadline {
            let Some(record) = self.table.get(&self.name).await?.map(|stored| stored.value) else {
                if self.create().await? {
                    return Ok(None);
                }
                // Another request created the record first, so read it again.
                continue;
            };
            if record.request_digest != self.request_digest {
                return Err(conflict(
                    "this idempotency key was used for another request",
                    "use a new key for a new request",
                ));
            }
            match record.state {
                State::Running => tokio::time::sleep(POLL_INTERVAL).await,
                State::Done(nonce, sealed) => {
                    let response = self.secret.open(&nonce, &sealed).ok_or_else(outcome_unknown)?;
                    return Ok(Some(response));
                }
                State::Unknown => break,
            }
        }
        Err(outcome_unknown())
    }

    /// Creates the record in the state `Running` if it does not exist. Returns `false` if another request
    /// created it first, so only one of several concurrent requests runs.
    async fn create(&mut self) -> Result<bool, TableError> {
        let lease = self.table.client().lease_grant(RETENTION_S).await?;
        let put = self
            .table
            .put_op(&self.name, &self.record(State::Running), lease.id())?;

        // Revision 0 means that the record does not exist.
        let txn = Txn::new().when([self.table.unchanged(&self.name, 0)]).then([put]);
        let outcome = self.table.client().txn(txn).await;
        if outcome.as_ref().is_ok_and(|outcome| outcome.succeeded) {
            self.lease = Some(lease);
            return Ok(true);
        }
        // Revoking the lease also deletes the record if it was written but the acknowledgement was lost. If
        // the revocation fails, the lease expires by itself.
        let _ = lease.revoke().await;
        outcome?;
        Ok(false)
    }

    fn record(&self, state: State) -> Record {
        Record {
            version: VERSION,
            request_digest: self.request_digest.clone(),
            state,
        }
    }

    /// Stores the request's outcome. Returns the response even if storing fails.
    pub(crate) async fn finish(self, response: Response) -> Response {
        let status = response.status();
        let (outcome, response) = if status.is_client_error() {
            // A 4xx changed nothing, so a retry may run again.
            (self.delete_record().await, response)
        } else {
            let (state, response) = self.final_state(response).await;
            (self.store_state(state).await, response)
        };
        if let Err(error) = outcome {
            tracing::warn!(%error, "cannot store the response to an idempotent request");
        }
        response
    }

    /// Returns the state to store, and the response to send. A 5xx, or a response that is too large or
    /// streamed, cannot be replayed and is stored as `Unknown`.
    async fn final_state(&self, response: Response) -> (State, Response) {
        let (head, body) = match buffer_response(response).await {
            Ok(buffered) => buffered,
            Err(streamed) => return (State::Unknown, *streamed),
        };
        let is_storable = !head.status.is_server_error() && body.len() <= MAX_STORED_BYTES;
        let state = if is_storable {
            self.secret.seal(&head, &body).unwrap_or(State::Unknown)
        } else {
            State::Unknown
        };
        (state, Response::from_parts(head, Body::from(body)))
    }

    /// Returns the ID of the record's lease. Only the request that created the record gets here, and that
    /// request always has the lease.
    fn lease_id(&self) -> i64 {
        self.lease.as_ref().map_or(0, Lease::id)
    }

    /// Deletes the record by revoking its lease.
    async fn delete_record(&self) -> Result<(), TableError> {
        self.table.client().lease_revoke(self.lease_id()).await?;
        Ok(())
    }

    /// Writes the record's final state. If the tenant's records then exceed their size limit, the oldest are
    /// deleted before they expire.
    async fn store_state(&self, state: State) -> Result<(), TableError> {
        let lease = self.lease_id();
        let client = self.table.client();
        let response_bytes = match &state {
            State::Done(_, sealed) => sealed.len(),
            State::Running | State::Unknown => 0,
        };
        let evicted_leases = self.budget.add(&self.tenant, lease, response_bytes);
        let put = self.table.put_op(&self.name, &self.record(state), lease)?;
        client.txn(Txn::new().then([put])).await?;

        // Ignore errors, because the evicted leases may have expired already.
        futures::future::join_all(evicted_leases.into_iter().map(|lease| client.lease_revoke(lease))).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_sealed_by_a_released_version_can_be_opened() {
        let sealed = "UAx24dZyzhcIGcHlAw2W4s5TLQw0tjLUjBnAdT6aVz2hntfun5+CyVd6qrEFwxvUsgNKa4k=";
        let response = RecordSecret::new(&[7; 32], "caller", "key").open("AAECAwQFBgcICQoL", sealed);
        assert_eq!(response.unwrap().status(), 201);
    }

    #[tokio::test]
    async fn a_large_body_is_read_only_up_to_the_limit_and_arrives_whole() {
        let (sender, mut chunks) = tokio::sync::mpsc::channel::<std::io::Result<&str>>(4);
        sender.try_send(Ok("abcde")).unwrap();
        let body = Body::from_stream(futures::stream::poll_fn(move |context| chunks.poll_recv(context)));
        let (content, body) = fingerprint(body, 4).await.unwrap();
        // The fingerprint is the first four bytes and the declared length, which is `None` for a stream.
        assert_eq!(content, "abcdNone");
        sender.try_send(Ok("fg")).unwrap();
        drop(sender);
        assert_eq!(axum::body::to_bytes(body, 100).await.unwrap(), "abcdefg");

        // A body within the limit is its own fingerprint. Larger bodies with the same start differ by length.
        let fingerprint_of = async |text: &'static str| fingerprint(Body::from(text), 4).await.unwrap().0;
        assert_eq!(fingerprint_of("abcd").await, "abcd");
        assert_ne!(fingerprint_of("abcdef").await, fingerprint_of("abcdefg").await);
    }

    #[test]
    fn a_stored_response_opens_only_for_its_cluster_caller_and_key() {
        let (head, ()) = Response::new(()).into_parts();
        let secret = RecordSecret::new(&[7; 32], "caller", "key");
        let Some(State::Done(nonce, sealed)) = secret.seal(&head, b"secret") else {
            panic!("the response is not sealed");
        };
        assert!(secret.open(&nonce, &sealed).is_some());
        for other in [
            RecordSecret::new(&[8; 32], "caller", "key"),
            RecordSecret::new(&[7; 32], "other", "key"),
            RecordSecret::new(&[7; 32], "caller", "other"),
            RecordSecret::new(&[7; 32], "callerk", "ey"),
        ] {
            assert!(other.open(&nonce, &sealed).is_none());
        }
    }
}
