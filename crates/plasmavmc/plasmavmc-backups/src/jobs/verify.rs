//! Backup verification: reads every chunk of a backup, and records the result in its metadata.

use hearth_backup::{Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::backups::{BackupJob, BackupLocator, BackupVerify};
use plasmavmc_store::jobs::Task;
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::invalid;

use super::context::Job;
use super::{accepted_response, check_queue_capacity, new_job, queue};
use crate::catalog::Catalog;
use crate::metadata::Verification;
use crate::repositories::api_error;
use crate::{Backups, restore};

const DEFAULT_BOOT_TIMEOUT_S: u32 = 300;
const MAX_BOOT_TIMEOUT_S: u32 = 3600;

/// Queues a verification of the backup `id`, or a boot test if `options` requests one.
pub async fn request(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    id: &str,
    locator: &BackupLocator,
    options: &BackupVerify,
    key: &IdempotencyKey,
) -> Result<BackupJob, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backup.verify", project)?;
    let idempotent = scope.idempotent_request(key, "verify_backup", &(id, locator, options))?;
    if let Some(seconds) = options.boot_timeout_s
        && (!options.boot || !(1..=MAX_BOOT_TIMEOUT_S).contains(&seconds))
    {
        return Err(invalid(format!(
            "a boot timeout needs a boot test, and must be 1 to {MAX_BOOT_TIMEOUT_S} seconds"
        )));
    }
    idempotent
        .run(|| async {
            let located = Catalog::new(app, ctx, &scope).find_original(id, locator).await?;
            check_queue_capacity(&scope).await?;
            if options.boot {
                // A boot test restores the backup and starts it, so it is queued as a restore.
                let request = restore::RestoreRequest::new(app, ctx, &scope, &idempotent, &located)?;
                let timeout_s = options.boot_timeout_s.unwrap_or(DEFAULT_BOOT_TIMEOUT_S);
                let response = request.boot_test(timeout_s).await?;
                return Ok(Some(response));
            }
            crate::cluster::single_vm::reject_single_vm(locator, "verify")?;
            let (manifest, metadata) = located.manifest_and_metadata()?;
            let job = new_job(
                &scope,
                &located.target.value,
                Some(manifest),
                Some(metadata.vm_id),
                Task::Verify,
            );
            let response = accepted_response(&job, &metadata.vm);
            let change = idempotent
                .write_set(&response)?
                .and(queue(&job, ctx.actor().name(), &metadata.vm)?);
            // After a conflict, `None` makes `idempotent.run` try again.
            let committed = scope.store.commit("queueing a verification", change).await?;
            Ok(committed.then_some(response))
        })
        .await
}

pub(super) async fn run(job: &Job) -> Result<String, ApiError> {
    let (repository, backup) = job.backup().await?;
    check(job, &repository, &backup).await
}

/// Verifies a backup and records the result. Fails if the backup is corrupt.
#[hearth_service::boxed]
pub async fn check(job: &Job, repository: &Repository, backup: &Manifest) -> Result<String, ApiError> {
    job.step("verifying", None).await?;
    let report = repository.verify(backup).await.map_err(api_error)?;
    let chunks = report.chunks;
    let damaged = report.damaged_chunks;
    let detail = match report.problems.first() {
        None => format!("all {chunks} chunks are intact"),
        Some(first_problem) => {
            format!("{damaged} of {chunks} chunks are missing or damaged ({first_problem})")
        }
    };
    let result = Verification {
        intact: damaged == 0,
        booted: None,
        detail,
        at_ms: now_ms(),
    };
    result.record(repository, backup).await?;
    if !result.intact {
        return Err(ApiError::new(
            ErrorKind::DataLoss,
            format!("the backup is corrupt: {}", result.detail),
        )
        .hint("take a new backup; `hearth vm restore --skip-damaged` restores the rest of this one"));
    }
    // Someone may have put the lost chunks back.
    job.store()
        .reassess_damaged_backups(&job.target, &backup.namespace)
        .await?;
    Ok(result.detail)
}
