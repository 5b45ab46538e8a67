//! The store backend for a bucket of an S3-compatible server.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hearth_service::external_tls::{CaError, client_config_trusting};
use hearth_service::http_client;
use reqwest::header::IF_NONE_MATCH;
use reqwest::{Client, RequestBuilder, StatusCode};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use url::Url;

use super::{MAX_OBJECT_BYTES, Object, too_large};
use crate::error::{BackupError, Result};

const DEFAULT_REGION: &str = "us-east-1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough to transfer one chunk at 300 kbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const SIGNATURE_VALIDITY: Duration = Duration::from_secs(15 * 60);
const RETRY_DELAYS_MS: [u64; 3] = [200, 1000, 3000];

/// A bucket, and the credentials for it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct S3Location {
    /// The server's URL, such as `https://s3.eu-central-1.amazonaws.com`.
    pub endpoint: String,
    pub bucket: String,
    /// The directory in the bucket; may be empty.
    pub prefix: String,
    /// The region; empty means `us-east-1`.
    pub region: String,
    pub access_key: String,
    pub secret_key: String,
    /// CA certificates in PEM, to trust instead of the system's.
    pub ca_certificate: Option<String>,
}

impl fmt::Display for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = format!("{}/{}", self.bucket, self.prefix.trim_matches('/'));
        write!(
            f,
            "`{}/{}`",
            self.endpoint.trim_end_matches('/'),
            path.trim_end_matches('/')
        )
    }
}

impl fmt::Debug for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "S3Location({self})")
    }
}

fn is_valid_endpoint(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().is_none()
        && url.query().is_none()
}

impl S3Location {
    /// Validates the location, and returns the bucket for which request URLs are signed.
    fn bucket(&self) -> Result<Bucket> {
        let invalid = |reason: &str| BackupError::Invalid(format!("invalid S3 location: {reason}"));
        let endpoint = match Url::parse(&self.endpoint) {
            Ok(url) if is_valid_endpoint(&url) => url,
            _ => {
                return Err(invalid(
                    "the endpoint must be a URL such as `https://s3.example.org`, without credentials",
                ));
            }
        };

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !(3..=63).contains(&self.bucket.len()) || !self.bucket.chars().all(is_allowed) {
            return Err(invalid(
                "a bucket name has 3 to 63 letters, digits, `-`, `_` and `.`; give a path as the prefix",
            ));
        }
        let mut prefix_parts = self.prefix.trim_matches('/').split_terminator('/');
        if prefix_parts.any(|part| matches!(part, "" | "." | "..")) {
            return Err(invalid("the prefix must not contain `//`, `.` or `..`"));
        }

        // AWS prefers virtual-hosted URLs, but its certificate does not cover bucket names with a dot. Other
        // servers expect path-style URLs.
        let is_aws = endpoint
            .host_str()
            .is_some_and(|host| host.ends_with(".amazonaws.com"));
        let style = if is_aws && !self.bucket.contains('.') {
            UrlStyle::VirtualHost
        } else {
            UrlStyle::Path
        };
        let region = if self.region.is_empty() {
            DEFAULT_REGION
        } else {
            &self.region
        };
        Bucket::new(endpoint, style, self.bucket.clone(), region.to_owned())
            .map_err(|error| invalid(&error.to_string()))
    }

    fn client(&self) -> Result<Client> {
        let mut builder = http_client::internet()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        if let Some(pem) = &self.ca_certificate {
            let tls = client_config_trusting(pem.as_bytes()).map_err(|error| {
                BackupError::Invalid(match error {
                    CaError::Empty | CaError::Pem(_) => {
                        "the S3 server's CA file holds no certificate; give it in PEM form".to_owned()
                    }
                    CaError::Certificate(error) => format!("cannot use the S3 server's CA file: {error}"),
                })
            })?;
            builder = builder.tls_backend_preconfigured(tls);
        } else if self.endpoint.starts_with("http:") {
            // Plain HTTP needs no certificates. Skip loading the system's, which fails on a host without any.
            builder = builder.tls_certs_only([]);
        }
        builder.build().map_err(|error| {
            BackupError::Invalid(format!("cannot set up the S3 client: {}", describe(error)))
        })
    }
}

#[derive(Debug)]
pub(crate) struct S3 {
    location: S3Location,
    bucket: Bucket,
    credentials: Credentials,
    /// Empty, or ending with `/`.
    prefix: String,
    client: Client,
}

/// What a write does if the object exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfExists {
    Replace,
    /// Leaves the object unchanged, provided that the server supports conditional writes.
    Keep,
}

/// How far below its prefix a listing reaches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    Recursive,
    Children,
}

pub(super) struct Listing {
    pub(super) objects: Vec<Object>,
    /// The names of the subdirectories. Only a listing of [`Depth::Children`] has any.
    pub(super) directories: Vec<String>,
}

struct Response {
    status: StatusCode,
    body: Vec<u8>,
}

impl Response {
    /// Returns the text of an element of an S3 error document.
    fn error_field(&self, element: &str) -> Option<&str> {
        let document = str::from_utf8(&self.body).ok()?;
        let (_, rest) = document.split_once(&format!("<{element}>"))?;
        rest.split('<').next()
    }
}

/// Formats the error with its causes. The URL is left out because its query holds a signature.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Sends a request without retrying. Stops reading once the body is larger than any valid object.
async fn send_once(request: RequestBuilder) -> reqwest::Result<Response> {
    let mut response = request.send().await?;
    let mut body = Vec::new();
    while body.len() as u64 <= MAX_OBJECT_BYTES
        && let Some(part) = response.chunk().await?
    {
        body.extend_from_slice(&part);
    }
    Ok(Response {
        status: response.status(),
        body,
    })
}

fn is_transient(status: StatusCode) -> bool {
    status.is_server_error()
        || matches!(
            status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT
        )
}

impl S3 {
    pub(super) fn new(location: &S3Location) -> Result<Self> {
        let prefix = location.prefix.trim_matches('/');
        Ok(Self {
            location: location.clone(),
            bucket: location.bucket()?,
            credentials: Credentials::new(&location.access_key, &location.secret_key),
            prefix: if prefix.is_empty() {
                String::new()
            } else {
                format!("{prefix}/")
            },
            client: location.client()?,
        })
    }

    pub(super) fn location(&self) -> &S3Location {
        &self.location
    }

    /// Returns the S3 key of the object `name`.
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Sends a request, retrying after network errors and transient statuses. Retrying is safe because all
    /// requests are idempotent.
    async fn send(&self, request: &(dyn Fn() -> RequestBuilder + Sync)) -> Result<Response> {
        let mut delays = RETRY_DELAYS_MS.iter();
        loop {
            let result = send_once(request()).await;
            let is_retryable = match &result {
                Ok(response) => is_transient(response.status),
                Err(_) => true,
            };
            if is_retryable && let Some(delay_ms) = delays.next() {
                tokio::time::sleep(Duration::from_millis(*delay_ms)).await;
                continue;
            }
            return result.map_err(|error| {
                BackupError::Unavailable(format!("cannot reach {}: {}", self.location, describe(error)))
            });
        }
    }

    /// Returns the body of a successful response, or an error saying that `action` on `name` failed.
    fn expect_success(&self, action: &str, name: &str, response: Response) -> Result<Vec<u8>> {
        if response.status.is_success() {
            return Ok(response.body);
        }
        let code = response.error_field("Code").unwrap_or_default();
        let advice = match code {
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" => "; check the access key and the secret key",
            "AccessDenied" => "; check the key's permissions on the bucket, and this host's clock",
            "AuthorizationQueryParametersError" | "PermanentRedirect" => {
                "; check the region and the endpoint"
            }
            // The body is not an S3 error document.
            "" => "; check that the endpoint is an S3 server",
            _ => "",
        };
        let message = format!(
            "cannot {action} `{name}` at {}: HTTP {} {:.60}{advice}",
            self.location,
            response.status.as_u16(),
            code.escape_debug().to_string(),
        );
        Err(if is_transient(response.status) {
            BackupError::Unavailable(message)
        } else {
            BackupError::Refused(message)
        })
    }

    /// Creates the bucket if the server says that it does not exist. Later requests report any other refusal.
    pub(super) async fn ensure_bucket(&self) -> Result<()> {
        let url = self
            .bucket
            .head_bucket(Some(&self.credentials))
            .sign(SIGNATURE_VALIDITY);
        let response = self.send(&|| self.client.head(url.clone())).await?;
        if response.status != StatusCode::NOT_FOUND {
            return Ok(());
        }
        let url = self
            .bucket
            .create_bucket(&self.credentials)
            .sign(SIGNATURE_VALIDITY);
        let response = self.send(&|| self.client.put(url.clone()).body("")).await?;
        self.expect_success("create the bucket", &self.location.bucket, response)
            .map(drop)
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let url = self
            .bucket
            .get_object(Some(&self.credentials), &self.key(name))
            .sign(SIGNATURE_VALIDITY);
        let response = self.send(&|| self.client.get(url.clone())).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        if response.body.len() as u64 > MAX_OBJECT_BYTES {
            return Err(too_large(name));
        }
        self.expect_success("read", name, response).map(Some)
    }

    #[hearth_service::boxed]
    pub(super) async fn put(&self, name: &str, contents: Vec<u8>, if_exists: IfExists) -> Result<()> {
        let url = self
            .bucket
            .put_object(Some(&self.credentials), &self.key(name))
            .sign(SIGNATURE_VALIDITY);
        let contents = Bytes::from(contents);
        let request = || self.client.put(url.clone()).body(contents.clone());
        if if_exists == IfExists::Keep {
            let response = self.send(&|| request().header(IF_NONE_MATCH, "*")).await?;
            match response.status {
                // The object exists and was kept.
                StatusCode::PRECONDITION_FAILED => return Ok(()),
                // The server has no conditional writes, so fall back to a plain write.
                StatusCode::NOT_IMPLEMENTED => {}
                _ => return self.expect_success("write", name, response).map(drop),
            }
        }
        let response = self.send(&request).await?;
        self.expect_success("write", name, response).map(drop)
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        let url = self
            .bucket
            .delete_object(Some(&self.credentials), &self.key(name))
            .sign(SIGNATURE_VALIDITY);
        let response = self.send(&|| self.client.delete(url.clone())).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(());
        }
        self.expect_success("delete", name, response).map(drop)
    }

    /// Lists the objects under `prefix`, reading all pages.
    pub(super) async fn list(&self, prefix: &str, depth: Depth) -> Result<Listing> {
        let full_prefix = self.key(prefix);
        let mut objects = Vec::new();
        let mut directories = Vec::new();
        let mut page_token: Option<String> = None;
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(full_prefix.as_str());
            if depth == Depth::Children {
                action.with_delimiter("/");
            }
            if let Some(token) = page_token.clone() {
                action.with_continuation_token(token);
            }
            let url = action.sign(SIGNATURE_VALIDITY);
            let response = self.send(&|| self.client.get(url.clone())).await?;
            let body = self.expect_success("list", prefix, response)?;
            let unreadable = |reason: &dyn fmt::Display| {
                BackupError::Refused(format!(
                    "cannot list `{prefix}` at {}: unexpected response: {reason}",
                    self.location
                ))
            };
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&body))
                .map_err(|error| unreadable(&error))?;

            for object in page.contents {
                let name = match object.key.strip_prefix(&self.prefix) {
                    Some(name) if name.starts_with(prefix) => name,
                    // Skipping such a key could hide a backup from garbage collection, which would then
                    // delete that backup's chunks.
                    _ => return Err(unreadable(&"a key outside the prefix")),
                };
                objects.push(Object {
                    name: name.to_owned(),
                    size_bytes: object.size.unwrap_or_default(),
                });
            }
            let names = page
                .common_prefixes
                .iter()
                .filter_map(|entry| entry.prefix.strip_prefix(&full_prefix));
            directories.extend(names.map(|name| name.trim_end_matches('/').to_owned()));

            let next_token = page.next_continuation_token.filter(|token| !token.is_empty());
            if next_token.is_none() {
                return Ok(Listing { objects, directories });
            }
            if next_token == page_token {
                return Err(unreadable(&"the same page twice"));
            }
            page_token = next_token;
        }
    }
}

#[cfg(test)]
mod guard_tests;
