//! Moves a node's VMs away and back through PlasmaVMC. Every call can be repeated.

use std::net::SocketAddr;
use std::time::Duration;

use hearth_node::roles::PLASMAVMC;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::{RestClient, RestError, Server};
use hearth_types::Name;
use plasmavmc_client::maintenance::{Maintenance, MaintenanceState};
use plasmavmc_client::types::{Node, NodeState, NodeVmList};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::machines::{Machine, peer_error};
use super::step::{Observation, VmHost};
use crate::app::App;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const SERVER: Server = Server {
    name: "PlasmaVMC",
    hint: "`hearth status` shows what runs",
};

fn plasmavmc_error(error: RestError) -> ApiError {
    peer_error(SERVER.name, error)
}

pub(super) struct NodeMaintenance {
    rest: RestClient,
    node_path: String,
}

impl NodeMaintenance {
    pub(super) fn new(app: &App, machines: &[Machine], node: &Name) -> Result<Self, ApiError> {
        let runs_plasmavmc = |machine: &&Machine| !machine.compute_only && !machine.is_witness;
        let mut servers: Vec<_> = machines.iter().filter(runs_plasmavmc).collect();
        // `false` sorts first, so this machine's server is asked first.
        servers.sort_by_key(|machine| machine.node != app.config.node);
        let urls: Vec<_> = servers
            .iter()
            .map(|machine| format!("https://{}", SocketAddr::new(machine.address, PLASMAVMC.standard)))
            .collect();
        let tls = rustls::ClientConfig::clone(&app.identity.client_config());
        let no_token = None;
        let rest = RestClient::new(SERVER, &urls.join(","), tls, no_token, CALL_TIMEOUT);
        Ok(Self {
            rest: rest
                .map_err(plasmavmc_error)?
                .with_tolerance(plasmavmc_client::TOLERANCE),
            node_path: format!("/v1/nodes/{node}"),
        })
    }

    async fn get<T: DeserializeOwned + Serialize>(&self, subpath: &str) -> Result<T, ApiError> {
        let request = self
            .rest
            .request(Method::GET, &format!("{}{subpath}", self.node_path));
        self.rest.json(request).await.map_err(plasmavmc_error)
    }

    async fn change(&self, method: Method, subpath: &str, body: Value) -> Result<(), ApiError> {
        let request = self.rest.request(method, &format!("{}{subpath}", self.node_path));
        self.rest
            .body(request.json(&body))
            .await
            .map(drop)
            .map_err(plasmavmc_error)
    }

    async fn set_enabled(&self, enabled: bool) -> Result<(), ApiError> {
        self.change(Method::PUT, "/maintenance", json!({ "enabled": enabled }))
            .await
    }

    pub(super) async fn host(&self) -> Result<VmHost, ApiError> {
        match self.get::<Node>("").await {
            Ok(node) if node.schedulable => Ok(VmHost::InService),
            Ok(_) => Ok(VmHost::Cordoned),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(VmHost::None),
            Err(error) => Err(error),
        }
    }

    /// Starts the drain unless it is under way. With `as_maintenance`, the VMs are recorded for their return.
    pub(super) async fn drain(&self, as_maintenance: bool) -> Result<Observation, ApiError> {
        let node: Node = self.get("").await?;
        if !node.draining {
            if as_maintenance {
                self.set_enabled(true).await?;
            } else {
                self.change(Method::PATCH, "", json!({ "draining": true }))
                    .await?;
            }
        }
        let vms = self.get::<NodeVmList>("/vms").await?.items;
        // `stays` is the reason why a VM cannot migrate.
        let migratable = vms.iter().filter(|vm| vm.stays.is_none()).count();
        if migratable > 0 {
            return Ok(Observation::Pending(format!("{migratable} VMs left to migrate")));
        }
        let blocked_vms = vms
            .into_iter()
            .map(|vm| format!("{}/{} ({})", vm.project, vm.name, vm.stays.unwrap_or_default()))
            .collect();
        Ok(Observation::Drained { blocked_vms })
    }

    /// Ends the maintenance once the node is ready.
    pub(super) async fn resume(&self) -> Result<Observation, ApiError> {
        if self.get::<Node>("").await?.state != NodeState::Ready {
            return Ok(Observation::Pending("its agent has not registered".to_owned()));
        }
        self.set_enabled(false).await?;
        Ok(Observation::Completed)
    }

    pub(super) async fn check_return(&self) -> Result<Observation, ApiError> {
        let maintenance: Maintenance = self.get("/maintenance").await?;
        if maintenance.state == MaintenanceState::Returning {
            let reason = format!("{} VMs left to return", maintenance.vms_to_return);
            return Ok(Observation::Pending(reason));
        }
        Ok(Observation::Completed)
    }
}
