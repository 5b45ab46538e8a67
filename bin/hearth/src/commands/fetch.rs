//! Downloads files over HTTP(S) from servers outside the cluster.

use std::fs::{File, OpenOptions};
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt;
use hearth_service::os::OpenOptionsExt;
use hearth_types::ErrorKind;
use reqwest::header::{ETAG, HeaderValue, IF_RANGE, RANGE};
use reqwest::{Response, StatusCode};

use crate::failure::fail;
use crate::output::Progress;

/// A download fails after this many consecutive attempts without progress.
const MAX_ATTEMPTS: u32 = 5;
const CONNECT_LIMIT: Duration = Duration::from_secs(15);
const SILENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

/// A downloaded temporary file, which is deleted on drop.
#[derive(Debug)]
pub(super) struct Fetched(PathBuf);

impl Fetched {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Fetched {
    fn drop(&mut self) {
        // A failure is ignored, because the file is in the temporary directory, which the system cleans up.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Downloads a file into the temporary directory, resuming the transfer if it is interrupted.
///
/// Plain HTTP is allowed only if `has_checksum` is set, which means that the caller verifies the file's
/// digest afterwards.
pub(super) async fn fetch(url: &str, checked: bool) -> Result<Fetched> {
    if !(url.starts_with("https://") || (checked && url.starts_with("http://"))) {
        let hint = "use an https:// URL, or http:// together with --checksum, --sha256 or --sha512";
        let message = format!("`{url}` cannot be downloaded securely");
        return Err(fail(ErrorKind::InvalidArgument, message, hint));
    }
    let client = client(!checked)?;
    let path = std::env::temp_dir().join(format!("hearth-fetch-{:032x}", rand::random::<u128>()));
    let cannot_write = || {
        format!(
            "cannot write `{}` (set TMPDIR to use another directory)",
            path.display()
        )
    };
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .with_context(cannot_write)?;
    let fetched = Fetched(path.clone());
    let mut progress = Progress::new();
    let mut version = None;
    let mut attempts = 0;
    let mut have = 0;
    loop {
        let mut request = client.get(url);
        if let Some(version) = version.as_ref().filter(|_| have > 0) {
            request = request
                .header(RANGE, format!("bytes={have}-"))
                .header(IF_RANGE, version);
        }
        let before = have;
        let broken = match request.send().await.and_then(not_for_now) {
            Ok(response) => {
                let response = accepted(url, response)?;
                if response.status() != StatusCode::PARTIAL_CONTENT {
                    have = 0;
                    file.set_len(0)
                        .and_then(|()| file.rewind())
                        .with_context(cannot_write)?;
                    version = response.headers().get(ETAG).cloned().filter(is_strong);
                }
                match take(response, &mut file, &mut have, &mut progress)
                    .await
                    .with_context(cannot_write)?
                {
                    None => return Ok(fetched),
                    Some(broken) => broken,
                }
            }
            Err(error) => error,
        };
        attempts = if have > before { 1 } else { attempts + 1 };
        if attempts >= MAX_ATTEMPTS {
            return Err(broken).with_context(|| format!("cannot download `{url}`"));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Fetches a file of at most `max_bytes` into memory.
pub(super) async fn fetch_small(url: &str, max_bytes: usize) -> Result<Vec<u8>> {
    let cannot_fetch = || format!("cannot download `{url}`");
    let response = client(!url.starts_with("http://"))?.get(url).send().await;
    let mut response = accepted(url, response.with_context(cannot_fetch)?)?;
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.with_context(cannot_fetch)? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > max_bytes {
            let message = format!("`{url}` is larger than {max_bytes} bytes");
            return Err(fail(ErrorKind::InvalidArgument, message, "check the URL"));
        }
    }
    Ok(bytes)
}

fn client(https_only: bool) -> Result<reqwest::Client> {
    // `https_only` also applies to redirects, so a redirect cannot lead to an unauthenticated server.
    client_builder()
        .https_only(https_only)
        .build()
        .context("cannot set up the HTTP client")
}

/// Returns a client builder for servers outside the cluster.
pub(super) fn client_builder() -> reqwest::ClientBuilder {
    // This fails only if a provider is already installed, which is fine.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    reqwest::Client::builder()
        .connect_timeout(CONNECT_LIMIT)
        .read_timeout(SILENCE)
}

/// Only a strong ETag can be used to resume: a weak one does not guarantee identical bytes.
fn is_strong(tag: &HeaderValue) -> bool {
    !tag.as_bytes().starts_with(b"W/")
}

/// Turns a 5xx response into an error, so that the request is retried.
fn not_for_now(response: Response) -> reqwest::Result<Response> {
    if response.status().is_server_error() {
        return response.error_for_status();
    }
    Ok(response)
}

/// Fails on any unsuccessful status. The caller does not retry these errors.
fn accepted(url: &str, response: Response) -> Result<Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let kind = match status {
        StatusCode::NOT_FOUND | StatusCode::GONE => ErrorKind::NotFound,
        _ => ErrorKind::FailedPrecondition,
    };
    Err(fail(
        kind,
        format!("the server returned `{status}` for `{url}`"),
        "check the URL",
    ))
}

/// Appends the response body to `file`. Returns the transfer error if the body ended early.
async fn take(
    response: Response,
    file: &mut File,
    have: &mut u64,
    progress: &mut Progress,
) -> std::io::Result<Option<reqwest::Error>> {
    let all = response.content_length().map(|left| have.saturating_add(left));
    let mut body = response.bytes_stream();
    while let Some(chunk) = body.next().await {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return Ok(Some(error)),
        };
        file.write_all(&chunk)?;
        *have += chunk.len() as u64;
        progress.show(match all {
            Some(all) => format!("downloading: {} %", have.saturating_mul(10) / all.max(1) * 10),
            None => format!("downloading: {} MiB", *have >> 20),
        });
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    use super::*;

    const WHOLE: &str = "0123456789";

    /// Starts a server that sends one of the responses to each request, in order. Returns its URL and a
    /// thread that yields the request heads.
    fn server(answers: Vec<String>) -> (String, std::thread::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/image", listener.local_addr().unwrap());
        let heads = std::thread::spawn(move || {
            let respond = |response: String| {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(stream.try_clone().unwrap()).lines();
                let head: Vec<_> = lines
                    .map_while(Result::ok)
                    .take_while(|line| !line.is_empty())
                    .collect();
                stream.write_all(response.as_bytes()).unwrap();
                head.join("\n")
            };
            answers.into_iter().map(respond).collect()
        });
        (url, heads)
    }

    #[tokio::test]
    async fn a_broken_transfer_goes_on_where_it_was() {
        let head = "Content-Length: 10\r\nETag: \"one\"\r\nConnection: close\r\n\r\n";
        let (url, heads) = server(vec![
            format!("HTTP/1.1 200 OK\r\n{head}{}", &WHOLE[..4]),
            "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".to_owned(),
            format!(
                "HTTP/1.1 206 Partial Content\r\nContent-Length: 6\r\nConnection: close\r\n\r\n{}",
                &WHOLE[4..]
            ),
        ]);
        let fetched = fetch(&url, true).await.unwrap();
        assert_eq!(std::fs::read_to_string(fetched.path()).unwrap(), WHOLE);
        let heads = heads.join().unwrap();
        assert!(!heads[0].contains("range"), "{}", heads[0]);
        assert!(
            heads[2].contains("range: bytes=4-") && heads[2].contains("if-range: \"one\""),
            "{}",
            heads[2]
        );
        let path = fetched.path().to_owned();
        drop(fetched);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn what_cannot_be_is_refused_at_once() {
        assert!(fetch("http://192.0.2.1/image", false).await.is_err());
        let (url, _) = server(vec![
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".to_owned(),
        ]);
        let error = fetch(&url, true).await.unwrap_err();
        assert!(error.to_string().contains("404"), "{error}");
    }
}
