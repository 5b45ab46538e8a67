//! Rollouts: upgrades, rollbacks and OS updates, which the cluster carries out one machine at a time.
//!
//! A client uploads the files with [`KindlingClient::send_release`], starts the rollout on the same server,
//! and may then go away. A cluster has one rollout at a time, and keeps it until the next one starts.

use hearth_service::rest::RestError;
use hearth_types::{ErrorKind, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;
use crate::os::SignedImage;
use crate::release::Release;

/// What a rollout changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutKind {
    /// Restart the processes with an uploaded build of `hearthd`.
    #[default]
    Upgrade,
    /// Restart the processes with a build that the machines still have.
    Rollback,
    /// Drain bare-metal nodes, and reboot them into an uploaded image.
    OsUpdate,
    /// Drain bare-metal nodes, and reboot them into the image in their spare slots.
    OsRollback,
}

impl RolloutKind {
    /// Returns whether the rollout replaces the operating system.
    #[must_use]
    pub const fn is_os(self) -> bool {
        matches!(self, Self::OsUpdate | Self::OsRollback)
    }

    /// Returns whether the machines already have the target.
    #[must_use]
    pub const fn is_rollback(self) -> bool {
        matches!(self, Self::Rollback | Self::OsRollback)
    }

    /// Returns the word for this kind in messages.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Upgrade => "upgrade",
            Self::Rollback => "rollback",
            Self::OsUpdate => "OS update",
            Self::OsRollback => "OS rollback",
        }
    }
}

/// Request to start a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RolloutRequest {
    pub kind: RolloutKind,
    /// The release or image to run. An upgrade needs it, and an OS update has `image` instead. Default of a rollback: the previous one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Release>,
    /// The image of an OS update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<SignedImage>,
    /// The control-plane node to which the files were uploaded. Default: the node that serves this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub source: Option<Name>,
    /// OS only: the nodes to change. Default: all bare-metal nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub nodes: Vec<Name>,
    /// OS only: restart VMs that cannot migrate with their node, and accept that a reboot interrupts the quorum.
    #[serde(default)]
    pub restart_vms: bool,
    /// OS only: seconds after its boot within which a node must be healthy. Default: 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 60, maximum = 7200)]
    pub health_timeout_s: Option<u32>,
    /// Rollback only: roll back even if the release cannot read the cluster's records.
    #[serde(default)]
    pub force: bool,
}

/// Request to cancel the rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RolloutCancellation {
    /// Do not wait for the current machine. If it is in maintenance, it stays so.
    pub force: bool,
}

/// Whether a rollout has ended, and how.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    #[default]
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

/// What a rollout is doing with a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutStep {
    /// The rollout has not reached the machine.
    #[default]
    Waiting,
    /// The machine is receiving the files.
    Copying,
    /// The machine is unpacking the image.
    Staging,
    /// The other control-plane nodes must be ready.
    Checking,
    /// The machine's VMs are migrating away.
    Draining,
    /// The machine is trying the release, or booting the image.
    Restarting,
    /// The machine leaves maintenance once it is ready.
    Resuming,
    /// The machine's VMs are migrating back.
    Returning,
    /// The machine runs the target.
    Done,
    /// The rollout has failed at this machine.
    Failed,
}

/// One machine of a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RolloutMachine {
    pub node: String,
    pub step: RolloutStep,
}

/// Why a rollout has stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolloutError {
    /// One of the kinds of error responses.
    #[schema(value_type = String)]
    pub kind: ErrorKind,
    pub message: String,
    /// What to do next.
    pub hint: String,
}

/// An upgrade, a rollback or an OS update.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Rollout {
    pub id: String,
    pub kind: RolloutKind,
    /// The release or image to run.
    pub target: Release,
    pub state: RolloutState,
    /// Whether the rollout stops once its current machine is back in service.
    pub is_cancelling: bool,
    /// Who started it.
    pub actor: String,
    /// When it was started, in seconds since 1970.
    pub started_s: u64,
    /// The node whose Kindling carries it out.
    pub driver: Option<String>,
    /// The machines, in the order in which they change.
    pub machines: Vec<RolloutMachine>,
    /// The nodes that an OS rollout leaves out, because they do not run the bare-metal system.
    pub skipped: Vec<String>,
    /// What the current step is waiting for.
    pub waiting_for: Option<String>,
    pub error: Option<RolloutError>,
}

/// The cluster's rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RolloutStatus {
    /// The running or the last rollout, if there has been one.
    pub rollout: Option<Rollout>,
}

impl KindlingClient {
    /// Returns the running or the last rollout. Returns `None` if the server predates rollouts.
    pub async fn rollout_status(&self) -> Result<Option<RolloutStatus>, RestError> {
        match self
            .rest
            .json(self.rest.request(Method::GET, "/v1/rollout"))
            .await
        {
            Err(RestError::Unexpected { status: 404, .. }) => Ok(None),
            Err(error) if error.kind() == Some(ErrorKind::NotFound) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Starts a rollout, or returns the running one if the same request has started it.
    ///
    /// # Errors
    /// A conflict, while another rollout is running.
    pub async fn start_rollout(&self, request: &RolloutRequest) -> Result<Rollout, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/rollout").json(request))
            .await
    }

    /// Cancels the running rollout, or dismisses a failed one.
    pub async fn cancel_rollout(&self, request: &RolloutCancellation) -> Result<Rollout, RestError> {
        self.rest
            .json(
                self.rest
                    .request(Method::POST, "/v1/rollout/cancel")
                    .json(request),
            )
            .await
    }
}
