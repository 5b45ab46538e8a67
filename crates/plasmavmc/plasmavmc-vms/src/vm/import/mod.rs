//! Creates a VM from an upload.
//!
//! ```text
//! description -> plan -> a held VM with empty disks -> all contents, committed at once -> hold released
//! ```
//!
//! While the job has a hold on the VM, the VM cannot be started. The transaction that ends the job deletes a
//! VM that is still on hold, so a failed import leaves nothing behind.
//!
//! A [warm import](warm) creates its VM in the same way, but keeps the hold and fills the disks later.

pub mod changes;
pub mod cutover;
mod options;
mod pci_devices;
pub(crate) mod plan;
mod upload;
mod warm;
mod write;

use std::time::{Duration, Instant};

use axum::body::BodyDataStream;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::vm_transfer::{VmImport, VmImportQuery};
use plasmavmc_core::Phase;
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::records::{StartHold, VmRecord, vm_rewrite};
use plasmavmc_store::vm::identity::Identity;
use plasmavmc_store::{Stored, WriteSet};

use self::plan::ImportPlan;
use self::upload::Upload;
pub(crate) use self::write::uefi_variables;
use self::write::{POLL_INTERVAL, Parts, WAIT_TIMEOUT};
use super::create::{self, CreationExtension};
use super::identity;
use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::precondition;
use crate::jobs::{Job, Transfer, new_job};

const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

#[hearth_service::boxed]
pub async fn import(
    app: &App,
    ctx: &OpContext,
    project: &str,
    query: &VmImportQuery,
    key: &IdempotencyKey,
    body: &mut BodyDataStream,
) -> Result<VmImport, ApiError> {
    let scope = warm::authorize(app, ctx, project)?;
    if query.warm {
        warm::check_supported(&scope, query).await?;
    }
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
    if query.warm
        && let Some(report) = warm::resume(&scope, &source, query).await?
    {
        return Ok(report);
    }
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
        if query.warm {
            let hold = StartHold::for_warm_import(warm::fingerprint(&source, query));
            return replace_hold(&job_with_vm, &plan, Some(hold), &idempotent).await;
        }
        write::write_parts(&job_with_vm, &vm, &source, upload, Parts::All).await?;
        replace_hold(&job_with_vm, &plan, None, &idempotent).await
    };
    let report = transfer.run(Box::pin(work)).await?;
    let outcome = if query.warm {
        format!("created VM `{}` for a warm import", plan.name)
    } else {
        format!("imported VM `{}`, which is stopped", plan.name)
    };
    transfer.end(Ok(outcome)).await;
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
            warm_import: None,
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

/// Replaces the job's hold on the VM with `hold`, and stores the request's response in the same transaction.
async fn replace_hold(
    job: &Job,
    plan: &ImportPlan,
    hold: Option<StartHold>,
    idempotent: &IdempotentRequest<'_>,
) -> Result<VmImport, ApiError> {
    let hold = &hold;
    let prepare = async |before: Stored<VmRecord>| {
        let mut vm = before.value.next_generation();
        let report = plan.final_report(&vm);
        if vm.hold == *hold {
            // An earlier attempt committed, but Chainfire's response was lost.
            return Ok((WriteSet::default(), report));
        }

        vm.hold = hold.clone();
        // The VM is protected only when it is complete, so that a failed import can be deleted.
        vm.settings.deletion_protection |= hold.is_none() && report.settings.deletion_protection;
        let serial_writes = identity::restore_serials(job.store(), &mut vm, &plan.identity).await?;
        let write_set = serial_writes
            .and(vm_rewrite(&before, &vm)?)
            .and(idempotent.write_set(&report)?);
        Ok((write_set, report))
    };
    write::update_vm(job, |before| Box::pin(prepare(before))).await
}
