//! The machines of the cluster, as a rollout reaches them.

use std::net::{IpAddr, SocketAddr};

use hearth_node::roles::{KINDLING, RELAY};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::RestError;
use hearth_types::Name;
use kindling_client::KindlingClient;
use kindling_client::os::OsActivity;
use kindling_client::rollout::RolloutKind;

use super::previous_release;
use super::step::System;
use crate::app::App;

/// A machine that has joined.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) node: Name,
    pub(super) address: IpAddr,
    pub(super) compute_only: bool,
    pub(super) is_witness: bool,
}

/// Lists the machines that have joined, control-plane nodes first.
pub(super) async fn list(app: &App) -> Result<Vec<Machine>, ApiError> {
    let mut machines = Vec::new();
    for (node, stored) in app.store.machines().await? {
        // A machine has no address until it has used its join token.
        if let Some(address) = stored.value.address() {
            machines.push(Machine {
                node,
                address,
                compute_only: !stored.value.roles.has_control_plane(),
                is_witness: stored.value.roles.is_witness(),
            });
        }
    }
    machines.sort_by_key(|machine| machine.compute_only);
    Ok(machines)
}

/// Converts the error of a request to `peer`. The peer's own refusal keeps its kind.
pub(super) fn peer_error(peer: &str, error: RestError) -> ApiError {
    let RestError::Refused(detail) = error else {
        return ApiError::new(ErrorKind::Unavailable, format!("cannot reach {peer}")).source(error);
    };
    let mut refusal = ApiError::new(detail.kind, format!("{peer}: {}", detail.message));
    refusal.hint = detail.hint;
    refusal
}

impl Machine {
    pub(super) fn error(&self, error: RestError) -> ApiError {
        peer_error(self.node.as_str(), error)
    }

    /// Returns a client of the machine's Kindling or relay, which may change its release and its OS.
    pub(super) async fn connect(&self, app: &App) -> Result<KindlingClient, ApiError> {
        let port = if self.compute_only { RELAY } else { KINDLING };
        let url = format!("https://{}", SocketAddr::new(self.address, port.standard));
        let client = KindlingClient::with_identity(&url, &app.identity).map_err(|error| self.error(error))?;
        if self.compute_only {
            return Ok(client);
        }
        match client.rollout_status().await.map_err(|error| self.error(error))? {
            Some(_) => Ok(client),
            None => previous_release::connect(app, &url),
        }
    }

    /// Reads what a rollout of `kind` changes. A machine that is trying a release does not respond.
    pub(super) async fn system(&self, app: &App, kind: RolloutKind) -> Result<System, ApiError> {
        let client = self.connect(app).await?;
        if !kind.is_os() {
            let releases = client.releases().await.map_err(|error| self.error(error))?;
            return Ok(System {
                running: Some(releases.running.to_string()),
                previous: releases.previous,
                failure: releases.failure,
                ..System::default()
            });
        }
        let os = client.os().await.map_err(|error| self.error(error))?;
        Ok(System {
            running: os.running,
            spare: os.spare,
            previous: os.previous,
            built_at_s: os.built_at_s,
            failure: os.failure,
            is_busy: os.activity != OsActivity::Idle,
        })
    }

    /// Returns the machine's processes that are not ready.
    pub(super) async fn unready_processes(&self, app: &App) -> Result<Vec<String>, ApiError> {
        let releases = self.connect(app).await?.releases().await;
        Ok(releases.map_err(|error| self.error(error))?.unready)
    }
}
