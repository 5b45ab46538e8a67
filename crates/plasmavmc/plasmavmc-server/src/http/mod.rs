//! The REST API: routes and the OpenAPI document.
//!
//! The router's state is `Backups`, which is the server's shared state together with the backup repositories.
//! Chainfire is the cluster's key-value store.

mod backup_schedules;
mod backup_targets;
mod backups;
mod cdroms;
mod commands;
mod console;
mod containers;
mod contents;
mod deletion;
mod devices;
mod document;
mod dry_run;
mod edge;
mod events;
mod guest;
mod host_networks;
mod idempotency;
mod images;
mod metrics;
mod networks;
mod nics;
mod nodes;
mod operations;
mod orphans;
mod projects;
mod removals;
mod response;
mod security;
mod snapshots;
mod storage;
mod trace;
mod trash;
mod vm_create;
mod vm_transfer;
mod vm_update;
mod vms;
mod volumes;

use axum::Router;
use chainfire_client::Client;
use hearth_api::{Api, RequestStore, routes};
use plasmavmc_backups::{Backups, remote};
use plasmavmc_core::MAX_DISK_BYTES;
use plasmavmc_vms::references::{self, StoreResolver};
use utoipa_axum::router::OpenApiRouter;

/// Maximum size of a JSON body. It allows for 32 SSH keys of 16 KiB, 256 KiB of user data, and a margin.
const MAX_JSON_BYTES: usize = 1 << 20;

/// Maximum size of an upload: the largest disk, plus a margin of 1/64 for the headers of its sparse
/// encoding.
const MAX_UPLOAD_BYTES: u64 = MAX_DISK_BYTES + MAX_DISK_BYTES / 64;

/// IDs of the operations whose body is an image file.
const IMAGE_UPLOADS: &[&str] = &["import_image", "import_project_image"];

/// Key prefix under which the middleware of `hearth_api` stores its records of requests. It is separate from
/// `requests/`, where handlers store their own idempotency records.
const API_RECORD_PREFIX: &str = "/plasmavmc/v1/api/";

fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(vms::create, vms::list))
        .routes(routes!(vms::get, vm_update::update, vms::delete))
        .routes(routes!(vm_update::reboot))
        .routes(routes!(vm_update::rebuild))
        .routes(routes!(vms::usage))
        .routes(routes!(vms::start))
        .routes(routes!(vms::stop))
        .routes(routes!(vms::reset))
        .routes(routes!(vms::migrate))
        .routes(routes!(vms::pause))
        .routes(routes!(vms::resume))
        .routes(routes!(vms::rescue))
        .routes(routes!(vms::unrescue))
        .routes(routes!(cdroms::insert, cdroms::eject))
        .routes(routes!(snapshots::create, snapshots::list))
        .routes(routes!(
            snapshots::get,
            snapshots::update_labels,
            snapshots::delete
        ))
        .routes(routes!(snapshots::roll_back))
        .routes(routes!(snapshots::clone))
        .routes(routes!(console::open))
        .routes(routes!(console::vnc))
        .routes(routes!(console::backup))
        .routes(routes!(guest::info))
        .routes(routes!(containers::output))
        .routes(routes!(containers::signal))
        .merge(
            OpenApiRouter::new()
                .routes(routes!(guest::start_exec))
                .routes(routes!(guest::get_exec, guest::kill_exec))
                .layer(axum::Extension(commands::CommandTracker::default())),
        )
        .routes(routes!(guest::read_file, guest::write_file))
        .routes(routes!(metrics::vm_history))
        .routes(routes!(metrics::node_history))
        .routes(routes!(metrics::scrape_project))
        .routes(routes!(metrics::scrape_cluster))
        .routes(routes!(metrics::discover_guests))
        .routes(routes!(operations::list))
        .routes(routes!(operations::get))
        .routes(routes!(operations::cancel))
        .routes(routes!(operations::list_in_cluster))
        .routes(routes!(operations::get_in_cluster))
        .routes(routes!(operations::cancel_in_cluster))
        .routes(routes!(events::follow))
        .routes(routes!(images::list))
        .routes(routes!(
            images::get,
            images::import,
            images::update_public,
            images::delete
        ))
        .routes(routes!(images::list_in_project, contents::create_image))
        .routes(routes!(
            images::get_in_project,
            images::import_in_project,
            images::update_in_project,
            images::delete_in_project
        ))
        .routes(routes!(images::catalog))
        .routes(routes!(images::download))
        .routes(routes!(images::publish))
        .routes(routes!(images::unpublish))
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::get, nodes::update, nodes::delete))
        .routes(routes!(nodes::vms))
        .routes(routes!(nodes::overview))
        .routes(routes!(nodes::host))
        .routes(routes!(nodes::get_maintenance, nodes::set_maintenance))
        .routes(routes!(removals::plan))
        .routes(routes!(removals::get, removals::start))
        .routes(routes!(orphans::list))
        .routes(routes!(orphans::adopt))
        .routes(routes!(orphans::delete))
        .routes(routes!(volumes::create, volumes::list))
        .routes(routes!(volumes::get, volumes::update, volumes::delete))
        .routes(routes!(volumes::attach))
        .routes(routes!(volumes::detach))
        .routes(routes!(volumes::resize))
        .routes(routes!(contents::download, contents::upload))
        .routes(routes!(projects::get_quota, projects::set_quota))
        .routes(routes!(projects::create_group, projects::list_groups))
        .routes(routes!(
            projects::get_group,
            projects::update_group,
            projects::delete_group
        ))
        .routes(routes!(networks::create, networks::list))
        .routes(routes!(networks::get, networks::update, networks::delete))
        .routes(routes!(nics::list, nics::add))
        .routes(routes!(nics::get, nics::update, nics::remove))
        .routes(routes!(trace::get))
        .routes(routes!(security::create, security::list))
        .routes(routes!(security::get, security::update, security::delete))
        .routes(routes!(security::change_rules))
        .routes(routes!(security::set_groups))
        .routes(routes!(projects::explain_creation))
        .routes(routes!(projects::explain_vm))
        .routes(routes!(dry_run::run))
        .merge(trash::routes())
        .merge(devices::routes())
        .merge(vm_transfer::routes())
        .merge(storage::routes())
        .merge(edge::routes())
        .merge(host_networks::routes())
        .merge(backups::routes())
        .merge(backup_targets::routes())
        .merge(backup_schedules::routes())
}

/// Project operations that stay available when Chainfire is nearly full: power actions, access rule changes,
/// and operations that prepare for or undo a deletion.
const ESSENTIAL_OPERATIONS: &[&str] = &[
    "start_vm",
    "stop_vm",
    "reboot_vm",
    "reset_vm",
    "pause_vm",
    "resume_vm",
    "rescue_vm",
    "unrescue_vm",
    "migrate_vm",
    "fail_over_vm",
    "update_vm",
    "insert_cdrom",
    "update_nic",
    "change_security_rules",
    "set_vm_security_groups",
    "update_load_balancer",
    "restore_trash_item",
    "cancel_operation",
    "cancel_backup_job",
    "update_volume",
    "detach_volume",
    "detach_floating_ip",
    "unpublish_image",
    "set_quota",
    "set_network_quota",
];

fn api() -> Api<Backups> {
    let description = "Virtual machines, images, volumes, networks and nodes.";
    let max_disks_per_vm = plasmavmc_client::hardware::MAX_DATA_DISKS as u64 + 1; // Includes the root disk.

    // Each rule selects operations by ID or by path prefix, and a later rule overrides an earlier one.
    Api::new("PlasmaVMC", description, routes())
        // An essential operation still works when Chainfire is nearly full. Operations on the cluster are
        // essential. Operations on a project are essential only if they are listed, and a dry run never is.
        .essential(&["/"])
        .inessential(&["/v1/projects/"])
        .essential(ESSENTIAL_OPERATIONS)
        .dry_runs(&["dry_run_plasmavmc"], dry_run::OPERATIONS)
        .inessential(&["dry_run_plasmavmc"])
        .body_limit(MAX_JSON_BYTES)
        .body_limit_of(IMAGE_UPLOADS, plasmavmc_hub::config::default_max_image_bytes())
        .body_limit_of(
            &[
                "upload_volume",
                "write_guest_file",
                "sync_import",
                "cut_over_import",
            ],
            MAX_UPLOAD_BYTES,
        )
        .body_limit_of(&["import_vm"], MAX_UPLOAD_BYTES * max_disks_per_vm)
        .streams(&["start_exec", "get_exec"])
        .references(references::KINDS, |app| {
            Box::new(StoreResolver(app.store().clone()))
        })
        .edit_document(document::complete)
}

/// Returns the router of the REST API, merged with the additional routes that the caller passes.
pub(crate) fn router(app: Backups, chainfire: &Client, extra_routes: Router) -> Router {
    let authorizer = app.authorizer().clone();
    let requests = RequestStore::new(chainfire, API_RECORD_PREFIX, app.tasks(), move |parts| {
        authorizer.caller_scope(parts)
    });
    api()
        // `api` sets the default limit, because it has no configuration. Apply the configured one.
        .body_limit_of(IMAGE_UPLOADS, app.config().max_image_bytes)
        .body_limit_of(&[remote::ROUTE_PREFIX], remote::MAX_BODY_BYTES)
        .into_router(app, requests, extra_routes)
}

/// The OpenAPI document, as committed in `openapi/plasmavmc.json`.
#[must_use]
pub fn openapi_json() -> String {
    api().into_document_text()
}
