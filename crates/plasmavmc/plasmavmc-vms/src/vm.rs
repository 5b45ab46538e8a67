//! Looks up and lists VMs, and checks whether a VM is running.

use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PageToken};
use iam_client::OpContext;
use plasmavmc_client::settings::{VmDetails, VmFloatingIp};
use plasmavmc_core::Phase;
use plasmavmc_hub::edge::VmSummary;
use plasmavmc_store::edge::{self, EdgeRecord};
use plasmavmc_store::vm::VmView;

use crate::{App, Scope, wire};

pub(crate) const DEFAULT_PAGE_SIZE: u32 = 100;
pub(crate) const DEFAULT_STOP_TIMEOUT_S: u32 = 60;
pub const MAX_STOP_TIMEOUT_S: u32 = 3600;

pub fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

fn vm_not_found(name: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("VM `{name}` not found in project `{project}`"),
    )
    .hint("list VMs with `hearth vm list`")
}

/// Looks up a VM by name, whatever its state.
pub async fn find(scope: &Scope<'_>, vm: &str) -> Result<VmView, ApiError> {
    let not_found = || vm_not_found(vm, &scope.project.name);
    let name: Name = vm.parse().map_err(|_| not_found())?;
    scope
        .store
        .vm_by_name(scope.project.id, &name)
        .await?
        .ok_or_else(not_found)
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<VmDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.get", project)?;
    let (view, edge) = tokio::try_join!(find(&scope, vm), external_addresses(&scope))?;
    Ok(with_floating_ips(app, &view, edge.as_ref()))
}

async fn external_addresses(scope: &Scope<'_>) -> Result<Option<EdgeRecord>, ApiError> {
    Ok(scope
        .store
        .get(&edge::project_key(scope.project.id))
        .await?
        .map(|stored| stored.value))
}

fn with_floating_ips(app: &App, view: &VmView, edge: Option<&EdgeRecord>) -> VmDetails {
    let vm = &view.record.value;
    let mut details = wire::vm(view, &app.config().domain);
    for (name, ip) in edge.into_iter().flat_map(|edge| &edge.floating_ips) {
        if let Some(target) = ip.attached.filter(|target| target.vm == vm.id)
            && VmSummary::from_record(vm).is_some_and(|summary| summary.has_nic(target))
        {
            details.floating_ips.push(VmFloatingIp::new(
                name.to_string(),
                ip.allocation.address,
                target.nic,
            ));
        }
    }
    details
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    page: &Pagination,
) -> Result<(Vec<VmDetails>, Option<PageToken>), ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.list", project)?;
    let after = page.after();
    let size = page.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let (views, next) = scope.store.vms_page(scope.project.id, after, size).await?;
    let next_page_token = next.and_then(|last| PageToken::after(&last.to_string()).ok());
    let edge = external_addresses(&scope).await?;
    let items = views
        .iter()
        .map(|view| with_floating_ips(app, view, edge.as_ref()))
        .collect();
    Ok((items, next_page_token))
}

/// Looks up a VM, and fails unless it is running on a reachable node.
pub async fn find_running(scope: &Scope<'_>, vm: &str) -> Result<VmView, ApiError> {
    let view = find(scope, vm).await?;
    check_running(&view, vm)?;
    Ok(view)
}

/// Fails unless the VM is running on a reachable node.
pub fn check_running(view: &VmView, vm: &str) -> Result<(), ApiError> {
    let node = &view.record.value.placement.node;
    if !view.node_alive {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("node {node} of VM `{vm}` is unreachable"),
        )
        .hint("check `hearth node list` and try again when the node is ready"));
    }
    if view.phase() != Phase::Running {
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, format!("VM `{vm}` is not running"))
                .hint(format!("start it with `hearth vm start {vm} --wait`")),
        );
    }
    Ok(())
}
