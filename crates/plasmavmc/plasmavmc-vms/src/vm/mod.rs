//! Requests on VMs. This file shows and lists them; the submodules create and change them.

pub mod cdrom;
pub mod clone;
mod constraints;
pub mod container;
pub mod create;
mod data_disks;
pub(crate) mod dedicated;
pub mod disk_list;
pub mod expiry;
pub mod explain;
pub mod export;
pub mod failover;
pub mod group;
pub mod guest;
pub mod identity;
pub mod import;
pub mod migrate;
pub mod nic;
mod pci_devices;
pub mod power;
pub mod rebuild;
pub mod replication;
pub(crate) mod resize;
pub mod root_disk;
pub mod settings;
pub mod snapshot;
pub mod update;
pub(crate) mod validate;

use hearth_api::Pagination;
use hearth_service::error::ApiError;
use hearth_types::{LabelSelector, PageToken};
use iam_client::OpContext;
use plasmavmc_client::settings::{VmDetails, VmFloatingIp};
use plasmavmc_hub::edge::VmSummary;
use plasmavmc_store::network::edge::{self, EdgeRecord};
use plasmavmc_store::vm::VmView;

use crate::lookup::{DEFAULT_PAGE_SIZE, find_vm};
use crate::{App, Scope, usage_cache, wire};

pub async fn get(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<VmDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.get", project)?;
    let (view, edge) = tokio::try_join!(find_vm(&scope, vm), external_addresses(&scope))?;
    let record = &view.record.value;
    let mut details = with_floating_ips(app, &view, edge.as_ref());
    details.integrity = Some(wire::integrity::of_root_disk(scope.store, record).await?);
    details.replication = replication::status_with_integrity(scope.store, record).await?;
    usage_cache::add_to_vms(app, std::slice::from_mut(&mut details)).await;
    Ok(details)
}

/// Reads the project's *edge* record, which holds its floating IPs and load balancers.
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
    let Some(edge) = edge else { return details };
    for (name, ip) in &edge.floating_ips {
        // The attachment may be stale: its NIC may have been removed, or the VM may be being deleted.
        if let Some(target) = ip.attached
            && target.vm == vm.id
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
    selector: &LabelSelector,
) -> Result<(Vec<VmDetails>, Option<PageToken>), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.list", project)?;
    let after = page.after();
    let size = page.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let (views, next) = scope
        .store
        .vms_page_by_label(scope.project.id, selector, after, size)
        .await?;
    let next_page_token = next.and_then(|last| PageToken::after(&last.to_string()).ok());
    let edge = external_addresses(&scope).await?;
    let mut items: Vec<VmDetails> = views
        .iter()
        .map(|view| with_floating_ips(app, view, edge.as_ref()))
        .collect();
    usage_cache::add_to_vms(app, &mut items).await;
    Ok((items, next_page_token))
}
