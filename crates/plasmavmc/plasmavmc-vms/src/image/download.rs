//! Imports an image that the server downloads from a URL. This serves clients that cannot download it
//! themselves, such as browsers.
//!
//! The server can reach addresses that tenants must not reach. Project members may therefore only download
//! catalog images from their publishers. Any other URL requires `vmc.image.import` on the cluster.

use std::time::Duration;

use futures::StreamExt;
use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::Labeled;
use iam_client::OpContext;
use plasmavmc_client::checksum::{self, Algorithm, Checksum};
use plasmavmc_client::image_catalog::{self, CatalogImageList, ImageDownload};
use plasmavmc_client::images::ProjectImage;
use plasmavmc_hub::images::{StagedUpload, UPLOAD_IDLE_TIMEOUT};
use plasmavmc_store::jobs::Task;
use sha2::{Digest, Sha512};

use super::import::{import_error, new_record, register, with_progress};
use super::job::{self, key_or_generate, parse_name, result_message};
use super::{project_image, project_scope};
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::invalid;
use crate::jobs::{Job, new_job};
use crate::{App, Scope};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

pub fn catalog(app: &App, ctx: &OpContext) -> Result<CatalogImageList, ApiError> {
    app.authorize_in_cluster(ctx, "vmc.image.list")?;
    let mirror = None;
    let items = image_catalog::images(mirror);
    Ok(CatalogImageList { items })
}

/// Queues a job that downloads the image, and waits for its result.
pub async fn download(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &Labeled<ImageDownload>,
    key: &IdempotencyKey,
) -> Result<Labeled<ProjectImage>, ApiError> {
    let scope = project_scope(app, ctx, project, "vmc.projectimage.import", "vmc.image.import")?;
    let checksum_is_url = request.checksum.as_deref().is_some_and(is_url);
    let has_custom_url = request.url.is_some() || request.mirror.is_some() || checksum_is_url;
    if has_custom_url {
        app.authorize_in_cluster(ctx, "vmc.image.import")?;
    }

    let name = parse_name(&request.name)?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let key = key_or_generate(key);
    // Reject an invalid source before a job is queued.
    download_source(request)?;
    let idempotent = idempotent_request(&scope, request, &key)?;
    if let Some(response) = idempotent.stored_response().await? {
        return Ok(response);
    }
    let job = new_job(
        &scope.project,
        ctx.actor().name(),
        Task::DownloadImage {
            request: request.clone(),
            key,
        },
    );
    job::submit(scope.store, &idempotent, &job, &name).await
}

/// Removes the request's URLs from a job's error message. They may contain credentials, and every project
/// member can read the error.
pub fn redact_urls(request: &ImageDownload, error: &mut String) {
    let candidates = [&request.checksum, &request.url, &request.mirror]
        .into_iter()
        .flatten();
    for url in candidates.filter(|text| is_url(text)) {
        *error = error.replace(url.trim().trim_end_matches('/'), "URL");
    }
}

fn idempotent_request<'a>(
    scope: &Scope<'a>,
    request: &Labeled<ImageDownload>,
    key: &str,
) -> Result<IdempotentRequest<'a>, ApiError> {
    scope.idempotent_request(&IdempotencyKey(Some(key.to_owned())), "download_image", request)
}

/// Runs the job: downloads, verifies and converts the file, and registers it as an image.
#[hearth_service::boxed]
pub async fn run(job: &Job, request: &Labeled<ImageDownload>, key: &str) -> Result<String, ApiError> {
    let app = &job.app;
    let project = Some(job.record.project_id);
    let name = parse_name(&request.name)?;
    let idempotent = idempotent_request(&job.scope(), request, key)?;
    if let Some(response) = idempotent.stored_response().await? {
        return Ok(result_message(&response));
    }

    // A job is marked as committing, and cannot be cancelled, while it makes its result visible. An
    // interrupted attempt may have left that mark behind.
    job.abandon_commit().await?;
    let (url, checksum_or_url) = download_source(request)?;
    job.step("downloading", None).await?;
    let checksum = match checksum_or_url {
        Some(value) => Some(resolve_checksum(&value, &checksum::url_file_name(&url)).await?),
        None => None,
    };
    let received = download_and_verify(job, &url, checksum).await?;

    job.step("converting", None).await?;
    let sha256 = received.sha256.clone();
    let expected_format = None;
    let inspected = app
        .images()
        .inspect(received, expected_format)
        .await
        .map_err(import_error)?;
    let mut record = new_record(&name, project, &sha256, &inspected);
    record.labels = request.labels.clone();
    let image = register(job, &idempotent, &name, record, inspected, project_image).await?;
    Ok(result_message(&image))
}

fn is_url(text: &str) -> bool {
    let text = text.trim();
    text.starts_with("https://") || text.starts_with("http://")
}

/// Returns the URL to download, and either a checksum or the URL of a checksum file. Plain HTTP is allowed
/// only with a checksum.
fn download_source(request: &ImageDownload) -> Result<(String, Option<String>), ApiError> {
    let checksum = request.checksum.clone();
    let (url, checksum) = match (&request.url, &request.catalog, &request.mirror) {
        (Some(url), None, None) => (url.clone(), checksum),
        (None, Some(name), mirror) => {
            let image = image_catalog::find(name, mirror.as_deref()).ok_or_else(|| {
                invalid(format!("the catalog has no image `{name}`"))
                    .hint("list its images with `hearth image catalog`")
            })?;
            (image.url, checksum.or(Some(image.checksum_url)))
        }
        _ => {
            return Err(invalid(
                "specify either `url`, or `catalog` with an optional `mirror`",
            ));
        }
    };
    if url.starts_with("https://") || (url.starts_with("http://") && checksum.is_some()) {
        return Ok((url, checksum));
    }
    Err(invalid(format!("`{url}` cannot be downloaded securely"))
        .hint("use an https:// URL, or http:// together with a checksum"))
}

/// Parses `value` as a checksum or, if it is a URL, downloads the checksum file and selects the entry for
/// `file_name`.
async fn resolve_checksum(value: &str, file_name: &str) -> Result<Checksum, ApiError> {
    let value = value.trim();
    let invalid_checksum = |reason| invalid(format!("the checksum `{}` {reason}", value.escape_debug()));
    let required_algorithm = None;
    if !is_url(value) {
        return checksum::select(value, required_algorithm, file_name).map_err(invalid_checksum);
    }

    let https_only = value.starts_with("https://");
    let mut response = get(value, https_only).await?;
    let mut bytes = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| download_error(value, &error))?
    {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > checksum::MAX_FILE_BYTES {
            return Err(invalid_checksum("is larger than 1 MiB".to_owned()));
        }
    }
    checksum::select(&checksum::decode(&bytes), required_algorithm, file_name).map_err(invalid_checksum)
}

async fn download_and_verify(
    job: &Job,
    url: &str,
    checksum: Option<Checksum>,
) -> Result<StagedUpload, ApiError> {
    let https_only = checksum.is_none();
    let response = get(url, https_only).await?;

    // Receiving the file computes its SHA-256, so only SHA-512 needs a hash of its own.
    let algorithm = checksum.as_ref().map(|checksum| checksum.algorithm);
    let mut sha512 = (algorithm == Some(Algorithm::Sha512)).then(Sha512::new);
    let total_bytes = response.content_length().unwrap_or(Job::UNKNOWN_TOTAL);
    let body = response.bytes_stream().inspect(|chunk| {
        if let (Some(hash), Ok(chunk)) = (&mut sha512, chunk) {
            hash.update(chunk);
        }
    });
    let received = job
        .app
        .images()
        .receive_unverified(with_progress(job, "downloading", total_bytes, body))
        .await
        .map_err(import_error)?;

    let actual = match sha512 {
        Some(hash) => hex::encode(hash.finalize()),
        None => received.sha256.clone(),
    };
    match checksum {
        Some(Checksum { algorithm, digest }) if digest != actual => {
            let message = format!("the file's {algorithm} is {actual}, not {digest}");
            Err(invalid(message).hint("a checksum applies to the file as downloaded, before unpacking"))
        }
        _ => Ok(received),
    }
}

/// Sends a GET request and fails on an error status. `https_only` also applies to redirects.
async fn get(url: &str, https_only: bool) -> Result<reqwest::Response, ApiError> {
    let client = hearth_service::http_client::internet()
        .https_only(https_only)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(UPLOAD_IDLE_TIMEOUT)
        .build()
        .map_err(|error| download_error(url, &error))?;
    let response = client.get(url).send().await;
    let response = response.map_err(|error| download_error(url, &error))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let message = format!("cannot download `{url}`: its server returned `{status}`");
    Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("check the URL"))
}

fn download_error(url: &str, error: &reqwest::Error) -> ApiError {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    ApiError::new(
        ErrorKind::FailedPrecondition,
        format!("cannot download `{url}`: {cause}"),
    )
    .hint("if the cluster has no internet access, download the file yourself and upload it")
}
