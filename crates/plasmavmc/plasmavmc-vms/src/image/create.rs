//! Creates an image from a VM's root disk.
//!
//! The request queues a job and waits. The job stores its response under the request's idempotency key, where
//! the waiting request and its retries read it.

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::Labeled;
use iam_client::OpContext;
use plasmavmc_client::contents::ImageCreate;
use plasmavmc_client::images::ProjectImage;
use plasmavmc_client::types::ImageFormat;
use plasmavmc_hub::images::{StagedUpload, run_blocking};
use plasmavmc_hub::transfer::{Export, ExportOptions, Extent, Item};
use plasmavmc_image::Qcow2Writer;
use plasmavmc_store::jobs::Task;

use super::contents::defaults_of_vm;
use super::import::{import_error, new_record, register};
use super::job::{self, key_or_generate, parse_name, result_message};
use super::project_image;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::jobs::{Job, new_job};
use crate::lookup::find_vm;
use crate::vm::container::check_not_container;
use crate::{App, Scope};

/// Queues a job that creates the image, and waits for its result.
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &ImageCreate,
    key: &IdempotencyKey,
) -> Result<Labeled<ProjectImage>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.projectimage.import", project)?;
    // The image exposes the disk's contents, so the caller also needs the permission to back up the VM.
    app.authorize_in_project(ctx, "vmc.vm.backup", project)?;

    let store = scope.store;
    let project = Some(scope.project.id);
    let name = parse_name(&request.name)?;
    labels::require_support(store.client(), !request.labels.is_empty()).await?;
    let key = key_or_generate(key);
    let idempotent = idempotent_request(&scope, request, &key)?;
    if let Some(response) = idempotent.stored_response().await? {
        return Ok(response);
    }
    if store.image_by_name(project, name.label()).await?.is_some() {
        let message = format!("an image named `{name}` already exists");
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("choose another name, or delete that image first"));
    }

    let vm = find_vm(&scope, &request.vm).await?.record.value;
    vm.check_has_data()?;
    check_not_container(&vm, "become a disk image")?;
    let mut job = new_job(
        &scope.project,
        ctx.actor().name(),
        Task::CreateImage {
            request: request.clone(),
            key,
        },
    );
    job.vm = Some(vm.id);
    job::submit(store, &idempotent, &job, &name).await
}

fn idempotent_request<'a>(
    scope: &Scope<'a>,
    request: &ImageCreate,
    key: &str,
) -> Result<IdempotentRequest<'a>, ApiError> {
    scope.idempotent_request(&IdempotencyKey(Some(key.to_owned())), "create_image", request)
}

/// Runs the job: exports the root disk to a qcow2 file and registers the file as an image.
#[hearth_service::boxed]
pub async fn run(job: &Job, request: &ImageCreate, key: &str) -> Result<String, ApiError> {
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
    let vm = job.vm().await?.record.value;
    let options = ExportOptions {
        only: Some(Item::Root),
        ..ExportOptions::default()
    };
    let export = app.hub().export_vm(&vm, options).await?;
    // `frozen` tells whether the guest agent had frozen the file systems for the export.
    let is_crash_consistent = export.running && !export.frozen;
    let file = write_qcow2(job, export).await?;

    let sha256 = file.sha256.clone();
    let inspected = app.images().inspect(file, Some(ImageFormat::Qcow2)).await;
    let mut inspected = inspected.map_err(import_error)?;
    if is_crash_consistent {
        inspected.warnings.push(format!(
            "it was made while VM `{}` was running, so its file systems are as after a power failure",
            vm.name
        ));
    }

    let mut record = new_record(&name, project, &sha256, &inspected);
    record.labels = request.labels.clone();
    record.defaults = defaults_of_vm(&vm.settings);
    record.defaults.kernel = vm.config().kernel;
    let image = register(job, &idempotent, &name, record, inspected, project_image).await?;
    Ok(result_message(&image))
}

/// Writes the root disk, which is the only item of `export`, to a temporary qcow2 file.
async fn write_qcow2(job: &Job, mut export: Export) -> Result<StagedUpload, ApiError> {
    let files = job.app.images();
    let (mut staged, file) = files.begin_upload().map_err(|error| import_error(error.into()))?;
    let disk_bytes = export.first_size();
    let mut writer = Qcow2Writer::new(file, disk_bytes).map_err(|error| import_error(error.into()))?;

    while let Some((_item, offset, extent)) = export.next().await? {
        job.progress("copying", offset, disk_bytes).await;
        if let Extent::Data(data) = extent {
            // The writer moves to a blocking thread for each write, and comes back as the result.
            let write_task = run_blocking(move || {
                writer.write(offset, &data)?;
                Ok(writer)
            });
            writer = write_task.await.map_err(import_error)?;
            files.check_size(writer.file_bytes()).map_err(import_error)?;
        }
    }

    let finish_task = run_blocking(move || {
        writer.finish()?;
        // Compute the file's size and SHA-256.
        staged.measure()?;
        Ok(staged)
    });
    finish_task.await.map_err(import_error)
}
