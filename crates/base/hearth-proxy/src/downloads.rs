//! The client programs that the web console offers: this node's own CLI, and the files of a release.

use std::collections::BTreeMap;
use std::env::consts::{ARCH, OS};
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use futures::StreamExt as _;
use hearth_service::error::{ApiError, ErrorKind};
use http::header;
use serde_json::{Value, json};
use tokio::fs;
use tokio::sync::Semaphore;
use tokio_util::io::ReaderStream;

/// Downloads need no sign-in, so nothing else in the directory is served.
const PUBLIC_PREFIXES: [&str; 3] = ["hearth-cli-", "terraform-provider-hearth_", "SHA256SUMS"];
/// Where the package has the CLI. After a rolling upgrade there is none beside `hearthd`.
const PACKAGED_CLI: &str = "/usr/bin/hearth";
const MAX_FILES: usize = 200;
const MAX_TRANSFERS: usize = 32;
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone)]
struct Downloads {
    directory: Option<PathBuf>,
    transfers: Arc<Semaphore>,
}

pub(crate) fn router<S: Clone + Send + Sync + 'static>(directory: Option<PathBuf>) -> Router<S> {
    let transfers = Arc::new(Semaphore::new(MAX_TRANSFERS));
    Router::new()
        .route("/console/downloads", get(list))
        .route("/console/downloads/{name}", get(download))
        .with_state(Downloads { directory, transfers })
}

impl Downloads {
    /// Paths and sizes by name. A request only selects among these, and never becomes part of a path.
    async fn files(&self) -> BTreeMap<String, (PathBuf, u64)> {
        let beside = std::env::current_exe()
            .ok()
            .map(|own| own.with_file_name("hearth"));
        let own = beside.into_iter().chain([PathBuf::from(PACKAGED_CLI)]);
        let mut candidates: Vec<_> = own.map(|path| (format!("hearth-{OS}-{ARCH}"), path)).collect();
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
                files.entry(name).or_insert((path, metadata.len()));
            }
        }
        files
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
    Path(name): Path<String>,
) -> Result<Response, ApiError> {
    let (path, size) = downloads.files().await.remove(&name).ok_or_else(|| {
        ApiError::new(ErrorKind::NotFound, format!("there is no download `{name:.100}`"))
            .hint("`/console/downloads` lists them")
    })?;
    let permit = downloads.transfers.try_acquire_owned().map_err(|_| {
        ApiError::new(ErrorKind::ResourceExhausted, "too many downloads are in progress").hint("retry later")
    })?;
    let file = fs::File::open(path)
        .await
        .map_err(|error| ApiError::internal("opening a download", error))?;
    let chunks = ReaderStream::with_capacity(file, CHUNK_BYTES).inspect(move |_| {
        let _held = &permit;
    });
    let fields = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CONTENT_DISPOSITION, "attachment"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    Ok((
        fields,
        [(header::CONTENT_LENGTH, size)],
        Body::from_stream(chunks),
    )
        .into_response())
}
