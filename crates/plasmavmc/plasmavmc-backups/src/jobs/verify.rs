//! Backup verification: reads every chunk of a backup, and records the result in its metadata.

use hearth_backup::{Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::backups::{BackupJob, BackupLocator, BackupVerify};
use plasmavmc_store::jobs::Task;
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::idempotency::IdempotencyKey;
use plasmavmc_vms::vm::invalid;

use super::attempt::Job;
use super::{accepted, check_queue, new_job, queue};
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
    (project, id): (&str, &str),
    (at, options): (&BackupLocator, &BackupVerify),
    key: &IdempotencyKey,
) -> Result<BackupJob, ApiError> {
    let scope = app.in_project(ctx, "vmc.backup.verify", project)?;
    let once = scope.once(key, "verify_backup", &(id, at, options))?;
    if options
        .boot_timeout_s
        .is_some_and(|seconds| !options.boot || !(1..=MAX_BOOT_TIMEOUT_S).contains(&seconds))
    {
        return Err(invalid(format!(
            "a boot timeout needs a boot test, and must be 1 to {MAX_BOOT_TIMEOUT_S} seconds"
        )));
    }
    once.run(|| async {
        let found = Catalog::new(app, ctx, &scope).find(id, at).await?;
        check_queue(&scope).await?;
        if options.boot {
            let request = restore::Request::new(app, ctx, &scope, &once, &found)?;
            return request
                .boot_test(options.boot_timeout_s.unwrap_or(DEFAULT_BOOT_TIMEOUT_S))
                .await
                .map(Some);
        }
        crate::cluster::single_vm::refuse(at, "verify")?;
        let (manifest, metadata) = found.read()?;
        let job = new_job(
            &scope,
            &found.target.value,
            Some(manifest),
            Some(metadata.vm_id),
            Task::Verify,
        );
        let answer = accepted(&job, &metadata.vm);
        let change = once
            .write_set(&answer)?
            .and(queue(&job, ctx.actor().name(), &metadata.vm)?);
        Ok(scope
            .store
            .commit("queueing a verification", change)
            .await?
            .then_some(answer))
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
        Some(first) => format!("{damaged} of {chunks} chunks are missing or damaged ({first})"),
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
        .hint("take a new backup, and verify the others, which may share these chunks"));
    }
    Ok(result.detail)
}
