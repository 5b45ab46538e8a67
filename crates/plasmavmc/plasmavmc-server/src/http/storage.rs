//! Handlers for storage pools, disk moves and replication.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_client::replication::{Replication, ReplicationSettings};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::storage::{DiskMove, StoragePool, StoragePoolList, VolumeDetails};
use plasmavmc_client::types::{Vm, Volume};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::{Change, ReplicationAction};
use plasmavmc_vms::node::pools;
use plasmavmc_vms::vm::replication;
use plasmavmc_vms::{App, dispatch};
use utoipa_axum::router::OpenApiRouter;

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// `Backups` is the state of the whole server. The handlers extract their [`App`] from it.
pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(list_pools))
        .routes(routes!(move_volume))
        .routes(routes!(move_root))
        .routes(routes!(get_replication, set_replication, delete_replication))
        .routes(routes!(run_replication))
        .routes(routes!(fail_over))
}

/// List storage pools
///
/// The directories in which a node keeps local disks, with their allocation and real use.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/pools", operation_id = "list_storage_pools", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), Pagination),
    responses((status = 200, body = StoragePoolList))
)]
async fn list_pools(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<StoragePool>>, ApiError> {
    let node_pools = pools::list(&app, &ctx, &node).await?;
    Ok(page_of(&page, node_pools.items, |pool| pool.name.clone()))
}

/// Get replication
///
/// The settings of a VM's replication, its last run and its last failover.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/replication", operation_id = "get_replication", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, body = Replication))
)]
async fn get_replication(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
) -> Result<WithEtag<Replication>, ApiError> {
    let view = replication::get(&app, &ctx, &project, &vm).await?;
    Ok((etag(&(&view.node, view.interval_s)), Json(view)))
}

/// Move volume
///
/// Moves a volume with its snapshots to another pool or class, also while a guest uses it, or a detached one to another node.
#[utoipa::path(
    post, path = "/v1/projects/{project}/volumes/{volume}/move", operation_id = "move_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), KeyHeader),
    request_body = DiskMove, responses((status = 202, description = "Accepted", body = Volume))
)]
async fn move_volume(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<DiskMove>,
) -> Result<(StatusCode, Json<VolumeDetails>), ApiError> {
    let change = Change::MoveVolume(request);
    let volume = dispatch::request(&app, &ctx, &project, &name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(volume)))
}

/// Move root disk
///
/// Moves the root disk with its snapshots to another pool or class. It becomes a volume that is deleted with the VM.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/move-disk", operation_id = "move_root_disk", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = DiskMove, responses((status = 202, description = "Accepted", body = Vm))
)]
async fn move_root(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<DiskMove>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::MoveRoot(request);
    let vm = dispatch::request(&app, &ctx, &project, &name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Set replication
///
/// Copies the changes of the VM's local disks to another node at an interval. A change of node deletes the old replica.
#[utoipa::path(
    put, path = "/v1/projects/{project}/vms/{vm}/replication", operation_id = "set_replication", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = ReplicationSettings, responses((status = 202, description = "Accepted", body = Vm))
)]
async fn set_replication(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<ReplicationSettings>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Replication(ReplicationAction::Set(request));
    let vm = dispatch::request(&app, &ctx, &project, &name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Delete replication
///
/// Stops replicating the VM, and deletes its replica.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/vms/{vm}/replication", operation_id = "delete_replication", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
async fn delete_replication(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Replication(ReplicationAction::Delete);
    let vm = dispatch::request(&app, &ctx, &project, &name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Run replication
///
/// Starts a run now. The replication is `pending` until that has completed.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/replication/run", operation_id = "run_replication", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
async fn run_replication(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Replication(ReplicationAction::Run);
    let vm = dispatch::request(&app, &ctx, &project, &name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Fail over to replica
///
/// Gives a VM whose node is down to the node of its replica. Later writes are only on the old disks, which go to the trash.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/replication/failover", operation_id = "fail_over_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
async fn fail_over(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Replication(ReplicationAction::Failover);
    let vm = dispatch::request(&app, &ctx, &project, &name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}
