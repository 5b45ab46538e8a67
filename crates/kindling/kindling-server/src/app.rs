//! The state that request handlers share, and the read-only operations on it.

use std::net::SocketAddr;
use std::path::PathBuf;

use axum::extract::FromRef;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_service::SyncArc;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tls::Identity;
use hearth_types::Name;
use iam_client::{Authorizer, OpContext, ResourceRef};
use kindling_client::cluster::Membership;
use kindling_client::types::{ControlPlaneNode, MachineDetails, SealKey};

use crate::config::Kindling;
use crate::metal::RegistrationLimiter;
use crate::record::{MachineRecord, Stage};
use crate::store::Store;

/// A cheaply cloneable handle to the state of the request handlers.
#[derive(Clone)]
pub(crate) struct App(SyncArc<Inner>);

pub(crate) struct Inner {
    pub(crate) store: Store,
    pub(crate) authorizer: Authorizer,
    pub(crate) identity: Identity,
    pub(crate) config: Kindling,
    /// Directory of the uploaded releases.
    pub(crate) releases_dir: PathBuf,
    /// The address at which other machines reach this server.
    pub(crate) address: SocketAddr,
    /// Rate limit on record changes by installer registrations, which are unauthenticated.
    pub(crate) registration_limiter: RegistrationLimiter,
    pub(crate) bmcs: crate::bmc::Bmcs,
}

pub(crate) struct CaCertificates {
    pub(crate) pem: String,
    /// The concatenated DER of the certificates. A join token contains the hash of these bytes.
    pub(crate) pinned: Vec<u8>,
}

impl std::ops::Deref for App {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.authorizer.clone()
    }
}

pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::InvalidArgument, message)
}

pub(crate) fn unknown_node(node: &Name) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("machine `{node}` not found"))
        .hint("`hearth node machines` lists them")
}

fn details(node: Name, record: &MachineRecord) -> MachineDetails {
    MachineDetails {
        node,
        state: record.state(),
        address: record.address(),
        roles: record.roles.names(),
        compute_only: !record.roles.has_control_plane(),
    }
}

impl App {
    pub(crate) fn new(inner: Inner) -> Self {
        Self(SyncArc::new(inner))
    }

    /// Returns the currently trusted CA certificates.
    pub(crate) fn ca_certificates(&self) -> Result<CaCertificates, ApiError> {
        let read_error = |error: std::io::Error| ApiError::internal("reading the CA certificate", error);
        let pem = std::fs::read_to_string(&self.identity.files().ca).map_err(read_error)?;
        let Some(pinned) = kindling_client::pinned_der(&pem) else {
            return Err(read_error(std::io::ErrorKind::InvalidData.into()));
        };
        Ok(CaCertificates { pem, pinned })
    }

    /// The nodes that have joined and run the control plane.
    pub(crate) async fn control_plane(&self) -> Result<Vec<ControlPlaneNode>, ApiError> {
        let mut nodes = vec![];
        for (node, stored) in self.store.machines().await? {
            if let Stage::Joined { address, .. } = stored.value.stage
                && stored.value.roles.has_control_plane()
            {
                nodes.push(ControlPlaneNode { node, address });
            }
        }
        Ok(nodes)
    }

    /// Returns the control-plane nodes and the revoked machines. Only nodes may ask.
    pub(crate) async fn membership(&self, ctx: &OpContext) -> Result<Membership, ApiError> {
        if ctx.actor().node().is_none() {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "this operation requires a node certificate",
            ));
        }
        let (control_plane, revoked) = tokio::try_join!(self.control_plane(), self.store.revoked())?;
        Ok(Membership {
            control_plane,
            revoked,
        })
    }

    /// Returns the calling service's seal key, which encrypts its stored secrets. All replicas of a service
    /// must share one key, so a replica on a new machine fetches it here.
    pub(crate) async fn seal_key(&self, ctx: &OpContext) -> Result<SealKey, ApiError> {
        let path = if ctx.actor().is_service("aegis") {
            &self.config.seal_key_file
        } else if ctx.actor().is_service("flashdns") {
            &self.config.dns_seal_key_file
        } else {
            return Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "only Aegis and FlashDNS may read a seal key",
            ));
        };
        let key = tokio::fs::read(path)
            .await
            .map_err(|error| ApiError::internal("reading a seal key", error))?;
        Ok(SealKey {
            key: STANDARD.encode(key),
        })
    }

    pub(crate) async fn list_machines(&self, ctx: &OpContext) -> Result<Vec<MachineDetails>, ApiError> {
        if !ctx.actor().is_service("monitor") && !ctx.actor().is_service("plasmavmc") {
            ctx.check("vmc.node.list", &ResourceRef::Root)?;
        }
        let machines = self.store.machines().await?.into_iter();
        Ok(machines
            .map(|(node, stored)| details(node, &stored.value))
            .collect())
    }

    pub(crate) async fn get_machine(&self, ctx: &OpContext, node: Name) -> Result<MachineDetails, ApiError> {
        ctx.check("vmc.node.list", &ResourceRef::Root)?;
        let stored = self
            .store
            .machine(&node)
            .await?
            .ok_or_else(|| unknown_node(&node))?;
        Ok(details(node, &stored.value))
    }
}
