//! WebSocket streams of a VM: its serial console, its VNC screen, or a backup of one of its disks.
//!
//! Binary frames carry the bytes in both directions. The server closes with code 1000 when the stream ends
//! normally, and with another code and a reason when it fails.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use hearth_service::rest::segment;
use hearth_types::Name;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error as WsError, Message};

use crate::rest::{ClientError, PlasmaClient, error_from_response};

/// Timeout for opening a console. It includes the time that the server waits for the node.
const OPEN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);
const HTTPS_PORT: u16 = 443;
const MAX_REDIRECTS: u32 = 1;

/// An open stream: a serial console, a VNC screen or a disk backup.
#[derive(Debug)]
pub struct Console {
    socket: WebSocketStream<TlsStream<TcpStream>>,
    url: String,
}

impl PlasmaClient {
    /// Opens a VM's serial console.
    pub async fn console(&self, project: &Name, vm: &Name) -> Result<Console, ClientError> {
        self.open_websocket(&format!("/v1/projects/{project}/vms/{vm}/console"))
            .await
    }

    /// Opens a VM's screen as an RFB (RFC 6143) stream.
    pub async fn vnc(&self, project: &Name, vm: &Name) -> Result<Console, ClientError> {
        self.open_websocket(&format!("/v1/projects/{project}/vms/{vm}/vnc"))
            .await
    }

    /// Streams a backup of a VM's boot disk or of one of its volumes.
    ///
    /// The stream consists of the length as 8 big-endian bytes, followed by a qcow2 file that should be saved
    /// as `name`. `since` is the name of the previous backup. If the changes since then are known, the file
    /// contains only those and has `since` as its backing file.
    pub async fn backup(
        &self,
        project: &Name,
        vm: &Name,
        volume: Option<&Name>,
        name: &str,
        since: &str,
    ) -> Result<Console, ClientError> {
        let volume_parameter = volume
            .map(|volume| format!("&volume={volume}"))
            .unwrap_or_default();
        // Percent-encode the names.
        let name = segment(name);
        let since = segment(since);
        self.open_websocket(&format!(
            "/v1/projects/{project}/vms/{vm}/backup?name={name}&since={since}{volume_parameter}"
        ))
        .await
    }

    /// Opens a WebSocket, with a second attempt if the token was rejected and has been replaced.
    async fn open_websocket(&self, path: &str) -> Result<Console, ClientError> {
        let token = self.token.token().await.map_err(ClientError::Token)?;
        match self.open_websocket_as(path, &token).await {
            Err(ClientError::Api { status, detail }) if status == http::StatusCode::UNAUTHORIZED => {
                match self.rest.renew_token(&token).await {
                    Some(renewed) => self.open_websocket_as(path, &renewed).await,
                    None => Err(ClientError::Api { status, detail }),
                }
            }
            outcome => outcome,
        }
    }

    async fn open_websocket_as(&self, path: &str, token: &str) -> Result<Console, ClientError> {
        let base = self
            .rest
            .reachable_url()
            .await
            .map_err(|error| self.map_rest_error(error))?;
        let open = self.open_console(format!("{base}{path}"), token, MAX_REDIRECTS);
        tokio::time::timeout(OPEN_TIMEOUT, open)
            .await
            .map_err(|_| self.transport_error("the console did not open within 20 seconds"))?
    }

    /// Connects to `url`. The server may redirect to another server, to which the VM's node is connected.
    async fn open_console(
        &self,
        url: String,
        token: &str,
        redirects_left: u32,
    ) -> Result<Console, ClientError> {
        let ws_url = format!("wss{}", url.strip_prefix("https").unwrap_or(&url));
        let mut request = ws_url
            .into_client_request()
            .map_err(|source| ClientError::Setup(format!("the address `{url}` cannot be used: {source}")))?;
        // An IPv6 address in a URL has brackets, which are not part of the address.
        let host = request
            .uri()
            .host()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned();
        let port = request.uri().port_u16().unwrap_or(HTTPS_PORT);
        let bearer = format!("Bearer {token}").parse().map_err(|_| {
            ClientError::Token("the token has characters that a header cannot carry".to_owned())
        })?;
        request.headers_mut().insert(http::header::AUTHORIZATION, bearer);

        let stream = TcpStream::connect((host.as_str(), port))
            .await
            .map_err(|source| self.transport_error(source))?;
        // Disable Nagle's algorithm, which would delay single keystrokes.
        stream
            .set_nodelay(true)
            .map_err(|source| self.transport_error(source))?;
        let server = ServerName::try_from(host.clone())
            .map_err(|_| ClientError::Setup(format!("`{host}` is neither a host name nor an address")))?;
        let stream = TlsConnector::from(self.tls.clone())
            .connect(server, stream)
            .await
            .map_err(|source| self.transport_error(source))?;

        match tokio_tungstenite::client_async(request, stream).await {
            Ok((socket, _)) => Ok(Console { socket, url }),
            Err(WsError::Http(response)) if redirects_left > 0 && response.status().is_redirection() => {
                let location = response
                    .headers()
                    .get(http::header::LOCATION)
                    .and_then(|value| value.to_str().ok());
                let redirect_url = location.unwrap_or_default().to_owned();
                Box::pin(self.open_console(redirect_url, token, redirects_left - 1)).await
            }
            Err(WsError::Http(response)) => Err(error_from_response(
                response.status(),
                response.body().as_deref().unwrap_or_default(),
            )),
            Err(error) => Err(self.transport_error(error)),
        }
    }
}

impl Console {
    /// Returns the console's next bytes, or `None` once it has ended. Cancel-safe.
    ///
    /// # Errors
    /// [`ClientError::Transport`] with the reason if the stream failed.
    pub async fn recv(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            match self.socket.next().await {
                Some(Ok(Message::Binary(bytes))) => return Ok(Some(bytes)),
                Some(Ok(Message::Text(text))) => return Ok(Some(Bytes::from(text))),
                Some(Ok(Message::Close(Some(frame)))) if frame.code != CloseCode::Normal => {
                    return Err(self.transport_error(frame.reason.to_string()));
                }
                Some(Ok(Message::Close(_))) | None => return Ok(None),
                // Control frames, such as pings.
                Some(Ok(_)) => {}
                Some(Err(WsError::ConnectionClosed | WsError::AlreadyClosed)) => return Ok(None),
                Some(Err(error)) => return Err(self.transport_error(error)),
            }
        }
    }

    /// Sends bytes to the console.
    ///
    /// # Errors
    /// [`ClientError::Transport`] if the connection failed.
    pub async fn send(&mut self, bytes: impl Into<Bytes>) -> Result<(), ClientError> {
        let result = self.socket.send(Message::Binary(bytes.into())).await;
        result.map_err(|error| self.transport_error(error))
    }

    /// Closes the connection, ignoring errors.
    pub async fn close(mut self) {
        let _ = self.socket.close(None).await;
    }

    fn transport_error(&self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ClientError {
        ClientError::Transport {
            url: self.url.clone(),
            source: source.into(),
        }
    }
}
