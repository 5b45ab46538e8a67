//! A blocking REST client. Unlike the product's client, it never retries a request, and it exposes the moment
//! at which the server accepts a transfer.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

use super::mutex::lock;
use super::polling::TIMEOUT_S;

/// A connection that has been idle for longer is not reused, because the server may be closing it.
const MAX_IDLE: Duration = Duration::from_secs(2);
/// The status of an [`Exchange`] before its first response head has been read.
const NO_STATUS_YET: u16 = 0;

type Stream = BufReader<StreamOwned<ClientConnection, TcpStream>>;

#[derive(Clone)]
pub(super) struct Credentials {
    tls: Arc<ClientConfig>,
    api_key: String,
}

impl Credentials {
    pub(super) fn new(ca: &Path, api_key: String) -> Result<Credentials> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let tls = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Credentials {
            tls: tls.into(),
            api_key,
        })
    }
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
    /// The request's method and path, for error messages.
    request: String,
}

impl Response {
    pub(super) fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub(super) fn is_client_error(&self) -> bool {
        (400..500).contains(&self.status)
    }

    /// Returns the body of a successful response.
    pub(super) fn bytes(self) -> Result<Vec<u8>> {
        ensure!(self.is_success(), "{}", self.error());
        Ok(self.body)
    }

    /// Parses the body of a successful response. An empty body gives `null`.
    pub(super) fn json(self) -> Result<Value> {
        let body = self.bytes()?;
        if body.is_empty() {
            return Ok(Value::Null);
        }
        Ok(serde_json::from_slice(&body)?)
    }

    pub(super) fn error(&self) -> String {
        let body: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        format!(
            "{}: {} {}",
            self.request,
            self.status,
            text(&body["error"]["message"])
        )
    }
}

/// A client for the routes under one path prefix on one server.
#[derive(Clone)]
pub(super) struct Api {
    credentials: Credentials,
    server: SocketAddr,
    prefix: String,
    idle: Arc<Mutex<Option<IdleConnection>>>,
}

/// A keep-alive connection that waits for the next request.
struct IdleConnection {
    stream: Stream,
    last_used_at: Instant,
}

impl Api {
    pub(super) fn new(credentials: &Credentials, server: SocketAddr, prefix: &str) -> Api {
        Api {
            credentials: credentials.clone(),
            server,
            prefix: prefix.to_owned(),
            idle: Arc::default(),
        }
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.call("GET", path, &Value::Null)?.json()
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.call("POST", path, body)?.json()
    }

    pub(super) fn delete(&self, path: &str) -> Result<Value> {
        self.call("DELETE", path, &Value::Null)?.json()
    }

    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>> {
        let mut page = self.get(&format!("{path}?limit=1000"))?;
        Ok(serde_json::from_value(page["items"].take())?)
    }

    pub(super) fn put_bytes(&self, path: &str, bytes: &[u8]) -> Result<Value> {
        self.send_bytes("PUT", path, bytes)
    }

    pub(super) fn send_bytes(&self, method: &str, path: &str, bytes: &[u8]) -> Result<Value> {
        let exchange = self.send(
            method,
            path,
            "Content-Type: application/octet-stream\r\n",
            bytes.len(),
            bytes,
        )?;
        exchange.finish()?.json()
    }

    pub(super) fn call(&self, method: &str, path: &str, body: &Value) -> Result<Response> {
        self.begin(method, path, body)?.finish()
    }

    /// Sends a request without waiting for its response. If `body` is `null`, the request has no body.
    pub(super) fn begin(&self, method: &str, path: &str, body: &Value) -> Result<Exchange> {
        if body.is_null() {
            let headers = "";
            let content_length = 0;
            return self.send(method, path, headers, content_length, &[]);
        }
        let body = body.to_string();
        self.send(
            method,
            path,
            "Content-Type: application/json\r\n",
            body.len(),
            body.as_bytes(),
        )
    }

    /// Sends only the headers of an upload. The server responds with 100 Continue when it is ready for the
    /// body.
    pub(super) fn begin_upload(&self, path: &str, length: usize) -> Result<Exchange> {
        let headers = "Content-Type: application/octet-stream\r\nExpect: 100-continue\r\n";
        // A new client has no idle connection, so the upload gets a connection of its own.
        let upload_api = Api::new(&self.credentials, self.server, &self.prefix);
        upload_api.send("PUT", path, headers, length, &[])
    }

    /// Sends a request's head and `body`. Each line of `headers` ends with CRLF. `length` is the announced
    /// `Content-Length`, which exceeds the length of `body` if the caller sends the body later.
    fn send(&self, method: &str, path: &str, headers: &str, length: usize, body: &[u8]) -> Result<Exchange> {
        let request = format!("{method} {path}");
        let stream = self.reuse_or_connect()?;
        let head = format!(
            "{method} {}/{path} HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {}\r\n{headers}Content-Length: {length}\r\n\r\n",
            self.prefix, self.server, self.credentials.api_key
        );
        let mut exchange = Exchange {
            api: self.clone(),
            stream,
            request,
            status: NO_STATUS_YET,
            body_length: BodyLength::Chunked,
        };
        exchange.write(&[head.as_bytes(), body].concat())?;
        Ok(exchange)
    }

    fn reuse_or_connect(&self) -> Result<Stream> {
        let idle = lock(&self.idle).take();
        if let Some(connection) = idle
            && connection.last_used_at.elapsed() < MAX_IDLE
        {
            return Ok(connection.stream);
        }
        self.connect()
            .with_context(|| format!("cannot connect to {}", self.server))
    }

    fn connect(&self) -> Result<Stream> {
        let socket = TcpStream::connect(self.server)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(TIMEOUT_S)))?;
        socket.set_write_timeout(Some(Duration::from_secs(TIMEOUT_S)))?;
        let tls = ClientConnection::new(self.credentials.tls.clone(), self.server.ip().into())?;
        Ok(BufReader::new(StreamOwned::new(tls, socket)))
    }
}

enum BodyLength {
    Bytes(usize),
    Chunked,
}

/// A request whose response has not been fully read.
pub(super) struct Exchange {
    api: Api,
    stream: Stream,
    /// The request's method and path, for error messages.
    request: String,
    /// The status in the last response head that was read.
    status: u16,
    /// The length that the last response head announced. It has no meaning before the first head.
    body_length: BodyLength,
}

impl Exchange {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let stream = self.stream.get_mut();
        stream
            .write_all(bytes)
            .and_then(|()| stream.flush())
            .with_context(|| self.request.clone())
    }

    /// Waits for the next status line and its headers, and returns the status.
    pub(super) fn read_head(&mut self) -> Result<u16> {
        let status_line = self.read_line()?;
        let status = status_line.split(' ').nth(1).context("no status")?;
        self.status = status.parse()?;
        self.body_length = BodyLength::Bytes(0);
        loop {
            let line = self.read_line()?.to_ascii_lowercase();
            // An empty line ends the headers.
            let Some((name, value)) = line.split_once(": ") else {
                break;
            };
            match name {
                "content-length" => self.body_length = BodyLength::Bytes(value.parse()?),
                "transfer-encoding" => self.body_length = BodyLength::Chunked,
                _ => {}
            }
        }
        Ok(self.status)
    }

    /// Reads the rest of the response.
    pub(super) fn finish(mut self) -> Result<Response> {
        // Read the final head unless the caller already has. Interim responses (1xx) are skipped.
        while self.status < 200 {
            self.read_head()?;
        }
        let body = match self.body_length {
            BodyLength::Bytes(length) => self.read(length)?,
            BodyLength::Chunked => self.read_chunks()?,
        };
        // Reuse the connection only after a success, because after an error the server may not have read the
        // request body.
        if (200..300).contains(&self.status) {
            *lock(&self.api.idle) = Some(IdleConnection {
                stream: self.stream,
                last_used_at: Instant::now(),
            });
        }
        Ok(Response {
            status: self.status,
            body,
            request: self.request,
        })
    }

    fn read_chunks(&mut self) -> Result<Vec<u8>> {
        let mut body = vec![];
        loop {
            let length = usize::from_str_radix(&self.read_line()?, 16)?;
            body.append(&mut self.read(length)?);
            // Skip the line break that follows the chunk's data.
            self.read_line()?;
            if length == 0 {
                return Ok(body);
            }
        }
    }

    fn read(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.stream
            .read_exact(&mut bytes)
            .with_context(|| format!("{}: the response was truncated", self.request))?;
        Ok(bytes)
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        let length = self
            .stream
            .read_line(&mut line)
            .with_context(|| format!("{}: no response", self.request))?;
        ensure!(length > 0, "{}: the server closed the connection", self.request);
        Ok(line.trim_end_matches(['\r', '\n']).to_owned())
    }
}

/// Returns the value as a string, or the empty string if it has another type.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
