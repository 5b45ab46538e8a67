//! Creates a VM from an upload.
//!
//! ```text
//! description -> plan -> a held VM with empty disks -> all contents, committed at once -> hold released
//! ```
//!
//! While the job has a hold on the VM, the VM cannot be started. The transaction that ends the job deletes a
//! VM that is still on hold, so a failed import leaves nothing behind.
//!
//! The upload is read as one stream, in which each disk and each file of firmware state is a *part*. The node
//! calls the destination of a part an *item*.

mod options;
pub(crate) mod plan;
mod upload;

use std::time::{Duration, Instant};

use axum::body::BodyDataStream;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::vm_transfer::{VmImport, VmImportQuery};
use plasmavmc_core::Phase;
use plasmavmc_hub::transfer::Item;
use plasmavmc_image::vm::Description;
use plasmavmc_store::WriteSet;
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::records::{StartHold, VmRecord, vm_rewrite};
use plasmavmc_store::vm::identity::Identity;

use self::plan::ImportPlan;
use self::upload::Upload;
use super::create::{self, CreationExtension};
use super::identity;
use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::{invalid, precondition};
use crate::jobs::{Job, Transfer, new_job};

const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the node to report the new VM, and how long to retry a contended write.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the state file that holds a VM's UEFI variables.
pub(crate) fn uefi_variables(secure_boot: bool) -> Item {
    let file_name = if secure_boot {
        "efivars-secure.fd"
    } else {
        "efivars.fd"
    };
    Item::State(file_name.to_owned())
}

#[hearth_service::boxed]
pub async fn import(
    app: &App,
    ctx: &OpContext,
    project: &str,
    query: &VmImportQuery,
    key: &IdempotencyKey,
    body: &mut BodyDataStream,
) -> Result<VmImport, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.create", project)?;
    // Importing a VM brings in arbitrary disk contents, so it needs the same permission as importing an
    // image.
    app.authorize_in_project(ctx, "vmc.projectimage.import", project)?;
    let (source, upload) = Upload::open(app, body, query.sparse).await?;

    // The CLI first sends a dry run with the same idempotency key. Leave `dry_run` out of the request's
    // identity, so that the dry run finds an import that an earlier attempt completed.
    let mut request = query.clone();
    request.dry_run = false;
    let idempotent = scope.idempotent_request(
        key,
        "import_vm",
        &(request, &source.name, &source.uuid, &source.disks),
    )?;
    if let Some(response) = idempotent.stored_response().await? {
        return Ok(response);
    }
    // Every disk after the first becomes a volume.
    if source.disks.len() > 1 {
        app.authorize_in_project(ctx, "vmc.volume.create", project)?;
    }
    let plan = ImportPlan::new(&scope, &source, query).await?;
    if query.dry_run {
        plan.check(app, ctx, &scope).await?;
        return Ok(plan.report);
    }

    let record = new_job(
        &scope.project,
        ctx.actor().name(),
        Task::Transfer(TransferKind::ImportVm),
    );
    let transfer = Transfer::begin(app, record, &plan.name).await?;
    let work = async {
        let job_with_vm = create_held_vm(&transfer.job, ctx, &plan).await?;
        let vm = wait_until_prepared(&job_with_vm).await?;
        write_disks(&job_with_vm, &vm, &source, upload).await?;
        release_hold(&job_with_vm, &plan, &idempotent).await
    };
    let report = transfer.run(Box::pin(work)).await?;
    transfer
        .end(Ok(format!("imported VM `{}`, which is stopped", plan.name)))
        .await;
    Ok(report)
}

/// Creates the VM with empty disks and a hold by this job. Returns the job, updated to refer to the VM.
async fn create_held_vm(job: &Job, ctx: &OpContext, plan: &ImportPlan) -> Result<Job, ApiError> {
    let scope = job.scope();
    let guards = job.guards().await?;
    let add_identity_and_hold = |vm: &mut VmRecord| {
        // The report has a UUID only if the VM keeps the UUID of its source.
        let keeps_source_uuid = plan.report.uuid.is_some();
        let uuid = if keeps_source_uuid {
            plan.identity.uuid
        } else {
            vm.id
        };
        vm.inherit(&Identity {
            uuid,
            ..plan.identity.clone()
        });
        vm.generation_id = plan.generation_id.or(vm.generation_id);
        vm.hold = Some(StartHold {
            id: job.record.id,
            reason: "being imported".to_owned(),
            keep_stopped: false,
        });
        // The VM is created only if the job has not been cancelled.
        Ok(WriteSet::from_guards(guards.clone()))
    };
    let extension = CreationExtension {
        identity: Some(&plan.identity),
        hook: Some(&add_identity_and_hold),
        ..CreationExtension::default()
    };

    // Use a fresh deadline, because receiving the upload may have used up the request's own.
    let ctx = OpContext::new(
        ctx.actor().clone(),
        ctx.request_id(),
        Instant::now() + PLACEMENT_TIMEOUT,
        ctx.authorizer().clone(),
    );
    // The import stores its own response at the end, so the creation uses no idempotency key.
    let unkeyed = scope.idempotent_request(&IdempotencyKey::default(), "create_vm", &())?;
    let creation = Box::pin(create::place(
        &job.app,
        &ctx,
        &scope,
        &plan.config,
        &unkeyed,
        &extension,
    ));
    let vm_id = creation.await?.id;

    let mut job_with_vm = job.clone();
    job_with_vm.record = job
        .update(WriteSet::default(), &|record, operation| {
            record.vm = Some(vm_id);
            operation.vm = vm_id;
        })
        .await?;
    Ok(job_with_vm)
}

/// Waits until the node reports the new VM as stopped, and returns the VM's record.
async fn wait_until_prepared(job: &Job) -> Result<VmRecord, ApiError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let view = job.vm().await?;
        if view.phase() == Phase::Stopped {
            return Ok(view.record.value);
        }
        if Instant::now() > deadline {
            return Err(precondition(format!(
                "node {} has not prepared the VM",
                view.record.value.placement.node
            ))
            .hint("see `hearth status`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the destination of each part of the upload, in the stream's order: the root disk, the data disks
/// and the firmware state.
fn destinations(vm: &VmRecord, source: &Description) -> impl Iterator<Item = Item> {
    let volumes = vm
        .volumes
        .iter()
        .filter(|volume| !volume.boot)
        .map(|volume| Item::Volume(volume.id));
    let state = [
        uefi_variables(source.secure_boot),
        Item::State("tpm2-00.permall".to_owned()),
    ];
    [Item::Root].into_iter().chain(volumes).chain(state)
}

/// Writes the upload to the VM's disks and firmware state, and commits them all at once.
async fn write_disks(
    job: &Job,
    vm: &VmRecord,
    source: &Description,
    mut upload: Upload<'_>,
) -> Result<(), ApiError> {
    // The node gets the list `items`, and each write names an item by its index. `parts[index]` is where that
    // item lies in the stream.
    let mut items = Vec::new();
    let mut parts = Vec::new();
    for (item, part) in destinations(vm, source).zip(source.parts()) {
        if part.size_bytes > 0 {
            items.push((item, part.size_bytes));
            parts.push(part);
        }
    }

    let mut import = job.app.hub().import_vm(vm, &items).await?;
    while let Some((offset, mut data)) = upload.next().await? {
        let target = parts
            .iter()
            .enumerate()
            .find(|(_, part)| (part.start..part.start + part.size_bytes).contains(&offset));
        let (index, part) = target.ok_or_else(|| {
            invalid(format!(
                "the data at byte {offset} of the stream belongs to no disk"
            ))
        })?;
        // Drop the bytes that lie beyond the end of this part.
        let bytes_left_in_part = part.start + part.size_bytes - offset;
        data.truncate(usize::try_from(bytes_left_in_part).unwrap_or(usize::MAX));
        job.progress("importing", offset, source.stream_bytes()).await;
        import.write(index, offset - part.start, data).await?;
    }
    job.begin_commit().await?;
    import.commit().await
}

/// Removes the hold from the VM and stores the request's response in the same transaction.
async fn release_hold(
    job: &Job,
    plan: &ImportPlan,
    idempotent: &IdempotentRequest<'_>,
) -> Result<VmImport, ApiError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let view = job.vm().await?;
        let mut vm = view.record.value.next_generation();
        let report = plan.final_report(&vm);
        if vm.hold.is_none() {
            // An earlier iteration committed, but Chainfire's response was lost.
            return Ok(report);
        }

        vm.hold = None;
        // The VM was created without protection, so that a failed import could delete it.
        vm.settings.deletion_protection |= report.settings.deletion_protection;
        let serial_writes = identity::restore_serials(job.store(), &mut vm, &plan.identity).await?;
        let write_set = serial_writes
            .and(vm_rewrite(&view.record, &vm)?)
            .and(idempotent.write_set(&report)?);
        match commit_unless_cancelled(job, write_set).await {
            Ok(()) => return Ok(report),
            Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(error) => return Err(error),
        }
    }
}

/// Commits `write_set` under the job's guards, without changing the job's record.
async fn commit_unless_cancelled(job: &Job, write_set: WriteSet) -> Result<(), ApiError> {
    job.update(write_set, &|_record, _operation| {}).await?;
    Ok(())
}
