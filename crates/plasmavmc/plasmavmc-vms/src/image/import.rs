//! Imports an uploaded file as a public or project image.
//!
//! The upload is received into a temporary file. *Inspecting* that file detects its format and converts it if
//! necessary. An *appliance*, such as an OVA, also has data disks, and each of them becomes an image.

use std::collections::BTreeMap;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::Labeled;
use hearth_types::{ImageId, LabelSelector, Labels, Name, ProjectId};
use iam_client::projects::ResourceKind;
use iam_client::{OpContext, ProjectRef};
use plasmavmc_client::images::{ImageName, ProjectImage};
use plasmavmc_client::types::{Image, ImageFormat};
use plasmavmc_hub::image_replication::delete_unreferenced_image_file;
use plasmavmc_hub::images::{ImageError, InspectedImage, is_sha256};
use plasmavmc_image::ImportError;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::jobs::{CLUSTER, Task, TransferKind};
use plasmavmc_store::records::{ImageRecord, ImageSourceRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{ABSENT_REVISION, keys, unchanged};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::IntoParams;

use super::contents::{complete_record, name_conflict};
use super::job::parse_name;
use super::{project_image, project_scope, public_image};
use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::invalid;
use crate::jobs::{Job, Transfer, cluster_project, new_job};

/// Maximum number of bytes that are read and discarded from a rejected upload, so that a client that is still
/// sending receives the response.
const MAX_DRAIN_BYTES: u64 = 64 << 20;
const DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// The parameters of an upload. Unlike the Rust client, a browser may omit the digest.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct UploadQuery {
    /// Expected format; by default it is detected from the content. `qcow2` rejects any other disk format; `raw` also
    /// accepts unrecognized data.
    #[param(inline)]
    format: Option<ImageFormat>,
    /// SHA-256 of the uploaded bytes, 64 hexadecimal digits; an upload that does not match is refused.
    sha256: Option<String>,
    /// Labels of the image, as `KEY=VALUE,KEY=VALUE`.
    labels: Option<String>,
}

impl UploadQuery {
    /// Parses the labels, which are written and quoted like the conditions of a selector.
    fn labels(&self) -> Result<Labels, ApiError> {
        let Some(text) = &self.labels else {
            return Ok(Labels::default());
        };
        let invalid_labels = |reason: String| invalid(format!("invalid `labels`: {reason}"));
        let selector = text
            .parse::<LabelSelector>()
            .map_err(|error| invalid_labels(error.to_string()))?;
        let mut pairs = BTreeMap::new();
        for condition in selector.requirements() {
            let (Some([value]), false) = (condition.values.as_deref(), condition.is_negated) else {
                return Err(invalid_labels(format!("`{condition}` is not KEY=VALUE")));
            };
            if pairs.insert(condition.key.clone(), value.clone()).is_some() {
                return Err(invalid_labels(format!("`{}` is given twice", condition.key)));
            }
        }
        Labels::try_from(pairs).map_err(|error| invalid_labels(error.to_string()))
    }
}

/// A request to import the request body as an image. Uploading the same content under the same name again
/// succeeds; different content under an existing name is an error.
pub struct Upload {
    name: String,
    query: UploadQuery,
    key: IdempotencyKey,
    body: BodyDataStream,
}

/// Converts an error from receiving, converting or storing an image file into an API error.
pub fn import_error(error: ImageError) -> ApiError {
    let (kind, hint) = match &error {
        ImageError::TooLarge { .. } => (
            ErrorKind::InvalidArgument,
            "shrink it, for example with `qemu-img convert -c`, or raise max_image_bytes",
        ),
        ImageError::Checksum { .. } => (
            ErrorKind::InvalidArgument,
            "check the file and the checksum, then import it again",
        ),
        ImageError::Interrupted { .. } => (ErrorKind::InvalidArgument, "import it again"),
        ImageError::Content(content) => match content {
            ImportError::MissingProgram { .. } => (ErrorKind::FailedPrecondition, content.hint()),
            ImportError::TimedOut { .. } => (ErrorKind::ResourceExhausted, content.hint()),
            _ => (ErrorKind::InvalidArgument, content.hint()),
        },
        ImageError::Disk(source) => {
            if matches!(
                source.kind(),
                std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
            ) {
                let message = "the disk for images is full";
                return ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("delete images that are not needed, or add space to the server's data directory")
                    .source(error);
            }
            return ApiError::internal("storing the image", error);
        }
    };
    ApiError::new(kind, error.to_string()).hint(hint).source(error)
}

pub async fn import_public(
    app: &App,
    ctx: &OpContext,
    mut upload: Upload,
) -> Result<Labeled<Image>, ApiError> {
    let outcome = match app.authorize_in_cluster(ctx, "vmc.image.import") {
        Ok(_) => upload.import(app, ctx, &cluster_project(), public_image).await,
        Err(denied) => Err(denied),
    };
    drain(upload.body).await;
    outcome
}

pub async fn import_private(
    app: &App,
    ctx: &OpContext,
    project: &str,
    mut upload: Upload,
) -> Result<Labeled<ProjectImage>, ApiError> {
    let outcome = match project_scope(app, ctx, project, "vmc.projectimage.import", "vmc.image.import") {
        Ok(scope) => upload.import(app, ctx, &scope.project, project_image).await,
        Err(denied) => Err(denied),
    };
    drain(upload.body).await;
    outcome
}

impl Upload {
    pub fn new(name: String, query: UploadQuery, key: IdempotencyKey, body: Body) -> Self {
        let body = body.into_data_stream();
        Self {
            name,
            query,
            key,
            body,
        }
    }

    /// Receives, converts and registers the image. `to_response` builds the response, which is also stored
    /// for retries with the same idempotency key.
    async fn import<T: Serialize + DeserializeOwned + Send + Sync>(
        &mut self,
        app: &App,
        ctx: &OpContext,
        owner: &ProjectRef,
        to_response: fn(&ImageRecord) -> T,
    ) -> Result<T, ApiError> {
        let name = parse_name(&self.name)?;
        let files = app.images();
        let format = self.query.format;
        let is_public = owner.id == CLUSTER;
        let project = if is_public { None } else { Some(owner.id) };
        let labels = self.query.labels()?;
        hearth_api::labels::require_support(app.store().client(), !labels.is_empty()).await?;
        let idempotent_request = |sha256: &str| {
            // Without labels, the arguments are those that the previous release compares.
            let mut arguments = vec![json!(name), json!(format), json!(sha256)];
            arguments.extend(labels.iter().map(|label| json!(label)));
            IdempotentRequest::new(app.store(), project, &self.key, "import_image", &arguments)
        };

        // The digest is part of the request's identity. If the client sent no digest, a retry can be
        // recognized only after the body has been read.
        let expected_sha256 = self.query.sha256.as_deref().map(str::to_ascii_lowercase);
        if let Some(sha256) = &expected_sha256 {
            if !is_sha256(sha256) {
                return Err(invalid(format!("`{sha256}` is not a SHA-256 digest"))
                    .hint("pass 64 hexadecimal digits, as printed by `sha256sum FILE`"));
            }
            if let Some(response) = idempotent_request(sha256)?.stored_response().await? {
                return Ok(response);
            }
        }

        // The final size is known only after conversion, so this early check assumes one byte.
        check_quota(app, project, name.label(), &[1]).await?;

        // The upload is recorded as a job, so that users can follow and cancel it. This request executes it.
        let job = new_job(
            owner,
            ctx.actor().name(),
            Task::Transfer(TransferKind::UploadImage),
        );
        let transfer = Transfer::begin(app, job, name.label()).await?;
        let body = with_progress(&transfer.job, "uploading", Job::UNKNOWN_TOTAL, &mut self.body);
        let work = async {
            let received = match &expected_sha256 {
                Some(sha256) => files.receive(body, sha256).await.map_err(import_error)?,
                None => files.receive_unverified(body).await.map_err(import_error)?,
            };
            let idempotent = idempotent_request(&received.sha256)?;
            let sha256 = received.sha256.clone();
            if let Some(response) = idempotent.stored_response().await? {
                return Ok(response);
            }

            transfer.job.step("converting", None).await?;
            let inspected = files.inspect(received, format).await.map_err(import_error)?;
            let mut record = new_record(&name, project, &sha256, &inspected);
            record.labels = labels.clone();
            register(&transfer.job, &idempotent, &name, record, inspected, to_response).await
        };
        let image = transfer.run(Box::pin(work)).await?;
        transfer.end(Ok(format!("stored image `{name}`"))).await;
        Ok(image)
    }
}

/// Wraps `body` so that the number of bytes read is reported as the job's progress.
pub(crate) fn with_progress<'a, E: Send + 'a>(
    job: &'a Job,
    step: &'a str,
    total_bytes: u64,
    body: impl Stream<Item = Result<Bytes, E>> + Send + 'a,
) -> BoxStream<'a, Result<Bytes, E>> {
    let mut done_bytes = 0;
    let reporting_body = body.then(move |chunk| {
        if let Ok(bytes) = &chunk {
            done_bytes += bytes.len() as u64;
        }
        // Pass the chunk on when the progress has been reported.
        job.progress(step, done_bytes, total_bytes).map(|()| chunk)
    });
    Box::pin(reporting_body)
}

/// Reads and discards the rest of a request body, up to a limit. The body is left unread when a request is
/// rejected or is a retry.
pub async fn drain(mut body: BodyDataStream) {
    let mut drained = 0;
    let drain = async {
        while let Some(Ok(chunk)) = body.next().await {
            drained += chunk.len() as u64;
            if drained > MAX_DRAIN_BYTES {
                break;
            }
        }
    };
    // The response is the same whether or not the sender finishes.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
}

/// Stores an image's files and creates its record, together with the records of its data disks.
///
/// The files are stored first, so a record never refers to a missing file. The lock keeps a concurrent
/// deletion from removing the files before the record exists.
pub async fn register<T: Serialize + DeserializeOwned>(
    job: &Job,
    idempotent: &IdempotentRequest<'_>,
    name: &ImageName,
    mut record: ImageRecord,
    inspected: InspectedImage,
    to_response: fn(&ImageRecord) -> T,
) -> Result<T, ApiError> {
    let app = &job.app;
    let store = job.store();
    let files = app.images();
    let project = record.project;
    let data_disks = complete_record(&mut record, &inspected)?;
    if record.defaults.special_kind().is_some() {
        crate::vm::create::microvm::require_support(store).await?;
    }

    // From here on the job cannot be cancelled, unless the commit is abandoned again.
    job.begin_commit().await?;
    let _files_lock = files.change_lock.lock().await;
    let sizes: Vec<u64> = data_disks
        .iter()
        .chain([&record])
        .map(|image| image.size_bytes)
        .collect();
    if let Err(error) = check_quota(app, project, &record.name, &sizes).await {
        job.abandon_commit().await?;
        return Err(error);
    }
    files
        .commit_with_data_disks(inspected)
        .await
        .map_err(|error| import_error(error.into()))?;

    // One transaction stores the response and the records of the image and its data disks.
    let response = to_response(&record);
    let mut write_set = idempotent.write_set(&response)?;
    for disk in &data_disks {
        write_set
            .guards
            .push(unchanged(&keys::image_name(project, &disk.name), ABSENT_REVISION));
        write_set.writes.extend(disk.writes()?);
    }
    if store.create_image(&record, write_set).await? {
        tracing::info!(
            image = %name,
            ?project,
            sha256 = record.sha256,
            bytes = record.size_bytes,
            "image imported"
        );
        return Ok(response);
    }

    // The transaction was rejected. Remove the files unless another image uses them.
    for image in data_disks.iter().chain([&record]) {
        delete_unreferenced_image_file(files, store, &image.sha256).await?;
    }
    resolve_conflict(job, idempotent, name, &record, &data_disks, to_response).await
}

/// Finds out why `record` could not be created. Succeeds if the same import has already been made.
async fn resolve_conflict<T: Serialize + DeserializeOwned>(
    job: &Job,
    idempotent: &IdempotentRequest<'_>,
    name: &ImageName,
    record: &ImageRecord,
    data_disks: &[ImageRecord],
    to_response: fn(&ImageRecord) -> T,
) -> Result<T, ApiError> {
    let store = job.store();
    let project = record.project;
    // A concurrent duplicate of this request may have created the image.
    if let Some(stored_response) = idempotent.stored_response().await? {
        return Ok(stored_response);
    }

    let existing = store.image_by_name(project, name.label()).await?;
    job.abandon_commit().await?;
    // If the image's own name is free, the name of one of its data disks may be taken.
    if existing.is_none()
        && let Some(conflict) = name_conflict(store, data_disks).await?
    {
        return Err(conflict);
    }
    if let Some(existing) = existing
        && is_same_import(&existing.value, record)
    {
        let response = to_response(&existing.value);
        let guard = unchanged(&existing.value.key(), existing.revision);
        // If the image has just changed, the guard fails and nothing is stored. That is ignored, because the
        // response was correct when the image was read.
        idempotent.store_response(&response, vec![guard]).await?;
        return Ok(response);
    }
    let message = format!("a different image named `{name}` already exists");
    Err(ApiError::new(ErrorKind::AlreadyExists, message)
        .hint("choose another name, or delete that image first"))
}

pub(crate) fn new_record(
    name: &ImageName,
    project: Option<ProjectId>,
    upload_sha256: &str,
    inspected: &InspectedImage,
) -> ImageRecord {
    let was_converted = inspected.file.sha256 != upload_sha256;
    let source = was_converted.then(|| ImageSourceRecord {
        formats: inspected.layers.iter().map(ToString::to_string).collect(),
        sha256: upload_sha256.to_owned(),
    });
    ImageRecord {
        version: VERSION,
        id: ImageId::from_uuid(uuid::Uuid::now_v7()),
        name: name.label().clone(),
        format: inspected.format,
        sha256: inspected.file.sha256.clone(),
        size_bytes: inspected.file.size_bytes,
        virtual_size_bytes: inspected.virtual_size_bytes,
        created_at_ms: now_ms(),
        deleting: false,
        project,
        dotted_name: name.as_str().contains('.').then(|| name.clone()),
        source,
        warnings: inspected.warnings.clone(),
        kind: Default::default(),
        defaults: Default::default(),
        labels: Labels::default(),
    }
}

/// Returns whether `new` repeats the import that created `existing`. The uploads are compared too, because
/// another version of `qemu-img` may convert the same upload to different bytes.
fn is_same_import(existing: &ImageRecord, new: &ImageRecord) -> bool {
    // Two container images may have the same files, and differ in what they run.
    let same_file = existing.sha256 == new.sha256
        && existing.format == new.format
        && existing.defaults.container == new.defaults.container;
    let same_upload = new.source.is_some() && existing.source == new.source;
    // An import without labels leaves those that the image has.
    let same_labels = new.labels.is_empty() || existing.labels == new.labels;
    !existing.deleting && (same_file || same_upload) && same_labels
}

/// Checks that the project's quota allows new images of these sizes. Public images have no quota.
///
/// The check is not part of the transaction that creates the image, and only the imports on one server take
/// turns. Each server can therefore exceed the quota by at most one import.
async fn check_quota(
    app: &App,
    project: Option<ProjectId>,
    name: &Name,
    sizes: &[u64],
) -> Result<(), ApiError> {
    let Some(project) = project else { return Ok(()) };
    let images = app.store().images_of(project).await?.live;
    // If the name is taken, the import adds no image and needs no quota.
    if images.iter().any(|image| image.name == *name) {
        return Ok(());
    }

    let mut limits = app.store().limits(project).await?;
    limits.set_fallback(ResourceKind::ImageBytes, app.config().max_project_image_bytes);
    // Fail if the project no longer accepts new resources.
    limits.check_open()?;
    limits.admit(ResourceKind::Images, images.len() as u64, sizes.len() as u64)?;
    let used: u64 = images.iter().map(|image| image.size_bytes).sum();
    let added: u64 = sizes.iter().sum();
    limits.admit(ResourceKind::ImageBytes, used, added)
}
