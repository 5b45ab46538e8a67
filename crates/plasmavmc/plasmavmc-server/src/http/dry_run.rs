//! Handler for `/v1/dry-run/plasmavmc`.

use std::sync::LazyLock;

use axum::extract::State;
use axum::http::request::Parts;
use hearth_api::Json;
use hearth_api::dry_run::{DryRun, DryRunResult, DryRunner};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;

/// The operations that support a dry run. An operation may be listed only if it changes nothing outside
/// Chainfire, the cluster's key-value store: it must not call an agent or write to an image or a backup
/// repository.
pub(super) const OPERATIONS: &[&str] = &[
    "create_vm",
    "get_vm",
    "list_vms",
    "update_vm",
    "rebuild_vm",
    "delete_vm",
    "start_vm",
    "stop_vm",
    "reboot_vm",
    "resume_vm",
    "clone_vm",
    "insert_cdrom",
    "eject_cdrom",
    "move_root_disk",
    "set_replication",
    "delete_replication",
    "set_vm_security_groups",
    "add_nic",
    "update_nic",
    "remove_nic",
    "create_volume",
    "get_volume",
    "list_volumes",
    "update_volume",
    "delete_volume",
    "attach_volume",
    "detach_volume",
    "resize_volume",
    "move_volume",
    "create_network",
    "get_network",
    "update_network",
    "delete_network",
    "create_security_group",
    "get_security_group",
    "update_security_group",
    "change_security_rules",
    "delete_security_group",
    "create_group",
    "get_group",
    "update_group",
    "delete_group",
    "create_bridged_network",
    "get_bridged_network",
    "update_bridged_network",
    "delete_bridged_network",
    "create_device_mapping",
    "get_device_mapping",
    "update_device_mapping",
    "delete_device_mapping",
    "create_ip_pool",
    "get_ip_pool",
    "update_ip_pool",
    "delete_ip_pool",
    "create_floating_ip",
    "get_floating_ip",
    "update_floating_ip",
    "attach_floating_ip",
    "detach_floating_ip",
    "delete_floating_ip",
    "create_port_forward",
    "delete_port_forward",
    "create_load_balancer",
    "get_load_balancer",
    "update_load_balancer",
    "delete_load_balancer",
    "get_quota",
    "set_quota",
    "get_network_quota",
    "set_network_quota",
    "create_backup_schedule",
    "get_backup_schedule",
    "update_backup_schedule",
    "delete_backup_schedule",
];

/// Try VM, volume and network requests
///
/// Runs requests with the caller's permissions and all their checks, and changes nothing. Operations that can be tried are
/// marked with `x-dry-run`.
#[utoipa::path(
    post, path = "/v1/dry-run/plasmavmc", operation_id = "dry_run_plasmavmc", tag = "operations",
    request_body = DryRun,
    responses((status = 200, body = DryRunResult))
)]
pub(super) async fn run(
    ctx: OpContext,
    State(app): State<Backups>,
    caller: Parts,
    Json(run): Json<DryRun>,
) -> Result<Json<DryRunResult>, ApiError> {
    // The runner sends each request through a second copy of the API's routes. `Backups` is the state of the
    // whole server.
    static RUNNER: LazyLock<DryRunner<Backups>> = LazyLock::new(|| super::api().into_dry_runner());
    RUNNER.run(&app, &ctx, &caller, run).await.map(Json)
}
