//! Handlers for `/v1/projects/{project}/vms/{vm}/console`, `/vnc` and `/backup`. Each relays a WebSocket to
//! the VM's node.
//!
//! The relay runs through the hub, the server's endpoint for node agents. A node is connected to the hub of
//! only one server, so the other servers redirect the client there. Each handler holds an [`OpenStream`],
//! which is a permit for one stream and reports when the caller's access is revoked.

use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::http::Uri;
use axum::response::{IntoResponse, Redirect, Response};
use hearth_api::{OpenStream, Path, Query};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::rounded_size;
use iam_client::OpContext;
use plasmavmc_client::agent::open_console::Tunnel;
use plasmavmc_client::agent::{Backup, Screen};
use plasmavmc_hub::console::ConsolePeer;
use plasmavmc_hub::proxy_console;
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::records::VmRecord;
use plasmavmc_vms::App;
use plasmavmc_vms::jobs::{Transfer, new_job};
use plasmavmc_vms::lookup::find_running_vm;
use serde::Deserialize;

type Upgrade = Result<WebSocketUpgrade, WebSocketUpgradeRejection>;

const CONSOLE_PERMISSION: &str = "vmc.vm.console";

/// Maximum size of a WebSocket message from the client. The largest expected message is pasted text.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// Open serial console
///
/// Upgrades to a WebSocket whose binary frames carry the console's bytes in both directions. The VM must be running.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/console", operation_id = "open_console", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 101, description = "The console as a WebSocket"), (status = 307, description = "Redirect to the server that the VM's node is connected to"))
)]
pub(super) async fn open(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    uri: Uri,
    stream: OpenStream,
    upgrade: Upgrade,
) -> Result<Response, ApiError> {
    let scope = app.authorize_in_project(&ctx, CONSOLE_PERMISSION, &project)?;
    let vm = find_running_vm(&scope, &vm).await?.record.value;
    let serial_console = None;
    connect(&app, &vm, serial_console, &uri, upgrade, stream).await
}

/// Open VNC display
///
/// Upgrades to a WebSocket that carries RFB (RFC 6143) without a VNC password. The VM must be running.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/vnc", operation_id = "open_vnc", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 101, description = "The display as a WebSocket"), (status = 307, description = "Redirect to the server that the VM's node is connected to"))
)]
pub(super) async fn vnc(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    uri: Uri,
    stream: OpenStream,
    upgrade: Upgrade,
) -> Result<Response, ApiError> {
    let scope = app.authorize_in_project(&ctx, CONSOLE_PERMISSION, &project)?;
    let vm = find_running_vm(&scope, &vm).await?.record.value;
    connect(&app, &vm, Some(Tunnel::Screen(Screen {})), &uri, upgrade, stream).await
}

/// Parameters of a backup.
#[derive(Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub(super) struct BackupQuery {
    /// A new, unique file name: letters, digits, `-` and `.`.
    name: String,
    /// Name of the previous backup. If the changes since then are known, the backup is incremental and has that file as its
    /// backing file.
    since: String,
    /// Name of an attached volume. Default: the root disk.
    volume: Option<String>,
}

/// Back up disk
///
/// Upgrades to a WebSocket that carries the length as 8 big-endian bytes, followed by a qcow2 file. The VM must be
/// running.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/backup", operation_id = "back_up_vm", tag = "vms",
    params(BackupQuery, ("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 101, description = "The backup as a WebSocket"), (status = 307, description = "Redirect to the server that the VM's node is connected to"))
)]
pub(super) async fn backup(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(query): Query<BackupQuery>,
    uri: Uri,
    stream: OpenStream,
    upgrade: Upgrade,
) -> Result<Response, ApiError> {
    let scope = app.authorize_in_project(&ctx, "vmc.vm.backup", &project)?;
    let vm = find_running_vm(&scope, &vm).await?.record.value;
    let volume_id = match query.volume {
        Some(name) => attached_volume_id(&vm, &name)?,
        // An empty id selects the root disk.
        None => String::new(),
    };
    let backup = Backup {
        volume_id,
        name: query.name,
        since: query.since,
    };
    let upgrade = require_websocket(upgrade)?;
    if let Some(redirect) = redirect_to_node_server(&app, &vm, &uri).await? {
        return Ok(redirect);
    }

    // Record the download as a job, so that it is listed as an operation and can be cancelled.
    let mut job = new_job(
        &scope.project,
        ctx.actor().name(),
        Task::Transfer(TransferKind::DownloadDisk),
    );
    job.vm = Some(vm.id);
    let transfer = Transfer::begin(&app, job, &vm.name).await?;
    let open_tunnel = Box::pin(app.hub().open_console(&vm, Some(Tunnel::Backup(backup))));
    let peer = transfer.run(open_tunnel).await?;
    Ok(upgrade.on_upgrade(move |socket| send_backup(transfer, socket, peer, stream)))
}

fn attached_volume_id(vm: &VmRecord, name: &str) -> Result<String, ApiError> {
    match vm.volumes.iter().find(|volume| volume.name.as_str() == name) {
        Some(volume) => Ok(volume.id.to_string()),
        None => Err(ApiError::new(
            ErrorKind::NotFound,
            format!("VM `{}` has no volume `{name}`", vm.name),
        )),
    }
}

/// Relays the backup to the client. The transfer succeeds only if the announced number of bytes was sent.
async fn send_backup(transfer: Transfer, socket: WebSocket, peer: ConsolePeer, stream: OpenStream) {
    let app = &transfer.job.app;
    let mut announced_bytes = None;
    let mut sent_bytes = 0;

    // The first message from the node announces the file's length. The later messages carry the file.
    let mut count_bytes = |data: &[u8]| match announced_bytes {
        None => announced_bytes = data.try_into().ok().map(u64::from_be_bytes),
        Some(_) => sent_bytes += data.len() as u64,
    };
    let stop_reason = async {
        tokio::select! {
            error = transfer.cancelled() => error.message,
            error = stream.revoked() => error.message,
        }
    };
    let error = proxy_console(
        socket,
        peer,
        stop_reason,
        app.metrics().clone(),
        app.tasks().clone(),
        &mut count_bytes,
    )
    .await;
    let outcome = if announced_bytes == Some(sent_bytes) {
        Ok(format!("sent {}", rounded_size(sent_bytes)))
    } else {
        Err(error.unwrap_or_else(|| "the connection was closed".to_owned()))
    };
    transfer.end(outcome).await;
}

/// Relays the WebSocket to the VM's node. Without a `tunnel`, it carries the serial console.
async fn connect(
    app: &App,
    vm: &VmRecord,
    tunnel: Option<Tunnel>,
    uri: &Uri,
    upgrade: Upgrade,
    stream: OpenStream,
) -> Result<Response, ApiError> {
    let upgrade = require_websocket(upgrade)?;
    if let Some(redirect) = redirect_to_node_server(app, vm, uri).await? {
        return Ok(redirect);
    }
    let peer = app.hub().open_console(vm, tunnel).await?;
    let metrics = app.metrics().clone();
    let tasks = app.tasks().clone();
    Ok(upgrade.on_upgrade(move |socket| async move {
        let revoked = async { stream.revoked().await.message };
        let mut no_output_hook = |_: &[u8]| {};
        proxy_console(socket, peer, revoked, metrics, tasks, &mut no_output_hook).await;
    }))
}

fn require_websocket(upgrade: Upgrade) -> Result<WebSocketUpgrade, ApiError> {
    let upgrade = upgrade.map_err(|_| {
        ApiError::new(
            ErrorKind::InvalidArgument,
            "this route requires a WebSocket upgrade",
        )
        .hint(
            "use `hearth vm console`, or a WebSocket client that sends the token in its Authorization header",
        )
    })?;
    Ok(upgrade.max_message_size(MAX_MESSAGE_BYTES))
}

/// Returns a redirect if the VM's node is connected to another server.
async fn redirect_to_node_server(app: &App, vm: &VmRecord, uri: &Uri) -> Result<Option<Response>, ApiError> {
    let server = app.hub().remote_hub_address(&vm.placement.node).await?;
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    Ok(server.map(|server| Redirect::temporary(&format!("https://{server}{path}")).into_response()))
}
