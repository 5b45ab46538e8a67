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
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A downloaded temporary file, which is deleted on drop.
#[derive(Debug)]
pub(crate) struct DownloadedFile(PathBuf);

impl DownloadedFile {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for DownloadedFile {
    fn drop(&mut self) {
        // A failure is ignored, because the file is in the temporary directory, which the system cleans up.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Downloads a file into the temporary directory, resuming the transfer if it is interrupted.
///
/// Plain HTTP is allowed only if `has_checksum` is set, which means that the caller verifies the file's
/// digest afterwards.
pub(crate) async fn fetch(url: &str, has_checksum: bool) -> Result<DownloadedFile> {
    let is_tamper_proof = url.starts_with("https://") || (has_checksum && url.starts_with("http://"));
    if !is_tamper_proof {
        let hint = "use an https:// URL, or http:// together with --checksum, --sha256 or --sha512";
        let message = format!("`{url}` cannot be downloaded securely");
        return Err(fail(ErrorKind::InvalidArgument, message, hint));
    }
    let https_only = !has_checksum;
    let client = client(https_only)?;
    let path = std::env::temp_dir().join(format!("hearth-fetch-{:032x}", rand::random::<u128>()));
    let write_error = || {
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
        .with_context(write_error)?;
    // From here on, an error drops `download`, which deletes the file.
    let download = DownloadedFile(path.clone());

    let mut progress = Progress::new();
    let mut etag = None;
    let mut attempts_without_progress = 0;
    let mut downloaded_bytes = 0;
    loop {
        // Resume where the last attempt stopped. With `If-Range`, the server sends the whole file instead if
        // it has changed since.
        let mut request = client.get(url);
        if let Some(etag) = etag.as_ref()
            && downloaded_bytes > 0
        {
            request = request
                .header(RANGE, format!("bytes={downloaded_bytes}-"))
                .header(IF_RANGE, etag);
        }
        let bytes_before_attempt = downloaded_bytes;
        let transfer_error = match request.send().await.and_then(error_for_server_status) {
            Ok(response) => {
                let response = ensure_success(url, response)?;
                if response.status() != StatusCode::PARTIAL_CONTENT {
                    // The server sends the whole file, so discard what earlier attempts have written.
                    downloaded_bytes = 0;
                    file.set_len(0)
                        .and_then(|()| file.rewind())
                        .with_context(write_error)?;
                    etag = response.headers().get(ETAG).cloned().filter(is_strong);
                }
                let transfer = write_body(response, &mut file, &mut downloaded_bytes, &mut progress)
                    .await
                    .with_context(write_error)?;
                match transfer {
                    Transfer::Complete => return Ok(download),
                    Transfer::Interrupted(transfer_error) => transfer_error,
                }
            }
            Err(error) => error,
        };

        if downloaded_bytes > bytes_before_attempt {
            attempts_without_progress = 0;
        }
        attempts_without_progress += 1;
        if attempts_without_progress >= MAX_ATTEMPTS {
            return Err(transfer_error).with_context(|| format!("cannot download `{url}`"));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Fetches a file of at most `max_bytes` into memory.
pub(crate) async fn fetch_small(url: &str, max_bytes: usize) -> Result<Vec<u8>> {
    let download_error = || format!("cannot download `{url}`");
    let https_only = !url.starts_with("http://");
    let response = client(https_only)?.get(url).send().await;
    let mut response = ensure_success(url, response.with_context(download_error)?)?;
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.with_context(download_error)? {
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
pub(crate) fn client_builder() -> reqwest::ClientBuilder {
    hearth_service::http_client::internet()
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
}

/// Only a strong ETag can be used to resume: a weak one does not guarantee identical bytes.
fn is_strong(tag: &HeaderValue) -> bool {
    !tag.as_bytes().starts_with(b"W/")
}

/// Turns a 5xx response into an error, so that the request is retried.
fn error_for_server_status(response: Response) -> reqwest::Result<Response> {
    if response.status().is_server_error() {
        return response.error_for_status();
    }
    Ok(response)
}

/// Fails on any unsuccessful status. The caller does not retry these errors.
fn ensure_success(url: &str, response: Response) -> Result<Response> {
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

enum Transfer {
    Complete,
    Interrupted(reqwest::Error),
}

/// Appends the response body to `file`. Fails only if the file cannot be written.
async fn write_body(
    response: Response,
    file: &mut File,
    downloaded_bytes: &mut u64,
    progress: &mut Progress,
) -> std::io::Result<Transfer> {
    let total_bytes = response
        .content_length()
        .map(|remaining| downloaded_bytes.saturating_add(remaining));
    let mut body = response.bytes_stream();
    while let Some(chunk) = body.next().await {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) => return Ok(Transfer::Interrupted(error)),
        };
        file.write_all(&chunk)?;
        *downloaded_bytes += chunk.len() as u64;
        progress.show(match total_bytes {
            Some(total_bytes) => {
                // The percentage advances in steps of ten.
                let tenths = downloaded_bytes.saturating_mul(10) / total_bytes.max(1);
                format!("downloading: {} %", tenths * 10)
            }
            None => format!("downloading: {} MiB", *downloaded_bytes >> 20),
        });
    }
    Ok(Transfer::Complete)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    use super::*;

    const CONTENT: &str = "0123456789";

    /// Starts a server that sends one of the responses to each request, in order. Returns its URL and a
    /// thread that yields the request heads.
    fn server(responses: Vec<String>) -> (String, std::thread::JoinHandle<Vec<String>>) {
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
            responses.into_iter().map(respond).collect()
        });
        (url, heads)
    }

    #[tokio::test]
    async fn an_interrupted_download_is_resumed() {
        // The first response ends after 4 of its 10 bytes, the second fails, and the third has the rest.
        let headers = "Content-Length: 10\r\nETag: \"one\"\r\nConnection: close\r\n\r\n";
        let (url, heads) = server(vec![
            format!("HTTP/1.1 200 OK\r\n{headers}{}", &CONTENT[..4]),
            "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".to_owned(),
            format!(
                "HTTP/1.1 206 Partial Content\r\nContent-Length: 6\r\nConnection: close\r\n\r\n{}",
                &CONTENT[4..]
            ),
        ]);
        let has_checksum = true;
        let download = fetch(&url, has_checksum).await.unwrap();
        assert_eq!(std::fs::read_to_string(download.path()).unwrap(), CONTENT);
        let heads = heads.join().unwrap();
        assert!(!heads[0].contains("range"), "{}", heads[0]);
        assert!(heads[2].contains("range: bytes=4-"), "{}", heads[2]);
        assert!(heads[2].contains("if-range: \"one\""), "{}", heads[2]);

        let path = download.path().to_owned();
        drop(download);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn insecure_urls_and_missing_files_fail_without_retry() {
        let has_checksum = false;
        assert!(fetch("http://192.0.2.1/image", has_checksum).await.is_err());

        let (url, _) = server(vec![
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".to_owned(),
        ]);
        let has_checksum = true;
        let error = fetch(&url, has_checksum).await.unwrap_err();
        assert!(error.to_string().contains("404"), "{error}");
    }
}
