//! The calls that a removal makes to Kindling and Aegis, with this server's certificate.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hearth_node::roles::KINDLING;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::RestError;
use hearth_service::tasks::chain;
use hearth_types::Name;
use iam_client::wire::rotation::{RotationRequest, RotationStatus};
use iam_client::{AegisClient, ClientError};
use kindling_client::KindlingClient;
use kindling_client::types::{MachineDetails, MachineState};
use plasmavmc_backups::Backups;
use plasmavmc_hub::Endpoints;
use plasmavmc_vms::error::precondition;

/// Clients are created for each call, because a key rotation replaces the certificate.
pub(super) struct Services<'a>(&'a Endpoints);

fn kindling_error(error: RestError) -> ApiError {
    let RestError::Refused(detail) = error else {
        return ApiError::new(ErrorKind::Unavailable, chain(&error));
    };
    let error = ApiError::new(detail.kind, detail.message);
    match detail.hint {
        Some(hint) => error.hint(hint),
        None => error,
    }
}

fn aegis_error(error: ClientError) -> ApiError {
    let kind = match &error {
        ClientError::Api { kind, .. } => *kind,
        _ => ErrorKind::Unavailable,
    };
    ApiError::new(kind, chain(&error))
}

/// Whether the machine has joined, votes, and has the cluster's keys.
pub(super) fn is_voter(machine: &MachineDetails) -> bool {
    machine.address.is_some() && !machine.compute_only
}

impl<'a> Services<'a> {
    pub(super) fn of(app: &'a Backups) -> Self {
        Self(app.hub().endpoints())
    }

    /// Kindling runs only in a cluster that can have several machines.
    pub(super) const fn is_multi_machine(&self) -> bool {
        self.0.address.is_some()
    }

    fn kindling(&self, hosts: &[IpAddr]) -> Result<KindlingClient, ApiError> {
        let url_of = |host: &IpAddr| format!("https://{}", SocketAddr::new(*host, KINDLING.standard));
        let urls: Vec<String> = hosts.iter().map(url_of).collect();
        KindlingClient::with_identity(&urls.join(","), &self.0.identity).map_err(kindling_error)
    }

    async fn machines(&self) -> Result<Vec<MachineDetails>, ApiError> {
        if !self.is_multi_machine() {
            return Ok(Vec::new());
        }
        let kindling = self.kindling(&[Ipv4Addr::LOCALHOST.into()])?;
        kindling.machine_details().await.map_err(kindling_error)
    }

    pub(super) async fn has_machine(&self, node: &Name) -> Result<bool, ApiError> {
        Ok(self.machines().await?.iter().any(|machine| machine.node == *node))
    }

    /// Returns the node's machine, if it has one. Fails if the cluster cannot do without it.
    pub(super) async fn removable_machine(&self, node: &Name) -> Result<Option<MachineDetails>, ApiError> {
        let machines = self.machines().await?.into_iter();
        let (mut named, others): (Vec<_>, Vec<_>) = machines.partition(|machine| machine.node == *node);
        let machine = named.pop();
        let runs_control_plane = |other: &MachineDetails| is_voter(other) && other.roles != ["witness"];
        if machine.as_ref().is_some_and(is_voter) && !others.iter().any(runs_control_plane) {
            let message = format!("`{node}` is the last control-plane node, and a witness cannot replace it");
            return Err(precondition(message).hint("join another control-plane node first"));
        }
        Ok(machine)
    }

    /// Has another machine's Kindling remove the machine. Succeeds if it is gone, and fails with `Conflict` while
    /// its data is moving.
    pub(super) async fn remove_machine(&self, node: &Name) -> Result<(), ApiError> {
        let machines = self.machines().await?;
        if !machines.iter().any(|machine| machine.node == *node) {
            return Ok(());
        }
        let others = machines.iter().filter(|machine| {
            machine.node != *node && machine.state == MachineState::Joined && is_voter(machine)
        });
        let mut hosts: Vec<IpAddr> = others.filter_map(|machine| machine.address).collect();
        if hosts.is_empty() {
            return Err(precondition(format!("`{node}` is the last control-plane node"))
                .hint("join another control-plane node first"));
        }
        // This server's own machine is known to be up, so it goes first.
        let own_host = self.0.address.map(|address| address.ip());
        hosts.sort_by_key(|host| Some(*host) != own_host);
        match self.kindling(&hosts)?.remove_machine(node).await {
            Err(error) if error.kind() == Some(ErrorKind::NotFound) => Ok(()),
            Err(error) if error.kind() == Some(ErrorKind::PermissionDenied) => Err(precondition(
                "the other control-plane nodes run an earlier release, which takes no removal from a server",
            )
            .hint("finish the upgrade first")),
            result => result.map_err(kindling_error),
        }
    }

    fn aegis(&self) -> Result<AegisClient, ApiError> {
        AegisClient::with_identity(&self.0.aegis_url, &self.0.identity).map_err(aegis_error)
    }

    pub(super) async fn key_rotation(&self) -> Result<RotationStatus, ApiError> {
        self.aegis()?.key_rotation().await.map_err(aegis_error)
    }

    pub(super) async fn rotate_keys(&self) -> Result<(), ApiError> {
        let aegis = self.aegis()?;
        aegis
            .rotate_keys(&RotationRequest::default())
            .await
            .map_err(aegis_error)?;
        Ok(())
    }
}
