//! The client programs that the web console offers: this node's own CLI, and the files of a release.

use std::collections::BTreeMap;
use std::env::consts::{ARCH, OS};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{ConnectInfo, Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures::StreamExt as _;
use hearth_service::error::{ApiError, ErrorKind};
use http::header;
use serde_json::{Value, json};
use tokio::fs;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::io::ReaderStream;

/// Downloads are unauthenticated, so only files with these prefixes are served.
const PUBLIC_PREFIXES: [&str; 3] = ["hearth-cli-", "terraform-provider-hearth_", "SHA256SUMS"];
/// Where the package installs the CLI. This path is used if there is no CLI next to the running `hearthd`,
/// as after a rolling upgrade.
const PACKAGED_CLI: &str = "/usr/bin/hearth";
const MAX_FILES: usize = 200;
/// Downloads are limited per group of clients. Each client address hashes to one group, so a client with
/// stalled downloads blocks few others.
const CLIENT_GROUPS: usize = 64;
const MAX_TRANSFERS_PER_GROUP: usize = 4;
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone)]
struct Downloads {
    /// The directory with the release's files, if one is configured.
    directory: Option<PathBuf>,
    /// The transfer slots of each client group.
    transfers: Arc<[Arc<Semaphore>]>,
    hasher: RandomState,
}

pub(crate) fn router<S: Clone + Send + Sync + 'static>(directory: Option<PathBuf>) -> Router<S> {
    let transfers = (0..CLIENT_GROUPS)
        .map(|_| Arc::new(Semaphore::new(MAX_TRANSFERS_PER_GROUP)))
        .collect();
    Router::new()
        .route("/console/downloads", get(list))
        .route("/console/downloads/{name}", get(download))
        .with_state(Downloads {
            directory,
            transfers,
            hasher: RandomState::new(),
        })
}

impl Downloads {
    /// Returns the path and size of each download, by name. A requested name is only looked up in this map
    /// and never joined to a path, which rules out path traversal.
    async fn files(&self) -> BTreeMap<String, (PathBuf, u64)> {
        // This node's own CLI, from either of two paths.
        let cli_name = format!("hearth-{OS}-{ARCH}");
        let mut candidates = Vec::new();
        if let Ok(hearthd) = std::env::current_exe() {
            candidates.push((cli_name.clone(), hearthd.with_file_name("hearth")));
        }
        candidates.push((cli_name, PathBuf::from(PACKAGED_CLI)));

        // The public files of the release.
        if let Some(directory) = &self.directory
            && let Ok(mut entries) = fs::read_dir(directory).await
        {
            while candidates.len() < MAX_FILES
                && let Ok(Some(entry)) = entries.next_entry().await
            {
                let name = entry.file_name().to_string_lossy().into_owned();
                if PUBLIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                    candidates.push((name, entry.path()));
                }
            }
        }

        let mut files = BTreeMap::new();
        for (name, path) in candidates {
            if let Ok(metadata) = fs::metadata(&path).await
                && metadata.is_file()
            {
                // Both CLI paths have the same name, and the first that exists wins.
                files.entry(name).or_insert((path, metadata.len()));
            }
        }
        files
    }

    /// Takes a transfer slot in the group of `client`. Returns `None` if all of the group's slots are in use.
    fn try_acquire_transfer(&self, client: IpAddr) -> Option<OwnedSemaphorePermit> {
        let [low_byte, ..] = self.hasher.hash_one(client).to_le_bytes();
        let group = self.transfers.get(usize::from(low_byte) % CLIENT_GROUPS)?;
        Arc::clone(group).try_acquire_owned().ok()
    }
}

async fn list(State(downloads): State<Downloads>) -> Json<Value> {
    let files = downloads.files().await.into_iter();
    Json(
        files
            .map(|(name, (_, size))| json!({ "name": name, "size_bytes": size }))
            .collect(),
    )
}

async fn download(
    State(downloads): State<Downloads>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let (path, size) = downloads.files().await.remove(&name).ok_or_else(|| {
        ApiError::new(ErrorKind::NotFound, format!("there is no download `{name:.100}`"))
            .hint("`/console/downloads` lists them")
    })?;
    let permit = downloads.try_acquire_transfer(peer.ip()).ok_or_else(|| {
        ApiError::new(ErrorKind::ResourceExhausted, "too many downloads are in progress").hint("retry later")
    })?;
    let file = fs::File::open(path)
        .await
        .map_err(|error| ApiError::internal("opening a download", error))?;
    // The closure owns the permit, so it is released when the response body is dropped.
    let chunks = ReaderStream::with_capacity(file, CHUNK_BYTES).inspect(move |_| {
        let _held = &permit;
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CONTENT_DISPOSITION, "attachment"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let content_length = [(header::CONTENT_LENGTH, size)];
    Ok((headers, content_length, Body::from_stream(chunks)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_files_of_a_release_are_offered() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["hearth-cli-1.zip", "ca.key", "old-hearth-cli-1.zip"] {
            std::fs::write(directory.path().join(name), "data").unwrap();
        }
        std::fs::create_dir(directory.path().join("hearth-cli-directory")).unwrap();
        let downloads = Downloads {
            directory: Some(directory.path().to_owned()),
            transfers: Vec::new().into(),
            hasher: RandomState::new(),
        };
        let mut files = downloads.files().await;
        // The CLI is listed only on a machine that has one.
        files.remove(&format!("hearth-{OS}-{ARCH}"));
        assert_eq!(Vec::from_iter(files.into_keys()), ["hearth-cli-1.zip"]);
    }
}
