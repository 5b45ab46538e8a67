//! HTTPS with a cluster certificate.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearth_service::tls::Identity;
use reqwest::StatusCode;
use rustls::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) const TIMED_OUT: &str = "timed out";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// For requests without a query.
pub(crate) const NO_QUERY: &[(&str, &str)] = &[];

/// A client, with the TLS configuration that it was built from.
type Built = (Arc<ClientConfig>, reqwest::Client);

/// A pool of connections. Clones share it. The default has no certificate, and all its requests fail.
#[derive(Clone, Debug, Default)]
pub struct Http {
    pub(crate) identity: Option<Identity>,
    built: Arc<Mutex<Option<Built>>>,
}

impl Http {
    /// Connects with this certificate, also after it is renewed.
    #[must_use]
    pub fn new(identity: Identity) -> Self {
        Self {
            identity: Some(identity),
            built: Arc::default(),
        }
    }

    fn client(&self) -> Result<reqwest::Client, String> {
        let current = self
            .identity
            .as_ref()
            .ok_or("no usable certificate")?
            .client_config();
        let mut built = self.built.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, client)) = built.as_ref().filter(|(config, _)| Arc::ptr_eq(config, &current)) {
            return Ok(client.clone());
        }
        let mut config = ClientConfig::clone(&current);
        config.alpn_protocols.clear();
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(config)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        let client = builder.no_proxy().build().map_err(|error| describe(&error))?;
        *built = Some((current, client.clone()));
        Ok(client)
    }

    /// The status and body of a response, or why there is none.
    pub(crate) async fn get(
        &self,
        address: SocketAddr,
        path: &str,
        query: &(impl Serialize + Sync + ?Sized),
        timeout: Duration,
    ) -> Result<(StatusCode, String), String> {
        let request = self.client()?.get(format!("https://{address}{path}"));
        let sent = request.query(query).timeout(timeout).send().await;
        let (mut response, mut body) = (sent.map_err(|error| describe(&error))?, vec![]);
        while let Some(chunk) = response.chunk().await.map_err(|error| describe(&error))? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err("the response is too large".to_owned());
            }
            body.extend_from_slice(&chunk);
        }
        Ok((response.status(), String::from_utf8_lossy(&body).into_owned()))
    }

    /// The body of a successful response.
    pub(crate) async fn text(
        &self,
        address: SocketAddr,
        path: &str,
        query: &(impl Serialize + Sync + ?Sized),
        timeout: Duration,
    ) -> Result<String, String> {
        match self.get(address, path, query, timeout).await? {
            (status, body) if status.is_success() => Ok(body),
            (status, body) => {
                let error = parse::<hearth_service::error::ErrorBody>(&body);
                Err(error.map_or_else(|_| format!("HTTP {status}"), |body| body.error.message))
            }
        }
    }
}

pub(crate) fn parse<T: DeserializeOwned>(body: &str) -> Result<T, String> {
    serde_json::from_str(body).map_err(|error| format!("invalid response: {error}"))
}

/// The innermost cause: the outer ones only repeat the URL.
fn describe(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return TIMED_OUT.to_owned();
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::ConnectionRefused) => "not listening".to_owned(),
        _ => cause.to_string(),
    }
}

/// Whether something accepts TCP connections there.
pub(crate) async fn listens(address: SocketAddr) -> bool {
    let connect = tokio::net::TcpStream::connect(address);
    matches!(
        tokio::time::timeout(Duration::from_secs(2), connect).await,
        Ok(Ok(_))
    )
}
