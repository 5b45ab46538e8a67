//! Wire types and client calls for a VM's guest agent: guest information, command execution and file
//! transfer.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;
use tokio_util::io::ReaderStream;
use utoipa::ToSchema;

use crate::rest::{ClientError, PlasmaClient};

/// The node agent feature that these calls and the metrics require.
pub const FEATURE: &str = "guest_calls";
/// Size limit of a command's standard input.
pub const MAX_STDIN_BYTES: usize = 512 << 10;
/// Maximum number of bytes returned from each output stream of a command.
pub const MAX_OUTPUT_BYTES: usize = 4 << 20;
/// The timeout of a command that does not specify one.
pub const DEFAULT_EXEC_TIMEOUT_S: u32 = 300;
/// The maximum timeout of a command.
pub const MAX_EXEC_TIMEOUT_S: u32 = 86_400;
/// Size of the chunks in which files are transferred to and from the guest.
pub const FILE_CHUNK_BYTES: usize = 256 << 10;
/// Timeout for reading a command's state. It is longer than that of other calls, because reading large output
/// from a slow guest takes time.
const GET_EXEC_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(180);

/// The state of a VM's guest agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GuestAgentState {
    /// The VM has no guest agent channel.
    NoChannel,
    /// No program in the guest listens on the channel.
    NotRunning,
    /// The guest agent listens but does not respond, or the VM is paused.
    Unresponsive,
    /// The guest agent responds.
    Connected,
    /// A state that this client does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The boot progress of a VM's firmware.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BootState {
    /// The firmware is looking for a boot device.
    Firmware,
    /// The firmware has started a boot loader.
    Started,
    /// The firmware found nothing to boot.
    Failed,
    /// The boot progress was not observed.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The state of a running guest. Its host name, OS and interfaces are as the guest reports them, and are not verified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct GuestInfo {
    /// The state of the guest agent.
    pub agent: GuestAgentState,
    /// The boot progress of the firmware.
    pub boot: BootState,
    /// The reason that the firmware found nothing to boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_failure: Option<String>,
    /// The guest has sent packets. Always false with user-mode networking.
    pub network_active: bool,
    /// The host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The operating system's id, such as `debian` or `mswindows`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub os_id: Option<String>,
    /// The operating system's name and version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub os_name: Option<String>,
    /// The kernel's release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// The first 64 network interfaces that have an address other than loopback.
    pub interfaces: Vec<GuestInterface>,
}

/// A network interface of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct GuestInterface {
    /// The interface's name in the guest.
    pub name: String,
    /// The interface's MAC address.
    pub mac: String,
    /// The interface's IP addresses, such as `10.77.0.2/16`.
    pub addresses: Vec<String>,
}

/// A command to run in a guest, as the guest agent's user and without a shell or terminal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExecCreate {
    /// The program and its arguments.
    #[schema(min_items = 1, max_items = 1024)]
    pub command: Vec<String>,
    /// The command's whole environment. Default: that of the guest agent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Standard input in Base64, at most 512 KiB when decoded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(pattern = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$")]
    pub stdin_base64: String,
    /// Seconds after which the command and its children are killed. Default: 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 86400)]
    pub timeout_s: Option<u32>,
}

/// The state of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExecState {
    /// The command is running, or one of its children still has its output open.
    #[default]
    Running,
    /// The command has exited.
    Exited,
    /// The command was killed because it timed out.
    TimedOut,
    /// The command was killed on request.
    Killed,
}

/// A command in a guest. Its output is available once it has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Exec {
    /// The command's process id in the guest.
    pub pid: u32,
    /// The command's state.
    pub state: ExecState,
    /// The exit code, unless a signal ended the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i64>,
    /// The signal that ended the command, or on Windows the exception code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i64>,
    /// The first 4 MiB of standard output, in Base64.
    pub stdout_base64: String,
    /// The first 4 MiB of standard error, in Base64.
    pub stderr_base64: String,
    /// Whether standard output or standard error was truncated.
    pub truncated: bool,
}

impl PlasmaClient {
    /// Gets the state of a running VM's guest.
    pub async fn guest_info(&self, project: &Name, vm: &Name) -> Result<GuestInfo, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/guest");
        self.call("reading a guest's state", self.rest.request(Method::GET, &path))
            .await
    }

    /// Starts a command in a guest.
    pub async fn start_exec(
        &self,
        project: &Name,
        vm: &Name,
        exec: &ExecCreate,
    ) -> Result<Exec, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/exec");
        self.mutate(
            "starting a command",
            self.rest.request(Method::POST, &path).json(exec),
        )
        .await
    }

    /// Gets the state of a command, after waiting up to `wait_s` seconds (at most 20) for it to end.
    pub async fn get_exec(
        &self,
        project: &Name,
        vm: &Name,
        pid: u32,
        wait_s: u32,
    ) -> Result<Exec, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/exec/{pid}?wait_s={wait_s}");
        let request = self.rest.request(Method::GET, &path).timeout(GET_EXEC_TIMEOUT);
        self.call("reading a command's state", request).await
    }

    /// Kills a command and its children.
    pub async fn kill_exec(&self, project: &Name, vm: &Name, pid: u32) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/projects/{project}/vms/{vm}/exec/{pid}"))
            .await
    }

    /// Streams the contents of a file in a guest. If the transfer fails, the stream ends with an error.
    pub async fn read_guest_file(
        &self,
        project: &Name,
        vm: &Name,
        path: &str,
    ) -> Result<BoxStream<'_, Result<Bytes, ClientError>>, ClientError> {
        let route = format!("/v1/projects/{project}/vms/{vm}/file");
        let request = self.rest.streaming_request(Method::GET, &route);
        let response = self.send(request.query(&[("path", path)])).await?;
        Ok(response
            .bytes_stream()
            .map_err(|error| self.transport_error(error))
            .boxed())
    }

    /// Replaces the contents of a file in a guest. A new file gets the permissions `mode`.
    ///
    /// # Errors
    /// After an error, the file may have been partly written.
    pub async fn write_guest_file(
        &self,
        project: &Name,
        vm: &Name,
        path: &str,
        mode: u32,
        contents: Box<dyn AsyncRead + Send + Unpin>,
    ) -> Result<(), ClientError> {
        let route = format!("/v1/projects/{project}/vms/{vm}/file");
        let body = ReaderStream::with_capacity(contents, FILE_CHUNK_BYTES);
        let request = self
            .rest
            .streaming_request(Method::PUT, &route)
            .query(&[("path", path), ("mode", &format!("{mode:04o}"))])
            .header(reqwest::header::CONTENT_TYPE, "application/octet-stream")
            .body(reqwest::Body::wrap_stream(body));
        self.send(request).await.map(drop)
    }
}
