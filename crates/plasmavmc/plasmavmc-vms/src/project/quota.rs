//! Project quotas: reads and sets the limits, and reports the usage.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::types::{Quota as QuotaResponse, QuotaLimits};
use plasmavmc_core::Quota;
use plasmavmc_store::records::QuotaRecord;

use crate::App;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};

pub async fn get(app: &App, ctx: &OpContext, project: &str) -> Result<QuotaResponse, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.quota.get", project)?;
    let quota = scope.store.quota(scope.project.id).await?;
    Ok(quota_response(&scope.project.name, &quota))
}

/// Replaces all limits of a project; an omitted limit follows the default quota. This needs a cluster-wide
/// permission, so a project cannot change its own quota.
pub async fn set(
    app: &App,
    ctx: &OpContext,
    project: &str,
    limits: QuotaLimits,
    key: &IdempotencyKey,
) -> Result<QuotaResponse, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.quota.set")?;
    let not_found = || {
        ApiError::new(ErrorKind::NotFound, format!("project `{project}` not found"))
            .hint("list projects with `hearth iam project list`")
    };
    let name: Name = project.parse().map_err(|_| not_found())?;
    let project = app.authorizer().project(&name).ok_or_else(not_found)?;
    let idempotent = IdempotentRequest::new(store, Some(project.id), key, "set_quota", &limits)?;
    let limits = Quota {
        vms: limits.vms,
        vcpus: limits.vcpus,
        memory_bytes: limits.memory_bytes,
        disk_bytes: limits.disk_bytes,
        volumes: limits.volumes,
        volume_bytes: limits.volume_bytes,
    };
    idempotent
        .run(|| async {
            let updated = store.quota_with_limits(project.id, limits).await?;
            let response = quota_response(&project.name, &updated.value);
            let write_set = idempotent.write_set(&response)?;
            if !store.write_quota(project.id, &updated, write_set).await? {
                // The quota record changed concurrently. `None` makes `run` start over.
                return Ok(None);
            }
            if !store.is_dry_run() {
                tracing::info!(project = %project.name, ?limits, "quota set");
            }
            Ok(Some(response))
        })
        .await
}

fn quota_response(project: &Name, quota: &QuotaRecord) -> QuotaResponse {
    QuotaResponse {
        project: project.clone(),
        limits: QuotaLimits {
            vms: quota.limits.vms,
            vcpus: quota.limits.vcpus,
            memory_bytes: quota.limits.memory_bytes,
            disk_bytes: quota.limits.disk_bytes,
            volumes: quota.limits.volumes,
            volume_bytes: quota.limits.volume_bytes,
        },
        vms_used: quota.used.vms,
        vcpus_used: quota.used.vcpus,
        memory_bytes_used: quota.used.memory_bytes,
        disk_bytes_used: quota.used.disk_bytes,
        volumes_used: quota.used.volumes,
        volume_bytes_used: quota.used.volume_bytes,
    }
}
