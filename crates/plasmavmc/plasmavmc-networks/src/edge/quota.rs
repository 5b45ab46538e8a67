//! Reads and sets a project's quota of floating IPs and load balancers.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::edge::{NetworkQuota, NetworkQuotaLimits};
use plasmavmc_store::network::edge::EdgeRecord;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::{App, Scope};

use super::project::{AddressChange, ProjectAddresses, saturating_u32};

fn quota_view(record: &EdgeRecord) -> NetworkQuota {
    let mut quota = NetworkQuota::default();
    quota.limits = record.limits;
    quota.floating_ips_used = saturating_u32(record.floating_ips.len());
    quota.load_balancers_used = saturating_u32(record.load_balancers.len());
    quota
}

#[hearth_service::boxed]
pub async fn get(app: &App, ctx: &OpContext, project: &str) -> Result<NetworkQuota, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.quota.get", project)?;
    let snapshot = scope.store.edge(Some(scope.project.id)).await?;
    let record = snapshot.projects.get(&scope.project.id);
    Ok(record.map(|record| quota_view(&record.value)).unwrap_or_default())
}

#[hearth_service::boxed]
pub async fn set(
    app: &App,
    ctx: &OpContext,
    project: &str,
    limits: NetworkQuotaLimits,
    key: &IdempotencyKey,
) -> Result<NetworkQuota, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.quota.set")?;
    let resolved = project
        .parse::<Name>()
        .ok()
        .and_then(|name| app.authorizer().project(&name));
    let project = resolved.ok_or_else(|| {
        ApiError::new(ErrorKind::NotFound, format!("project `{project:.64}` not found"))
            .hint("list projects with `hearth project list`")
    })?;
    let scope = Scope { store, project };
    let change = AddressChange::new(&scope, key, "set_network_quota", &limits)?;
    let edit = |project: &mut ProjectAddresses| {
        project.record.limits = limits;
        Ok(quota_view(&project.record))
    };
    change.commit(edit).await
}
