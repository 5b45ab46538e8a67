//! Requests on volumes: disks that can outlive the VMs they are attached to. This file shows and lists them.

pub mod actions;
pub mod capacity;
pub mod contents;
pub mod create;
pub mod disk_move;
pub mod protection;
mod rename;
pub mod replica;

use std::collections::BTreeMap;

use hearth_api::Pagination;
use hearth_service::error::ApiError;
use hearth_types::{Name, PageToken, VmId, VolumeId};
use iam_client::OpContext;
use plasmavmc_client::storage::{VolumeDetails, VolumePage};
use plasmavmc_store::records::{VmRecord, VolumeRecord};

use crate::lookup::{DEFAULT_PAGE_SIZE, find_volume};
use crate::{App, Scope, wire};

/// Builds the API response for a volume, including the name of its VM.
pub async fn volume_response(scope: &Scope<'_>, record: &VolumeRecord) -> Result<VolumeDetails, ApiError> {
    let vms: Vec<VmId> = record.volume.vm().into_iter().collect();
    let names = scope.store.vm_names(scope.project.id, &vms).await?;
    let mut details = wire::volume(record, &names);
    show_current_source(scope, record, &mut details).await?;
    Ok(details)
}

/// Shows the name that a copy's source has now. The record has its name at the time of the copy.
async fn show_current_source(
    scope: &Scope<'_>,
    record: &VolumeRecord,
    details: &mut VolumeDetails,
) -> Result<(), ApiError> {
    if let Some(source) = &record.source
        && let Some(current) = scope.store.volume(record.project_id, source.id).await?
    {
        details.volume.source = Some(current.value.name.to_string());
    }
    Ok(())
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, volume: &str) -> Result<VolumeDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.volume.get", project)?;
    let stored = find_volume(&scope, volume).await?;
    let mut details = volume_response(&scope, &stored.value).await?;
    details.integrity = Some(wire::integrity::of_volume(scope.store, &stored.value).await?);
    Ok(details)
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    page: &Pagination,
) -> Result<VolumePage, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.volume.list", project)?;
    let after = page.after();
    let size = page.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let (records, next) = scope.store.volumes_page(scope.project.id, after, size).await?;
    let vms: Vec<VmId> = records
        .iter()
        .filter_map(|record| record.value.volume.vm())
        .collect();
    let names: BTreeMap<VmId, Name> = scope.store.vm_names(scope.project.id, &vms).await?;
    let mut items = Vec::with_capacity(records.len());
    for record in &records {
        let mut details = wire::volume(&record.value, &names);
        show_current_source(&scope, &record.value, &mut details).await?;
        items.push(details);
    }
    Ok(VolumePage {
        items,
        next_page_token: next.and_then(|last| PageToken::after(&last.to_string()).ok()),
    })
}

/// Returns the next generation of a VM's record, with `change` applied.
pub fn next_vm_generation(vm: &VmRecord, change: impl FnOnce(&mut VmRecord)) -> VmRecord {
    let mut after = vm.next_generation();
    change(&mut after);
    after
}

pub fn new_volume_id() -> VolumeId {
    VolumeId::from_uuid(uuid::Uuid::now_v7())
}
