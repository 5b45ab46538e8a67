//! Runs commands and transfers files in a VM through its guest agent.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::agent::{
    ExecPoll, ExecReport, ExecStart, FileRead, FileWrite, GuestReply, exec_report,
};
use plasmavmc_client::guest::{
    DEFAULT_EXEC_TIMEOUT_S, Exec, ExecCreate, ExecState, FILE_CHUNK_BYTES, GuestInfo, MAX_EXEC_TIMEOUT_S,
    MAX_STDIN_BYTES,
};
use plasmavmc_hub::NodeCalls;
use plasmavmc_store::records::VmRecord;

use crate::App;
use crate::error::invalid;
use crate::lookup::find_running_vm;

const MAX_ARGUMENTS: usize = 1024;
const MAX_PATH_BYTES: usize = 4096;
const MAX_WAIT_S: u32 = 20;
/// Shorter than the clients' 30-second timeout.
const START_TIMEOUT: Duration = Duration::from_secs(24);
const POLL_TIMEOUT: Duration = Duration::from_secs(160);
/// Initial delay between attempts to kill a command. It grows by the same amount after each attempt.
const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn info(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<GuestInfo, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.get", project)?;
    app.hub()
        .guest_info(&find_running_vm(&scope, vm).await?.record.value)
        .await
}

/// A running VM in which the caller may run commands and access files.
pub struct Guest {
    vm: VmRecord,
    node: NodeCalls,
}

impl Guest {
    pub async fn open(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<Self, ApiError> {
        let scope = app.authorize_in_project(ctx, "vmc.vm.exec", project)?;
        let vm = find_running_vm(&scope, vm).await?.record.value;
        let node = app.hub().node_calls(&vm.placement.node).await?;
        Ok(Self { vm, node })
    }

    async fn call(&self, request: Request, timeout: Duration) -> Result<GuestReply, ApiError> {
        self.node.call(Some(&self.vm), request, timeout).await
    }

    pub async fn start(&self, ctx: &OpContext, exec: ExecCreate) -> Result<Exec, ApiError> {
        let reply = self
            .call(Request::ExecStart(exec_start(exec)?), START_TIMEOUT)
            .await?;
        let exec = exec_response(reply.exec.unwrap_or_default());
        // The command line is not logged, because it may contain secrets.
        tracing::info!(vm = %self.vm.id, by = %ctx.actor().name(), exec.pid, "command started in a guest");
        Ok(exec)
    }

    /// Waits up to `wait_s` for a command to end, or kills it if `kill` is set. Returns its state.
    pub async fn poll(&self, pid: u32, wait_s: u32, kill: bool) -> Result<Exec, ApiError> {
        if wait_s > MAX_WAIT_S {
            return Err(invalid(format!("`wait_s` must be at most {MAX_WAIT_S}")));
        }
        let wait_ms = wait_s * 1000;
        let request = Request::ExecPoll(ExecPoll { pid, wait_ms, kill });
        let reply = self.call(request, POLL_TIMEOUT).await?;
        Ok(exec_response(reply.exec.unwrap_or_default()))
    }

    /// Looks up the VM and its node's agent again, because the agent may have restarted or the VM may have
    /// moved.
    async fn reconnect(&mut self, app: &App) -> Result<(), ApiError> {
        let view = app.store().vm(self.vm.project_id, self.vm.id).await?;
        let view = view.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "the VM was deleted"))?;
        self.vm = view.record.value;
        self.node = app.hub().node_calls(&self.vm.placement.node).await?;
        Ok(())
    }

    pub const fn vm_id(&self) -> hearth_types::VmId {
        self.vm.id
    }

    /// Kills a command, retrying until the call succeeds or the command or its VM no longer exists.
    #[hearth_service::boxed]
    pub async fn kill(&mut self, app: &App, pid: u32) {
        let mut delay = KILL_RETRY_INTERVAL;
        loop {
            let result = match self.reconnect(app).await {
                Ok(()) => {
                    let wait_s = 0;
                    let kill = true;
                    self.poll(pid, wait_s, kill).await
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(_) => return,
                Err(error) if error.kind == ErrorKind::NotFound => return,
                Err(_) => tokio::time::sleep(delay).await,
            }
            delay += KILL_RETRY_INTERVAL;
        }
    }

    /// Reads one chunk of a file. A chunk shorter than `FILE_CHUNK_BYTES` is the last one.
    pub async fn read(&self, path: &str, offset: u64) -> Result<Vec<u8>, ApiError> {
        let read = FileRead {
            path: checked_path(path)?,
            offset,
            length: FILE_CHUNK_BYTES as u32,
        };
        Ok(self.call(Request::FileRead(read), CHUNK_TIMEOUT).await?.data)
    }

    /// Writes one chunk of a file. The first chunk truncates the file, or creates it with `mode`.
    pub async fn write(&self, path: &str, offset: u64, data: Vec<u8>, mode: u32) -> Result<(), ApiError> {
        let write = FileWrite {
            path: checked_path(path)?,
            offset,
            data,
            mode,
        };
        self.call(Request::FileWrite(write), CHUNK_TIMEOUT)
            .await
            .map(drop)
    }
}

fn checked_path(path: &str) -> Result<String, ApiError> {
    let is_windows_path =
        matches!(path.as_bytes(), [drive, b':', b'/' | b'\\', ..] if drive.is_ascii_alphabetic());
    let is_absolute = path.starts_with('/') || is_windows_path;
    if !is_absolute || path.len() > MAX_PATH_BYTES || path.contains('\0') {
        let message = format!(
            "the path in the guest must be absolute, without NUL, and at most {MAX_PATH_BYTES} bytes"
        );
        return Err(invalid(message).hint("for example /etc/hosts or C:\\Temp\\notes.txt"));
    }
    Ok(path.to_owned())
}

/// Validates a command and converts it to the request for the node's agent.
fn exec_start(exec: ExecCreate) -> Result<ExecStart, ApiError> {
    if exec.command.first().is_none_or(String::is_empty) || exec.command.len() > MAX_ARGUMENTS {
        return Err(invalid(format!(
            "`command` must name a program and have at most {MAX_ARGUMENTS} words"
        )));
    }
    if exec.env.keys().any(|name| name.is_empty() || name.contains('=')) {
        return Err(invalid(
            "the name of an environment variable must not be empty or contain `=`",
        ));
    }
    let env: Vec<String> = exec
        .env
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    if exec.command.iter().chain(&env).any(|word| word.contains('\0')) {
        return Err(invalid(
            "arguments and environment variables must not contain NUL",
        ));
    }
    let stdin = BASE64.decode(&exec.stdin_base64);
    let stdin = stdin.map_err(|error| invalid(format!("`stdin_base64` is not Base64: {error}")))?;
    if stdin.len() > MAX_STDIN_BYTES {
        let message = format!("standard input is limited to {} KiB", MAX_STDIN_BYTES >> 10);
        return Err(invalid(message).hint("copy larger data with `hearth vm cp`"));
    }
    let timeout_s = exec.timeout_s.unwrap_or(DEFAULT_EXEC_TIMEOUT_S);
    if !(1..=MAX_EXEC_TIMEOUT_S).contains(&timeout_s) {
        return Err(invalid(format!(
            "the timeout must be 1 to {MAX_EXEC_TIMEOUT_S} seconds"
        )));
    }
    Ok(ExecStart {
        command: exec.command,
        env,
        stdin,
        timeout_s,
    })
}

fn exec_response(report: ExecReport) -> Exec {
    let mut exec = Exec::default();
    exec.pid = report.pid;
    exec.state = match report.state() {
        exec_report::State::Running => ExecState::Running,
        exec_report::State::Exited => ExecState::Exited,
        exec_report::State::TimedOut => ExecState::TimedOut,
        exec_report::State::Killed => ExecState::Killed,
    };
    exec.exit_code = report.exit_code;
    exec.signal = report.signal;
    exec.truncated = report.truncated;
    exec.stdout_base64 = BASE64.encode(report.stdout);
    exec.stderr_base64 = BASE64.encode(report.stderr);
    exec
}
