//! Handlers for `/v1/projects/{project}/vms/{vm}/guest`, `/exec` and `/file`, which use the guest agent.

use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt, stream};
use hearth_api::{Json, OpenStream, Path, Query};
use hearth_service::error::ApiError;
use hearth_service::tasks::Kind;
use iam_client::OpContext;
use plasmavmc_client::guest::{
    DEFAULT_EXEC_TIMEOUT_S, Exec, ExecCreate, ExecState, FILE_CHUNK_BYTES, GuestInfo,
};
use plasmavmc_vms::App;
use plasmavmc_vms::error::invalid;
use plasmavmc_vms::vm::guest::{self, Guest};
use serde::Deserialize;

use super::commands::CommandTracker;

const DEFAULT_FILE_MODE: u32 = 0o644;
/// An upload that sends nothing for this long is abandoned.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Get guest state
///
/// Asks the running VM's node how far the guest has booted, and its guest agent for the host name, OS and addresses.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/guest", operation_id = "get_guest", tag = "guests",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, body = GuestInfo))
)]
pub(super) async fn info(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
) -> Result<Json<GuestInfo>, ApiError> {
    guest::info(&app, &ctx, &project, &vm).await.map(Json)
}

/// Start command in guest
///
/// The guest must run qemu-guest-agent. Get the result by the returned process id. The command is killed if the caller
/// loses access.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/exec", operation_id = "start_exec", tag = "guests",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    request_body = ExecCreate,
    responses((status = 202, body = Exec))
)]
pub(super) async fn start_exec(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    stream: OpenStream,
    Extension(commands): Extension<CommandTracker>,
    Json(request): Json<ExecCreate>,
) -> Result<(StatusCode, Json<Exec>), ApiError> {
    let guest = Guest::open(&app, &ctx, &project, &vm).await?;
    let timeout = Duration::from_secs(request.timeout_s.unwrap_or(DEFAULT_EXEC_TIMEOUT_S).into());
    // Release the caller's stream permit, and keep only the means to learn that its access is revoked.
    let access = stream.into_access();
    let task_app = app.clone();
    let (response_sender, response) = tokio::sync::oneshot::channel();

    // The tracker watches a running command, and kills it if the caller loses access. Start the command in a
    // separate task, so that it is watched even if the client disconnects and this handler is dropped.
    app.tasks().spawn("guest command", Kind::Background, async move {
        let start_result = guest.start(&ctx, request).await;
        let running_pid = match &start_result {
            Ok(exec) if exec.state == ExecState::Running => Some(exec.pid),
            _ => None,
        };
        let _ = response_sender.send(start_result);
        if let Some(pid) = running_pid {
            commands.watch(&task_app, guest, pid, timeout, access).await;
        }
        Ok(())
    });
    let start_result = response
        .await
        .map_err(|error| ApiError::internal("starting the command", error))?;
    Ok((StatusCode::ACCEPTED, Json(start_result?)))
}

#[derive(Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub(super) struct ExecQuery {
    /// Seconds to wait for the command to end. Default: 0.
    #[param(maximum = 20)]
    wait_s: u32,
}

/// Get command in guest
///
/// Returns its state and, once it has ended, its exit code and output. A result is kept for up to ten minutes.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/exec/{pid}", operation_id = "get_exec", tag = "guests",
    params(ExecQuery, ("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("pid" = u32, Path, description = "Process id of the command")),
    responses((status = 200, body = Exec))
)]
pub(super) async fn get_exec(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, pid)): Path<(String, String, u32)>,
    Query(query): Query<ExecQuery>,
    Extension(commands): Extension<CommandTracker>,
) -> Result<Json<Exec>, ApiError> {
    let guest = Guest::open(&app, &ctx, &project, &vm).await?;
    let kill = false;
    let exec = guest.poll(pid, query.wait_s, kill).await?;
    if exec.state != ExecState::Running {
        commands.unwatch(guest.vm_id(), pid);
    }
    Ok(Json(exec))
}

/// Kill command in guest
///
/// Kills the command and its children, unless it has ended. Its result can still be read.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/vms/{vm}/exec/{pid}", operation_id = "kill_exec", tag = "guests",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("pid" = u32, Path, description = "Process id of the command")),
    responses((status = 204, description = "The command has ended"))
)]
pub(super) async fn kill_exec(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, pid)): Path<(String, String, u32)>,
) -> Result<StatusCode, ApiError> {
    let guest = Guest::open(&app, &ctx, &project, &vm).await?;
    let wait_s = 0;
    let kill = true;
    guest.poll(pid, wait_s, kill).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ReadQuery {
    /// Absolute path in the guest.
    #[param(pattern = r"^(/|[A-Za-z]:[/\\])", max_length = 4096)]
    path: String,
}

/// The bytes of a file.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a response")]
struct FileContents(Vec<u8>);

/// Read file in guest
///
/// Streams the file. If the transfer fails midway, the response is aborted.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/file", operation_id = "read_guest_file", tag = "guests",
    params(ReadQuery, ("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, description = "The file's contents", content_type = "application/octet-stream", body = FileContents))
)]
pub(super) async fn read_file(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(ReadQuery { path }): Query<ReadQuery>,
) -> Result<Response, ApiError> {
    let guest = Guest::open(&app, &ctx, &project, &vm).await?;

    // Read the first chunk before the response starts, so that a missing file results in an error status.
    let first_chunk = guest.read(&path, 0).await?;

    // Read the other chunks as the client consumes the response. The state of the stream holds the offset of
    // the next chunk, or `None` after the last chunk.
    let rest = stream::try_unfold(
        (guest, path, offset_after(0, &first_chunk)),
        |(guest, path, offset)| async move {
            let Some(offset) = offset else { return Ok(None) };
            let chunk = guest.read(&path, offset).await?;
            let next_offset = offset_after(offset, &chunk);
            Ok::<_, ApiError>(Some((chunk, (guest, path, next_offset))))
        },
    );
    let chunks = stream::iter([Ok(first_chunk)]).chain(rest);
    let chunks = chunks.inspect_err(|error| tracing::info!(%error, "reading a file in a guest failed"));
    let content_type = [(header::CONTENT_TYPE, "application/octet-stream")];
    Ok((content_type, Body::from_stream(chunks)).into_response())
}

/// Returns the offset that follows `chunk`, or `None` if `chunk` is short and therefore ends the file.
fn offset_after(chunk_offset: u64, chunk: &[u8]) -> Option<u64> {
    (chunk.len() == FILE_CHUNK_BYTES).then(|| chunk_offset + chunk.len() as u64)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct WriteQuery {
    /// Absolute path in the guest. Its directory must exist.
    #[param(pattern = r"^(/|[A-Za-z]:[/\\])", max_length = 4096)]
    path: String,
    /// Permissions of a new file, in octal. Default: 0644. An existing file keeps its own.
    #[param(pattern = "^0?[0-7]{3}$")]
    mode: Option<String>,
}

fn parse_mode(text: &str) -> Result<u32, ApiError> {
    match u32::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o777 => Ok(mode),
        _ => Err(invalid("`mode` must be an octal number from 0000 to 0777")),
    }
}

/// Write file in guest
///
/// Replaces the file's contents, or creates it. If the transfer fails midway, the file is incomplete.
#[utoipa::path(
    put, path = "/v1/projects/{project}/vms/{vm}/file", operation_id = "write_guest_file", tag = "guests",
    params(WriteQuery, ("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    request_body(content_type = "application/octet-stream", description = "The file's contents"),
    responses((status = 204, description = "Written"))
)]
pub(super) async fn write_file(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(WriteQuery { path, mode }): Query<WriteQuery>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let guest = Guest::open(&app, &ctx, &project, &vm).await?;
    let mode = match mode {
        Some(text) => parse_mode(&text)?,
        None => DEFAULT_FILE_MODE,
    };

    // Regroup the body into chunks of the size that one guest call carries.
    let mut body = body.into_data_stream();
    let mut pending = Vec::new();
    let mut offset = 0;
    let interrupted_error =
        || invalid("the upload was interrupted").hint("the file may be incomplete; copy it again");
    loop {
        let received = tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, body.next()).await;
        let piece = match received {
            Ok(Some(Ok(piece))) => piece,
            Ok(None) => break,
            // The connection failed, or the client was idle for too long.
            Ok(Some(Err(_))) | Err(_) => return Err(interrupted_error()),
        };
        pending.extend_from_slice(&piece);
        while pending.len() >= FILE_CHUNK_BYTES {
            let rest = pending.split_off(FILE_CHUNK_BYTES);
            let chunk = std::mem::replace(&mut pending, rest);
            guest.write(&path, offset, chunk, mode).await?;
            offset += FILE_CHUNK_BYTES as u64;
        }
    }

    // Write the last partial chunk. An empty upload also needs one write, to create or truncate the file.
    if offset == 0 || !pending.is_empty() {
        guest.write(&path, offset, pending, mode).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}
