//! The typed client of the REST API.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use hearth_service::rest::{Payload, RestClient, RestError, Server, refusal};
use hearth_types::{ErrorKind, Name, PageToken};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

use crate::images::{ImageImport, ImageImportQuery};
use crate::types::{
    Image, ImageFormat, ImageList, NodeList, PageQuery, Vm, VmCreate, VmList, VmMigrate, VmRescue, VmStop,
    VmUsage, VmUsageList,
};

/// Longest a call other than an upload may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the endpoints are tried for a call that is safe to repeat.
const ROUNDS: u32 = 4;
/// Bytes read from a file at once.
const CHUNK_BYTES: usize = 256 << 10;
/// Longest error body that is looked at.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The header that makes a request one that may be repeated: the server carries it out once, and answers the same.
pub const KEY_HEADER: &str = "idempotency-key";

/// Where the bearer token of each request comes from; asked before every request, so it may renew.
pub trait TokenProvider: Send + Sync {
    /// The token to send now.
    fn token(&self) -> BoxFuture<'_, Result<String, String>>;
}

/// A token that never changes.
#[derive(Clone)]
pub struct StaticToken(pub String);

impl fmt::Debug for StaticToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StaticToken(..)")
    }
}

impl TokenProvider for StaticToken {
    fn token(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async { Ok(self.0.clone()) })
    }
}

/// Why a call did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The server answered with an error.
    #[error("{}{}", .detail.message, .detail.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default())]
    Api {
        /// The HTTP status.
        status: StatusCode,
        /// What the server said.
        detail: crate::types::ErrorDetail,
    },
    /// The server could not be reached, or the connection broke.
    #[error("cannot reach PlasmaVMC at {url}")]
    Transport {
        /// Address that was tried.
        url: String,
        /// What failed.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The answer is not what this version of the client understands.
    #[error("cannot parse PlasmaVMC's response to {what}")]
    Answer {
        /// The call.
        what: &'static str,
        /// What failed.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// No token could be had.
    #[error("no valid sign-in: {0}")]
    Token(String),
    /// A local file could not be read.
    #[error("cannot read `{}`", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What failed.
        #[source]
        source: std::io::Error,
    },
    /// The certificate or the address given to the client is unusable.
    #[error("{0}")]
    Setup(String),
}

impl ClientError {
    /// The kind, where the server gave one or it is plain.
    #[must_use]
    pub const fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Api { detail, .. } => Some(detail.kind),
            Self::Transport { .. } => Some(ErrorKind::Unavailable),
            Self::Token(_) => Some(ErrorKind::Unauthenticated),
            Self::Answer { .. } | Self::File { .. } | Self::Setup(_) => None,
        }
    }

    /// The `reason` code of the server's refusal, such as `etag_mismatch`. Earlier releases send none.
    ///
    /// This type cannot gain a field, so the code is looked up among the last 1024 refusals that the process received.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        match self {
            Self::Api { detail, .. } => refusal::reason_of(detail.request_id.as_ref()?),
            _ => None,
        }
    }

    /// True when the thing asked for is not there.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.kind() == Some(ErrorKind::NotFound)
    }
}

/// A rustls configuration that trusts the certificates in `ca_pem` and nothing else, for a client that signs in
/// with tokens.
///
/// # Errors
/// [`ClientError::Setup`] when there is no certificate in it.
pub fn tls_from_ca(ca_pem: &[u8]) -> Result<Arc<rustls::ClientConfig>, ClientError> {
    let setup = |error: &dyn fmt::Display| {
        ClientError::Setup(format!("the cluster's CA certificate cannot be used: {error}"))
    };
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem) {
        roots
            .add(certificate.map_err(|e| setup(&e))?)
            .map_err(|e| setup(&e))?;
    }
    if roots.is_empty() {
        return Err(setup(&"there is none in the file"));
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| setup(&e))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// A file to import as an image.
#[derive(Clone, Debug)]
pub struct ImageUpload {
    /// Name the image gets.
    pub name: Name,
    /// Form of the file.
    pub format: ImageFormat,
    /// The file.
    pub path: PathBuf,
    /// SHA-256 the file should have; absent: it is computed first.
    pub sha256: Option<String>,
}

/// A client of PlasmaVMC at one or more endpoints. Clones share connections and the current endpoint.
#[derive(Clone)]
pub struct PlasmaClient {
    pub(crate) rest: RestClient,
    pub(crate) tls: Arc<rustls::ClientConfig>,
    pub(crate) token: Arc<dyn TokenProvider>,
    /// The idempotency key of every mutation; without it, each gets a new one.
    key: Option<Arc<str>>,
}

impl fmt::Debug for PlasmaClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlasmaClient")
            .field("base", &self.base_url())
            .finish_non_exhaustive()
    }
}

impl PlasmaClient {
    /// A client of the server at `base_url`, such as `https://127.0.0.1:8444`. Given several URLs separated by commas, it
    /// fails over between them. It trusts what `tls` trusts and authenticates with the tokens of `token`.
    ///
    /// # Errors
    /// [`ClientError::Setup`] when a URL is not `https://...` or TLS cannot be set up.
    pub fn new(
        base_url: &str,
        tls: Arc<rustls::ClientConfig>,
        token: Arc<dyn TokenProvider>,
    ) -> Result<Self, ClientError> {
        let mut urls = base_url.trim_matches([',', ' ']).split(',').map(str::trim);
        if let Some(url) = urls.find(|url| !url.starts_with("https://")) {
            return Err(ClientError::Setup(format!(
                "the URL `{url}` does not begin with https://, which PlasmaVMC requires"
            )));
        }
        // WebSockets need HTTP/1.1.
        let mut config = rustls::ClientConfig::clone(&tls);
        config.alpn_protocols.clear();
        let server = Server {
            name: "PlasmaVMC",
            hint: "`hearth status` shows whether it is running",
        };
        let rest = RestClient::new(server, base_url, config.clone(), None, CALL_TIMEOUT)
            .map_err(|error| ClientError::Setup(format!("cannot set up the HTTP client: {error}")))?;
        Ok(Self {
            rest: rest.with_rounds(ROUNDS).with_tolerance(crate::TOLERANCE),
            tls: Arc::new(config),
            token,
            key: None,
        })
    }

    /// A client whose changes all carry this idempotency key, so that one of them can be repeated by another process:
    /// it is carried out once. Without it each call makes a key of its own, for its own attempts.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self {
            key: Some(key.into()),
            ..self.clone()
        }
    }

    /// The key of one change.
    pub(crate) fn change_key(&self) -> Arc<str> {
        self.key
            .clone()
            .unwrap_or_else(|| uuid::Uuid::now_v7().to_string().into())
    }

    /// Sends a mutation with an idempotency key, so that it takes effect once however often it is retried.
    pub(crate) async fn change<T: DeserializeOwned + Serialize>(
        &self,
        what: &'static str,
        request: RequestBuilder,
    ) -> Result<T, ClientError> {
        self.call(what, request.header(KEY_HEADER, &*self.change_key()))
            .await
    }

    /// Sends a deletion whose response has no body.
    pub(crate) async fn remove(&self, path: &str) -> Result<(), ClientError> {
        let request = self.rest.request(Method::DELETE, path);
        self.send(request.header(KEY_HEADER, &*self.change_key()))
            .await
            .map(drop)
    }

    /// The URL of the endpoint that responded last, or else the first one.
    #[must_use]
    pub fn base_url(&self) -> &str {
        self.rest.url()
    }

    /// Creates a VM. The call is repeated by itself when the connection breaks; with an idempotency key it can be
    /// repeated by the caller, too: the same key and request give the same VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn create_vm(
        &self,
        project: &Name,
        request: &VmCreate,
        idempotency_key: Option<&str>,
    ) -> Result<Vm, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        let key = idempotency_key.map_or_else(|| self.change_key(), Arc::from);
        self.call(
            "creating a VM",
            self.rest
                .request(Method::POST, &path)
                .json(request)
                .header(KEY_HEADER, &*key),
        )
        .await
    }

    /// One page of a project's VMs.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_vms(&self, project: &Name, page: &PageQuery) -> Result<VmList, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        self.call("listing VMs", self.rest.request(Method::GET, &path).query(page))
            .await
    }

    /// All of a project's VMs, page by page, at most `limit`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn all_vms(&self, project: &Name, limit: usize) -> Result<Vec<Vm>, ClientError> {
        let mut all = Vec::new();
        let mut page_token: Option<PageToken> = None;
        loop {
            let page = self
                .list_vms(
                    project,
                    &PageQuery {
                        page_size: Some(500),
                        page_token,
                    },
                )
                .await?;
            all.extend(page.items);
            page_token = page.next_page_token;
            if page_token.is_none() || all.len() >= limit {
                all.truncate(limit);
                return Ok(all);
            }
        }
    }

    /// What a project's VMs have taken, those too that are gone.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn vm_usage(&self, project: &Name) -> Result<Vec<VmUsage>, ClientError> {
        let path = format!("/v1/projects/{project}/usage");
        let mut all = Vec::new();
        let mut page = PageQuery {
            page_size: Some(500),
            page_token: None,
        };
        loop {
            let request = self.rest.request(Method::GET, &path).query(&page);
            let next: VmUsageList = self.call("listing usage", request).await?;
            all.extend(next.items);
            page.page_token = next.next_page_token;
            if page.page_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// One VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "");
        self.call("reading a VM", self.rest.request(Method::GET, &path))
            .await
    }

    /// Asks for a VM's deletion; the answer is the VM as it is being deleted. It is done when [`Self::get_vm`]
    /// finds it no more.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "");
        self.change("deleting a VM", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Asks for a VM to run.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn start_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/start");
        self.change("starting a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Asks for a VM to be off.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn stop_vm(&self, project: &Name, vm: &Name, how: &VmStop) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/stop");
        self.change("stopping a VM", self.rest.request(Method::POST, &path).json(how))
            .await
    }

    /// Asks for a running VM to be reset, as its reset button would.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn reset_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/reset");
        self.change("resetting a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Asks for a running VM to go on on another node.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn migrate_vm(&self, project: &Name, vm: &Name, how: &VmMigrate) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/migrate");
        self.change("migrating a VM", self.rest.request(Method::POST, &path).json(how))
            .await
    }

    /// Asks for a running VM to stand still.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn pause_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/pause");
        self.change("pausing a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Asks for a paused VM to go on.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn resume_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/resume");
        self.change("resuming a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Asks for a VM to be started from another image, with its own disk as a further one.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn rescue_vm(&self, project: &Name, vm: &Name, how: &VmRescue) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/rescue");
        self.change("rescuing a VM", self.rest.request(Method::POST, &path).json(how))
            .await
    }

    /// Asks for a rescued VM to be started from its own disk again.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn unrescue_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/unrescue");
        self.change("ending a rescue", self.rest.request(Method::POST, &path))
            .await
    }

    /// All public images.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_images(&self) -> Result<ImageList, ClientError> {
        self.call("listing images", self.rest.request(Method::GET, "/v1/images"))
            .await
    }

    /// One public image.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_image(&self, name: &Name) -> Result<Image, ClientError> {
        let path = format!("/v1/images/{name}");
        self.call("reading an image", self.rest.request(Method::GET, &path))
            .await
    }

    /// Removes a public image that no VM uses.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_image(&self, name: &Name) -> Result<(), ClientError> {
        let path = format!("/v1/images/{name}");
        self.remove(&path).await
    }

    /// Imports a file as a public image. `progress` is told the bytes sent so far and the whole size.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn upload_image(
        &self,
        upload: &ImageUpload,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<Image, ClientError> {
        let import = ImageImport {
            name: upload.name.clone().into(),
            format: Some(upload.format),
            path: upload.path.clone(),
            sha256: upload.sha256.clone(),
        };
        self.import_public_image(&import, progress).await
    }

    pub(crate) async fn put_image<T: DeserializeOwned + Serialize>(
        &self,
        path: &str,
        upload: &ImageImport,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<T, ClientError> {
        let file_error = |source| ClientError::File {
            path: upload.path.clone(),
            source,
        };
        let sha256 = match &upload.sha256 {
            Some(given) => given.to_ascii_lowercase(),
            None => digest_of::<Sha256>(&upload.path).await.map_err(file_error)?,
        };
        let file = tokio::fs::File::open(&upload.path).await.map_err(file_error)?;
        let total = file.metadata().await.map_err(file_error)?.len();
        let mut sent = 0;
        let body = ReaderStream::with_capacity(file, CHUNK_BYTES).inspect(move |chunk| {
            sent += chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            progress(sent, total);
        });
        let query = ImageImportQuery {
            format: upload.format,
            sha256,
        };
        let call = self
            .rest
            .streaming_request(Method::PUT, path)
            .query(&query)
            .header(reqwest::header::CONTENT_LENGTH, total)
            .header(reqwest::header::CONTENT_TYPE, "application/octet-stream")
            .body(reqwest::Body::wrap_stream(body));
        self.change("importing an image", call).await
    }

    /// All nodes.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_nodes(&self) -> Result<NodeList, ClientError> {
        self.call("listing nodes", self.rest.request(Method::GET, "/v1/nodes"))
            .await
    }

    pub(crate) async fn call<T: DeserializeOwned + Serialize>(
        &self,
        what: &'static str,
        request: RequestBuilder,
    ) -> Result<T, ClientError> {
        let response = self.send(request).await?;
        self.decode(what, response).await
    }

    pub(crate) async fn decode<T: DeserializeOwned + Serialize>(
        &self,
        what: &'static str,
        response: Response,
    ) -> Result<T, ClientError> {
        let payload = Payload::read(response).await.map_err(|e| self.transport(e))?;
        self.rest.decode(&payload).map_err(|e| ClientError::Answer {
            what,
            source: e.into(),
        })
    }

    /// Sends a request with a current token, with the retries and failover of [`RestClient::send`].
    pub(crate) async fn send(&self, request: RequestBuilder) -> Result<Response, ClientError> {
        let token = self.token.token().await.map_err(ClientError::Token)?;
        let response = self.rest.send(request.bearer_auth(token)).await;
        let response = response.map_err(|error| self.unreachable(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let bytes = response.bytes().await.map_err(|e| self.transport(e))?;
        Err(error_from(status, &bytes))
    }

    pub(crate) fn unreachable(&self, error: RestError) -> ClientError {
        match error {
            RestError::Unreachable { url, source, .. } => ClientError::Transport {
                url,
                source: source.into(),
            },
            other => self.transport(other),
        }
    }

    pub(crate) fn transport(
        &self,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> ClientError {
        ClientError::Transport {
            url: self.base_url().to_owned(),
            source: source.into(),
        }
    }
}

fn vm_path(project: &Name, vm: &Name, rest: &str) -> String {
    format!("/v1/projects/{project}/vms/{vm}{rest}")
}

/// An error answer as a [`ClientError`], also when something between us and the server made it.
pub(crate) fn error_from(status: StatusCode, body: &[u8]) -> ClientError {
    let body = body.get(..MAX_ERROR_BYTES).unwrap_or(body);
    let detail = match refusal::parse(status, body) {
        Some(detail) => crate::types::ErrorDetail {
            kind: detail.kind,
            message: detail.message,
            hint: detail.hint,
            request_id: detail.request_id,
        },
        None => crate::types::ErrorDetail {
            kind: refusal::kind_of(status),
            message: format!("the server responded with {status}"),
            hint: None,
            request_id: None,
        },
    };
    ClientError::Api { status, detail }
}

/// Digest of a file's bytes, hexadecimal.
///
/// # Errors
/// What the file system says.
pub async fn digest_of<D: Digest>(path: &std::path::Path) -> std::io::Result<String> {
    let mut file = tokio::fs::File::open(path).await?;
    let mut hash = D::new();
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut buffer).await?;
        let Some(read) = buffer.get(..count).filter(|read| !read.is_empty()) else {
            return Ok(hex::encode(hash.finalize()));
        };
        hash.update(read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_read_from_our_body_and_from_foreign_ones() {
        let ours = br#"{"error":{"kind":"not_found","message":"no VM `web`","hint":"list them","reason":"gone","request_id":"1"}}"#;
        let error = error_from(StatusCode::NOT_FOUND, ours);
        assert!(error.is_not_found());
        assert_eq!(error.reason().as_deref(), Some("gone"));
        assert_eq!(error.to_string(), "no VM `web`; list them");
        let foreign = error_from(StatusCode::BAD_GATEWAY, b"<html>");
        assert_eq!(foreign.kind(), Some(ErrorKind::Unavailable));
    }

    #[test]
    fn a_client_refuses_what_is_not_https_and_an_empty_ca() {
        assert!(matches!(tls_from_ca(b"nothing"), Err(ClientError::Setup(_))));
        let roots = rustls::RootCertStore::empty();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let token = Arc::new(StaticToken("secret".to_owned()));
        assert!(!format!("{token:?}").contains("secret"));
        let refused = PlasmaClient::new("http://127.0.0.1:8444", Arc::new(tls), token);
        assert!(matches!(refused, Err(ClientError::Setup(_))));
    }

    #[tokio::test]
    async fn a_file_is_hashed_in_full() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"abc").unwrap();
        assert_eq!(
            digest_of::<Sha256>(file.path()).await.unwrap(),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
