//! VMs that run a container image, and the kernel images that VMs without firmware boot.

use std::collections::BTreeMap;

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::settings::is_default;
use crate::{ClientError, PlasmaClient};

/// The agent feature for containers.
pub const FEATURE: &str = "containers";
/// The agent feature for kernel images, and for volumes of VMs without firmware.
pub const KERNEL_FEATURE: &str = "kernel_images";
/// The kernel image of containers that name none. `hearth up` imports it.
pub const DEFAULT_KERNEL: &str = "microvm-kernel";
/// The longest wait of one request for output, in seconds.
pub const MAX_OUTPUT_WAIT_S: u32 = 20;

/// Returns the feature of a node that has its own kernel for a hypervisor.
#[must_use]
pub fn node_kernel_feature(hypervisor: &str) -> String {
    format!("kernel:{hypervisor}")
}

/// How a VM runs its container image. Unset fields come from the image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Container {
    /// Name of the container image. Default: the VM's `image`, which is otherwise left out.
    #[serde(skip_serializing_if = "is_default")]
    pub image: String,
    /// If set, an image with another SHA-256 is refused.
    #[serde(skip_serializing_if = "is_default")]
    pub image_sha256: Option<String>,
    /// Replaces the image's entry point, and with it the image's command.
    #[serde(skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command, which follows the entry point.
    #[serde(skip_serializing_if = "is_default")]
    pub command: Vec<String>,
    /// Environment variables, in addition to the image's. Their values are never returned.
    #[serde(skip_serializing_if = "is_default")]
    pub env: BTreeMap<String, String>,
    /// `USER[:GROUP]`, by name or number.
    #[serde(skip_serializing_if = "is_default")]
    pub user: Option<String>,
    /// The directory in which the command starts.
    #[serde(skip_serializing_if = "is_default")]
    pub working_dir: Option<String>,
    /// The signal that asks the command to stop. Default: the image's, otherwise `SIGTERM`.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: Option<String>,
    /// The volumes to mount.
    #[serde(skip_serializing_if = "is_default")]
    #[schema(max_items = 8)]
    pub mounts: Vec<Mount>,
    /// The command waits when 4 MiB of its output are unacknowledged. By default, old output is overwritten.
    #[serde(skip_serializing_if = "is_default")]
    pub wait_for_reader: bool,
}

/// Where a container mounts a volume. A blank volume is formatted with ext4.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Mount {
    /// Name of a detached volume, which is attached to the VM. Default: the next of the VM's `data_disks`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume: Option<String>,
    /// An absolute path in the container.
    pub path: String,
    /// Mount it read-only.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
}

/// What a VM's container runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ContainerDetails {
    /// The entry point and its arguments.
    pub command: Vec<String>,
    /// The names of the environment variables.
    pub env_names: Vec<String>,
    /// `USER[:GROUP]`; empty for root.
    pub user: String,
    /// The directory in which the command starts; empty for `/`.
    pub working_dir: String,
    /// The mounted volumes.
    pub mounts: Vec<Mount>,
}

/// What a container image says about running it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct ContainerImage {
    /// The program and its fixed arguments.
    pub entrypoint: Vec<String>,
    /// The default arguments after the entry point.
    pub command: Vec<String>,
    /// Environment variables.
    pub env: BTreeMap<String, String>,
    /// `USER[:GROUP]`; empty for root.
    pub user: String,
    /// The directory in which the command starts; empty for `/`.
    pub working_dir: String,
    /// The signal that asks the command to stop; empty for `SIGTERM`.
    pub stop_signal: String,
    /// The image's name in its registry, if known.
    pub reference: String,
}

/// The properties of a kernel image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct KernelImage {
    /// The kernel's arguments. They follow those that the hypervisor needs.
    pub boot_args: String,
}

/// The parameters of a request for a container's output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
#[non_exhaustive]
pub struct OutputQuery {
    /// The `next_offset` of the previous response. Default: the oldest output that is kept.
    pub offset: u64,
    /// Seconds to wait for output or for the command's end. Default: 0.
    #[param(maximum = 20)]
    pub wait_s: u32,
    /// The output before `offset` has arrived, and may be overwritten. See `wait_for_reader`.
    pub acknowledge: bool,
}

/// A piece of a container's output.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Output {
    /// About 1 MiB at most.
    pub chunks: Vec<OutputChunk>,
    /// The `offset` of the next request.
    pub next_offset: u64,
    /// The offset at which the output written so far ends.
    pub end_offset: u64,
    /// Whether output between `offset` and these chunks is no longer kept.
    pub has_gap: bool,
    /// The command's exit code, once it has exited and no output follows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exit_code: Option<u32>,
    /// In place of `exit_code`, the signal that has ended the command.
    #[serde(default, skip_serializing_if = "is_default")]
    pub signal: Option<u32>,
}

/// Bytes that a container has written to one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct OutputChunk {
    /// Whether the stream is standard error instead of standard output.
    pub is_stderr: bool,
    /// The bytes, in Base64.
    pub data_base64: String,
}

/// A signal for a container's command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignalRequest {
    /// The signal's name or number.
    #[schema(example = "SIGHUP")]
    pub signal: String,
}

impl PlasmaClient {
    /// Reads the output of a container's command, also after the VM has stopped.
    pub async fn container_output(
        &self,
        project: &Name,
        vm: &Name,
        query: &OutputQuery,
    ) -> Result<Output, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/output");
        self.call(
            "reading a container's output",
            self.rest.request(Method::GET, &path).query(query),
        )
        .await
    }

    /// Sends a signal to a container's command.
    pub async fn signal_container(&self, project: &Name, vm: &Name, signal: &str) -> Result<(), ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/signal");
        let signal = signal.to_owned();
        self.send(
            self.rest
                .request(Method::POST, &path)
                .json(&SignalRequest { signal }),
        )
        .await
        .map(drop)
    }
}
