//! Creates an image from a VM's root disk.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::contents::ImageCreate;
use plasmavmc_client::images::ProjectImage;
use plasmavmc_client::types::ImageFormat;
use plasmavmc_hub::images::{Incoming, blocking};
use plasmavmc_hub::transfer::{Export, ExportOptions, Extent, Item};
use plasmavmc_image::Qcow2Writer;
use plasmavmc_store::jobs::Task;

use crate::idempotency::{IdempotencyKey, Once};
use crate::image::project_image;
use crate::image_import::{new_record, refused, register};
use crate::image_job::{self, parse_name};
use crate::jobs::{Job, new_job};
use crate::vm::find;
use crate::{App, Scope};

/// Queues a job that creates the image, and waits for its result.
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &ImageCreate,
    key: &IdempotencyKey,
) -> Result<ProjectImage, ApiError> {
    let scope = app.in_project(ctx, "vmc.projectimage.import", project)?;
    // The image exposes the disk's contents, so the caller also needs the permission to back up the VM.
    app.in_project(ctx, "vmc.vm.backup", project)?;
    let store = scope.store;
    let project = Some(scope.project.id);
    let name = parse_name(&request.name)?;
    let key = image_job::key(key);
    let once = once(&scope, request, &key)?;
    if let Some(earlier) = once.earlier().await? {
        return Ok(earlier);
    }
    if store.image_by_name(project, name.label()).await?.is_some() {
        let message = format!("an image named `{name}` already exists");
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("choose another name, or delete that image first"));
    }
    let vm = find(&scope, &request.vm).await?.record.value;
    vm.check_has_data()?;
    let mut job = new_job(
        &scope.project,
        ctx.actor().name(),
        Task::CreateImage {
            request: request.clone(),
            key,
        },
    );
    job.vm = Some(vm.id);
    image_job::submit(store, &once, &job, &name).await
}

fn once<'a>(scope: &Scope<'a>, request: &ImageCreate, key: &str) -> Result<Once<'a>, ApiError> {
    scope.once(&IdempotencyKey(Some(key.to_owned())), "create_image", request)
}

/// Runs the job: exports the root disk to a qcow2 file and registers the file as an image.
#[hearth_service::boxed]
pub async fn run(job: &Job, request: &ImageCreate, key: &str) -> Result<String, ApiError> {
    let app = &job.app;
    let project = Some(job.record.project_id);
    let name = parse_name(&request.name)?;
    let once = once(&job.scope(), request, key)?;
    if let Some(earlier) = once.earlier().await? {
        return Ok(image_job::result(&earlier));
    }
    job.abandon_commit().await?;
    let vm = job.vm().await?.record.value;
    let options = ExportOptions {
        only: Some(Item::Root),
        ..ExportOptions::default()
    };
    let export = app.hub().export_vm(&vm, options).await?;
    let unclean = export.running && !export.frozen;
    let file = write_qcow2(job, export).await?;
    let sha256 = file.sha256.clone();
    let inspected = app.images().inspect(file, Some(ImageFormat::Qcow2)).await;
    let mut inspected = inspected.map_err(refused)?;
    inspected.warnings.extend(unclean.then(|| {
        format!(
            "it was made while VM `{}` was running, so its file systems are as after a power failure",
            vm.name
        )
    }));
    let mut record = new_record(&name, project, &sha256, &inspected);
    record.defaults = crate::image_contents::defaults_of_vm(&vm.settings);
    let image = register(job, &once, (&name, record), inspected, project_image).await?;
    Ok(image_job::result(&image))
}

async fn write_qcow2(job: &Job, mut export: Export) -> Result<Incoming, ApiError> {
    let files = job.app.images();
    let (mut incoming, file) = files.begin().map_err(|error| refused(error.into()))?;
    let writer = Qcow2Writer::new(file, export.first_size());
    let mut writer = writer.map_err(|error| refused(error.into()))?;
    while let Some((_, offset, extent)) = export.next().await? {
        job.progress("copying", offset, export.first_size()).await;
        if let Extent::Data(data) = extent {
            let written = blocking(move || writer.write(offset, &data).map(|()| writer));
            writer = written.await.map_err(refused)?;
            files.check_size(writer.file_bytes()).map_err(refused)?;
        }
    }
    let finished = blocking(move || {
        writer.finish()?;
        incoming.measure().map(|()| incoming)
    });
    finished.await.map_err(refused)
}
